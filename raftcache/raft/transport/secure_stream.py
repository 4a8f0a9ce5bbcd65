"""``SecureStream``: the bytes of one connection between nodes, under mutual TLS, and who is at its
other end.

A dialer that has only a certificate begins with TLS. Any other first says ``Hello`` in the clear,
with the ways that it has, and so does the acceptor; then TLS begins in the best way of both. Under
TLS both say ``Hello`` (again), and only that counts: its sender has to be named in the certificate.
Its list of authentication methods must select the method in use, which detects a downgrade.

In TLS the server shows its certificate first, to anybody. One that was made from the secret would
let strangers try guesses offline. So in that way **the dialer is the server**: who merely connects
gets a ``ClientHello``, and sees a certificate only after he has shown a right one.

**Renewal.** When this node no longer accepts all that it did, the other one has to show its
certificate again. To connect anew would leave the outcome of forwarded writes unknown. So both end
the TLS session and begin the next on the same connection; frames wait meanwhile, and none is lost.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final, Protocol

from raftcache.config.types import IDENTIFIER
from raftcache.raft import messages as wire
from raftcache.raft.messages import WireError
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime
from raftcache.runtime.mutual_tls import Certificate, Session, Tls, TlsError, Way

SESSION_BYTES: Final = 2**36
"""Bytes sent after which a session is renewed, for new keys: a sixth of what RFC 8446, section 5.5,
allows for AES-GCM."""

_TLS: Final = b"\x16\x03"
"""The first bytes of TLS. No ``Hello`` has this length."""
_HANDSHAKE_FAILURE: Final = b"\x15\x03\x03\x00\x02\x02\x28"
"""The alert of TLS by which a node says that it has no certificate to show."""
_CREDENTIAL: Final = {
    Way.CERTIFICATE: "a certificate",
    Way.SECRET: "a secret",
    Way.PLAIN: "neither secret nor certificate",
}


class RefusedError(WireError):
    """The other side has not shown who it is, or does not believe this one. ``kind``: the text
    without anything that the other side has chosen."""

    def __init__(self, kind: str, detail: str = "") -> None:
        super().__init__(kind + detail)
        self.kind = kind


def check_certificate(certificate: Certificate, node: str | None) -> None:
    """Raise ``RefusedError`` unless a verified certificate is that of ``node``; ``None``: of any.
    TLS takes one without purposes for all of them, but a client must never pass for a node."""
    if not certificate.for_nodes:
        raise RefusedError(
            "its certificate is not a node's: that has the purposes serverAuth and clientAuth"
        )
    if node is not None and node not in certificate.names:
        mark("peer-authentication")
        names = ", ".join(certificate.names)
        raise RefusedError("its certificate has another name", f": {names}, not {node}")


class Local(Protocol):
    """This node, as its streams see it. ``tls`` changes with its credentials."""

    runtime: Runtime
    node: str
    cluster: str
    tls: Tls


class SecureStream:
    """One end of a connection. ``dialing``: the node that this side connects to; ``None``: the
    other side connects. ``write`` sends bytes. ``introduce`` is called once, as soon as frames may
    be sent."""

    def __init__(
        self,
        local: Local,
        dialing: str | None,
        write: Callable[[bytes], object],
        introduce: Callable[[], None],
    ) -> None:
        self._local, self._write, self._introduce = local, write, introduce
        self._dialing = dialing is not None
        self.node = dialing
        """The id that the other side claims, or has to."""
        self.proven = False
        """Whether the other side has shown that it is ``node``."""
        self.waits_since: float | None = local.runtime.now()
        """When the opening, or the handshake that is under way, has begun; ``None``: none is."""
        self._way = Way.PLAIN
        self._credentials = local.tls.credentials
        """Those with which the session has begun."""
        self._session: Session | None = None
        self._unread = bytearray()
        """The part of a ``Hello`` that has come."""
        self._introduced = self._ended = False
        self._held: list[bytes] | None = None
        """Frames that wait for the end of a handshake."""
        self._sent = 0
        self._expires = math.inf

    def open(self) -> None:
        """Begin, if that is this side's part."""
        if self._dialing and self._credentials.ways == (Way.CERTIFICATE,):
            self._begin(Way.CERTIFICATE)
        elif self._dialing:
            self._write(self._hello())

    # -- bytes

    def receive(self, data: bytes) -> bytes:
        """Take bytes from the network, and return those of frames. Raises ``WireError``."""
        session = self._session
        if session is not None:
            try:
                data = session.receive(data)
            except TlsError as error:
                raise RefusedError(str(error)) from None
            if self._held is not None and session.peer is not None and not self._ended:
                self._on_verified(session.peer)
            if session.rest is not None:
                return data + self._on_end(session)
        return data if self.proven else self._read_hello(data)

    def send(self, frames: bytes) -> None:
        """Send bytes of frames."""
        if self._held is not None:
            self._held.append(frames)
        elif self._session is None:
            self._write(frames)
        else:
            self._sent += len(frames)
            self._session.send(frames)

    # -- hellos

    def _hello(self) -> bytes:
        """Return this side's ``Hello`` as a frame."""
        local, ways = self._local, self._credentials.ways
        assert self.node is not None
        names = local.cluster, local.node, self.node
        hello = wire.Hello(wire.MAGIC, wire.PROTOCOL_VERSION, *names, ways)
        return wire.frame(wire.encode_body(hello))

    def _read_hello(self, data: bytes) -> bytes:
        unread = self._unread
        unread += data
        if self._session is None and not self._dialing and unread.startswith(_TLS):
            if Way.CERTIFICATE not in self._credentials.ways:
                self._write(_HANDSHAKE_FAILURE)
                raise RefusedError("it begins with TLS, and this node has no peer_cert_file")
            self._begin(Way.CERTIFICATE)
        elif (body := wire.take_frame(unread, wire.HANDSHAKE_FRAME_BYTES)) is None:
            return b""
        else:
            self._on_hello(body)
        rest = bytes(unread)
        unread.clear()
        return rest if self.proven else self.receive(rest)

    def _on_hello(self, body: bytes) -> None:
        hello = wire.decode_hello(body)
        self._check_hello(hello)
        self.node = hello.sender
        if self._session is None:
            if not self._dialing:
                self._write(self._hello())
            self._choose_way(hello)
        else:
            assert self._session.peer is not None
            if self._best_way(hello) is not self._way:
                raise RefusedError(
                    "the negotiation was altered in transit: the connection does not use the"
                    " preferred authentication method of both nodes"
                )
            self._held = []
            self.proven = True
            self._on_verified(self._session.peer)

    def _check_hello(self, hello: wire.Hello) -> None:
        """Raise ``WireError`` when names do not fit."""
        local = self._local
        if hello.cluster != local.cluster:
            raise WireError(f"cluster is {hello.cluster!r} there, {local.cluster!r} here")
        named = hello.sender != local.node and re.fullmatch(IDENTIFIER, hello.sender)
        if hello.receiver != local.node or not named:
            raise WireError(f"connection from {hello.sender!r} to {hello.receiver!r}")
        if self.node not in (None, hello.sender):
            raise WireError(f"{hello.sender!r} answers for {self.node!r}")

    def _best_way(self, hello: wire.Hello) -> Way | None:
        """Return the preferred authentication method that both nodes support, if any."""
        return next((each for each in self._credentials.ways if each in hello.ways), None)

    def _choose_way(self, hello: wire.Hello) -> None:
        own, way = self._credentials.ways, self._best_way(hello)
        if way is None:
            there = " and ".join(words for each, words in _CREDENTIAL.items() if each in hello.ways)
            here = " and ".join(_CREDENTIAL[each] for each in own)
            raise RefusedError(f"it has {there or 'other credentials'}, this node has {here}")
        if way is Way.PLAIN:
            self.proven, self.waits_since = True, None
            self._introduce()
        else:
            self._begin(way)

    # -- sessions

    def _begin(self, way: Way) -> None:
        tls, server = self._local.tls, self._dialing == (way is Way.SECRET)
        self._way, self._credentials = way, tls.credentials
        self._held, self._ended, self._sent = self._held or [], False, 0
        self.waits_since = self._local.runtime.now()
        self._session = tls.session(way, server, self._write)

    def _on_verified(self, certificate: Certificate) -> None:
        """The other side has a certificate from a CA that counts here: send what waits for that."""
        proven, self.proven = self.proven, False
        check_certificate(certificate, self.node)
        self.proven, self._expires = proven, certificate.expires
        assert self._held is not None
        if self.node is not None and not self._introduced:
            self._introduced = True
            self._held.append(self._hello())
            self._introduce()
        held, self._held = self._held, None
        if held:
            self.send(b"".join(held))
        if proven:
            self.waits_since = None

    @property
    def outdated(self) -> bool:
        """Whether the session should be renewed."""
        return (
            not self._local.tls.credentials.accepts_all_of(self._credentials, self._way)
            or self._local.runtime.wall() > self._expires
            or self._sent > SESSION_BYTES
        )

    def renew(self) -> None:
        """End the session, so that the next one begins. Raises ``WireError``."""
        if self._session is not None and self._held is None:
            self._session.end()
            self._held, self._ended = [], True
            self.waits_since = self._local.runtime.now()

    def _on_end(self, session: Session) -> bytes:
        """The other side has ended its session: begin the next."""
        if not self.proven or session.peer is None:
            raise WireError("it ends TLS during the handshake")
        mark("session renewed")
        self.renew()
        self._begin(self._way)
        return self.receive(session.rest or b"")
