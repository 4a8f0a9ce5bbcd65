"""TLS for clients: the node's certificate, handshakes under way, and ``TlsTransport``.

The event loop's own TLS is not used. It sends no alert when a handshake fails, so that a client
never learns that its certificate has expired; it cannot answer a client without TLS in that
client's protocol, nor close one direction; it encrypts all of a long value at once, for each client
that asks; and it takes no turns with other work.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import structlog

from raftcache.config import Settings
from raftcache.runtime import tls
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.runtime.file_watcher import Watched
from raftcache.server.acl.throttle import network_of
from raftcache.server.net.cross_protocol import TLS_GREETING

if TYPE_CHECKING:
    from raftcache.server.net.connection import ClientConnection

RECORD_BYTES: Final = 16 * 1024
SLICE_BYTES: Final = 2 * RECORD_BYTES
"""Most bytes that OpenSSL gets at a time: the buffers of a connection never shrink."""

_MODES: Final = {"no": ssl.CERT_NONE, "optional": ssl.CERT_OPTIONAL, "yes": ssl.CERT_REQUIRED}
_log: Final = structlog.get_logger()


class Files(NamedTuple):
    """What the files of the ``tls_`` settings have in them."""

    context: ssl.SSLContext
    host_names: list[str]
    """Those in the node's certificate."""
    revoked: frozenset[int]
    """Serial numbers."""
    expiry: dict[str, float]
    """The Unix time at which the first thing in a file expires, by setting."""


def _load(auth_clients: str, cert: bytes, key: bytes, ca: bytes | None, crl: bytes | None) -> Files:
    from cryptography import x509  # takes long, and nodes without TLS do not need it

    from raftcache.runtime import certificates

    context = tls.context(server=True, cert=cert, key=key, ca=ca, crl=crl)
    context.verify_mode = _MODES[auth_clients]
    context.num_tickets = 1  # not two: each takes time to make
    chain = tls.certificates_in(cert, "tls_cert_file")
    expiry = {"tls_cert_file": certificates.expiry(chain)}
    if ca is not None:
        expiry["tls_ca_file"] = certificates.expiry(tls.certificates_in(ca, "tls_ca_file"))
    lists = [*map(x509.load_pem_x509_crl, [] if crl is None else tls.revocation_lists_in(crl))]
    if dates := [each.next_update_utc.timestamp() for each in lists if each.next_update_utc]:
        expiry["tls_crl_file"] = min(dates)
    names = [
        name
        for extension in x509.load_pem_x509_certificate(chain[0]).extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value.get_values_for_type(x509.DNSName)
    ]
    revoked = frozenset(entry.serial_number for each in lists for entry in each)
    return Files(context, names, revoked, expiry)


class Tls:
    """What all ports of a node that speak TLS share. The constructor reads the files, and raises
    ``UnusableFileError``. ``on_files`` is called with them, now and whenever there are new ones."""

    def __init__(
        self, runtime: Runtime, settings: Settings, on_files: Callable[[Files], object]
    ) -> None:
        self.runtime, self.settings, self._on_files = runtime, settings, on_files
        self.certified: dict[TlsTransport, int] = {}
        """Clients that have shown a certificate, with its serial number."""
        self._begun: dict[str, dict[TlsTransport, None]] = {}
        """Handshakes under way by the client's network, oldest first."""
        self._count = 0
        self._steps: deque[Callable[[], None]] = deque()
        """Steps of handshakes that wait for a turn."""
        paths = [getattr(settings, f"tls_{name}_file") for name in ("cert", "key", "ca", "crl")]
        name = ", ".join(str(path) for path in paths if path is not None)
        load = partial(_load, settings.tls_auth_clients)
        self.watched = Watched(runtime, name, paths, load, self._use, settings.reload_interval)
        self.files = self.watched.value
        self._use(self.files)

    def _use(self, files: Files) -> None:
        revoked, self.files = files.revoked - self.files.revoked, files
        self._on_files(files)
        for setting, expiry in files.expiry.items():
            if expiry < self.runtime.wall():
                _log.warning("something in this file has expired", file=setting)
        for client, serial in list(self.certified.items()):
            if serial in revoked:
                client.give_up("the client's certificate was revoked")

    def around(self, connection: ClientConnection) -> TlsTransport:
        """The protocol object for a client that is about to connect."""
        return TlsTransport(self, connection)

    def begin(self, client: TlsTransport) -> None:
        """A handshake begins, if need be in the place of another."""
        if self._count >= self.settings.max_tls_handshakes:
            most = max(self._begun.values(), key=len)
            oldest = next(iter(most))
            oldest.give_up("there are more handshakes under way than max_tls_handshakes")
        self._begun.setdefault(client.network, {})[client] = None
        self._count += 1

    def end(self, client: TlsTransport) -> None:
        """The client's handshake is over, if it had begun."""
        of_network = self._begun.get(client.network, {})
        if client in of_network:
            del of_network[client]
            self._count -= 1
            if not of_network:
                del self._begun[client.network]

    def later(self, step: Callable[[], None]) -> None:
        """Take a step in one of the next turns. All steps together wait as one client does."""
        if not self._steps:
            self.runtime.turn.later(self._take_steps)
        self._steps.append(step)

    def _take_steps(self) -> None:
        steps, turn = self._steps, self.runtime.turn
        try:
            steps.popleft()()
            while steps and not turn.over:
                steps.popleft()()
        finally:
            if steps:
                turn.later(self._take_steps)


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of a socket, and the transport of its ``connection``. That is made before the
    handshake, so that a client which stalls has a stranger's place (``clients.Clients``)."""

    _socket: asyncio.Transport
    _ssl: ssl.SSLObject
    """There from the first step of the handshake on."""

    def __init__(self, shared: Tls, connection: ClientConnection) -> None:
        super().__init__()
        self._shared, self._connection = shared, connection
        self.network = ""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._files: Files | None = None
        """Those with which the handshake has begun; ``None``: it has not."""
        self._greeted = self._open = self._failed = self._hung_up = False
        self._timer: Cancellable | None = None
        self._unsent: deque[memoryview] = deque()
        """Not encrypted until the socket has room: long values are the cache's own until then."""
        self._unsent_bytes = 0
        self._full = False
        """The socket has no room."""
        self._told_full = False
        self._end: Callable[[], None] | None = None
        """Closes the socket, or its direction to the client, once all is sent."""
        self._closing = False

    # -- the handshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)
        if self._shared.settings.tls_only:  # else it may be an idle client without TLS
            self._start_timer()
        self._connection.connection_made(self)
        self.network = network_of(self._connection.host)

    def _start_timer(self) -> None:
        if self._timer is None:
            seconds = self._shared.settings.tls_handshake_timeout
            late = "the handshake was not done within tls_handshake_timeout"
            self._timer = self._shared.runtime.call_later(seconds, self.give_up, late)

    def _end_handshake(self) -> None:
        self._shared.end(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _greet(self, data: bytes) -> None:
        """Take bytes that come before the handshake is done."""
        if self._failed or self._closing:
            return
        if not self._greeted and data[0] != TLS_GREETING:
            self._go_without_tls(data)
            return
        self._greeted = True
        self._start_timer()
        if self._shared.runtime.turn.over:
            self._socket.pause_reading()
            self._shared.later(partial(self._step_late, data))
        else:
            self._step(data)

    def _go_without_tls(self, data: bytes) -> None:
        """Leave the socket to the connection, which serves the client or tells it why not."""
        connection: Any = self._connection
        self._end_handshake()
        self._socket.set_protocol(connection)
        connection.use(self._socket)
        if self._shared.settings.tls_only:
            self._report("the client does not speak TLS")
            connection.refuse_without_tls()
        else:
            connection.data_received(data)

    def _step_late(self, data: bytes) -> None:
        if not self._socket.is_closing():
            self._socket.resume_reading()
            self._step(data)

    def _step(self, data: bytes) -> None:
        if self._files is None:
            self._shared.begin(self)
            self._files = self._shared.files
            self._ssl = self._files.context.wrap_bio(self._incoming, self._outgoing, True)
        self._incoming.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._socket.write(self._outgoing.read())
        except ssl.SSLError as error:
            self._report(tls.why_failed(error, "the client", "this node's"))
            self._failed = True
            # Not closed: the client may have sent more, and a reset would destroy the alert.
            self._socket.write(self._outgoing.read())
            self._socket.write_eof()
        else:
            self._socket.write(self._outgoing.read())
            self._on_handshake()

    def _on_handshake(self) -> None:
        shared = self._shared
        self._end_handshake()
        certificate: Any = self._ssl.getpeercert()
        if certificate:
            serial = shared.certified[self] = int(certificate["serialNumber"], 16)
            # OpenSSL has looked when the handshake began, or at an earlier one that is resumed.
            if self._files is not shared.files and serial in shared.files.revoked:
                self.give_up("the client's certificate was revoked")
                return
            if ssl.cert_time_to_seconds(certificate["notAfter"]) < shared.runtime.wall():
                self.give_up("the client's certificate has expired")
                return
        self._open = True
        self._connection.on_handshake(tls.names_of(certificate))
        if self._incoming.pending:
            self.data_received(b"")

    def give_up(self, reason: str) -> None:
        """Disconnect, and log why; but not of clients that have never sent anything."""
        if self._greeted and not self._failed:
            self._report(reason)
        self._failed = True
        self.abort()

    def _report(self, reason: str) -> None:
        connection = self._connection
        _log.warning("TLS refused", why=reason, client=connection.host, port=connection.front_end)

    # -- reading

    def data_received(self, data: bytes) -> None:
        if not self._open:
            self._greet(data)
            return
        incoming, read = self._incoming, self._ssl.read
        pieces: list[bytes] = []
        ended = False
        try:
            for at in range(0, len(data) or 1, SLICE_BYTES):
                incoming.write(data[at : at + SLICE_BYTES])
                try:
                    while incoming.pending and not ended:
                        pieces.append(piece := read(RECORD_BYTES))
                        ended = not piece
                except ssl.SSLWantReadError:
                    pass
        except ssl.SSLZeroReturnError:
            ended = True
        except ssl.SSLError as error:
            self.give_up(tls.why_failed(error, "the client", "this node's"))
            return
        if plain := b"".join(pieces):
            self._connection.data_received(plain)
        if ended:
            self._socket.pause_reading()  # or what follows would pile up
            self.eof_received()

    def eof_received(self) -> bool:
        if not self._open:
            if self._greeted and not self._failed:
                self._report("the client has hung up within the handshake: does it trust the CA?")
            return False
        if not self._hung_up:
            self._hung_up = True
            self._connection.eof_received()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake()
        self._shared.certified.pop(self, None)
        self._open, self._closing, self._end = False, True, None
        self._unsent.clear()
        self._connection.connection_lost(exc)

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        if not self._hung_up:
            self._socket.resume_reading()

    # -- writing

    def write(self, data: Any) -> None:
        if self._unsent or self._full or len(data) > SLICE_BYTES:
            self.writelines((data,))
        elif self._open and self._end is None:
            self._ssl.write(data)
            self._socket.write(self._outgoing.read())

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        if self._open and self._end is None:
            for data in filter(None, list_of_data):
                self._unsent.append(memoryview(data))
                self._unsent_bytes += len(data)
            self._send()

    def _send(self) -> None:
        unsent = self._unsent
        while unsent and not self._full and not self._socket.is_closing():
            data = unsent.popleft()
            if len(data) > SLICE_BYTES:
                unsent.appendleft(data[SLICE_BYTES:])
            self._unsent_bytes -= self._ssl.write(data[:SLICE_BYTES])
            self._socket.write(self._outgoing.read())
        if self._end is not None and not unsent and not self._socket.is_closing():
            with contextlib.suppress(ssl.SSLError):  # nobody waits for the client's close_notify
                self._ssl.unwrap()
            if self._outgoing.pending:
                self._socket.write(self._outgoing.read())
            self._end()

    def pause_writing(self) -> None:
        self._full = True
        if not self._told_full:
            self._told_full = True
            self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._full = False
        if self._open:
            self._send()
        if not self._full:
            self._told_full = False
            self._connection.resume_writing()

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes + self._socket.get_write_buffer_size()

    # -- the end

    def can_write_eof(self) -> bool:
        return self._open

    def write_eof(self) -> None:
        if self._end is None:
            self._end = self._socket.write_eof
            self._send()

    def close(self) -> None:
        if not self._open:
            self.abort()
        elif not self._closing:
            self._closing, self._end = True, self._socket.close
            self._socket.pause_reading()
            self._send()

    def abort(self) -> None:
        self._open, self._closing = False, True
        self._end_handshake()
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._closing or self._socket.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._socket.get_extra_info(name, default)
