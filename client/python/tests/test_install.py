import shutil
import subprocess
import sys
from pathlib import Path

from harness import PACKAGE


def test_installs_offline(tmp_path: Path) -> None:
    source, target = shutil.copytree(PACKAGE, tmp_path / "source"), tmp_path / "target"
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--no-build-isolation"]
    subprocess.run([*pip, "--target", target, source], check=True)
    assert (target / "coordd" / "py.typed").exists()
    # -S leaves only the standard library.
    subprocess.run([sys.executable, "-ESc", "import coordd"], cwd=target, check=True)
