"""Sans-I/O mutual TLS 1.3 between nodes.

``Tls`` and ``TlsSession`` are obtained through ``Runtime.tls``, so that the simulator can
substitute a fake. OpenSSL is not deterministic, because it uses its own randomness and the wall
clock.

The event loop's TLS support is not used, because it can neither start a second session on a
connection nor run in the simulator.
"""

import contextlib
import enum
import hashlib
import hmac
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple, Protocol

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
lazy from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose

from raftcache.common.network_errors import describe_tls_failure
from raftcache.runtime import tls
from raftcache.runtime.buggify import mark
lazy from raftcache.runtime import certificates
lazy from raftcache.runtime.certificates import revoked_by, verified_chain

MAX_HANDSHAKE_BYTES: Final = 64 * 1024
"""Maximum number of bytes that the peer may send before its certificate is verified."""
CHUNK_BYTES: Final = 128 * 1024
"""Keeps OpenSSL's memory buffers, which never shrink, small enough for the CPU cache."""

FOREVER_DAYS: Final = 2_900_000
"""Derived certificates never expire, so a wrong wall clock cannot break authentication."""

SECRET_MISMATCH: Final = "the peer has a different cluster secret"
_END_OF_CERTIFICATE: Final = b"-----END CERTIFICATE-----"


class PeerAuthMethod(enum.StrEnum):
    """The methods by which two nodes authenticate each other, in order of preference."""

    CERTIFICATE = "certificate"
    """Certificates loaded from files."""
    SECRET = "secret"
    """Certificates derived from the cluster secret."""
    PLAIN = "plain"
    """No authentication and no TLS. The configuration allows this only on loopback addresses."""


@dataclass(frozen=True)
class Credentials:
    """The cluster secrets and the contents of the ``peer_*_file`` files.

    The node authenticates itself with the first secret, and accepts any of them.
    """

    secrets: tuple[bytes, ...] = field(default=(), repr=False)
    cert: bytes = b""
    key: bytes = field(default=b"", repr=False)
    ca: bytes = b""
    crl: bytes = b""

    @property
    def auth_methods(self) -> tuple[PeerAuthMethod, ...]:
        """The available authentication methods, in order of preference."""
        candidates = (
            (PeerAuthMethod.CERTIFICATE, self.cert),
            (PeerAuthMethod.SECRET, self.secrets),
        )
        return tuple(method for method, configured in candidates if configured) or (
            PeerAuthMethod.PLAIN,
        )

    def accepts_all_of(self, previous: Credentials, method: PeerAuthMethod) -> bool:
        """Return whether all peers that ``previous`` accepted by ``method`` are sure to pass."""
        if method is not PeerAuthMethod.CERTIFICATE:
            return {*previous.secrets} <= {*self.secrets}
        authorities = previous.ca.split(_END_OF_CERTIFICATE)
        return previous.crl == self.crl and all(each.strip() in self.ca for each in authorities)


class CertificateInfo(NamedTuple):
    """The relevant fields of a certificate.

    ``names`` holds the common name and the DNS names. ``for_nodes`` is True if the certificate
    allows both server and client authentication. ``expires`` is a Unix time.
    """

    names: tuple[str, ...]
    for_nodes: bool
    expires: float

    def rejection(self, node: str | None) -> tuple[str, ...]:
        """Return the reason and any detail if this is not valid for ``node`` (None for any node).

        The extended key usage must list both ``serverAuth`` and ``clientAuth``. TLS alone would
        accept a certificate without that extension for any purpose, which could let a client
        impersonate a node.
        """
        if not self.for_nodes:
            return (
                "certificate is not valid for a node: extended key usage must include serverAuth"
                " and clientAuth",
            )
        if node is not None and node not in self.names:
            mark("peer certificate with wrong name rejected")
            names = ", ".join(self.names)
            return "certificate name mismatch", f": issued for {names}, expected {node}"
        return ()


class TlsError(Exception):
    """A TLS session failed. The message is one of a small fixed set."""


class TlsSession(Protocol):
    """One endpoint of a TLS session. It writes all outgoing bytes itself, including alerts."""

    peer: CertificateInfo | None
    """The peer's certificate, once it is verified. ``send`` must not be called before then."""
    rest: bytes | None
    """Raw bytes received after the peer closed this session, or None while it is open."""

    def receive(self, data: bytes) -> list[bytes]:
        """Return the decrypted chunks of ``data``, or raise ``TlsError``."""
        ...

    def send(self, *chunks: bytes) -> None: ...

    def end(self) -> None:
        """Close the sending side. ``receive`` continues to work until the peer closes too."""
        ...


class Tls(Protocol):
    """A factory for TLS sessions."""

    credentials: Credentials

    def session(
        self, method: PeerAuthMethod, server: bool, write: Callable[[bytes], object]
    ) -> TlsSession: ...


@lru_cache(maxsize=8)
def stretch_secret(secret: bytes, cluster: str) -> bytes:
    """Derive a key with scrypt (RFC 7914). Each guess costs an attacker 0.1 s and 32 MB."""
    salt = b"raftcache|" + cluster.encode()
    return hashlib.scrypt(secret, salt=salt, n=2**15, r=8, p=1, maxmem=2**26, dklen=32)


class OpenSsl:
    """``Tls`` based on Python's ``ssl`` (see ``Runtime.tls``)."""

    def __init__(self, credentials: Credentials, cluster: str, node: str) -> None:
        self.credentials = credentials
        credentials_by_method = {}
        if credentials.cert:
            credentials_by_method[PeerAuthMethod.CERTIFICATE] = credentials
        if credentials.secrets:
            credentials_by_method[PeerAuthMethod.SECRET] = _from_secrets(
                credentials.secrets, cluster, node
            )
        self._contexts = {
            (method, server): context(files, server)
            for method, files in credentials_by_method.items()
            for server in (False, True)
        }
        self._revoked: frozenset[object] = frozenset()
        if credentials.crl:
            self._revoked = revoked_by(credentials.crl)

    def session(
        self, method: PeerAuthMethod, server: bool, write: Callable[[bytes], object]
    ) -> TlsSession:
        return _Session(self._contexts[method, server], method, write, self._revoked)


class _Session:
    """A ``TlsSession`` backed by an ``ssl.SSLObject``."""

    def __init__(
        self,
        context: ssl.SSLContext,
        method: PeerAuthMethod,
        write: Callable[[bytes], object],
        revoked: frozenset[object],
    ) -> None:
        self.peer: CertificateInfo | None = None
        self.rest: bytes | None = None
        self._method = method
        self._write = write
        self._revoked = revoked
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        self._unverified_bytes = 0
        self.receive(b"")  # a client sends its ClientHello now

    def receive(self, data: bytes) -> list[bytes]:
        chunks: list[bytes] = []
        if len(data) <= CHUNK_BYTES:
            self._decrypt(data, chunks)
            return chunks
        view = memoryview(data)
        for start in range(0, len(data), CHUNK_BYTES):
            self._decrypt(view[start : start + CHUNK_BYTES], chunks)
            if self.rest is not None:
                self.rest += data[start + CHUNK_BYTES :]
                break
        return chunks

    def _decrypt(self, data: bytes | memoryview, chunks: list[bytes]) -> None:
        """Append the plaintext of the records that ``data`` completes to ``chunks``."""
        incoming = self._incoming
        incoming.write(data)
        try:
            if self.peer is None:
                self._handshake(len(data))
            tls.decrypt(self._ssl, incoming, chunks)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.rest = incoming.read()
        except ssl.SSLError as error:
            raise TlsError(_describe_error(error, self._method)) from None
        finally:
            if self._outgoing.pending:
                self._write(self._outgoing.read())

    def _handshake(self, received: int) -> None:
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._unverified_bytes += received
            if self._unverified_bytes > MAX_HANDSHAKE_BYTES:
                raise TlsError(
                    f"the peer's handshake exceeds {MAX_HANDSHAKE_BYTES} bytes"
                ) from None
            raise
        presented = ssl.DER_cert_to_PEM_cert(self._ssl.getpeercert(binary_form=True) or b"")
        try:
            if self._revoked and not self._revoked.isdisjoint(verified_chain(self._ssl)):
                raise TlsError("the peer's certificate was revoked")
            self.peer = read_certificate(presented.encode())
        except ValueError:
            raise TlsError("the peer's certificate is malformed") from None

    def send(self, *chunks: bytes) -> None:
        outgoing = self._outgoing
        for chunk in chunks:
            if len(chunk) <= CHUNK_BYTES:
                self._ssl.write(chunk)
            else:
                view = memoryview(chunk)
                for start in range(0, len(chunk), CHUNK_BYTES):
                    if outgoing.pending >= CHUNK_BYTES:
                        self._write(outgoing.read())
                    self._ssl.write(view[start : start + CHUNK_BYTES])
            if outgoing.pending >= CHUNK_BYTES:
                self._write(outgoing.read())
        if outgoing.pending:
            self._write(outgoing.read())

    def end(self) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            self._ssl.unwrap()
        self._write(self._outgoing.read())


def _describe_error(error: ssl.SSLError, method: PeerAuthMethod) -> str:
    reason = getattr(error, "reason", None) or ""
    if method is PeerAuthMethod.SECRET and reason.endswith(("VERIFY_FAILED", "UNKNOWN_CA")):
        return SECRET_MISMATCH
    if reason.endswith("ALERT_HANDSHAKE_FAILURE"):
        return "the peer has no certificate (peer_cert_file)"
    return describe_tls_failure(error, "the peer", "this node's")


def context(files: Credentials, server: bool) -> ssl.SSLContext:
    crl = files.crl or None
    created = tls.context(server=server, cert=files.cert, key=files.key, ca=files.ca, crl=crl)
    created.minimum_version = ssl.TLSVersion.TLSv1_3
    created.check_hostname = False  # the certificate names a node, not a host
    if server:
        created.num_tickets = 0  # a resumed session would not present a certificate
    return created


def read_certificate(pem: bytes) -> CertificateInfo:
    """Parse the first certificate in ``pem``, or raise ``ValueError``."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        extensions = [each.value for each in certificate.extensions]
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(f"the certificate is malformed: {error}") from None
    names = [str(each.value) for each in common]
    for_nodes = False
    for extension in extensions:
        if isinstance(extension, x509.SubjectAlternativeName):
            names += extension.get_values_for_type(x509.DNSName)
        elif isinstance(extension, x509.ExtendedKeyUsage):
            for_nodes = {Purpose.SERVER_AUTH, Purpose.CLIENT_AUTH} <= {*extension}
    expires = certificate.not_valid_after_utc.timestamp()
    return CertificateInfo(tuple(dict.fromkeys(names)), for_nodes, expires)


def _from_secrets(secrets: tuple[bytes, ...], cluster: str, node: str) -> Credentials:
    """Derive a CA from each cluster secret, and issue a certificate for ``node`` with the first CA.

    The derivation must never change, because nodes of different releases must arrive at the same CA
    name and key.
    """
    seeds = [hmac.digest(stretch_secret(each, cluster), b"ca", "sha256") for each in secrets]
    validity = certificates.DAY_S, FOREVER_DAYS
    keys = map(Ed25519PrivateKey.from_private_bytes, seeds)
    cas = [certificates.create_ca("raftcache secret", *validity, key) for key in keys]
    key_pair = certificates.issue(cas[0], node, *validity, hosts=[node])
    trusted = b"".join(ca.certificate_pem for ca in cas)
    return Credentials(cert=key_pair.certificate_pem, key=key_pair.key_pem, ca=trusted)
