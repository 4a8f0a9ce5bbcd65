"""Tests of certificate generation, and of reloading certificates and passwords at run time."""

import asyncio
import contextlib
import re
import shutil
import socket
import ssl
import stat
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import redis
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding
from cryptography.hazmat.primitives.serialization import PrivateFormat as Format
from cryptography.x509.verification import PolicyBuilder, Store
from structlog.testing import capture_logs

from raftcache.compat.install import install
from raftcache.config import Settings
from raftcache.config.settings import PROTOCOLS
from raftcache.node import Node
from raftcache.runtime import certificates, tls
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import UnusableFileError, WatchedFiles, read_credentials
from raftcache.server.frontends import FrontEnds
from raftcache.server.net.connection import ClientConnection
from raftcache.testing.ports import HOST, free_ports
from raftcache.tools.ca import CaDirectory
from tests.support import waiting
from tests.support.cli.runner import invoke
from tests.support.processes.tls import (
    GREETING,
    HELLO,
    PASSWORD,
    TlsCluster,
    can_read_greeting,
    connect_plain,
    http_get,
    read,
    replaced_files,
    run,
)
from tests.support.programs import program
from tests.support.waiting import WAIT_TIMEOUT_S

# -- raftcache certs


def certs(directory: Path, *arguments: str) -> tuple[int, str]:
    result = invoke("certs", *arguments, "--dir", directory)
    return result.exit_code, result.output


@pytest.fixture
def cert_directory(tmp_path: Path) -> CaDirectory:
    directory = CaDirectory(tmp_path / "certs")
    for args in ("init", "node n1 --host 10.0.0.1 --host cache.example.com", "client app"):
        assert certs(directory.path, *args.split())[0] == 0
    return directory


@pytest.mark.integration
def test_certificates_pass_strict_verification(cert_directory: CaDirectory) -> None:
    ca, node, app = (
        x509.load_pem_x509_certificate(cert_directory.files(name)[0].read_bytes())
        for name in ("ca", "n1", "app")
    )
    for name in ("n1", "localhost", "cache.example.com"):  # Web PKI rules
        PolicyBuilder().store(Store([ca])).build_server_verifier(x509.DNSName(name)).verify(
            node, []
        )
    strict = (
        "-x509_strict",
        "-crl_check_all",
        "-CRLfile",
        cert_directory.crl,
        "-CAfile",
        cert_directory.ca,
    )
    verify = program("openssl", "openssl"), "verify", *strict, "-purpose"
    assert (
        run(
            *verify, "sslserver", "-verify_ip", "10.0.0.1", cert_directory.files("n1")[0]
        ).returncode
        == 0
    )
    assert (
        run(
            *verify, "sslclient", cert_directory.files("n1")[0], cert_directory.files("app")[0]
        ).returncode
        == 0
    )
    assert run(*verify, "sslserver", cert_directory.files("app")[0]).returncode, (
        "a client certificate must not be valid for a server"
    )
    assert app.subject.rfc4514_string() == "CN=app"


def test_renewed_certificate_keeps_hosts_unless_overridden(
    cert_directory: CaDirectory,
) -> None:
    before = cert_directory.hosts("n1")
    assert certs(cert_directory.path, "node", "n1")[0] == 0
    assert cert_directory.hosts("n1") == before and "cache.example.com" in before
    assert certs(cert_directory.path, "node", "n1", "--host", "10.0.0.2")[0] == 0
    assert "10.0.0.1" not in cert_directory.hosts("n1")


def test_private_keys_are_readable_only_by_owner(cert_directory: CaDirectory) -> None:
    assert {stat.S_IMODE(key.stat().st_mode) for key in cert_directory.path.glob("*.key")} == {
        0o600
    }


def test_revoke_by_name_includes_earlier_certificates(cert_directory: CaDirectory) -> None:
    earlier = Path(shutil.copy(cert_directory.files("app")[0], cert_directory.path / "earlier"))
    cert_directory.issue("app", node=False)
    assert "revoked 2 certificates for app" in certs(cert_directory.path, "revoke", "app")[1]
    status, output = certs(cert_directory.path, "revoke", str(cert_directory.files("n1")[0]))
    assert status == 0 and "peer_crl_file" in output
    revoked = {
        each.serial_number for each in x509.load_pem_x509_crl(cert_directory.crl.read_bytes())
    }
    files = earlier, cert_directory.files("app")[0], cert_directory.files("n1")[0]
    assert revoked == {x509.load_pem_x509_certificate(x.read_bytes()).serial_number for x in files}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("init", "already exists"),
        ("client ca", "'ca' is reserved"),
        ("client n1", "is a node certificate"),
        ("client ../x", "use up to 63"),
        ("node n2 --host 10.0.0.2:8001", "not a valid host name or IP address"),
        ("revoke nobody", "no certificate has been issued for nobody"),
    ],
)
def test_certs_command_rejects_invalid_requests(
    cert_directory: CaDirectory, args: str, message: str
) -> None:
    before = cert_directory.files("ca")[1].read_bytes()
    code, output = certs(cert_directory.path, *args.split())
    assert code == 1 and message in output
    assert cert_directory.files("ca")[1].read_bytes() == before
    assert "certs init" in certs(cert_directory.path / "empty", "client", "app")[1]


def test_unusable_tls_files_are_rejected_with_reason(cert_directory: CaDirectory) -> None:
    cert, key = (file.read_bytes() for file in cert_directory.files("n1"))
    ca = cert_directory.ca.read_bytes()
    crl = cert_directory.crl.read_bytes()
    private = certificates.KeyPair.from_pem(cert, key).key
    locked = private.private_bytes(Encoding.PEM, Format.PKCS8, BestAvailableEncryption(b"word"))
    good: dict[str, Any] = {"server": True, "cert": cert, "key": key, "ca": ca, "crl": crl}
    tls.context(**good | {"crl": x509.load_pem_x509_crl(crl).public_bytes(Encoding.DER)})
    for change, reason in (
        ({"key": cert_directory.files("app")[1].read_bytes()}, "does not match the certificate"),
        ({"key": locked}, "is encrypted"),
        ({"key": key[:100]}, "no complete PEM private key"),
        ({"cert": key}, "contains no PEM certificate"),
        ({"ca": ca + ca[:200]}, "is truncated"),
        ({"crl": b""}, "contains no PEM or DER revocation list"),
    ):
        with pytest.raises(ValueError, match=reason):
            tls.context(**good | change)


# -- watched files


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.005)


@pytest.fixture
async def runtime() -> AsyncIterator[AsyncioRuntime]:
    with contextlib.closing(AsyncioRuntime()) as instance:
        yield instance


def lines(content: bytes) -> list[bytes]:
    return read_credentials(Path("p"), content)


async def test_watched_file_follows_kubernetes_symlink_swap(tmp_path: Path, runtime: Any) -> None:
    def publish(version: str) -> None:
        (tmp_path / version).mkdir()
        (tmp_path / version / "password").write_text(version)
        (tmp_path / "..new").symlink_to(version)
        (tmp_path / "..new").replace(tmp_path / "..data")

    publish("one")
    (tmp_path / "password").symlink_to("..data/password")
    changes: list[list[bytes]] = []
    watched = WatchedFiles(runtime, "file", [tmp_path / "password"], lines, changes.append, 0.005)
    watched.start()
    publish("two")
    await wait_until(lambda: changes)
    watched.stop()
    assert changes == [watched.value] == [[b"two"]]


async def test_watched_file_ignores_partial_or_invalid_content(
    runtime: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each poll reads the next item of ``contents``."""
    contents = [b"old", b"n", b"ne", b"", b"", b"", b"", None, None, b"ne", b"new\r\n\nnewer"]

    def next_content(path: str) -> bytes:
        content = contents.pop(0) if contents[1:] else contents[0]
        if content is None:
            raise FileNotFoundError(2, "No such file")
        return content

    monkeypatch.setattr(runtime.disk, "read", next_content)
    changes: list[list[bytes]] = []
    with capture_logs() as logged:
        watched = WatchedFiles(runtime, "password_file", [Path("p")], lines, changes.append, 0.001)
        watched.start()
        await wait_until(lambda: changes)
        watched.stop()
    assert changes == [[b"new", b"newer"]]
    assert [line.get("reason") for line in logged] == [
        "p: the file is empty, or has only comments",
        "p: No such file",
        None,
    ]


async def test_watched_file_missing_at_startup_is_an_error(runtime: Any) -> None:
    with pytest.raises(UnusableFileError, match="password_file: /no/file: No such file"):
        WatchedFiles(runtime, "password_file", [Path("/no/file")], lines)


# -- reloading on running nodes


@pytest.mark.integration
def test_password_rotation_needs_no_restart(secured: TlsCluster) -> None:
    def works(password: str) -> bool:
        options = secured.options | {"password": password, "retry": None}
        with contextlib.suppress(redis.AuthenticationError):
            return bool(redis.Redis(HOST, secured.other.ports["resp"], **options).get("greeting"))
        return False

    with secured.connect(secured.other.ports["http"]) as http:
        with replaced_files(secured, {secured.password_file: f"new\n{PASSWORD}\n".encode()}):
            assert works("new") and works(PASSWORD)
            http.sendall(HELLO["http"])
            assert GREETING in read(http, GREETING)
        assert works(PASSWORD) and not works("new")
        with replaced_files(secured, {secured.password_file: b"new\n"}):
            http.sendall(HELLO["http"])
            assert b" 401 " in read(http, b"\r\n"), (
                "the old password must also fail on open connections"
            )


@pytest.mark.integration
def test_certificate_and_ca_rotation_needs_no_restart(secured: TlsCluster) -> None:
    old = secured.certs
    new = secured.foreign
    port = secured.strict.ports["resp"]
    both = old.ca.read_bytes() + new.ca.read_bytes()
    changes = {old.ca: both, old.crl: old.crl.read_bytes() + new.crl.read_bytes()}
    renewed = new.issue("node", node=True, hosts=["*.example.com"], days=7)
    changes |= {at: file.read_bytes() for at, file in zip(old.files("node"), renewed, strict=True)}
    old_context = secured.context()
    connected = secured.connect(port)
    with replaced_files(secured, changes):
        assert can_read_greeting(connected, "resp"), "existing connections must stay open"
        for files in (old.files("client"), new.issue("client", node=False)):
            assert can_read_greeting(secured.connect(port, secured.context(files)), "resp")
        with pytest.raises(ssl.SSLCertVerificationError):
            secured.connect(port, old_context)
        secured.strict.wait_for_log("the client does not trust the CA of this node's certificate")
        http = secured.strict.plain["http"]
        host = "Host: cache.example.com"
        sample = b'raftcache_problems{code="credentials"'
        waiting.wait_until(
            lambda: sample in http_get(connect_plain(http), "/metrics", host), "a warning"
        )


@pytest.mark.integration
def test_mismatched_certificate_is_logged_and_not_loaded(secured: TlsCluster) -> None:
    file = secured.certs.files("node")[0]
    since = len(secured.other.logged())
    before = file.read_bytes()
    try:
        file.write_bytes(secured.foreign.issue("lonely", node=True)[0].read_bytes())
        secured.other.wait_for_log("the private key does not match the certificate", since)
        assert can_read_greeting(secured.connect(secured.other.ports["resp"]), "resp")
    finally:
        file.write_bytes(before)


@pytest.mark.integration
def test_revoked_client_is_disconnected_and_cannot_resume(secured: TlsCluster) -> None:
    port = secured.strict.ports["resp"]
    context = secured.context(secured.certs.issue("thief", node=False))
    with secured.connect(port) as other_client, secured.connect(port, context) as thief:
        thief.sendall(HELLO["resp"])
        assert GREETING in read(thief, GREETING)
        session = thief.session
        resumed = context.wrap_socket(connect_plain(port), server_hostname=HOST, session=session)
        assert resumed.session_reused and can_read_greeting(resumed, "resp")
        secured.certs.revoke("thief")
        with contextlib.suppress(ConnectionResetError):
            assert read(thief).strip() == b""
        assert can_read_greeting(other_client, "resp")
    with pytest.raises(ssl.SSLError, match="REVOKED"):
        can_read_greeting(
            context.wrap_socket(connect_plain(port), server_hostname=HOST, session=session), "resp"
        )


# -- in-process node


async def test_fast_path_serves_tls_and_unix_sockets(
    cert_directory: CaDirectory,
    runtime: Any,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path_factory: Any,
) -> None:
    sockets = tmp_path_factory.mktemp("unix")
    peer, *ports = free_ports(4)
    cert, key = cert_directory.files("n1")
    options: Any = {f"{protocol}_bind": f"unix:{sockets}/{protocol}" for protocol in PROTOCOLS}
    options["members"] = "n1=" + "/".join(f"{HOST}:{port}" for port in (peer, *ports))
    options |= {"node": "n1", "memory": True, "groups": 1, "fixed_membership": True}
    settings = Settings(**options, tls_cert_file=cert, tls_key_file=key)
    node = Node(settings, runtime)
    front_ends = FrontEnds(node, settings, node.metrics, native=True)
    in_python: list[bytes] = []
    receive = ClientConnection.receive

    def recording_receive(connection: ClientConnection, data: bytes) -> None:
        in_python.append(data)
        receive(connection, data)

    def send_requests() -> None:
        context = tls.context(server=False, ca=cert_directory.ca.read_bytes())
        requests = {
            "http": b"PUT /v1/keys/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nb",
            "resp": b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n",
            "memcached": b"set a 0 0 1\r\nb\r\n",
        }
        for (protocol, request), port in zip(requests.items(), ports, strict=True):
            unix = socket.socket(socket.AF_UNIX)
            unix.connect(f"{sockets}/{protocol}")
            for connection in (
                unix,
                context.wrap_socket(connect_plain(port), server_hostname=HOST),
            ):
                with connection:
                    for _ in range(10):
                        connection.sendall(request)
                        assert re.match(rb"HTTP/1.1 20|\+OK|STORED", read(connection, b"\r\n"))

    monkeypatch.setattr(ClientConnection, "receive", recording_receive)
    try:
        install(node, front_ends)
        node.open()
        await node.start()
        await front_ends.start()
        await wait_until(lambda: node.not_ready_reason() is None)
        await asyncio.to_thread(send_requests)
        with pytest.raises(OSError, match="in use"):
            overrides = {"members": f"n1={HOST}:1/{HOST}:{free_ports(1)[0]}"}
            second = FrontEnds(node, Settings(**options | overrides), node.metrics, native=True)
            try:
                await second.start()
            finally:
                await second.close()
    finally:
        await front_ends.close()
        node.close()
    assert len(in_python) <= 6, "of 60 requests, only the first of each connection may use Python"
    assert not any(sockets.iterdir()), "the node must remove its sockets on shutdown"
