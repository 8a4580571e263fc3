import base64
import contextlib
import http.server
import json
import os
import shutil
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from harness import command, eventually, free_ports, server

import coordd


def b64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Issuer(http.server.ThreadingHTTPServer):
    """An OIDC issuer."""

    def __init__(self, certs: Path) -> None:
        self.key = rsa.generate_private_key(65537, 2048)
        modulus = self.key.public_key().public_numbers().n.to_bytes(256)
        jwk = {"kty": "RSA", "kid": "1", "use": "sig", "e": "AQAB", "n": b64(modulus)}
        issuer = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response_only(200)
                text = json.dumps({"issuer": issuer.url, "jwks_uri": issuer.url, "keys": [jwk]})
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text.encode())

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"https://127.0.0.1:{self.server_port}"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certs / "n1.pem", certs / "n1.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)

    def token(self, lifetime: int) -> str:
        expiry = int(time.time()) + lifetime
        claims = {"iss": self.url, "sub": "job", "aud": "coordd", "exp": expiry}
        text = ".".join(b64(json.dumps(x).encode()) for x in ({"alg": "RS256", "kid": "1"}, claims))
        return text + "." + b64(self.key.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256()))


@dataclass
class Member:
    port: int
    certs: Path
    issuer: Issuer

    def client(self, **files: Path) -> coordd.Client:
        return coordd.Client(
            f"127.0.0.1:{self.port}",
            ca=files.get("ca", self.certs / "ca.pem"),
            cert=files.get("cert"),
            key=files.get("key"),
            auth_token_file=files.get("token"),
        )

    def pair(self, name: str) -> dict[str, Path]:
        return {"cert": self.certs / f"{name}.pem", "key": self.certs / f"{name}.key"}


def use(client: coordd.Client, name: str) -> None:
    with client.lease(name):
        pass


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    certs, port = tmp_path_factory.mktemp("tls"), free_ports()
    for directory in certs, certs / "other":
        directory.mkdir(exist_ok=True)
        command("cert", "ca", "--dir", directory)
        command("cert", "client", "job", "--dir", directory)
    command("cert", "client", "nobody", "--dir", certs)
    command("cert", "member", "n1", "--host", "127.0.0.1", "--dir", certs)
    with contextlib.ExitStack() as stack:
        issuer = stack.enter_context(Issuer(certs))
        threading.Thread(target=issuer.serve_forever, args=(0.02,)).start()
        stack.callback(issuer.shutdown)
        rule: dict[str, object]
        rule = {"subjects": ["cert:job", "idp:job"], "names": ["jobs/*"], "verbs": ["acquire"]}
        rule |= {"max-ttl": "2m"}
        policy = {"issuers": [{"name": "idp", "url": issuer.url, "ca": "ca.pem"}], "rules": [rule]}
        (certs / "policy.yaml").write_text(json.dumps(policy))
        args = f"serve --bootstrap --name n1 --listen 127.0.0.1:{port} --data-dir {certs}/data"
        args += f" --cert {certs}/n1.pem --key {certs}/n1.key --ca {certs}/ca.pem"
        args += f" --policy {certs}/policy.yaml --election-timeout 300ms"
        stack.enter_context(server(*args.split()))
        member = Member(port, certs, issuer)
        use(member.client(**member.pair("job")), "jobs/ready")
        yield member


def test_settings_come_from_the_environment(
    member: Member, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    settings = member.pair("job") | {"ca": member.certs / "ca.pem"}
    for name, value in settings.items():
        monkeypatch.setenv(f"COORDD_{name.upper()}", str(value))
    monkeypatch.setenv("COORDD_ADDR", f"127.0.0.1:{member.port}")
    monkeypatch.setenv("COORDD_TTL", "1m30s")
    with coordd.Client().lease("jobs/env") as lease:
        assert 60 < lease.remaining() < 90
    (tmp_path / "token").write_text(member.issuer.token(600))
    use(coordd.Client(auth_token_file=tmp_path / "token"), "jobs/env")


def test_settings_come_from_a_file(member: Member) -> None:
    file = member.certs / "coordd.yaml"
    file.write_text(f"addr:\n  - 127.0.0.1:{member.port}\nca: ca.pem\ncert: job.pem\nkey: job.key\n")
    use(coordd.Client(config=file), "jobs/file")


def test_server_is_verified(member: Member) -> None:
    job = member.pair("job")
    with pytest.raises(coordd.AccessDenied, match="CERTIFICATE_VERIFY_FAILED"):
        use(member.client(ca=member.certs / "other/ca.pem", **job), "jobs/a")
    url, ca = f"https://localhost:{member.port + 1}", member.certs / "ca.pem"
    with pytest.raises(coordd.AccessDenied, match="mismatch"):
        use(coordd.Client(url, ca=ca, cert=job["cert"], key=job["key"]), "jobs/a")


def test_rejections_are_final(member: Member, tmp_path: Path) -> None:
    (tmp_path / "token").write_text(member.issuer.token(-600))
    for client, name, cause in [
        (member.client(**member.pair("job")), "other", "lacks acquire"),
        (member.client(**member.pair("other/job")), "jobs/a", "TLS"),
        (member.client(token=tmp_path / "token"), "jobs/a", "expired"),
        (coordd.Client(f"127.0.0.1:{member.port}"), "jobs/a", "TLS"),
    ]:
        with pytest.raises(coordd.AccessDenied, match=cause):
            use(client, name)


def test_error_has_the_next_step(member: Member) -> None:
    with pytest.raises(coordd.AccessDenied) as denied:
        use(member.client(**member.pair("job")), "other")
    assert denied.value.next_step == "add a rule to the policy"


def test_certificate_is_read_again(member: Member, tmp_path: Path) -> None:
    def install(name: str) -> dict[str, Path]:
        return {k: Path(shutil.copy(v, tmp_path / k)) for k, v in member.pair(name).items()}

    client = member.client(**install("nobody"))
    pytest.raises(coordd.AccessDenied, use, client, "jobs/cert")
    install("job")
    use(client, "jobs/cert")


def test_ca_is_read_again(member: Member, tmp_path: Path) -> None:
    ca = Path(shutil.copy(member.certs / "other/ca.pem", tmp_path))
    client = member.client(ca=ca, **member.pair("job"))
    pytest.raises(coordd.AccessDenied, use, client, "jobs/ca")

    shutil.copy(member.certs / "ca.pem", ca)
    use(client, "jobs/ca")

    ca.write_text("damaged")
    use(client, "jobs/ca")


def test_lease_survives_a_late_token(
    member: Member, tmp_path: Path, advance: Callable[[float], None]
) -> None:
    file = tmp_path / "token"
    file.write_text(member.issuer.token(600) + "\n")
    client = member.client(token=file)
    with client.lease("jobs/token", ttl=100) as lease:
        file.write_text("")  # in the middle of a rotation
        use(client, "jobs/rotating")
        file.write_text(member.issuer.token(-600))
        assert client._transport._credentials
        client._transport._credentials.refresh()
        advance(30)
        eventually(lambda: "expired" in str(lease._renew_error))
        threading.Timer(0.3, file.write_text, [member.issuer.token(600)]).start()
        use(client, "jobs/late")
        eventually(lambda: lease.remaining() > 70)


def test_run_survives_a_hung_token_file(member: Member, tmp_path: Path, advance: Callable[[float], None]) -> None:
    file = tmp_path / "token"
    file.write_text(member.issuer.token(600))
    client = member.client(token=file)
    with client.lease("jobs/hung", ttl=100) as lease:
        file.unlink()
        os.mkfifo(file)
        with open(file, "r+b", buffering=0):  # a read now hangs, like one of a lost network mount
            advance(30)
            eventually(lambda: lease.remaining() > 70)
            use(client, "jobs/other")
            file.unlink()


def test_token_is_never_sent_in_plaintext(member: Member, tmp_path: Path) -> None:
    file, ca = tmp_path / "token", member.certs / "ca.pem"
    file.write_text("a.b.c")
    with pytest.raises(ValueError, match="use https://"):
        coordd.Client("https://a:1,http://b:1", ca=ca, auth_token_file=file)
    with pytest.raises(ValueError, match="needs ca"):
        coordd.Client("a:1", auth_token_file=file)


@pytest.mark.parametrize("addr", ["", "a", "a:1,", "a:x", "ftp://a:1", "http://a/v1", "https://a"])
def test_invalid_address(addr: str) -> None:
    pytest.raises(ValueError, coordd.Client, addr)
