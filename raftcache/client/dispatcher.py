"""Sends a request to one node after another until it has a result: failover and retries.

A write keeps its idempotency key and its date across attempts. Once an attempt is *in doubt*,
because it was sent and no response proves that it was not applied, the request can end only with
its recorded result or with ``OutcomeUnknown``. Until then, a rejected date is replaced.

The module takes no locks, so a ``fork`` or a ``KeyboardInterrupt`` cannot leave one held. Threads
share only lists, whose ``append`` and ``pop`` are atomic, and tuples that are replaced as a whole.
"""

from __future__ import annotations

import contextlib
import enum
import os
import weakref
from collections.abc import Hashable, Iterable
from typing import TYPE_CHECKING, Any, Final

from raftcache.client.connection import AttemptError, Connection, Node, Response
from raftcache.client.drivers import BLOCKING, Driver, back_off
from raftcache.client.errors import Error, NotApplied, OutcomeUnknown, Unavailable, Unreachable
from raftcache.client.options import (
    DEFAULT_MAX_CONNECTIONS,
    DEFAULT_TIMEOUT_S,
    Options,
    integer,
    parse_urls,
    seconds,
    tls_context,
)
from raftcache.network_errors import (
    describe_address_error,
    describe_tls_failure,
    rejects_certificate,
)

if TYPE_CHECKING:
    from raftcache.client.near_listener import NearListener

ATTEMPT_TIMEOUT_S: Final = 1.0
"""Timeout of the first attempt of a request, capped at 25% of the client's timeout."""
ATTEMPT_GROWTH: Final = 1.5
"""Factor by which the timeout grows after each slow attempt, so that a slow request completes."""
MIN_BYTES_PER_S: Final = 2_000_000
"""Assumed minimum transfer rate, used to extend the timeout of requests with a large body."""
NODE_TIMEOUT_FRACTION: Final = 0.8
"""Fraction of an attempt's timeout that is passed to the node as the ``timeout`` parameter."""
MAX_NODE_TIMEOUT_S: Final = 60.0
"""Maximum ``timeout`` parameter that the client sends, the nodes' default ``max_timeout``."""
MAX_RETRY_INTERVAL_S: Final = 0.2
FIRST_CONTACT_ROUNDS: Final = 3
"""Connection attempts per URL after which a client that has never reached a node gives up.

A DNS name or a load balancer may select another node each time.
"""
MAX_IDLE_S: Final = 50.0
"""Age at which an idle connection is discarded. Many load balancers drop it after 60 seconds."""
PROBE_AFTER_S: Final = 0.1
"""Idle time after which a connection is checked before sending a non-retryable request."""
DISCOVERY_INTERVAL_S: Final = 60.0
MIN_DISCOVERY_INTERVAL_S: Final = 1.0
MAX_CLOCK_ERROR_S: Final = 2.0
"""Deviation from a node's ``Date`` header above which the local wall clock is ignored."""
_RETRY_STATUSES: Final = (408, 429, 500, 502, 503, 504)
_STATUSES_OF_ANY_ATTEMPT: Final = (404, 409, 412)
"""Final even after an attempt in doubt: every attempt receives them, or they are stored results."""
_STATUSES_OF_ONE_ATTEMPT: Final = (400, 413, 507)
"""Statuses of a batch operation that do not show whether an earlier attempt was applied.

Limits may differ between nodes, and free memory changes over time.
"""


class Retry(enum.Enum):
    """How a request may be repeated after an attempt whose outcome is unknown."""

    READ = enum.auto()
    """A read, which can always be repeated and never has an unknown outcome."""
    WITH_KEY = enum.auto()
    """A write that can be repeated with the same idempotency key."""
    REPEATABLE = enum.auto()
    """A write that can always be repeated, because applying it twice is harmless."""
    NEVER = enum.auto()


class _DateRejectedError(Exception):
    """No attempt of a write was applied, and it must be sent again with the date ``time_us``."""

    def __init__(self, time_us: int) -> None:
        self.time_us = time_us


class Request:
    """An HTTP request, and the state that its attempts share. Header lines end with CRLF."""

    timeout: float | None = None
    """Timeout in seconds for all attempts together, if it differs from the client's timeout."""
    wait = 0.0
    """Seconds for which the node may intentionally delay the response, as in a blocking read."""
    accepts_timeout = True
    """Whether the request may include the ``timeout`` parameter."""
    is_slow = False
    """Whether the node may use its whole timeout, so that every attempt must pass one."""
    is_stream = False
    """Whether the caller reads the body from ``Response.stream``."""
    is_batch = False
    """Whether the response reports failures per operation."""
    ignores_close = False
    """Whether the request is sent even if the client is closed."""
    is_essential = False
    """Whether the request needs no slot, and uses its whole timeout even in a known outage."""
    in_doubt = False
    is_repeated = False
    """Whether the last attempt followed an attempt whose outcome is unknown."""
    sent_on: Connection | None = None
    """The connection on which the fast path sent the first attempt, at its ``used_at``."""
    session: tuple[bytes, int] | None = None
    """The idempotency key and the date in microseconds."""
    response: Response | None = None
    """The final response to a write, which a repeated ``Dispatcher.send`` returns."""

    def __init__(
        self,
        retry: Retry,
        method: bytes,
        target: bytes,
        headers: bytes = b"",
        body: bytes | None = None,
    ) -> None:
        self.retry, self.method, self.target = retry, method, target
        self.headers, self.body = headers, body

    def encode(self, node: Node, node_timeout: float = 0.0) -> bytes:
        """Encode the request, with a nonzero ``node_timeout`` as its ``timeout`` parameter."""
        target, headers, body = self.target, self.headers, self.body
        if node_timeout and self.accepts_timeout:
            timeout_ms = max(1, int(min(node_timeout, MAX_NODE_TIMEOUT_S) * 1000))
            target += b"%btimeout=%dms" % (b"&" if b"?" in target else b"?", timeout_ms)
        if self.session is not None:
            headers += b"Idempotency-Key: %b\r\nIdempotency-Time: %d\r\n" % self.session
        if body is not None:
            headers += b"Content-Length: %d\r\n" % len(body)
        parts = self.method, target, node.head, headers, body or b""
        return b"%b %b HTTP/1.1\r\n%b%b\r\n%b" % parts


class ProcessState:
    """The state that a forked child must not share with its parent."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.idle: dict[str, list[Connection]] = {}
        """Idle connections by URL."""
        self.sessions: list[tuple[bytes, int]] = []
        """Idempotency keys that no write is using, each with the date of its last write."""
        self.computations: dict[Hashable, Any] = {}
        """The ``get_or_compute`` calls in progress, by scope and key."""


class Dispatcher:
    """The nodes, connections and idempotency keys of a client. All threads and loops share it."""

    def __init__(
        self, urls: str | Iterable[str] | None, options: Options, driver: Driver | None = None
    ) -> None:
        """The simulator passes a ``driver``, which replaces both threads and asyncio."""
        if unknown := options.keys() - Options.__annotations__.keys():
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        self.background: Driver = driver or BLOCKING
        """The driver of work that must continue while the caller's event loop is blocked."""
        self.monotonic = self.background.monotonic
        self.timeout = seconds(options.get("timeout", DEFAULT_TIMEOUT_S), "timeout")
        self.patience = min(ATTEMPT_TIMEOUT_S, self.timeout / 4)
        """Time in seconds after which the first attempt of an ordinary request is abandoned."""
        self.max_connections = integer(
            options.get("max_connections", DEFAULT_MAX_CONNECTIONS), "max_connections", 1
        )
        seeds, self._authorization = parse_urls(urls, options)
        secure = any(url.startswith("https:") for url in seeds)
        self._tls = tls_context(options) if secure else None
        self._seeds = tuple(Node(url, self._authorization, self._tls) for url in seeds)
        self.nodes = self._seeds
        """The nodes in the order in which they are tried."""
        self.closed = False
        self._healthy = False
        """Whether the last attempt received a final response.

        If so, requests omit the ``timeout`` parameter, which a node's C fast path does not support.
        Otherwise they include it, so that a node without a quorum reports in time that nothing was
        applied.
        """
        self._epoch_s = self.background.time() - self.monotonic()
        """The estimated cluster time at which the monotonic clock read 0."""
        self._discovered_at = -DISCOVERY_INTERVAL_S
        self._discover_at = 0.0 if options.get("discover", True) else float("inf")
        self._process = ProcessState()
        self._asyncio = driver
        self.near: NearListener | None = None
        if (copies := options.get("near")) is not None:
            from raftcache.client import near_listener

            self.near = near_listener.NearListener(self, copies)
        _dispatchers.add(self)

    @property
    def asyncio(self) -> Driver:
        if self._asyncio is None:
            from raftcache.client.asyncio_driver import AsyncioDriver

            self._asyncio = AsyncioDriver(self.max_connections)
        return self._asyncio

    def process(self) -> ProcessState:
        """Return the state of the current process."""
        if self._process.pid != os.getpid():  # uWSGI forks without running Python's hooks
            self.after_fork()
        return self._process

    def after_fork(self) -> None:
        """Discard the state that belongs to the parent process."""
        if self.near is not None:
            self.near.after_fork()
        self._process = ProcessState()

    def close(self) -> None:
        """Close the idle connections and reject further requests."""
        self.closed = True
        if self.near is not None:
            self.process()
            self.near.close()
        self._process.idle.clear()

    def take_session(self, process: ProcessState) -> tuple[bytes, int]:
        """Return an idempotency key that no other write is using, and a date for a new write."""
        now_us = max(0, int((self._epoch_s + self.monotonic()) * 1e6))
        try:
            key, last_us = process.sessions.pop()
        except IndexError:
            return _new_key(self.background), now_us
        return key, max(now_us, last_us + 1)

    def demote(self, node: Node) -> None:
        """Record a failed attempt at ``node``, and try all other nodes before it from now on."""
        node.failures += 1
        self._healthy = False
        if self._discover_at != float("inf"):
            self._discover_at = self._discovered_at + MIN_DISCOVERY_INTERVAL_S
        nodes = [each for each in self.nodes if each is not node]
        if node.cluster_id and not node.reached:
            # Behind a load balancer, no member may be reachable. Alternate with the seeds.
            nodes.sort(key=lambda each: bool(each.cluster_id) and not each.reached)
        self.nodes = (*nodes, node) if len(nodes) < len(self.nodes) else tuple(nodes)

    async def send(self, driver: Driver, request: Request) -> Response:
        """Return a response that is a success, a 304 or a miss. Otherwise, raise ``Error``."""
        if (response := request.response) is None:
            process, timeout = self.process(), request.timeout or self.timeout
            started = self.monotonic() if request.sent_on is None else request.sent_on.used_at
            deadline = started + timeout + request.wait
            if request.retry is Retry.WITH_KEY and request.session is None:
                request.session = self.take_session(process)
            spare_s = max(0.0, deadline - self.monotonic() - _min_attempt_s(timeout))
            # A blocking read must not keep other requests, such as the release of a lock, waiting.
            release = None if request.wait else await driver.admit(spare_s)
            if release is None and not request.wait:
                raise _failure(request, "All connections are busy. Raise max_connections.")
            try:
                response = await self._try_nodes(driver, process, request, timeout, deadline)
            finally:
                if release is not None:
                    release()
            if request.session is not None:
                # Only a write with a result returns its key. Others may be sent again.
                request.response = response
                process.sessions.append(request.session)
        if response.status < 300 or response.status == 304 or response.is_miss:
            return response
        raise response.error()

    async def _try_nodes(
        self,
        driver: Driver,
        process: ProcessState,
        request: Request,
        timeout: float,
        deadline: float,
    ) -> Response:
        patience = min(ATTEMPT_TIMEOUT_S, timeout / 4)
        if request.body:
            patience += len(request.body) / MIN_BYTES_PER_S
        failures: dict[str, str] = {}
        attempts, connected, sent, now = 0, False, False, self.monotonic()
        while True:
            if self.closed and not request.ignores_close:
                if request.in_doubt:
                    raise _failure(request, "The client was closed.")
                raise RuntimeError("The client is closed.")
            node, limit = self.nodes[0], min(patience, deadline - now - request.wait)
            if request.sent_on is not None:
                node, now = request.sent_on.node, request.sent_on.used_at
            try:
                response = await self._attempt(driver, process, node, request, limit, deadline)
            except _DateRejectedError as rejection:
                request.session, now = (_new_key(driver), rejection.time_us), self.monotonic()
                if deadline - now < _min_attempt_s(timeout):
                    raise _failure(request, "The group is overloaded with writes.") from None
                continue
            except AttemptError as failure:
                attempt = f"retry at {node.url}" if request.is_repeated else node.url
                failures[attempt] = f"{attempt}: {failure}"
                connected |= failure.was_sent or failure.is_tls_failure
                sent |= failure.was_sent
                if self.monotonic() - now >= limit * NODE_TIMEOUT_FRACTION:
                    patience *= ATTEMPT_GROWTH
            else:
                self._healthy = True
                if now >= self._discover_at:
                    await self._discover(driver, process, node, patience)
                return response
            self.demote(node)
            attempts += 1
            if request.in_doubt and request.retry is Retry.NEVER:
                break
            if attempts >= len(self.nodes):
                unknown = not sent and not any(each.reached for each in self.nodes)
                if unknown and attempts >= FIRST_CONTACT_ROUNDS * len(self.nodes):
                    break  # the URLs or the TLS settings are probably wrong
                await back_off(driver, attempts, min(MAX_RETRY_INTERVAL_S, timeout / 20))
            now = self.monotonic()
            if deadline - now - request.wait < _min_attempt_s(timeout):
                break
        raise _failure(request, "\n".join(failures.values()), connected)

    async def _attempt(
        self,
        driver: Driver,
        process: ProcessState,
        node: Node,
        request: Request,
        limit: float,
        deadline: float,
    ) -> Response:
        """Send ``request`` to ``node``, and wait for up to ``limit`` seconds for a final response.

        A request that cannot be repeated waits until ``deadline`` instead, once it has been sent.

        Raises:
            AttemptError: There was no response, or it was not final.
            OutcomeUnknown: An earlier attempt is in doubt, and this one was rejected.
        """
        until, once = self.monotonic() + limit, request.retry is Retry.NEVER
        sent_on, request.sent_on = request.sent_on, None
        doubted = request.is_repeated = request.in_doubt and sent_on is None
        connection = sent_on or _take_idle(process, node, self.monotonic())
        connection = connection or await self.connect(driver, node, until)
        try:
            if once:
                if len(self.nodes) > 1 and self.monotonic() - connection.used_at > PROBE_AFTER_S:
                    await _get(driver, connection, node, b"/healthz", until)
                    if not connection.reusable:
                        connection = await self.connect(driver, node, until)
                until, limit = deadline, deadline - self.monotonic()
            else:
                until += request.wait
            is_fast = self._healthy and not (once or request.is_slow)
            node_timeout = 0.0 if is_fast else limit * NODE_TIMEOUT_FRACTION
            try:
                # The doubt also remains if the caller is interrupted from here on.
                request.in_doubt = request.retry is not Retry.READ
                if sent_on is None:
                    await connection.send(driver, request.encode(node, node_timeout), until)
                else:
                    until = sent_on.used_at + limit
            except OSError as error:
                request.in_doubt = doubted
                if isinstance(error, TimeoutError):
                    raise
                # The node may have rejected a large body and closed the connection.
                response = await connection.receive(driver, until)
                connection.reusable = False
            else:
                response = await connection.receive(driver, until, stream=request.is_stream)
        except OSError as error:
            connection.close()
            process.idle.pop(node.url, None)  # the other connections have probably failed too
            failure = _describe(error, node, connected=True)
            if not failure.was_sent:
                request.in_doubt = doubted
            raise failure from None
        except BaseException:
            connection.close()
            raise
        time_us = response.accepted_time_us(is_batch=request.is_batch) if request.session else 0
        self._adjust_clock(node, response, time_us)
        node.reached = True
        if response.stream is None:
            self._put_idle(process, node, connection)
        if node_timeout and request.accepts_timeout and response.rejects_timeout:
            # The node's default timeout is at most its ``max_timeout``, and so is short enough.
            request.in_doubt, request.accepts_timeout = doubted, False
            limit = min(limit, deadline - self.monotonic() - request.wait)
            return await self._attempt(driver, process, node, request, limit, deadline)
        if time_us:
            _check_date(request, response, time_us, doubted)
        if response.status >= 300 or request.is_batch:
            _check_final(request, response, doubted)
        return response

    def _adjust_clock(self, node: Node, response: Response, time_us: int) -> None:
        """Learn the cluster time from a rejected date, or roughly from a node's first response."""
        if time_us:
            self._epoch_s = time_us / 1e6 - self.monotonic()
        elif not node.reached and (date := response.date):
            epoch_s = date - self.monotonic()
            if abs(epoch_s - self._epoch_s) > MAX_CLOCK_ERROR_S:
                self._epoch_s = epoch_s

    async def connect(self, driver: Driver, node: Node, deadline: float) -> Connection:
        """Connect to ``node``, or raise ``AttemptError``.

        A discovered address is verified: in the client's network, it may lead to another cluster.
        """
        try:
            connection = await Connection.open(driver, node, deadline)
            if node.cluster_id:
                from hashlib import sha256

                anonymous = Node(node.url, b"", node.tls)  # another server must get no credentials
                response = await _get(driver, connection, anonymous, b"/healthz", deadline)
                digest = response.headers.get(b"raftcache-cluster-digest")
                expected = sha256(node.cluster_id.encode()).hexdigest().encode()
                if digest != expected:
                    connection.close()
                    raise AttemptError("not a member of this cluster", was_sent=False)
                if not connection.reusable:  # a node closes an unauthenticated connection
                    connection.close()
                    connection = await Connection.open(driver, node, deadline)
        except OSError as error:
            raise _describe(error, node, connected=False) from None
        return connection

    def _put_idle(self, process: ProcessState, node: Node, connection: Connection) -> None:
        idle = process.idle.setdefault(node.url, [])
        if connection.reusable and len(idle) < self.max_connections and not self.closed:
            idle.append(connection)
        else:
            connection.close()

    async def _discover(
        self, driver: Driver, process: ProcessState, source: Node, timeout: float
    ) -> None:
        """Replace the discovered nodes with the members that ``source`` reports."""
        now = self._discovered_at = self.monotonic()
        self._discover_at = now + MIN_DISCOVERY_INTERVAL_S
        try:
            connection = _take_idle(process, source, now)
            connection = connection or await self.connect(driver, source, now + timeout)
            status = await _cluster_status(driver, connection, source, now + timeout)
        except (OSError, AttemptError):
            return
        self._put_idle(process, source, connection)
        if not (cluster_id := status.get("cluster_id")):
            if status.get("status") != 503:  # for example, the user lacks the permission
                self._discover_at = now + 10 * DISCOVERY_INTERVAL_S
            return
        self._discover_at = now + DISCOVERY_INTERVAL_S
        # The source comes last, because a seed probably reaches it under another name.
        members = sorted(status["members"], key=lambda member: member["self"])
        scheme = "http:" if source.tls is None else "https:"  # never downgrade to plaintext
        urls = [member["url"] for member in members if member["url"].startswith(scheme)]
        nodes = [
            node
            for node in self.nodes
            if not node.cluster_id or (node.url in urls and node.cluster_id == cluster_id)
        ]
        known = {node.url for node in nodes}
        added = [url for url in dict.fromkeys(urls) if url not in known]
        self.nodes = (*nodes, *(Node(x, self._authorization, self._tls, cluster_id) for x in added))
        for url in set(process.idle).difference(known, added):
            process.idle.pop(url, None)  # closes the connections to a former member


def _new_key(driver: Driver) -> bytes:
    return driver.urandom(16).hex().encode()


def _min_attempt_s(timeout: float) -> float:
    """Return the time that an attempt needs. With less, it would leave the request in doubt."""
    return min(ATTEMPT_TIMEOUT_S / 4, timeout / 10)


def _take_idle(process: ProcessState, node: Node, now: float) -> Connection | None:
    idle = process.idle.get(node.url)
    while idle:
        try:
            connection = idle.pop()
        except IndexError:  # another thread took the last connection
            break
        if now - connection.used_at < MAX_IDLE_S and not connection.is_stale():
            return connection
        connection.close()
    return None


async def _get(
    driver: Driver, connection: Connection, node: Node, target: bytes, deadline: float
) -> Response:
    await connection.send(driver, Request(Retry.READ, b"GET", target).encode(node), deadline)
    return await connection.receive(driver, deadline)


async def _cluster_status(
    driver: Driver, connection: Connection, node: Node, deadline: float
) -> dict[str, Any]:
    """Return the JSON object in the response to ``GET /v1/cluster``, or an empty one."""
    response = await _get(driver, connection, node, b"/v1/cluster", deadline)
    with contextlib.suppress(Error):
        if isinstance(status := response.json(), dict):
            return status
    return {}


def _check_date(request: Request, response: Response, time_us: int, doubted: bool) -> None:
    """Raise for a rejected date, unless a first attempt has executed other parts of a batch."""
    assert request.session is not None
    if doubted and request.session[1] > time_us:
        raise AttemptError("the write is dated in the future")
    if doubted:
        raise _failure(request, "The cluster no longer has the records of writes of this age.")
    results = response.json().get("results", ())
    if all("time_us" in each or each["code"] == 503 for each in results):
        request.in_doubt = False
        raise _DateRejectedError(time_us)


def _check_final(request: Request, response: Response, doubted: bool) -> None:
    """Update ``request.in_doubt``, and raise ``AttemptError`` if the response is not final.

    If an earlier attempt is in doubt (``doubted``) and a rejection does not show whether it was
    applied, raise ``OutcomeUnknown``.
    """
    status = response.status
    if status == 200:
        results = response.json()["results"]
        codes = {result["code"] for result in results}
        if doubted and (rejected := codes.intersection(_STATUSES_OF_ONE_ATTEMPT)):
            detail = next(x.get("detail", "") for x in results if x["code"] in rejected)
            raise _failure(request, f"A retry was rejected: {detail}")
        if codes.isdisjoint(_RETRY_STATUSES):
            return
        if results[0]["status"] == "result_discarded":
            raise _failure(request, results[0]["detail"])
        if codes <= {503, 424}:
            request.in_doubt = doubted
        raise AttemptError("a group is unavailable")
    if status == 304 or response.is_miss:
        return
    error = response.error()
    if isinstance(error, NotApplied):
        request.in_doubt = doubted
    if status in _RETRY_STATUSES or (status >= 500 and not error.problem):
        raise AttemptError(str(error))
    if doubted and (status not in _STATUSES_OF_ANY_ATTEMPT or not error.problem):
        raise _failure(request, f"A retry was rejected: {error}") from error


def _describe(error: OSError, node: Node, *, connected: bool) -> AttemptError:
    if node.tls is not None:
        import ssl

        # With TLS 1.3, the rejection of the client's certificate arrives in place of a response.
        if isinstance(error, ssl.SSLError) and (not connected or rejects_certificate(error)):
            reason = describe_tls_failure(error, "the node", "your")
            return AttemptError(reason, was_sent=False, is_tls_failure=True)
    if connected:
        reason = f"no response: {error.strerror or error}"
        # The Redis and memcached ports disconnect without a reply, as does a node that crashes.
        if isinstance(error, ConnectionError) and not node.reached and not node.cluster_id:
            reason += (
                ". The address does not appear to speak HTTP. Unless the node is down, this is"
                " probably the wrong port: use the HTTP port, not the Redis or memcached port."
            )
        return AttemptError(reason)
    if node.path is not None:
        return AttemptError(str(error.strerror or error), was_sent=False)
    return AttemptError(describe_address_error(error, node.host, node.port), was_sent=False)


def _failure(request: Request, reason: str, connected: bool = True) -> Error:
    """Return the exception to raise after all attempts of a request have failed."""
    if request.in_doubt:
        return OutcomeUnknown(f"{reason}\nThe write may or may not have been applied.")
    return Unavailable(reason) if connected else Unreachable(reason)


_dispatchers: Final[weakref.WeakSet[Dispatcher]] = weakref.WeakSet()


def _after_fork() -> None:
    for dispatcher in list(_dispatchers):
        dispatcher.after_fork()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_after_fork)
