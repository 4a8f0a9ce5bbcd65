"""A deterministic substitute for ``raftcache.runtime.mutual_tls.Tls``.

Real TLS produces different bytes in every run. The substitute has the same three handshake flights,
in which the server presents its certificate first and the client finishes first. It rejects the
same certificates as real TLS, and rejects replayed handshakes. It provides no security: nothing is
encrypted and certificates can be forged.
"""

import math
import random
import struct
import zlib
from collections.abc import Callable
from typing import Final

import msgspec

from raftcache.runtime.mutual_tls import (
    SECRET_MISMATCH,
    CertificateInfo,
    Credentials,
    PeerAuthMethod,
    TlsError,
)

_HEADER: Final = struct.Struct("<BBI")
"""Record header: content type, version (always 3) and length."""
_ALERT = 0x15
_HANDSHAKE = 0x16
_DATA = 0x17
_END = 0x18
_NO_CERTIFICATE: Final = b"\x15\x03\x03\x00\x02\x02\x28"
"""The real ``handshake_failure`` alert that a node without a certificate writes by itself."""


class SimCertificate(msgspec.Struct, array_like=True):
    """A simulated certificate, whose encoding serves as the contents of a ``peer_cert_file``.

    A simulated ``peer_ca_file`` lists CA names, and a ``peer_crl_file`` lists revoked certificates.
    """

    name: str
    ca: bytes
    for_nodes: bool = True
    expires: float = math.inf

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


class _Flight(msgspec.Struct, array_like=True):
    nonce: int
    peer_nonce: int = 0
    certificate: SimCertificate | None = None


def has_data(records: bytes) -> bool:
    """Return whether ``records`` include application data, which implies authentication."""
    offset = 0
    while offset + _HEADER.size <= len(records):
        kind, _, length = _HEADER.unpack_from(records, offset)
        if kind == _DATA:
            return True
        offset += _HEADER.size + length
    return False


class SimTls:
    """The simulated TLS context of ``node``. ``wall`` returns the node's wall-clock time."""

    def __init__(
        self,
        credentials: Credentials,
        cluster: str,
        node: str,
        rng: random.Random,
        wall: Callable[[], float],
    ) -> None:
        self.credentials = credentials
        self.rng = rng
        self.wall = wall
        self.certificates: dict[PeerAuthMethod, SimCertificate] = {}
        self._cas = [b"%d" % zlib.crc32(cluster.encode() + x) for x in credentials.secrets]
        if credentials.secrets:
            self.certificates[PeerAuthMethod.SECRET] = SimCertificate(node, self._cas[0])
        if credentials.cert:
            own = msgspec.msgpack.decode(credentials.cert, type=SimCertificate)
            self.certificates[PeerAuthMethod.CERTIFICATE] = own

    def session(
        self, method: PeerAuthMethod, server: bool, write: Callable[[bytes], object]
    ) -> SimSession:
        return SimSession(self, method, server, write)

    def verify(self, presented: SimCertificate, method: PeerAuthMethod) -> str | None:
        """Return the reason for rejecting the certificate ``presented``, or None if it is valid."""
        if method is PeerAuthMethod.SECRET:
            return None if presented.ca in self._cas else SECRET_MISMATCH
        if presented.ca not in self.credentials.ca.split():
            return "the peer's certificate is not signed by a trusted CA"
        if presented.encode() in self.credentials.crl:
            return "the peer's certificate was revoked"
        return "the peer's certificate has expired" if presented.expires < self.wall() else None


class SimSession:
    """A simulated ``raftcache.runtime.mutual_tls.TlsSession``."""

    def __init__(
        self,
        tls: SimTls,
        auth_method: PeerAuthMethod,
        server: bool,
        write: Callable[[bytes], object],
    ) -> None:
        self.peer: CertificateInfo | None = None
        self.rest: bytes | None = None
        self._tls = tls
        self._auth_method = auth_method
        self._server = server
        self._write = write
        self._nonce = tls.rng.getrandbits(63)
        self._unread = b""
        self._flight_sent = not server
        if not server:
            self._record(_HANDSHAKE, msgspec.msgpack.encode(_Flight(self._nonce)))

    def _record(self, kind: int, body: bytes) -> None:
        self._write(_HEADER.pack(kind, 3, len(body)) + body)

    def send(self, *chunks: bytes) -> None:
        assert self.peer is not None, "data sent before the peer was authenticated"
        self._record(_DATA, b"".join(chunks))

    def end(self) -> None:
        self._record(_END, b"")

    def receive(self, data: bytes) -> list[bytes]:
        data = self._unread + data
        offset = 0
        plaintext = list[bytes]()
        if data.startswith(_NO_CERTIFICATE):
            raise TlsError("the peer has no certificate (peer_cert_file)")
        while len(data) > offset + _HEADER.size - (self.peer is not None):
            kind, version, length = _HEADER.unpack_from(data, offset)
            if version != 3:
                raise TlsError("the peer does not use TLS on this port")
            if len(data) < (end := offset + _HEADER.size + length):
                break
            body = data[offset + _HEADER.size : end]
            offset = end
            if kind == _ALERT:
                raise TlsError(
                    SECRET_MISMATCH
                    if self._auth_method is PeerAuthMethod.SECRET
                    else "the peer rejected this node"
                )
            if self.peer is None:
                self._on_flight(body)
            elif kind == _END:
                self.rest = data[offset:]
                return plaintext
            else:
                plaintext.append(body)
        self._unread = data[offset:]
        return plaintext

    def _on_flight(self, body: bytes) -> None:
        try:
            flight = msgspec.msgpack.decode(body, type=_Flight)
        except msgspec.MsgspecError:
            raise TlsError("TLS: malformed") from None
        if self._flight_sent:
            presented = flight.certificate
            if presented is None or flight.peer_nonce != self._nonce:
                raise TlsError("TLS: handshake nonce mismatch")
            if reason := self._tls.verify(presented, self._auth_method):
                self._record(_ALERT, b"refused")
                raise TlsError(reason)
            self.peer = CertificateInfo((presented.name,), presented.for_nodes, presented.expires)
        if not (self._server and self._flight_sent):
            self._flight_sent = True
            response = _Flight(self._nonce, flight.nonce, self._tls.certificates[self._auth_method])
            self._record(_HANDSHAKE, msgspec.msgpack.encode(response))
