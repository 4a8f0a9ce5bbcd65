"""TLS for client connections: the node's certificate, handshakes and the encrypting transport.

The event loop's own TLS transport is not used, because it has these limitations:

- It sends no alert when a handshake fails, so a client never learns that its certificate has
  expired.
- It cannot reply to a plaintext client in that client's protocol, or half-close a connection.
- It encrypts a large value all at once, which takes a full copy for each client.
- It does not yield to other work.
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
from raftcache.network_errors import describe_tls_failure
from raftcache.raft.transport.credentials import check_renewal
from raftcache.runtime import tls
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.runtime.file_watcher import Contents, WatchedFiles
from raftcache.server.acl.failures import network_of
from raftcache.server.net.cross_protocol import TLS_HANDSHAKE_BYTE

if TYPE_CHECKING:
    from raftcache.server.net.connection import ClientConnection

SLICE_BYTES: Final = 2 * tls.RECORD_BYTES
"""Limits each call to OpenSSL, whose buffers grow to the largest size passed and never shrink."""
PAUSE_FACTOR: Final = 0.5
"""Pause after handshake steps, relative to their CPU time.

A request needs many event-loop iterations. With a handshake in each, it would time out, and its
client would open yet another connection.
"""

_MODES: Final = {"no": ssl.CERT_NONE, "optional": ssl.CERT_OPTIONAL, "yes": ssl.CERT_REQUIRED}
_log: Final = structlog.get_logger()


class TlsFiles(NamedTuple):
    """The parsed contents of the ``tls_*_file`` settings."""

    context: ssl.SSLContext
    host_names: list[str]
    """DNS names in the node's certificate."""
    revoked: frozenset[int]
    """Serial numbers of revoked certificates."""
    expiry: dict[str, float]
    """Earliest expiration (Unix time) in each file, by setting name."""


def _load(
    auth_clients: str, cert: bytes, key: bytes, ca: bytes | None, crl: bytes | None
) -> TlsFiles:
    from cryptography import x509  # slow to import, and only needed with TLS

    from raftcache.runtime import certificates

    context = tls.context(server=True, cert=cert, key=key, ca=ca, crl=crl)
    context.verify_mode = _MODES[auth_clients]
    context.num_tickets = 1  # the default is 2, and each takes time to create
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
    return TlsFiles(context, names, revoked, expiry)


class TlsManager:
    """TLS state shared by all listeners of a node.

    ``on_files`` is called after each load. The first load may raise ``UnusableFileError``.
    """

    def __init__(
        self, runtime: Runtime, settings: Settings, on_files: Callable[[TlsFiles], object]
    ) -> None:
        self.runtime, self.settings, self._on_files = runtime, settings, on_files
        self.client_serials: dict[TlsTransport, int] = {}
        """Serial number of the client certificate, for each connection that presented one."""
        self._handshakes: dict[str, dict[TlsTransport, None]] = {}
        """Handshakes in progress by client network, oldest first."""
        self._count = 0
        self._steps: deque[Callable[[], None]] = deque()
        """Queue of callbacks that continue TLS handshakes in a later event-loop iteration."""
        paths = [getattr(settings, f"tls_{name}_file") for name in ("cert", "key", "ca", "crl")]
        name = ", ".join(str(path) for path in paths if path is not None)
        load = partial(_load, settings.tls_auth_clients)
        interval_s = settings.reload_interval
        self.watched = WatchedFiles(
            runtime, name, paths, load, self._use, interval_s, check_change=self._check_change
        )
        self.files = self.watched.value
        self._use(self.files)

    def _check_change(self, old: Contents, new: Contents) -> None:
        """Reject an unusable certificate. Its CA and name are checked only if peers use it."""
        settings, (cert, key, _, _) = self.settings, new
        if not cert or cert == old[0]:
            return
        if settings.tls_cert_file == settings.peer_cert_file:
            ca = self.runtime.disk.read(str(settings.peer_ca_file))
            check_renewal(settings.node, cert, key, ca)
        else:
            tls.verify(cert, key, None)

    def _use(self, files: TlsFiles) -> None:
        revoked, self.files = files.revoked - self.files.revoked, files
        self._on_files(files)
        for setting, expiry in files.expiry.items():
            if expiry < self.runtime.wall():
                _log.warning("certificate or revocation list has expired", setting=setting)
        for client, serial in list(self.client_serials.items()):
            if serial in revoked:
                client.fail("the client's certificate was revoked")

    def wrap(self, connection: ClientConnection) -> TlsTransport:
        """Wrap ``connection`` in a TLS transport, which becomes the socket's protocol."""
        return TlsTransport(self, connection)

    def begin_handshake(self, client: TlsTransport) -> None:
        """Register a handshake. At the limit, abort the oldest one of the busiest network."""
        if self._count >= self.settings.max_tls_handshakes:
            busiest = max(self._handshakes.values(), key=len)
            oldest = next(iter(busiest))
            oldest.fail("the number of concurrent handshakes exceeds max_tls_handshakes")
        self._handshakes.setdefault(client.network, {})[client] = None
        self._count += 1

    def end_handshake(self, client: TlsTransport) -> None:
        """Unregister the client's handshake, if one is in progress."""
        handshakes = self._handshakes.get(client.network, {})
        if client in handshakes:
            del handshakes[client]
            self._count -= 1
            if not handshakes:
                del self._handshakes[client.network]

    def schedule(self, step: Callable[[], None], *, is_second: bool) -> None:
        """Queue a handshake step. The second, which is normally the last, overtakes the others."""
        if not self._steps:
            self.runtime.tick.defer(self._run_steps)
        if is_second:
            self._steps.appendleft(step)
        else:
            self._steps.append(step)

    def _run_steps(self) -> None:
        steps, runtime = self._steps, self.runtime
        started = runtime.cpu_time()
        try:
            steps.popleft()()
            while steps and not runtime.tick.exhausted:
                steps.popleft()()
        finally:
            if steps:
                runtime.call_later(PAUSE_FACTOR * (runtime.cpu_time() - started), self._run_steps)


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """TLS layer that acts as the socket's protocol and as the transport of ``connection``.

    ``connection`` is registered first, so a stalled handshake counts as an unestablished client.
    """

    _socket: asyncio.Transport
    _ssl: ssl.SSLObject
    """The TLS session. It is created when the first handshake data is processed."""

    def __init__(self, shared: TlsManager, connection: ClientConnection) -> None:
        super().__init__()
        self._shared, self._connection = shared, connection
        self.network = ""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._files: TlsFiles | None = None
        """The files that were loaded when the handshake started, or None before that."""
        self._handshake_started = self._open = self._failed = self._eof_received = False
        self._steps, self._queued = 0, b""
        """The number of handshake steps scheduled so far, and the input of the pending one."""
        self._timer: Cancellable | None = None
        self._unsent: deque[memoryview] = deque()
        """Plaintext that is waiting for socket buffer space, still shared with the cache."""
        self._unsent_bytes = 0
        self._full = False
        """Whether the socket's write buffer is full."""
        self._writing_paused = False
        self._shutdown: Callable[[], None] | None = None
        """Closes or half-closes the socket once all buffered data has been sent."""
        self._closing = False

    # -- handshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)
        if self._shared.settings.tls_only:  # otherwise it may be an idle plaintext client
            self._start_timer()
        self._connection.connection_made(self)
        self.network = network_of(self._connection.host)

    def _start_timer(self) -> None:
        if self._timer is None:
            seconds = self._shared.settings.tls_handshake_timeout
            reason = "the handshake did not complete within tls_handshake_timeout"
            self._timer = self._shared.runtime.call_later(seconds, self.fail, reason)

    def _end_handshake(self) -> None:
        self._shared.end_handshake(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_handshake_data(self, data: bytes) -> None:
        if self._failed or self._closing:
            return
        if not self._handshake_started and data[0] != TLS_HANDSHAKE_BYTE:
            self._switch_to_plaintext(data)
            return
        self._handshake_started = True
        self._start_timer()
        if self._steps:  # until then, keep reading to notice a client that has given up
            self._socket.pause_reading()
        if not self._queued:
            self._steps += 1
            self._shared.schedule(self._step, is_second=self._steps == 2)
        self._queued += data

    def _switch_to_plaintext(self, data: bytes) -> None:
        """Remove the TLS layer for a plaintext client, and reject it if ``tls_only`` is set."""
        connection: Any = self._connection
        self._end_handshake()
        self._socket.set_protocol(connection)
        connection.set_transport(self._socket)
        if self._shared.settings.tls_only:
            self._report("the client did not use TLS")
            connection.reject_plaintext()
        else:
            connection.data_received(data)

    def _step(self) -> None:
        data, self._queued = self._queued, b""
        if self._socket.is_closing():
            return
        self._socket.resume_reading()
        if self._files is None:
            self._shared.begin_handshake(self)
            self._files = self._shared.files
            self._ssl = self._files.context.wrap_bio(self._incoming, self._outgoing, True)
        self._incoming.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._socket.write(self._outgoing.read())
        except ssl.SSLError as error:
            self._report(describe_tls_failure(error, "the client", "this node's"))
            self._failed = True
            # Do not close: if the client has sent more data, a reset would destroy the alert.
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
            serial = shared.client_serials[self] = int(certificate["serialNumber"], 16)
            # OpenSSL checked the certificate when this handshake, or the resumed session, began.
            if self._files is not shared.files and serial in shared.files.revoked:
                self.fail("the client's certificate was revoked")
                return
            if ssl.cert_time_to_seconds(certificate["notAfter"]) < shared.runtime.wall():
                self.fail("the client's certificate has expired")
                return
        self._open = True
        self._connection.on_handshake(tls.names_of(certificate))
        if self._incoming.pending:
            self.data_received(b"")

    def fail(self, reason: str) -> None:
        """Abort the connection, and log ``reason`` unless the client never sent anything."""
        if self._handshake_started and not self._failed:
            self._report(reason)
        self._failed = True
        self.abort()

    def _report(self, reason: str) -> None:
        connection = self._connection
        _log.warning(
            "TLS connection rejected",
            reason=reason,
            client=connection.host,
            protocol=connection.front_end,
        )

    # -- reading

    def data_received(self, data: bytes) -> None:
        if not self._open:
            self._on_handshake_data(data)
            return
        chunks: list[bytes] = []
        ended = False
        try:
            for offset in range(0, len(data) or 1, SLICE_BYTES):
                self._incoming.write(data[offset : offset + SLICE_BYTES])
                tls.decrypt(self._ssl, self._incoming, chunks)
        except ssl.SSLZeroReturnError:
            ended = True
        except ssl.SSLError as error:
            self.fail(describe_tls_failure(error, "the client", "this node's"))
            return
        if plain := b"".join(chunks):
            self._connection.data_received(plain)
        if ended:
            self._socket.pause_reading()  # otherwise further input would accumulate
            self.eof_received()

    def eof_received(self) -> bool:
        if not self._open:
            if self._handshake_started and not self._failed:
                self._report(
                    "the client disconnected during the handshake; check that it trusts the CA"
                )
            return False
        if not self._eof_received:
            self._eof_received = True
            self._connection.eof_received()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake()
        self._shared.client_serials.pop(self, None)
        self._open, self._closing, self._shutdown = False, True, None
        self._unsent.clear()
        self._connection.connection_lost(exc)

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        if not self._eof_received:
            self._socket.resume_reading()

    # -- writing

    def write(self, data: Any) -> None:
        if self._unsent or self._full or len(data) > SLICE_BYTES:
            self.writelines((data,))
        elif self._open and self._shutdown is None:
            self._ssl.write(data)
            self._socket.write(self._outgoing.read())

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        if self._open and self._shutdown is None:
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
        if self._shutdown is not None and not unsent and not self._socket.is_closing():
            with contextlib.suppress(ssl.SSLError):  # do not wait for the client's close_notify
                self._ssl.unwrap()
            if self._outgoing.pending:
                self._socket.write(self._outgoing.read())
            self._shutdown()

    def pause_writing(self) -> None:
        self._full = True
        if not self._writing_paused:
            self._writing_paused = True
            self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._full = False
        if self._open:
            self._send()
        if not self._full:
            self._writing_paused = False
            self._connection.resume_writing()

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes + self._socket.get_write_buffer_size()

    # -- closing

    def can_write_eof(self) -> bool:
        return self._open

    def write_eof(self) -> None:
        if self._shutdown is None:
            self._shutdown = self._socket.write_eof
            self._send()

    def close(self) -> None:
        if not self._open:
            self.abort()
        elif not self._closing:
            self._closing, self._shutdown = True, self._socket.close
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
