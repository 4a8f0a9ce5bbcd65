"""A stand-in for TLS, whose real bytes differ from run to run: implements
``raftcache.runtime.mutual_tls.Tls``.

It has the same three flights, in which the server shows its certificate first and the client is
done first, refuses the same certificates, and answers no replay. It encrypts nothing, and anybody
could forge its certificates.
"""

from __future__ import annotations

import math
import random
import struct
import zlib
from collections.abc import Callable
from typing import Final

import msgspec

from raftcache.runtime.mutual_tls import OTHER_SECRET, Certificate, Credentials, TlsError, Way

_HEAD: Final = struct.Struct("<BBI")
"""Of a record: its type, 3, and its length."""
_ALERT, _HANDSHAKE, _DATA, _END = 0x15, 0x16, 0x17, 0x18
_NO_CERTIFICATE: Final = b"\x15\x03\x03\x00\x02\x02\x28"
"""The one real record that a node sends by itself."""


class SimCertificate(msgspec.Struct, array_like=True):
    """Encoded, it stands for the content of a ``peer_cert_file``. That of a ``peer_ca_file`` has
    the names of CAs, that of a ``peer_crl_file`` the revoked certificates."""

    name: str
    ca: bytes
    for_nodes: bool = True
    expires: float = math.inf

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


class _Flight(msgspec.Struct, array_like=True):
    nonce: int
    answers: int = 0
    certificate: SimCertificate | None = None


def has_data(records: bytes) -> bool:
    """Whether a side that has sent these ``records`` has trusted the other one with anything."""
    at = 0
    while at + _HEAD.size <= len(records):
        kind, _, length = _HEAD.unpack_from(records, at)
        if kind == _DATA:
            return True
        at += _HEAD.size + length
    return False


class SimTls:
    """The credentials of ``node``. ``wall``: its clock."""

    def __init__(
        self,
        credentials: Credentials,
        cluster: str,
        node: str,
        draw: random.Random,
        wall: Callable[[], float],
    ) -> None:
        self.credentials, self.draw, self.wall = credentials, draw, wall
        self.own: Certificate | None = None
        self.shown: dict[Way, SimCertificate] = {}
        self._cas = [b"%d" % zlib.crc32(cluster.encode() + x) for x in credentials.secrets]
        if credentials.secrets:
            self.shown[Way.SECRET] = SimCertificate(node, self._cas[0])
        if credentials.cert:
            own = msgspec.msgpack.decode(credentials.cert, type=SimCertificate)
            self.shown[Way.CERTIFICATE] = own
            self.own = Certificate((own.name,), own.for_nodes, own.expires)

    def session(self, way: Way, server: bool, write: Callable[[bytes], object]) -> SimSession:
        return SimSession(self, way, server, write)

    def fault_of(self, shown: SimCertificate, way: Way) -> str | None:
        """Why a certificate is refused."""
        if way is Way.SECRET:
            return None if shown.ca in self._cas else OTHER_SECRET
        if shown.ca not in self.credentials.ca.split():
            return "its certificate is not from a CA that is trusted here"
        if shown.encode() in self.credentials.crl:
            return "its certificate was revoked"
        return "its certificate has expired" if shown.expires < self.wall() else None


class SimSession:
    """Implements ``raftcache.runtime.mutual_tls.Session``."""

    def __init__(
        self, tls: SimTls, way: Way, server: bool, write: Callable[[bytes], object]
    ) -> None:
        self.peer: Certificate | None = None
        self.rest: bytes | None = None
        self._tls, self._way, self._server, self._write = tls, way, server, write
        self._nonce = tls.draw.getrandbits(63)
        self._unread = b""
        self._has_spoken = not server
        if not server:
            self._record(_HANDSHAKE, msgspec.msgpack.encode(_Flight(self._nonce)))

    def _record(self, kind: int, body: bytes) -> None:
        self._write(_HEAD.pack(kind, 3, len(body)) + body)

    def send(self, data: bytes) -> None:
        assert self.peer is not None, "sent to somebody unknown"
        self._record(_DATA, data)

    def end(self) -> None:
        self._record(_END, b"")

    def receive(self, data: bytes) -> bytes:
        data, at, plain = self._unread + data, 0, b""
        if data.startswith(_NO_CERTIFICATE):
            raise TlsError("it has no certificate (peer_cert_file)")
        while len(data) > at + _HEAD.size - (self.peer is not None):
            kind, version, length = _HEAD.unpack_from(data, at)
            if version != 3:
                raise TlsError("it does not speak TLS at this port")
            if len(data) < (end := at + _HEAD.size + length):
                break
            body, at = data[at + _HEAD.size : end], end
            if kind == _ALERT:
                raise TlsError(OTHER_SECRET if self._way is Way.SECRET else "it refuses this node")
            if self.peer is None:
                self._on_flight(body)
            elif kind == _END:
                self.rest = data[at:]
                return plain
            else:
                plain += body
        self._unread = data[at:]
        return plain

    def _on_flight(self, body: bytes) -> None:
        try:
            flight = msgspec.msgpack.decode(body, type=_Flight)
        except msgspec.MsgspecError:
            raise TlsError("TLS: malformed") from None
        if self._has_spoken:
            shown = flight.certificate
            if shown is None or flight.answers != self._nonce:
                raise TlsError("TLS: it answers another handshake")
            if fault := self._tls.fault_of(shown, self._way):
                self._record(_ALERT, b"refused")
                raise TlsError(fault)
            self.peer = Certificate((shown.name,), shown.for_nodes, shown.expires)
        if not (self._server and self._has_spoken):
            self._has_spoken = True
            answer = _Flight(self._nonce, flight.nonce, self._tls.shown[self._way])
            self._record(_HANDSHAKE, msgspec.msgpack.encode(answer))
