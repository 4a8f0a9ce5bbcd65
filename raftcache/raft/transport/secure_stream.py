"""Mutual TLS and peer authentication for one connection between nodes.

A dialer whose only authentication method is a certificate starts TLS immediately. Otherwise, the
dialer and the acceptor first exchange plaintext ``Hello`` messages that list their methods, and
then start TLS with the best common one. In either case, both sides send ``Hello`` over TLS, and
only that message is trusted. The certificate must name the sender. To detect downgrade attacks, the
listed methods must also result in the method that is in use.

A TLS server presents its certificate first, to any client. A certificate derived from the shared
secret would allow offline guessing attacks. With shared-secret authentication, **the dialer is
therefore the TLS server**: a party that merely connects receives a ``ClientHello``, and sees a
certificate only after presenting a valid one.

**Renewal.** When this node stops accepting credentials that it previously trusted, the peer must
present its certificate again. Reconnecting would leave the outcome of forwarded writes unknown.
Both sides therefore end the TLS session and start a new one on the same connection. Frames are
buffered in the meantime, and none are lost.
"""

import math
import re
from collections.abc import Callable
from typing import Final, Protocol

from raftcache.config.types import IDENTIFIER
from raftcache.raft import messages as wire
from raftcache.raft.messages import WireError
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime
from raftcache.runtime.mutual_tls import CertificateInfo, PeerAuthMethod, Tls, TlsError, TlsSession

MAX_SESSION_BYTES: Final = 2**36
"""Bytes sent before a renewal: 1/6 of the AES-GCM limit in RFC 8446, section 5.5."""

_TLS_PREFIX: Final = b"\x16\x03"
"""First bytes of a TLS handshake. The length prefix of a ``Hello`` never starts with them."""
_HANDSHAKE_FAILURE: Final = b"\x15\x03\x03\x00\x02\x02\x28"
"""TLS handshake_failure alert, sent by a node that has no certificate."""
_CREDENTIAL_NAMES: Final = {
    PeerAuthMethod.CERTIFICATE: "a certificate",
    PeerAuthMethod.SECRET: "a secret",
    PeerAuthMethod.PLAIN: "no credentials",
}


class PeerAuthError(WireError):
    """Authentication failed in either direction.

    ``kind`` contains no text from the peer, so it can serve as the key for rate-limiting the log.
    """

    def __init__(self, kind: str, detail: str = "") -> None:
        super().__init__(kind + detail)
        self.kind = kind


def check_certificate(certificate: CertificateInfo, node: str | None) -> None:
    if rejection := certificate.rejection(node):
        raise PeerAuthError(*rejection)


class LocalNode(Protocol):
    """The local node's identity and credentials. ``tls`` changes when credentials are reloaded."""

    runtime: Runtime
    node: str
    cluster: str
    tls: Tls


class SecureStream:
    """One end of an authenticated peer connection.

    Args:
        dialing: The node being dialed, or None for an inbound connection.
        introduce: Called once to send this node's first frame.
    """

    def __init__(
        self,
        local: LocalNode,
        dialing: str | None,
        write: Callable[[bytes], object],
        introduce: Callable[[], None],
    ) -> None:
        self._local = local
        self._write = write
        self._introduce = introduce
        self._dialing = dialing is not None
        self.node = dialing
        """The peer's ID, which is unverified until ``authenticated`` is set."""
        self.authenticated = False
        self.handshake_started_at: float | None = local.runtime.now()
        """Start time of the ``Hello`` exchange or TLS handshake in progress, if any."""
        self._auth_method = PeerAuthMethod.PLAIN
        self._credentials = local.tls.credentials
        """Credentials with which the current TLS session was started."""
        self._session: TlsSession | None = None
        self._unread = bytearray()
        """Buffer for a partially received ``Hello``."""
        self._introduced = self._ended = False
        self._held: list[bytes] | None = None
        """Outgoing frames that are buffered during a TLS handshake, or None outside of one."""
        self._sent_bytes = 0
        self._expires_at = math.inf

    def open(self) -> None:
        """Start the handshake if this side is the dialer."""
        if self._dialing and self._credentials.auth_methods == (PeerAuthMethod.CERTIFICATE,):
            self._start_session(PeerAuthMethod.CERTIFICATE)
        elif self._dialing:
            self._write(self._hello())

    def detach(self) -> None:
        """Break the reference cycle that would keep a closed TLS session in memory."""
        self._introduce = lambda: None

    # -- data transfer

    def receive(self, data: bytes) -> list[bytes]:
        """Return the decrypted chunks. Raises ``WireError`` if TLS or the handshake fails."""
        session = self._session
        if session is None:
            chunks = [data]
        else:
            try:
                chunks = session.receive(data)
            except TlsError as error:
                raise PeerAuthError(str(error)) from None
            if self._held is not None and session.peer is not None and not self._ended:
                self._on_verified(session.peer)
            if session.rest is not None:
                return chunks + self._on_session_end(session)
        return chunks if self.authenticated else self._read_hello(b"".join(chunks))

    def send(self, *chunks: bytes) -> None:
        """Send chunks of frame data, or buffer them during a handshake."""
        if self._held is not None:
            self._held += chunks
        elif self._session is None:
            for chunk in chunks:
                self._write(chunk)
        else:
            self._sent_bytes += sum(map(len, chunks))
            self._session.send(*chunks)

    # -- negotiation

    def _hello(self) -> bytes:
        local = self._local
        methods = self._credentials.auth_methods
        assert self.node is not None
        names = local.cluster, local.node, self.node
        hello = wire.Hello(wire.MAGIC, wire.PROTOCOL_VERSION, *names, methods)
        return wire.frame(wire.encode_body(hello))

    def _read_hello(self, data: bytes) -> list[bytes]:
        unread = self._unread
        unread += data
        if self._session is None and not self._dialing and unread.startswith(_TLS_PREFIX):
            if PeerAuthMethod.CERTIFICATE not in self._credentials.auth_methods:
                self._write(_HANDSHAKE_FAILURE)
                raise PeerAuthError(
                    "peer started a TLS handshake, but this node has no peer_cert_file"
                )
            self._start_session(PeerAuthMethod.CERTIFICATE)
        elif (body := wire.take_frame(unread, wire.HANDSHAKE_FRAME_BYTES)) is None:
            return []
        else:
            self._on_hello(body)
        rest = bytes(unread)
        unread.clear()
        return [rest] if self.authenticated else self.receive(rest)

    def _on_hello(self, body: bytes) -> None:
        try:
            hello = wire.decode_hello(body)
        except wire.ProtocolMismatchError:
            if self._session is None and not self._dialing:  # lets the dialer log the cause too
                anonymous = wire.Hello(wire.MAGIC, wire.PROTOCOL_VERSION, "", "", "", ())
                self._write(wire.frame(wire.encode_body(anonymous)))
            raise
        self._check_hello(hello)
        self.node = hello.sender
        if self._session is None:
            if not self._dialing:
                self._write(self._hello())
            self._choose_auth_method(hello)
        else:
            assert self._session.peer is not None
            if self._best_auth_method(hello) is not self._auth_method:
                raise PeerAuthError(
                    "the negotiation was altered in transit: the connection does not use the"
                    " preferred authentication method of both nodes"
                )
            self._held = []
            self.authenticated = True
            self._on_verified(self._session.peer)

    def _check_hello(self, hello: wire.Hello) -> None:
        """Raise ``WireError`` if the cluster name, sender or receiver is not the expected one."""
        local = self._local
        if hello.cluster != local.cluster:
            raise WireError(
                f"cluster is {hello.cluster!r} on the peer and {local.cluster!r} on this node"
            )
        valid_sender = hello.sender != local.node and re.fullmatch(IDENTIFIER, hello.sender)
        if hello.receiver != local.node or not valid_sender:
            raise WireError(f"unexpected connection from {hello.sender!r} to {hello.receiver!r}")
        if self.node not in (None, hello.sender):
            raise WireError(f"expected peer {self.node!r}, but reached {hello.sender!r}")

    def _best_auth_method(self, hello: wire.Hello) -> PeerAuthMethod | None:
        """Return the preferred authentication method that both nodes support, if any."""
        return next(
            (each for each in self._credentials.auth_methods if each in hello.auth_methods), None
        )

    def _choose_auth_method(self, hello: wire.Hello) -> None:
        local_methods = self._credentials.auth_methods
        method = self._best_auth_method(hello)
        if method is None:
            remote = " and ".join(
                name for each, name in _CREDENTIAL_NAMES.items() if each in hello.auth_methods
            )
            local = " and ".join(_CREDENTIAL_NAMES[each] for each in local_methods)
            raise PeerAuthError(
                f"no common authentication method: peer has {remote or 'unsupported credentials'},"
                f" this node has {local}"
            )
        if method is PeerAuthMethod.PLAIN:
            self.authenticated = True
            self.handshake_started_at = None
            self._introduce()
        else:
            self._start_session(method)

    # -- sessions

    def _start_session(self, method: PeerAuthMethod) -> None:
        tls = self._local.tls
        server = self._dialing == (method is PeerAuthMethod.SECRET)
        self._auth_method = method
        self._credentials = tls.credentials
        self._held = self._held or []
        self._ended = False
        self._sent_bytes = 0
        self.handshake_started_at = self._local.runtime.now()
        self._session = tls.session(method, server, self._write)

    def _on_verified(self, certificate: CertificateInfo) -> None:
        """Check a peer certificate that was issued by a trusted CA, and flush buffered frames."""
        authenticated, self.authenticated = self.authenticated, False
        check_certificate(certificate, self.node)
        self.authenticated = authenticated
        self._expires_at = certificate.expires
        assert self._held is not None
        if self.node is not None and not self._introduced:
            self._introduced = True
            self._held.append(self._hello())
            self._introduce()
        held, self._held = self._held, None
        if held:
            self.send(b"".join(held))
        if authenticated:
            self.handshake_started_at = None

    @property
    def needs_renewal(self) -> bool:
        return (
            not self._local.tls.credentials.accepts_all_of(self._credentials, self._auth_method)
            or self._local.runtime.wall() > self._expires_at
            or self._sent_bytes > MAX_SESSION_BYTES
        )

    def renew(self) -> None:
        """End the TLS session so that a new one is negotiated. May raise ``WireError``."""
        if self._session is not None and self._held is None:
            self._session.end()
            self._held = []
            self._ended = True
            self.handshake_started_at = self._local.runtime.now()

    def _on_session_end(self, session: TlsSession) -> list[bytes]:
        """Start a new TLS session after the peer has ended the current one."""
        if not self.authenticated or session.peer is None:
            raise WireError("peer closed the TLS session during the handshake")
        mark("TLS session renewed at peer's request")
        self.renew()
        self._start_session(self._auth_method)
        return self.receive(session.rest or b"")
