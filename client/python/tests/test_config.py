from pathlib import Path

import pytest

from coordd._config import load_settings, read_file


@pytest.mark.parametrize(
    "addr", ["a:1,[::1]:2", '"a:1,[::1]:2" # both', "[a:1, '[::1]:2']", '# both\n  - a:1 # aws\n\n  - "[::1]:2"']
)
def test_syntax(tmp_path: Path, addr: str) -> None:
    file = tmp_path / "coordd.yaml"
    file.write_text(f"---\n# A client.\naddr: {addr}\nca: my ca#1.pem # relative\nkey: '/k # 1'\n")
    assert read_file(str(file)) == {"addr": "a:1,[::1]:2", "ca": f"{tmp_path}/my ca#1.pem", "key": "/k # 1"}


@pytest.mark.parametrize(
    "text,error",
    [
        ("site: a\nname: n1", "line 2: unknown key 'name'"),
        ("ca: a\nca: b", "line 2: duplicate"),
        ("addr:", "addr: want a value"),
        ("ca: [a]", "line 1: ca: want a value"),
        ("ca:\n- a", "line 2: want key: value"),
        ("addr: a:1,\n  b:1", "line 2: want key: value"),
        ("ca: *alias", "line 1: want key: value"),
        ('ca: "a\\tb"', "line 1: want key: value"),
    ],
)
def test_errors(tmp_path: Path, text: str, error: str) -> None:
    (file := tmp_path / "coordd.yaml").write_text(text)
    with pytest.raises(ValueError, match=error):
        read_file(str(file))


def test_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "coordd.yaml").write_text("addr: file:1\nsite: file\nca: /ca\ncert: c\nkey: k\n")
    for name, value in {"CONFIG": str(file), "ADDR": "env:1", "SITE": "env", "AUTH_TOKEN_FILE": "t", "CA": ""}.items():
        monkeypatch.setenv(f"COORDD_{name}", value)
    got = {k: v for k, v in load_settings(None, {"site": "argument"}).items() if v}
    assert got == {"addr": "env:1", "site": "argument", "ca": "/ca", "auth-token-file": "t"}
