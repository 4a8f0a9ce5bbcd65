"""TLS for client connections: the node's certificate, handshakes and the encrypting transport.

The event loop's own TLS transport is not used, because it has these limitations:

- It sends no alert when a handshake fails, so a client never learns that its certificate has
  expired.
- It cannot reply to a plaintext client in that client's protocol, or half-close a connection.
- It encrypts a large value all at once, which takes a full copy for each client.
- It does not yield to other work.

A memory BIO grows to the largest size passed and never shrinks, so all connections share one pair.
Both must be empty before another connection runs, and thus before any callback, also after an
error. OpenSSL keeps an incomplete record in a buffer of the session, which it frees afterward.
"""

import asyncio
import contextlib
import ssl
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, cast

import structlog

from raftcache.common.network_errors import describe_tls_failure
from raftcache.config import Settings
from raftcache.runtime import tls
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.runtime.file_watcher import Problem, WatchedFiles
from raftcache.server.acl.failures import network_of
from raftcache.server.net.cross_protocol import TLS_HANDSHAKE_BYTE
from raftcache.server.net.overload import REFUSED
lazy from raftcache.runtime.certificates import CertificateId, verified_chain
lazy from raftcache.runtime.tls_files import TlsFiles
lazy from raftcache.server.net.connection import ClientConnection

SLICE_BYTES: Final = 2 * tls.RECORD_BYTES
"""Limits each call to OpenSSL, and so the ciphertext beyond a full write buffer."""
MAX_PAUSE_S: Final = 0.1
"""After handshake steps, others pause for as long as those took, up to this limit.

A request needs many event-loop iterations. With a handshake in each, it would time out, and its
client would open yet another connection.
"""
STALLED_S: Final = 5.0
"""A handshake that has lasted this long loses its slot to a waiting one."""
UNANSWERED_S: Final = 1.0
MAX_UNANSWERED: Final = 4
POLL_INTERVAL_S: Final = 0.02
"""Interval at which waiting handshakes and the accept queue check whether they can continue."""
MAX_WAITING: Final = 16
"""Waiting handshakes beyond which connections stay in the accept queue, which can shed a flood."""
DROPPED_NAME_WARNING_S: Final = 86_400
"""The warning ends by itself, because the name may have been dropped on purpose."""

_TOO_MANY: Final = "the number of concurrent handshakes exceeds max_tls_handshakes"
_MODES: Final = {"no": ssl.CERT_NONE, "optional": ssl.CERT_OPTIONAL, "yes": ssl.CERT_REQUIRED}
_log: Final = structlog.get_logger()


type _Files = TlsFiles
type _CasByIssuer = dict[object, set[CertificateId]]


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    files: _Files
    cas: _CasByIssuer
    """The CAs in the chains of clients, by issuer, because a resumed session has no chain."""


def _load(
    auth_clients: str, cert: bytes, key: bytes, ca: bytes | None, crl: bytes | None
) -> _Loaded:
    context = tls.context(server=True, cert=cert, key=key, ca=ca, crl=crl)
    context.verify_mode = _MODES[auth_clients]
    context.num_tickets = 1  # the default is 2, and each takes time to create
    return _Loaded(context, TlsFiles(cert, key, ca, crl), {})


class TlsManager:
    """TLS state shared by all listeners of a node.

    ``on_files`` is called after each load. The first load may raise ``UnusableFileError``.
    A file that is also one of the ``peer_files`` changes only if it passes their stricter check.
    """

    def __init__(
        self,
        runtime: Runtime,
        settings: Settings,
        on_files: Callable[[TlsFiles], object],
        peer_files: WatchedFiles[Any] | None = None,
    ) -> None:
        self.runtime = runtime
        self.settings = settings
        self._on_files = on_files
        self.client_chains: dict[TlsTransport, list[CertificateId]] = {}
        """The certificates whose revocation closes each connection."""
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self._dropped_at: dict[str, float] = {}
        self._handshakes: dict[str, dict[TlsTransport, float]] = {}
        """Handshakes in progress by client network, oldest first, with their start times."""
        self._count = 0
        self._reserved = max(1, settings.max_tls_handshakes // 8)
        """The last slots, which only networks with fewer handshakes than this may take."""
        self._waiting: dict[TlsTransport, Callable[[], None]] = {}
        """The first steps that wait for a slot, oldest first."""
        self._poll: Cancellable | None = None
        self._steps: deque[Callable[[], None]] = deque()
        """Queue of callbacks that continue TLS handshakes in a later event-loop iteration."""
        self._running = False
        """Whether ``_run_steps`` is scheduled or in progress."""
        names = [f"tls_{name}_file" for name in ("cert", "key", "ca", "crl")]
        paths = [getattr(settings, name) for name in names]
        name = ", ".join(name for name in names if getattr(settings, name))
        load = partial(_load, settings.tls_auth_clients)
        interval_s = settings.reload_interval
        self.watched = WatchedFiles(
            runtime,
            name,
            paths,
            load,
            self._use,
            interval_s,
            check_value=lambda old, new: new.files.check_replaces(old.files, runtime.wall()),
            parts=((3,), (2,), (0, 1)),
            owner=peer_files,
        )
        self.loaded = self.watched.value
        on_files(self.loaded.files)

    def _use(self, loaded: _Loaded) -> None:
        files = loaded.files
        now = self.runtime.now()
        self._dropped_at = {
            host: at
            for host, at in (self._dropped_at | dict.fromkeys(self.loaded.files.hosts, now)).items()
            if files.hosts.isdisjoint((host, f"*.{host.partition('.')[2]}"))
        }
        self.loaded = loaded
        self._on_files(files)
        for client, chain in list(self.client_chains.items()):
            if not files.revoked.isdisjoint(chain):
                client.fail("the client's certificate was revoked")

    def problems(self) -> Iterator[Problem]:
        yield from self.loaded.files.problems(self.runtime.wall())
        since = self.runtime.now() - DROPPED_NAME_WARNING_S
        if hosts := ", ".join(sorted(x for x, at in self._dropped_at.items() if at > since)):
            yield (
                "certificate",
                (
                    f"the new certificate in tls_cert_file has dropped {hosts};"
                    " reissue it if clients connect to such a name"
                ),
            )

    def wrap(self, connection: ClientConnection) -> TlsTransport:
        """Wrap ``connection`` in a TLS transport, which becomes the socket's protocol."""
        return TlsTransport(self, connection)

    def begin_handshake(self, client: TlsTransport, resume: Callable[[], None]) -> bool:
        """Register a handshake, or return False and schedule ``resume`` once it is registered.

        A network with many handshakes waits near the limit, so that its burst loses none, and other
        networks find space. At the limit, those abort the oldest handshake of the busiest network.
        """
        own = self._handshakes.get(client.network, {})
        if client in own:
            return True
        if len(own) >= self._reserved and self._is_crowded:
            self._waiting[client] = resume
            if self._poll is None:
                self._poll = self.runtime.call_later(POLL_INTERVAL_S, self._resume_waiting)
            return False
        if self._count >= self.settings.max_tls_handshakes:
            oldest, _ = self._oldest_of_busiest()
            oldest.fail(_TOO_MANY)
        self._register(client)
        return True

    def is_backlogged(self, network: str) -> bool:
        """Return whether a new connection from ``network`` should stay in the accept queue."""
        if len(self._waiting) < MAX_WAITING:
            return False
        return len(self._handshakes.get(network, ())) >= self._reserved

    def stalling_networks(self) -> list[str]:
        """Return the networks that leave their oldest ``MAX_UNANSWERED`` handshakes unanswered."""
        return [
            network
            for network, own in self._handshakes.items()
            if len(own) >= MAX_UNANSWERED
            and all(client.is_unanswered for client in islice(own, MAX_UNANSWERED))
        ]

    @property
    def _is_crowded(self) -> bool:
        return self._count >= max(1, self.settings.max_tls_handshakes - self._reserved)

    def _oldest_of_busiest(self) -> tuple[TlsTransport, float]:
        busiest = max(self._handshakes.values(), key=len)
        return next(iter(busiest.items()))

    def _register(self, client: TlsTransport) -> None:
        self._handshakes.setdefault(client.network, {})[client] = self.runtime.now()
        self._count += 1

    def _resume_waiting(self) -> None:
        """Give the free and the stalled slots to the newest clients, which have the most time."""
        self._poll = None
        while self._waiting:
            if self._is_crowded:
                oldest, began_at = self._oldest_of_busiest()
                if self.runtime.now() - began_at < STALLED_S:
                    self._poll = self.runtime.call_later(POLL_INTERVAL_S, self._resume_waiting)
                    return
                oldest.fail(_TOO_MANY)
            else:
                client, resume = self._waiting.popitem()
                self._register(client)
                self.schedule(resume)

    def end_handshake(self, client: TlsTransport) -> None:
        """Unregister the client's handshake, if one is in progress or waiting."""
        self._waiting.pop(client, None)
        handshakes = self._handshakes.get(client.network, {})
        if client in handshakes:
            del handshakes[client]
            self._count -= 1
            if not handshakes:
                del self._handshakes[client.network]

    def schedule(self, step: Callable[[], None], *, is_second: bool = False) -> None:
        """Queue a handshake step. The second, which is normally the last, overtakes the others.

        The turns of an ``AcceptQueue`` wait here too, which keeps this queue short.
        """
        if not self._running:
            self._running = True
            self.runtime.tick.defer(self._run_steps)
        if is_second:
            self._steps.appendleft(step)
        else:
            self._steps.append(step)

    def _run_steps(self) -> None:
        steps = self._steps
        runtime = self.runtime
        started = runtime.now()  # CPU time would understate their share of a CPU quota
        try:
            steps.popleft()()
            while steps and not runtime.tick.exhausted:
                steps.popleft()()
        finally:
            self._running = bool(steps)
            if steps:
                runtime.call_later(min(runtime.now() - started, MAX_PAUSE_S), self._run_steps)


class TlsTransport(asyncio.Transport, asyncio.BufferedProtocol):
    """TLS layer that acts as the socket's protocol and as the transport of ``connection``.

    ``connection`` is registered first, so a stalled handshake counts as an unestablished client.
    """

    _socket: asyncio.Transport
    _ssl: ssl.SSLObject
    """The TLS session. It is created when the first handshake data is processed."""

    def __init__(self, shared: TlsManager, connection: ClientConnection) -> None:
        super().__init__()
        self._shared = shared
        self._connection = connection
        self._delayed = connection.server.context.clients.delayed
        self.network = ""
        self._incoming = shared.incoming
        self._outgoing = shared.outgoing
        self._loaded: _Loaded | None = None
        """The files that were loaded when the handshake started, or None before that."""
        self._handshake_started = self._open = self._failed = self._eof_received = False
        self._steps, self._queued = 0, b""
        """The number of handshake steps scheduled so far, and the input of the pending one."""
        self._timer: Cancellable | None = None
        self._remaining_s, self._timer_started_at = shared.settings.tls_handshake_timeout, 0.0
        """The timeout runs only while the handshake waits for the client."""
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
        runtime = self._shared.runtime
        reason = "the handshake did not complete within tls_handshake_timeout"
        self._timer = runtime.call_later(self._remaining_s, self.fail, reason)
        self._timer_started_at = runtime.now()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._remaining_s -= self._shared.runtime.now() - self._timer_started_at

    @property
    def is_unanswered(self) -> bool:
        """Whether the handshake has waited for the client for ``UNANSWERED_S``."""
        waited_s = self._shared.runtime.now() - self._timer_started_at
        return self._timer is not None and waited_s >= UNANSWERED_S

    def _end_handshake(self) -> None:
        self._shared.end_handshake(self)
        self._delayed.discard(self._connection)
        self._stop_timer()

    def _on_handshake_data(self, data: bytes) -> None:
        if self._failed or self._closing:
            return
        if not self._handshake_started and data[0] != TLS_HANDSHAKE_BYTE:
            self._switch_to_plaintext(data)
            return
        self._handshake_started = True
        if self._steps:  # until then, keep reading to notice a client that has given up
            self._socket.pause_reading()
        if not self._queued:
            self._steps += 1
            self._stop_timer()
            self._delayed.add(self._connection)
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
        is_closing = self._socket.is_closing()
        if not (is_closing or self._shared.begin_handshake(self, self._step)):
            return
        data, self._queued = self._queued, b""
        self._delayed.discard(self._connection)
        if is_closing:
            return
        self._start_timer()
        self._socket.resume_reading()
        if self._loaded is None:
            self._loaded = self._shared.loaded
            self._ssl = self._loaded.context.wrap_bio(self._incoming, self._outgoing, True)
        try:
            try:
                self._incoming.write(data)
                self._ssl.do_handshake()
            finally:
                early_input = self._incoming.read()
                self._socket.write(self._outgoing.read())
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._report(describe_tls_failure(error, "the client", "this node's"))
            self._failed = True
            # Do not close: if the client has sent more data, a reset would destroy the alert.
            self._socket.write_eof()
        else:
            self._on_handshake(early_input)

    def _on_handshake(self, early_input: bytes) -> None:
        shared = self._shared
        self._end_handshake()
        certificate: Any = self._ssl.getpeercert()
        if certificate:
            # OpenSSL checked the certificate when this handshake, or the resumed session, began.
            if shared.settings.tls_crl_file and (reason := self._check_revocation()):
                self.fail(reason)
                return
            if ssl.cert_time_to_seconds(certificate["notAfter"]) < shared.runtime.wall():
                self.fail("the client's certificate has expired")
                return
        self._open = True
        self._connection.on_handshake(tls.names_of(certificate))
        if early_input:
            self.data_received(early_input)

    def _check_revocation(self) -> str | None:
        assert self._loaded is not None
        try:
            chain = self._shared.client_chains[self] = verified_chain(self._ssl)
        except ValueError:
            return "the client's certificate is malformed"
        cas = self._loaded.cas.setdefault(chain[0][0], set())
        cas.update(chain[1:])
        if self._ssl.session_reused:
            chain += cas
        is_valid = self._shared.loaded.files.revoked.isdisjoint(chain)
        return None if is_valid else "the client's certificate was revoked"

    def fail(self, reason: str) -> None:
        """Abort the connection, and log ``reason`` unless the client never sent anything."""
        if reason is _TOO_MANY:
            self._connection.server.context.clients.overload.record(REFUSED, "max_tls_handshakes")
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

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._connection.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes:
            self.data_received(bytes(self._connection.receive_buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        if not self._open:
            self._on_handshake_data(data)
            return
        chunks: list[bytes] = []
        ended = False
        try:
            self._decrypt(data, chunks)
        except ssl.SSLZeroReturnError:
            ended = True
        except ssl.SSLError as error:
            self.fail(describe_tls_failure(error, "the client", "this node's"))
            return
        if plain := b"".join(chunks):
            self._connection.data_received(plain)
        else:
            self._connection.on_partial_record(len(data))
        if ended:
            self._socket.pause_reading()  # otherwise further input would accumulate
            self.eof_received()

    def _decrypt(self, data: bytes, chunks: list[bytes]) -> None:
        try:
            self._incoming.write(data)
            tls.decrypt(self._ssl, self._incoming, chunks)
        except BaseException:
            self._incoming.read()
            raise
        finally:
            alert = self._outgoing.read()
            if alert and (self._shutdown is None or self._unsent):  # not after ``close_notify``
                self._socket.write(alert)

    def eof_received(self) -> bool:
        if not self._open:
            if self._loaded is not None and not self._failed:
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
        self._shared.client_chains.pop(self, None)
        self._open = False
        self._closing = True
        self._shutdown = None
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
            self._encrypt(data)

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
                data = data[:SLICE_BYTES]
            self._unsent_bytes -= len(data)
            self._encrypt(data)
        if self._shutdown is not None and not unsent and not self._socket.is_closing():
            with contextlib.suppress(ssl.SSLError):  # do not wait for the client's close_notify
                self._ssl.unwrap()
            if self._outgoing.pending:
                self._socket.write(self._outgoing.read())
            self._shutdown()

    def _encrypt(self, data: Any) -> None:
        try:
            self._ssl.write(data)
        finally:
            self._socket.write(self._outgoing.read())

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
            self._closing = True
            self._shutdown = self._socket.close
            self._socket.pause_reading()
            self._send()

    def abort(self) -> None:
        self._open = False
        self._closing = True
        self._end_handshake()
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._closing or self._socket.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._socket.get_extra_info(name, default)
