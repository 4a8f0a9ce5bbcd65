"""Mutual TLS 1.3 between nodes, without I/O: bytes in, bytes out.

``Tls`` and ``Session`` are effects (``Runtime.tls``): OpenSSL draws its own random numbers and
reads the system's clock, so the simulator has a stand-in. Whose certificate may stand for which
node is not decided here, but in ``raft.transport.secure_stream``.

The event loop's own TLS is not used: it can neither begin a second session on a connection, nor
run in the simulator.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import hmac
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple, Protocol

from raftcache.runtime import tls

MAX_HANDSHAKE_BYTES: Final = 64 * 1024
"""Most bytes that the other side may send before its certificate is verified."""
PIECE_BYTES: Final = 256 * 1024
"""Bytes that are encrypted at once, since OpenSSL's buffers never shrink."""
RECORD_BYTES: Final = 16 * 1024
"""Most bytes in a record of TLS, and so in one read."""

FOR_EVER_DAYS: Final = 2_900_000
"""From 1970 on. Certificates from the secret are valid at all times, so that no clock matters."""

OTHER_SECRET: Final = "the cluster secret is different there"
_END_OF_CERTIFICATE: Final = b"-----END CERTIFICATE-----"


class Way(enum.StrEnum):
    """How two nodes know each other. The first that both have is taken."""

    CERTIFICATE = "certificate"
    """By certificates from files."""
    SECRET = "secret"
    """By certificates that they have made from the secret."""
    PLAIN = "plain"
    """Not at all, and without TLS; ``config`` allows that on loopback only."""


@dataclass(frozen=True)
class Credentials:
    """What a node shows to others, and what it accepts of them. ``secrets``: the first is shown,
    all are accepted. The others are the contents of the files ``peer_*_file``."""

    secrets: tuple[bytes, ...] = field(default=(), repr=False)
    cert: bytes = b""
    key: bytes = field(default=b"", repr=False)
    ca: bytes = b""
    crl: bytes = b""

    @property
    def ways(self) -> tuple[Way, ...]:
        given = ((Way.CERTIFICATE, self.cert), (Way.SECRET, self.secrets))
        return tuple(way for way, there in given if there) or (Way.PLAIN,)

    def accepts_all_of(self, earlier: Credentials, way: Way) -> bool:
        """Whether every node that ``earlier`` accepted in this ``way`` is sure to be accepted."""
        if way is not Way.CERTIFICATE:
            return {*earlier.secrets} <= {*self.secrets}
        authorities = earlier.ca.split(_END_OF_CERTIFICATE)
        return earlier.crl == self.crl and all(each.strip() in self.ca for each in authorities)


class Certificate(NamedTuple):
    """What a certificate says. ``names``: its common name and its DNS names. ``for_nodes``: it
    names both purposes, server and client. ``expires``: in Unix time."""

    names: tuple[str, ...]
    for_nodes: bool
    expires: float


class TlsError(Exception):
    """A session has failed. The text is one of a few, and speaks of the other node as "it"."""


class Session(Protocol):
    """One end of a TLS session. It writes what has to be sent, alerts included."""

    peer: Certificate | None
    """The other side's certificate, once that is verified. Only then may ``send`` be called."""
    rest: bytes | None
    """Once the other side has ended the session: the bytes that came behind its end."""

    def receive(self, data: bytes) -> bytes:
        """Take bytes from the network, and return what they mean. Raises ``TlsError``."""
        ...

    def send(self, data: bytes) -> None: ...

    def end(self) -> None:
        """Send no more. ``receive`` goes on until the other side has done the same."""
        ...


class Tls(Protocol):
    """Credentials, ready for use. ``own``: the certificate in them, if there is one."""

    credentials: Credentials
    own: Certificate | None

    def session(self, way: Way, server: bool, write: Callable[[bytes], object]) -> Session: ...


@lru_cache(maxsize=8)
def stretched(secret: bytes, cluster: str) -> bytes:
    """Derive a key from the cluster's secret by scrypt (RFC 7914). This takes a tenth of a second
    and 32 MB, and so does every guess of an attacker."""
    salt = b"raftcache|" + cluster.encode()
    return hashlib.scrypt(secret, salt=salt, n=2**15, r=8, p=1, maxmem=2**26, dklen=32)


class OpenSsl:
    """``Tls`` by Python's ``ssl``. Making it takes a tenth of a second for each secret, and raises
    ``ValueError`` with words for operators."""

    def __init__(self, credentials: Credentials, cluster: str, node: str) -> None:
        self.credentials = credentials
        self.own: Certificate | None = None
        given = {}
        if credentials.cert:
            given[Way.CERTIFICATE] = credentials
        if credentials.secrets:
            given[Way.SECRET] = _from_secrets(credentials.secrets, cluster, node)
        self._contexts = {
            (way, server): _context(files, server)
            for way, files in given.items()
            for server in (False, True)
        }
        if credentials.cert:
            self.own = _read_certificate(credentials.cert)

    def session(self, way: Way, server: bool, write: Callable[[bytes], object]) -> Session:
        return _Session(self._contexts[way, server], way, write)


class _Session:
    """``Session`` by an ``ssl.SSLObject``."""

    def __init__(self, context: ssl.SSLContext, way: Way, write: Callable[[bytes], object]) -> None:
        self.peer: Certificate | None = None
        self.rest: bytes | None = None
        self._way, self._write = way, write
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        self._unverified_bytes = 0
        self.receive(b"")  # a client speaks first

    def receive(self, data: bytes) -> bytes:
        incoming, pieces = self._incoming, []
        incoming.write(data)
        try:
            if self.peer is None:
                self._shake_hands(len(data))
            while incoming.pending:
                if not (piece := self._ssl.read(RECORD_BYTES)):
                    raise ssl.SSLZeroReturnError
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.rest = incoming.read()
        except ssl.SSLError as error:
            raise TlsError(_in_words(error, self._way)) from None
        finally:
            if self._outgoing.pending:
                self._write(self._outgoing.read())
        return b"".join(pieces)

    def _shake_hands(self, received: int) -> None:
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._unverified_bytes += received
            if self._unverified_bytes > MAX_HANDSHAKE_BYTES:
                raise TlsError(f"its handshake has more than {MAX_HANDSHAKE_BYTES} bytes") from None
            raise
        shown = ssl.DER_cert_to_PEM_cert(self._ssl.getpeercert(binary_form=True) or b"")
        try:
            self.peer = _read_certificate(shown.encode())
        except ValueError:
            raise TlsError("its certificate is malformed") from None

    def send(self, data: bytes) -> None:
        if len(data) <= PIECE_BYTES:
            self._ssl.write(data)
            self._write(self._outgoing.read())
        else:
            view = memoryview(data)
            for start in range(0, len(data), PIECE_BYTES):
                self._ssl.write(view[start : start + PIECE_BYTES])
                self._write(self._outgoing.read())

    def end(self) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            self._ssl.unwrap()
        self._write(self._outgoing.read())


def _in_words(error: ssl.SSLError, way: Way) -> str:
    reason = getattr(error, "reason", None) or ""
    if way is Way.SECRET and reason.endswith(("VERIFY_FAILED", "UNKNOWN_CA")):
        return OTHER_SECRET
    if reason.endswith("ALERT_HANDSHAKE_FAILURE"):
        return "it has no certificate (peer_cert_file)"
    return tls.why_failed(error, "it", "this node's").replace("it's", "its")


def _context(files: Credentials, server: bool) -> ssl.SSLContext:
    crl = files.crl or None
    context = tls.context(server=server, cert=files.cert, key=files.key, ca=files.ca, crl=crl)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the name is that of a node, not of a host
    if server:
        context.num_tickets = 0  # a resumed session would show no certificate
    return context


def _read_certificate(pem: bytes) -> Certificate:
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose

    try:
        certificate = x509.load_pem_x509_certificate(pem)
        common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        extensions = [each.value for each in certificate.extensions]
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(f"the certificate is malformed: {error}") from None
    names, for_nodes = [str(each.value) for each in common], False
    for extension in extensions:
        if isinstance(extension, x509.SubjectAlternativeName):
            names += extension.get_values_for_type(x509.DNSName)
        elif isinstance(extension, x509.ExtendedKeyUsage):
            for_nodes = {Purpose.SERVER_AUTH, Purpose.CLIENT_AUTH} <= {*extension}
    expires = certificate.not_valid_after_utc.timestamp()
    return Certificate(tuple(dict.fromkeys(names)), for_nodes, expires)


def _from_secrets(secrets: tuple[bytes, ...], cluster: str, node: str) -> Credentials:
    """A CA for each secret, whose key follows from it, and a certificate for ``node`` from the
    first. The nodes of all releases have to make CAs with the same name and key."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from raftcache.runtime import certificates

    seeds = [hmac.digest(stretched(each, cluster), b"ca", "sha256") for each in secrets]
    valid = certificates.DAY_S, FOR_EVER_DAYS
    keys = map(Ed25519PrivateKey.from_private_bytes, seeds)
    cas = [certificates.authority("raftcache secret", *valid, key) for key in keys]
    own = certificates.issue(cas[0], node, *valid, hosts=[node])
    trusted = b"".join(ca.certificate_pem for ca in cas)
    return Credentials(cert=own.certificate_pem, key=own.key_pem, ca=trusted)
