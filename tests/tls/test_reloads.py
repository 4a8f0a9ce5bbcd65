"""Reloads of each TLS file on each port, intermediate CAs, and the resulting warnings."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import AsyncIterator, Callable
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from raftcache.client.transport.credentials import Credentials as ClientCredentials
from raftcache.config import load
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.runtime import certificates, tls
from raftcache.runtime.certificates import DAY_S, KeyPair
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.mutual_tls import Credentials, OpenSsl, PeerAuthMethod, TlsError
from raftcache.server.net.tls import DROPPED_NAME_WARNING_S, TlsManager
from raftcache.tools import http_client

NOW = time.time()
Files = dict[str, bytes]


def authority(name: str, issuer: KeyPair | None = None, days: int = 99) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    builder = (
        certificates._base_builder(name, key, NOW - 9 * DAY_S, 9 + days)
        .issuer_name(issuer.certificate.subject if issuer else certificates._subject(name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    )
    return KeyPair(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


def leaf(ca: KeyPair, name: str = "n1", at: float = NOW, hosts: str = "a.example") -> Files:
    """Return a certificate that is valid for 30 days, followed by its CA, and its key."""
    pair = certificates.issue(ca, name, at, 30, hosts.split())
    return {"cert": pair.certificate_pem + ca.certificate_pem, "key": pair.key_pem}


def crl(ca: KeyPair, *revoked: bytes, days: int = 99, at: float = NOW - 9 * DAY_S) -> bytes:
    dates = authority(ca.certificate.subject.rfc4514_string()[3:], days=days).certificate
    serials = [x509.load_pem_x509_certificate(each).serial_number for each in revoked]
    return certificates.revocation_list(KeyPair(dates, ca.key), at, serials)


def trust(*cas: KeyPair) -> Files:
    return {"ca": b"".join(x.certificate_pem for x in cas), "crl": b"".join(map(crl, cas))}


OLD = authority("old")
NEW = authority("new")
GOOD = leaf(OLD) | trust(OLD)
NEXT = leaf(NEW) | trust(NEW)
DEDICATED = authority("dedicated", OLD)
SUB = authority("sub", DEDICATED)
EVERY_PORT = pytest.mark.parametrize("ports", ["peer", "tls", "peer tls"])


class Node:
    """The credentials of a node that uses the same files for all ``ports``."""

    def __init__(
        self, runtime: Any, directory: Path, ports: str, files: Files, **more: Any
    ) -> None:
        self.runtime = runtime
        self._directory = directory
        self._write(files)
        more |= {f"{port}_{x}_file": directory / x for port in ports.split() for x in files}
        more["tls_auth_clients"] = "yes" if "tls" in ports else "no"
        members = "n1=127.0.0.1:1/127.0.0.1:2"
        settings = load({"node": "n1", "members": members, "memory": True} | more)
        self.peer = NodeCredentials(runtime, settings, id)
        self._sources: list[Any] = [self.peer]
        self._watchers: list[Any] = [self.peer.watched] * ("peer" in ports)
        if "tls" in ports:
            self.clients = TlsManager(runtime, settings, id, self.peer.watched)
            self._sources += self.clients, self.clients.watched
            self._watchers.append(self.clients.watched)

    def _write(self, files: Files) -> None:
        for name, content in files.items():
            (self._directory / name).write_bytes(content)
            if content == b"missing":
                (self._directory / name).unlink()

    async def change(self, files: Files) -> Files:
        """Write ``files``, and return the files that are then in effect on all ports."""
        self._write(files)
        for each in self._watchers:
            each._interval_s = 0
            await each.poll()
        (contents,) = {each._contents[-4:] for each in self._watchers}
        return {name: x for name, x in zip(GOOD, contents, strict=True) if x is not None}

    @property
    def warnings(self) -> str:
        return "\n".join(": ".join(x) for source in self._sources for x in source.problems())


Start = Callable[..., Node]


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    with contextlib.closing(AsyncioRuntime()) as runtime:
        yield lambda ports, files=GOOD, **more: Node(runtime, tmp_path, ports, files, **more)


UNUSABLE: list[tuple[Files, str]] = [
    *(({x: bad}, "") for x in GOOD for bad in (b"", b"text", b"missing", GOOD[x][:-40])),
    ({"key": NEXT["key"]}, "does not match"),
    (leaf(OLD, at=NOW - 31 * DAY_S), "has expired"),
    (leaf(OLD, at=NOW + DAY_S), "is not yet valid"),
    (leaf(OLD, hosts=""), "serverAuth"),
    ({"ca": NEXT["ca"]}, "signed by"),
    (trust(authority("expired", days=-1)), " CA"),
    ({"crl": NEXT["crl"]}, "revocation list"),
    ({"crl": crl(authority("old"))}, "revocation list"),
    ({"crl": crl(OLD, days=-1)}, "has expired"),
    ({"crl": crl(OLD, at=NOW + DAY_S)}, "is not yet valid"),
]
UNUSABLE_FOR_PEERS: list[tuple[Files, str]] = [
    (leaf(NEW), "not signed by a trusted CA"),
    (trust(NEW), "not signed by a trusted CA"),
    (leaf(OLD, "n2"), "expected n1"),
]


@pytest.mark.slow
@EVERY_PORT
async def test_reload_rejects_unusable_files_but_applies_revocation(
    start: Start, ports: str
) -> None:
    node = start(ports)
    revocation = {"crl": crl(OLD, GOOD["cert"])}
    for files, reason in UNUSABLE + UNUSABLE_FOR_PEERS * ("peer" in ports):
        assert await node.change(files) == GOOD
        assert node.warnings.count("reload: ") == 1 and reason in node.warnings
        if "crl" not in files:
            assert await node.change(revocation) == GOOD | revocation
            assert "reload: " in node.warnings
            assert ("peers reject" in node.warnings) == ("peer" in ports)
        assert await node.change(GOOD) == GOOD and not node.warnings


async def test_client_port_accepts_any_issuer(start: Start) -> None:
    """A chain may even end with an expired cross-signed root, which clients ignore."""
    for files in leaf(NEW, "other"), trust(NEW), leaf(authority("expired", days=-1)):
        assert await start("tls").change(files) == GOOD | files


async def test_wrong_ca_file_does_not_delay_new_secret(start: Start, tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"a" * 16)
    files = leaf(OLD) | {"ca": GOOD["ca"]}
    node = start("peer tls", files, secret_file=tmp_path / "secret")
    assert await node.change({"secret": b"b" * 16, "ca": NEXT["ca"]}) == files
    assert node.peer.tls.credentials.secrets == (b"b" * 16,)


async def test_revoked_certificate_does_not_replace_valid_one(start: Start) -> None:
    renewed = leaf(OLD)
    revocation = {"crl": crl(OLD, renewed["cert"])}
    assert await start("peer").change(renewed | revocation) == GOOD | revocation


@EVERY_PORT
async def test_node_with_expired_certificate_applies_revocation(start: Start, ports: str) -> None:
    node = start(ports, files := GOOD | leaf(OLD, at=NOW - 31 * DAY_S))
    assert "_cert_file expired on" in node.warnings
    files["crl"] = crl(OLD, GOOD["cert"])
    assert await node.change(files) == files


@pytest.mark.nightly
@EVERY_PORT
async def test_files_can_be_replaced_in_any_order(start: Start, ports: str) -> None:
    for order in permutations(NEXT):
        node = start(ports)
        for name in order:
            in_effect = await node.change({name: NEXT[name]})
            assert "certificate: " not in node.warnings
        assert in_effect == NEXT and not node.warnings


@pytest.mark.slow
async def test_certificate_is_accepted_once_it_becomes_valid(start: Start) -> None:
    node = start("peer tls")
    files = GOOD | leaf(OLD, at=time.time() + certificates.BACKDATED_S + 2)
    started_early = start("peer tls", files)
    async with asyncio.timeout(60):
        while await node.change({}) != files:
            await asyncio.sleep(0.2)
    assert node.warnings == started_early.warnings == ""


@pytest.mark.parametrize("port", ["peer", "tls"])
async def test_expiration_causes_warning(start: Start, port: str) -> None:
    for name, files in (
        ("cert", leaf(OLD, at=NOW - 17 * DAY_S)),
        ("ca", trust(OLD, authority("soon", days=13))),
        ("crl", {"crl": crl(OLD, days=13)}),
    ):
        assert f"{port}_{name}_file expires on" in start(port, GOOD | files).warnings
    assert not start(port, GOOD | {"crl": crl(OLD, days=15) + crl(OLD, days=1)}).warnings


async def test_dropped_name_causes_warning(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    node = start("tls", GOOD | leaf(OLD, hosts="a.example b 10.0.0.1"))
    for hosts, dropped in ("*.example", "10.0.0.1, b"), ("*.example B", "10.0.0.1"):
        files = GOOD | leaf(OLD, hosts=hosts)
        assert await node.change(files) == files and f"dropped {dropped};" in node.warnings
    later = node.runtime.now() + DROPPED_NAME_WARNING_S + 1
    monkeypatch.setattr(node.runtime, "now", lambda: later)
    assert not node.warnings


# -- intermediate CAs


def peer_accepts(node: Node, other: Files) -> bool:
    remote = OpenSsl(Credentials((), **other, ca=node.peer.tls.credentials.ca), "c", "n2")
    sent: list[bytes] = []
    server = node.peer.tls.session(PeerAuthMethod.CERTIFICATE, True, sent.append)
    client = remote.session(PeerAuthMethod.CERTIFICATE, False, sent.append)
    with contextlib.suppress(TlsError):
        for side in server, client, server:
            side.receive(sent.pop())
    return server.peer is not None


def client_context(files: Files) -> ssl.SSLContext:
    return tls.context(server=False, **files, ca=DEDICATED.certificate_pem)


def connect(node: Node, context: ssl.SSLContext, session: Any = None) -> tuple[Any, ssl.SSLObject]:
    """Perform a handshake with the client port, and return both sides."""
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    client = context.wrap_bio(incoming, outgoing, server_hostname="a.example", session=session)
    server = node.clients.wrap(MagicMock(host="127.0.0.1"))
    server.connection_made(MagicMock(write=incoming.write, is_closing=bool))
    for _ in range(3):
        with contextlib.suppress(ssl.SSLError):
            client.read()
        if outgoing.pending:
            server._queued = outgoing.read()
            server._step()
    return server, client


@pytest.mark.slow
@pytest.mark.parametrize("cas", [[DEDICATED], [DEDICATED, OLD], [DEDICATED, NEW]])
async def test_intermediate_ca_suffices_on_every_port(start: Start, cas: list[KeyPair]) -> None:
    foreign = leaf(authority("team", OLD))
    direct = leaf(DEDICATED)
    indirect = leaf(SUB)
    files = leaf(DEDICATED) | {"ca": trust(*cas)["ca"]}

    def accepts(other: Files) -> bool:
        assert connect(node, client_context(other))[0]._open == peer_accepts(node, other)
        return peer_accepts(node, other)

    node = start("peer tls", files)
    assert accepts(direct) and accepts(indirect) and accepts(foreign) == (OLD in cas)
    lists = trust(SUB, *cas[1:])["crl"]
    node = start("peer tls", files | {"crl": lists + crl(DEDICATED)})
    assert accepts(direct) and accepts(indirect) and not node.warnings
    first, client = connect(node, context := client_context(indirect))
    resumed, client = connect(node, context, client.session)
    assert client.session_reused and resumed._open
    await node.change({"crl": lists + crl(DEDICATED, direct["cert"], SUB.certificate_pem)})
    assert accepts(leaf(DEDICATED))
    assert not (accepts(direct) or accepts(indirect) or first._open or resumed._open)
    assert not connect(node, context, connect(node, context)[1].session)[0]._open


@pytest.mark.parametrize("roots", [[], [OLD]])
async def test_client_and_cli_check_revocation_under_intermediate_ca(
    start: Start, roots: list[KeyPair], tmp_path: Path
) -> None:
    node = start("tls", files := leaf(DEDICATED) | trust(DEDICATED, *roots))
    client: Any = MagicMock(_files={name: tmp_path / name for name in files})
    build = http_client._build_ssl_context
    pair = (files["cert"], files["key"])
    for revoked in [], [files["cert"]]:
        (tmp_path / "crl").write_bytes(lists := crl(DEDICATED, *revoked) + crl(OLD))
        for context in (
            ClientCredentials._create_context(client),
            build("", *pair, files["ca"], lists),
            build(f"{tmp_path}/key:{tmp_path}/ca", *pair, None, lists),
        ):
            assert connect(node, context)[0]._open != bool(revoked)
