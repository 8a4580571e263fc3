"""Each configuration is given to both the coordd command and the Python client."""

import contextlib
import ipaddress
import itertools
import re
import socket
import socketserver
import ssl
import subprocess
import threading
import traceback
import types
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage
from harness import BINARY, PATIENCE, free_ports, server

import coordd
from coordd import _request, _tls

PEM = serialization.Encoding.PEM
MEMBER = Usage.SERVER_AUTH, Usage.CLIENT_AUTH
HOSTS = x509.IPAddress(ipaddress.ip_address("127.0.0.1")), x509.DNSName("*.coordd")


class Cert:
    """A CA, unless it has usages. It is valid between two days, counted from today."""

    def __init__(
        self,
        name: str,
        issuer: "Cert | None" = None,
        usages: Sequence[x509.ObjectIdentifier] | None = None,
        days: tuple[int, int] = (-1, 36500),
        key: Any = None,
    ) -> None:
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        first, last = (datetime.now(UTC).replace(tzinfo=None) + timedelta(n) for n in days)
        signer = issuer or self
        builder = x509.CertificateBuilder(signer.name, self.name, self.key.public_key(), 1, first, last)
        builder = builder.add_extension(x509.BasicConstraints(usages is None, None), critical=True)
        if usages:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if name in ("n1", "wiki"):
            mark = [x509.UniformResourceIdentifier("coordd://member")] if name == "n1" else []
            builder = builder.add_extension(x509.SubjectAlternativeName([*HOSTS, *mark]), critical=False)
        self.pem: bytes = builder.sign(signer.key, hashes.SHA256()).public_bytes(PEM)
        self.key_pem: bytes = self.key.private_bytes(
            PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )


ROOT = Cert("root")
ISSUER = Cert("issuer", ROOT)
N1, JOB = Cert("n1", ISSUER, MEMBER), Cert("job", ROOT, [Usage.CLIENT_AUTH])
EXPIRED_CA = Cert("root", days=(-9, -1), key=ROOT.key)
LOCKED_KEY = JOB.key.private_bytes(
    PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
)
Files = dict[str, bytes]


def job(**options: Any) -> Files:
    cert = Cert("job", ROOT, [Usage.CLIENT_AUTH], **options)
    return {"cert": cert.pem, "key": cert.key_pem}


def write(directory: Path, files: Files) -> dict[str, Any]:
    for name, data in files.items():
        (directory / name).write_bytes(data)
    return {name: directory / name for name in files}


def flags(paths: dict[str, Any]) -> list[str]:
    return [f"--{name.replace('_', '-')}={path}" for name, path in paths.items()]


class Member:
    def __init__(self, directory: Path) -> None:
        self.directory, self.port = directory, free_ports()
        self.addr = f"127.0.0.1:{self.port}"

    def install(self, cert: Cert) -> dict[str, Any]:
        return write(self.directory, {"cert": cert.pem + ISSUER.pem, "key": cert.key_pem, "ca": ROOT.pem})

    def verdicts(self, paths: dict[str, Any]) -> list[str]:
        """Return what the command and Python do: work, find the settings invalid, or fail."""

        def exit_code(*args: str) -> int:
            return subprocess.run([BINARY, "lease", "list", *args, *flags(paths)], timeout=PATIENCE).returncode

        if exit_code("--addr=127.0.0.1:1", "--timeout=1ms") == 64:
            command = "invalid"
        else:
            command = "fails" if exit_code("--addr", self.addr) else "works"
        try:
            with coordd.Client(self.addr, **paths).lease("job"):
                return [command, "works"]
        except (ValueError, OSError):
            return [command, "invalid"]
        except coordd.AccessDenied:
            return [command, "fails"]


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    member = Member(tmp_path_factory.mktemp("member"))
    args = f"serve --bootstrap --name n1 --listen {member.addr} --election-timeout 300ms".split()
    with server(*args, "--data-dir", member.directory / "data", *flags(member.install(N1))):
        yield member


@pytest.fixture
def valid(tmp_path: Path) -> dict[str, Any]:
    return write(tmp_path, {"ca": ROOT.pem, "cert": JOB.pem, "key": JOB.key_pem})


def test_reconnection_presents_the_ticket(member: Member, valid: dict[str, Any]) -> None:
    client = coordd.Client(member.addr, **valid)
    with client.lease("job"):
        pass
    transport = client._transport
    assert transport._credentials
    with socket.create_server(("127.0.0.1", 0)) as other:
        other.settimeout(PATIENCE)
        address = _request.Member(f"https://127.0.0.1:{other.getsockname()[1]}", True)
        _request.Request(address, transport._credentials).send("/healthz", None, 0.1)
        with other.accept()[0] as conn:
            assert re.search(rb"coordd-ticket/[0-9a-f]{40}", conn.recv(1 << 16))


def test_threads_share_a_slow_refresh(valid: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    credentials, reads = _tls.Credentials(valid["ca"], valid["cert"], valid["key"], ""), list[None]()
    waiting = threading.Event()

    def read() -> dict[str, str]:
        reads.append(None)
        if len(reads) == 1:
            second.start()
            waiting.wait(PATIENCE)
        return {}

    second = threading.Thread(target=credentials.refresh)
    monkeypatch.setattr(_tls, "REFRESH_WAIT", PATIENCE)
    monkeypatch.setattr(_tls, "time", types.SimpleNamespace(sleep=lambda _: waiting.set()))
    monkeypatch.setattr(credentials, "_load_headers", read)
    credentials.refresh()
    second.join()
    assert len(reads) == 1


def test_ticket_is_replaced_once_responses_stop_repeating_it(
    valid: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    credentials, clock = _tls.Credentials(valid["ca"], valid["cert"], valid["key"], ""), [0.0]
    monkeypatch.setattr(_tls, "now", lambda: clock[0])
    context = credentials.context()
    for clock[0], received, want in [(0, "a", "a"), (5, "a", "a"), (5.5, "b", "a"), (7, "b", "b"), (9, "c", "c")]:
        credentials.use_ticket("coordd-ticket/" + received * 40)
        credentials.refresh()  # as before each new connection
        hello = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            credentials.for_handshake(context).wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
        assert f"coordd-ticket/{want * 40}".encode() in hello.read()
    assert credentials.context() is context  # so the connections stay


def test_new_client_backs_off_from_a_busy_member(valid: dict[str, Any]) -> None:
    hellos = []

    class Busy(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            hellos.append(self.request.recv(1 << 16))
            self.request.sendall(bytes([21, 3, 3, 0, 2, 2, 90]))  # as in internal/rpc/admission/handshake.go

    with socketserver.TCPServer(("127.0.0.1", 0), Busy) as busy:
        threading.Thread(target=busy.serve_forever, args=[0.01]).start()
        try:
            client = coordd.Client(f"https://127.0.0.1:{busy.server_address[1]}", timeout=1.4, **valid)
            with pytest.raises(coordd.Unavailable, match="too busy for new clients"):
                client._transport.call("/v1/acquire", {})
        finally:
            busy.shutdown()
    assert len(hellos) <= 6  # including the discovery
    assert all(b"coordd-new" in hello for hello in hellos)


def test_holder_waits_while_its_handshake_is_queued(valid: dict[str, Any]) -> None:
    hellos, done = [], threading.Event()

    class Queued(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            hellos.append(self.request.recv(1 << 16))
            while not done.wait(0.1):
                self.request.sendall(bytes([21, 3, 3, 0, 2, 1, 112]))  # as in internal/rpc/admission/handshake.go

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Queued) as busy:
        threading.Thread(target=busy.serve_forever, args=[0.01]).start()
        try:
            transport = coordd.Client(f"https://127.0.0.1:{busy.server_address[1]}", **valid)._transport
            assert transport._credentials
            transport._credentials.use_ticket("coordd-ticket/" + "0" * 40)
            with pytest.raises(coordd.Unavailable, match="no member responded"):
                transport.call("/v1/renew", {}, timeout=1.5, resend_after=1, patient_until=0)
        finally:
            done.set()
            busy.shutdown()
    assert [b"coordd-queued" in hello for hello in hellos] == [True]


FILES: dict[str, tuple[Files, str]] = {
    "root CA": ({}, "works"),
    "intermediate CA": ({"ca": ISSUER.pem}, "works"),
    "pinned member": ({"ca": N1.pem}, "works"),
    "CA among other things": ({"ca": "é\n".encode() + JOB.key_pem + EXPIRED_CA.pem + ROOT.pem}, "works"),
    "CRLF": ({"ca": ROOT.pem.replace(b"\n", b"\r\n")}, "works"),
    "expired CA": ({"ca": EXPIRED_CA.pem}, "invalid"),
    "future CA": ({"ca": Cert("root", days=(1, 9)).pem}, "invalid"),
    "byte order mark": ({"ca": b"\xef\xbb\xbf" + ROOT.pem}, "invalid"),
    "empty CA": ({"ca": b""}, "invalid"),
    "other CA": ({"ca": Cert("other").pem}, "fails"),
    "key with certificate": ({"cert": JOB.key_pem + JOB.pem, "key": JOB.pem + JOB.key_pem}, "works"),
    "RSA-1024": (job(key=rsa.generate_private_key(65537, 1024)), "works"),
    "expired certificate": (job(days=(-9, -1)), "invalid"),
    "future certificate": (job(days=(1, 9)), "invalid"),
    "other key": ({"key": N1.key_pem}, "invalid"),
    "encrypted key": ({"key": LOCKED_KEY}, "invalid"),
}


@pytest.mark.parametrize("case", FILES)
def test_files(member: Member, valid: dict[str, Any], tmp_path: Path, case: str) -> None:
    files, verdict = FILES[case]
    assert member.verdicts(valid | write(tmp_path, files)) == [verdict] * 2


@pytest.mark.parametrize(
    ("name", "usages"),
    [("n1", MEMBER), ("wiki", MEMBER), ("n1", []), ("n1", [Usage.CLIENT_AUTH]), ("n1", [Usage.ANY_EXTENDED_KEY_USAGE])],
)
def test_server_must_be_a_member(valid: dict[str, Any], tmp_path: Path, name: str, usages: Sequence[Any]) -> None:
    """A real member would not load these certificates, so another server presents them."""
    (tmp_path / "server").mkdir()
    impostor = Member(tmp_path / "server")
    files = impostor.install(Cert(name, ISSUER, usages))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["cert"], files["key"])
    context.set_alpn_protocols(["h2", "http/1.1"])
    requested = set()

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError), context.wrap_socket(self.request, server_side=True) as conn:
                if conn.recv(1):
                    requested.add(conn.getsockname()[1])

    ports = {impostor.port, impostor.port + 1}  # of the command and of Python
    with contextlib.ExitStack() as stack:
        for port in ports:
            listener = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", port), Handler))
            threading.Thread(target=listener.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(listener.shutdown)
        command = [str(BINARY), "lease", "list", "--addr", impostor.addr, "--timeout=2s", *flags(valid)]
        subprocess.run(command, timeout=PATIENCE)
        with pytest.raises(coordd.Error), coordd.Client(impostor.addr, timeout=2, **valid).lease("job"):
            pass
    assert requested == (ports if (name, usages) == ("n1", MEMBER) else set())


@pytest.mark.parametrize(
    "arguments, variables, token, verdict",
    [
        ("ca", "", "", "invalid"),
        ("cert key", "", "", "invalid"),
        ("ca cert", "key auth_token_file", "a.b.c", "works"),
        ("ca auth_token_file", "cert key", "a.b.c", "fails"),  # the member trusts no issuer
        ("ca auth_token_file key", "cert", "a.b.c", "fails"),
        ("ca auth_token_file", "key", "a.b.c", "invalid"),
        ("ca", "auth_token_file cert key", "a.b.c", "invalid"),
        ("ca auth_token_file", "", "not-a-jwt", "invalid"),
    ],
)
def test_settings(
    member: Member,
    valid: dict[str, Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    arguments: str,
    variables: str,
    token: str,
    verdict: str,
) -> None:
    paths = valid | write(tmp_path, {"auth_token_file": token.encode()})
    for name in variables.split():
        monkeypatch.setenv("COORDD_" + name.upper(), str(paths[name]))
    assert member.verdicts({name: paths[name] for name in arguments.split()}) == [verdict] * 2


def test_token_as_file_name_is_not_shown(valid: dict[str, Any]) -> None:
    token = "eyJa.eyJsecret.c"
    with pytest.raises(ValueError) as caught:
        coordd.Client(ca=valid["ca"], auth_token_file=token)
    assert "secret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    "host, matches",
    [("n1.coordd", True), ("N_1.Coordd.", True), ("a.n1.coordd", False), ("coordd", False), ("127.0.0.2", False)],
)
def test_host_names(
    member: Member, valid: dict[str, Any], monkeypatch: pytest.MonkeyPatch, host: str, matches: bool
) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **kw: resolve("127.0.0.1", *args, **kw))
    with contextlib.ExitStack() as stack:
        if not matches:
            stack.enter_context(pytest.raises(coordd.AccessDenied, match="mismatch"))
        stack.enter_context(coordd.Client(f"{host}:{member.port}", **valid).lease("job"))


@pytest.mark.parametrize("name, matches", [("ephemeral.coordd.invalid", True), ("*.coordd.invalid", False)])
def test_ephemeral_certificate_is_valid_at_any_address(name: str, matches: bool) -> None:
    assert _tls.names_host((("DNS", name),), "10.1.0.7") == matches


def test_stream_ends_after_a_renewal(member: Member, valid: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_request, "CHECK_FILES_EVERY", 0.0)
    client = coordd.Client(member.addr, **valid)
    _, request = client._transport.call(f"{_request.SUBSCRIBE_PATH}?topic=news&follow=true", purpose="subscribe")

    write(valid["cert"].parent, job())
    client.publish("news", b"a")
    client.publish("news", b"b")
    assert len(list(itertools.islice(request.read_stream(PATIENCE), 2))) == 1
