"""The state that the requests of a client share: nodes, connections, keys and the outage.

The module takes no locks, so a ``fork`` or a ``KeyboardInterrupt`` cannot leave one held. Threads
share only lists and dicts, whose ``pop`` is atomic, and values that are replaced as a whole.

A client uses one cluster at a time. Every new connection begins with ``GET /healthz``, without
credentials, and anything but a node of that cluster counts as a failed node.
"""

import contextlib
import math
import os
from collections.abc import Coroutine, Hashable, Iterable
from typing import Any, Final, cast
lazy from hashlib import sha256

from raftcache.client.errors import Error, log_warning
from raftcache.client.options import (
    DEFAULT_MAX_CONNECTIONS,
    DEFAULT_TIMEOUT_S,
    Options,
    integer,
    parse_urls,
    seconds,
)
from raftcache.client.routing.comparison import COMPARISON_S, LATE_S, is_slower
from raftcache.client.routing.request import (
    ANY_KEY,
    WITHOUT_VALUE,
    RejectedError,
    Request,
    Retry,
    get,
)
from raftcache.client.routing.routes import Routes
from raftcache.client.stats import Counters
from raftcache.client.transport.budget import Budget
from raftcache.client.transport.connection import AttemptError, Connection, Node, Response
from raftcache.client.transport.credentials import Credentials
from raftcache.client.transport.drivers import Driver
from raftcache.client.transport.subtasks import Subtask

MAX_IDLE_S: Final = 50.0
"""Age at which an idle connection is discarded. Many load balancers drop it after 60 seconds."""
CHECK_AFTER_S: Final = 0.1
"""Idle time after which a connection is checked before sending a non-retryable request."""
RECENT_S: Final = 0.001
"""Idle time up to which a first attempt does not check that its connection is still open."""
DISCOVERY_INTERVAL_S: Final = 15.0
MIN_DISCOVERY_INTERVAL_S: Final = 1.0
DENIED_DISCOVERY_INTERVAL_S: Final = 600.0
SYNCHRONIZATION_INTERVAL_S: Final = 60.0
UNROUTED_REQUESTS: Final = 20
"""Requests before routing begins, so that a short-lived client opens only one connection."""
VERIFY_INTERVAL_S: Final = 5.0
UNREACHED_INTERVAL_S: Final = 300.0
"""Replaces ``VERIFY_INTERVAL_S`` for a member that is probably behind a load balancer."""
SLOW_INTERVAL_S: Final = 10.0
"""Time after which a slow node is compared again, if a request would have used it."""
MIN_COMPARISON_INTERVAL_S: Final = 0.5
SURGE_INTERVAL_S: Final = 3.0
"""Replaces the minimum interval while the node's connection budget is empty."""
ROUNDS_PER_S: Final = 0.5
"""Limits the rounds of comparisons that find nothing, which would add to an overload."""
ROUND_BURST: Final = 60
GROUP_OUTAGE_S: Final = 30.0
"""Time without a failed call after which a group outage ends, and the interval of its log event."""
CONNECTION_BURST: Final = 4
"""Size of a node's *connection budget*, which gains 1 per second. It is doubled for TLS.

A connection costs far more than a request. Without a limit, a surge opens so many that all calls
time out, which closes them again. One that opens within ``PROMPT_SHARE`` of the timeout is free.
"""
PROMPT_SHARE: Final = 0.15
HANDSHAKE_WAIT_S: Final = 4
"""Budget that an unfinished TLS handshake takes, instead of 1. A probe lasts at least as long."""
RETRIES_PER_S: Final = 5
RETRY_BURST: Final = 10
_NO_CLUSTER: Final = b"e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
"""The digest of the empty cluster ID, which a blank node reports."""
_DIGEST: Final = b"raftcache-cluster-digest"
_NO_CACHE: Final = b"Cache-Control: no-cache\r\n"


class ProcessState:
    """The state that a forked child must not share with its parent."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.idle: dict[str, list[Connection]] = {}
        """Idle connections by URL."""
        self.reserved: dict[int, Connection] = {}
        """The idle connection of each lock renewer (see ``Request.renewer``)."""
        self.probes: dict[str, Subtask] = {}
        """Unanswered probes by URL. A call removes those that it continues."""
        self.probed_at = 0.0
        """Time at which a call last stopped waiting for a probe."""
        self.may_probe_all_at = 0.0
        """Keeps concurrent slow calls from each opening a connection to every node."""
        self.follow_up_until = 0.0
        """Deadline of the running follow-up. An interruption could leave a flag set forever."""
        self.may_compare_at = 0.0
        self.stalled_at = -math.inf
        """Time at which an optional request last timed out."""
        self.sessions: list[tuple[bytes, int]] = []
        """Idempotency keys that no write is using, each with the date of its last write."""
        self.computations: dict[Hashable, Any] = {}
        """The ``get_or_compute`` calls in progress, by scope and key."""


class Pool:
    """The nodes, connections and idempotency keys of a client. All threads and loops share it."""

    def __init__(self, urls: str | Iterable[str] | None, options: Options, driver: Driver) -> None:
        if unknown := options.keys() - Options.__annotations__.keys():
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        self.background: Driver = driver
        """The driver of work that must continue while the caller's event loop is blocked."""
        self.monotonic = self.background.monotonic
        self.timeout = seconds(options.get("timeout", DEFAULT_TIMEOUT_S), "timeout")
        self.max_connections = integer(
            options.get("max_connections", DEFAULT_MAX_CONNECTIONS), "max_connections", 1
        )
        seeds, options = parse_urls(urls, options)
        self._credentials = Credentials(options, secure=any(x.startswith("https:") for x in seeds))
        self.nodes = tuple(map(self._node, seeds))
        """The nodes in the order in which they are tried."""
        self.closed = False
        self.counters = Counters()
        self.outage_since: float | None = None
        self.node_returned_at = -math.inf
        self.group_outage_until = self._group_logged_at = -math.inf
        self.served_at = -math.inf
        """Time of the last success that needed a quorum."""
        self.discovery_error = ""
        self.is_healthy = False
        """Whether the last attempt received a final response.

        If so, requests omit the ``timeout`` parameter, so that they can share a node's batches.
        Otherwise they include it, so that a node without a quorum reports in time that nothing was
        applied.
        """
        self._clock_offset_s = self.background.time() - self.monotonic()
        """The estimated cluster time at which the monotonic clock read 0."""
        self._synchronized_at = -math.inf
        self._discovered_at = -DISCOVERY_INTERVAL_S
        self._discover_at = 0.0 if options.get("discover", True) else float("inf")
        self.state = ProcessState()
        self._routes: Routes | None = None
        self._unrouted = 0
        self.cluster = b""
        """The digest of the cluster ID, once it is known."""
        self._seeds_report_cluster = False
        """False as long as the seeds may be proxies that respond to ``/healthz`` themselves."""
        self.retries = Budget(self.monotonic, RETRIES_PER_S, RETRY_BURST)
        self._compared_at = self.monotonic()  # a new client first opens its own connections
        self._rounds = Budget(self.monotonic, ROUNDS_PER_S, ROUND_BURST)
        self._compared_target, self._may_read = ANY_KEY, True
        """Comparisons read the key of the last late request, unless that was ever denied."""

    def may_connect(self, node: Node) -> bool:
        return node.connections.tokens >= (HANDSHAKE_WAIT_S if node.tls else 1)

    def route(self, request: Request) -> Node:
        """Set and return ``request.node``. A request never waits for a member's verification."""
        node = default = self.nodes[0]
        stays = request.renewer or request.is_essential or default.path
        if self._routes is not None and self.is_healthy and request.first_key and not stays:
            node = self._routes.node_for(request) or default
            if not (node is default or node.is_verified):
                self._verify_soon(node)
                node = default
        request.node = node = self.avoid_if_slow(node) if node.is_slow else node
        return node

    def _verify_soon(self, node: Node) -> None:
        self._unrouted += 1
        if self._unrouted > UNROUTED_REQUESTS and (now := self.monotonic()) >= node.verify_at:
            self._defer_verification(node)
            self._spawn(self._verify(node, now + VERIFY_INTERVAL_S))

    def _defer_verification(self, node: Node) -> None:
        is_direct = node.reached or node.is_seed or any(each.is_verified for each in self.nodes)
        interval_s = VERIFY_INTERVAL_S if is_direct else UNREACHED_INTERVAL_S
        node.verify_at = self.monotonic() + interval_s

    def avoid_if_slow(self, node: Node) -> Node:
        """Return ``node``, or a verified substitute if it is slow."""
        if not node.is_slow:
            return node
        usable = (each for each in self.nodes if each.is_verified and not each.is_slow)
        substitute = min(usable, key=lambda each: each.rank, default=node)
        if substitute is not node and self.monotonic() >= node.compared_at + SLOW_INTERVAL_S:
            self._start_comparison(node, substitute, math.inf)
        return substitute

    def observe(self, node: Node, latency_s: float, request: Request | None = None) -> None:
        """Compare ``node`` with another one if it has responded late."""
        if latency_s <= LATE_S or (now := self.monotonic()) < self.state.may_compare_at:
            return
        if request and self._may_read:
            self._compared_target = request.key_target or self._compared_target
        rivals = [x for x in self.nodes if x is not node and (x.is_verified or now >= x.verify_at)]
        is_surge = not self.may_connect(node) and now < self._compared_at + SURGE_INTERVAL_S
        if rivals and self._rounds.tokens >= 1 and not is_surge:
            rival = min(rivals, key=lambda x: (x.is_slow, x.compared_at, x.rank))
            self._start_comparison(node, rival, latency_s)

    def _start_comparison(self, node: Node, rival: Node, observed_s: float) -> None:
        process = self.state
        now = self.monotonic()
        if now >= process.may_compare_at:
            process.may_compare_at = deadline = now + VERIFY_INTERVAL_S + COMPARISON_S
            self._compared_at = node.compared_at = rival.compared_at = now
            self._spawn(self._compare(node, rival, observed_s, deadline))

    async def _compare(self, node: Node, rival: Node, observed_s: float, deadline: float) -> None:
        """Update ``node.is_slow``. A rival that wins is verified."""
        driver = self.background
        process = self.state
        connections = dict[Node, Connection]()
        target = self._compared_target

        async def read(driver: Driver, source: Node) -> Response:
            if self.closed or not (connection := connections.pop(source, None)):
                raise AttemptError("the connection was closed")
            response = await get(driver, connection, source, target, deadline, WITHOUT_VALUE)
            connections[source] = connection
            if response.status == 403:
                self._compared_target = b"/readyz"
                self._may_read = target == ANY_KEY
            if not (response.is_success or response.status == 409):  # 409: not a string
                raise AttemptError(str(response.error()))
            return response

        try:
            for each in node, rival:
                connections[each] = await self.take_connection(driver, each, deadline)
            node.is_slow = await is_slower(driver, read, node, rival, observed_s, self._rounds)
            if node.is_slow:
                rival.is_slow = False
                rival.is_verified = True
                rival.failure = None
        except AttemptError:
            self._rounds.add(-1)
            if node in connections and rival not in connections:
                self._defer_verification(rival)
        for connection in connections.values():
            self.put_idle(process, connection)
        process.may_compare_at = self.monotonic() + MIN_COMPARISON_INTERVAL_S

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            self.background.spawn(work)
        except RuntimeError:  # no thread can be started
            work.close()

    async def _verify(self, node: Node, deadline: float) -> None:
        """Allow routing to ``node`` if it is reachable and ready, and accepts the credentials."""
        driver = self.background
        process = self.state
        with contextlib.suppress(AttemptError, Error):
            connection = await self.take_connection(driver, node, deadline)
            response = await get(driver, connection, node, b"/v1/cluster", deadline)
            self.put_idle(process, connection)
            node.verify_at = deadline
            if response.status == 200 and response.json()["ready"]:
                node.is_verified = True
                node.failure = None

    def take_session(self, process: ProcessState) -> tuple[bytes, int]:
        """Return an idempotency key that no other write is using, and a date for a new write."""
        now_us = max(0, int((self._clock_offset_s + self.monotonic()) * 1e6))
        try:
            key, last_us = process.sessions.pop()
        except IndexError:
            return self.new_key(), now_us
        if last_us > now_us + 1_000_000:  # the cluster time has moved back
            return self.new_key(), now_us
        return key, max(now_us, last_us + 1)

    def new_key(self) -> bytes:
        return self.background.urandom(16).hex().encode()

    def demote(self, node: Node, *, may_be_slow: bool = False) -> None:
        """Record a failed or silent attempt at ``node``, and prefer all other nodes."""
        node.failures += 1
        self.is_healthy = node.is_verified = False
        if self._discover_at != float("inf") and not may_be_slow:
            self._discover_at = self._discovered_at + MIN_DISCOVERY_INTERVAL_S
        nodes = [each for each in self.nodes if each is not node]
        if not (node.is_seed or node.reached):
            # Behind a load balancer, no member may be reachable. Alternate with the seeds.
            nodes.sort(key=lambda each: not (each.is_seed or each.reached))
        self.nodes = (*nodes, node) if len(nodes) < len(self.nodes) else tuple(nodes)

    def begin_outage(self, reason: str) -> None:
        now = self.monotonic()
        self.is_healthy = False
        if self.outage_since is None:
            self.outage_since = now
            log_warning("cluster unavailable: %s", reason.replace("\n", "; "))

    def extend_group_outage(self, reason: str) -> None:
        self.group_outage_until = (now := self.monotonic()) + GROUP_OUTAGE_S
        if self.outage_since is None and now >= self._group_logged_at + GROUP_OUTAGE_S:
            self._group_logged_at = now
            log_warning("some keys unavailable: %s", reason.replace("\n", "; "))

    def begin_attempt(self, request: Request, connection: Connection, node_timeout: float) -> bytes:
        """Put ``request`` in doubt and return the data to send, or raise ``RejectedError``."""
        cluster = connection.cluster or self.cluster
        # The new cluster can have the write's effect from a backup, but not its record.
        if request.doubts and request.session and request.cluster not in (cluster, b""):
            raise RejectedError("The cluster was replaced.")
        request.cluster = cluster
        if request.retry is Retry.WITH_KEY and request.session is None:
            request.session = self.take_session(self.state)
        # The doubt also remains if the caller is interrupted from here on.
        request.doubts += 1
        return request.encode(connection.node, node_timeout)

    def record_latency(self, node: Node, request: Request, sent_at: float, now: float) -> None:
        node.reached = True
        node.responded_at = now
        if request.retry is not Retry.NEVER:
            node.latency_s = now - sent_at
        if now - sent_at > LATE_S:
            self.observe(node, now - sent_at, request)

    def _record_response(self, node: Node, request: Request, response: Response) -> None:
        """Prefer ``node`` from now on, and end an outage if the response needed a quorum."""
        node.failure = None
        if not self.is_healthy:
            self.nodes = tuple(sorted(self.nodes, key=lambda each: each is not node))
        if request.needs_quorum and (response.is_success or response.status in (409, 412)):
            self.served_at = self.monotonic()
            self.state.probes.clear()
            if (since := self.outage_since) is not None:
                self.outage_since = None
                self.node_returned_at = self.served_at
                log_warning("cluster available again after %.1f s", self.served_at - since)
        self.is_healthy = self.outage_since is None

    @property
    def needs_synchronization(self) -> bool:
        """Uses the wall clock, because the monotonic one can stop while the host is suspended."""
        return abs(self.background.time() - self._synchronized_at) > SYNCHRONIZATION_INTERVAL_S

    async def synchronize(self, driver: Driver, connection: Connection, deadline: float) -> None:
        """Learn the cluster time, or raise ``AttemptError``.

        This precedes a write, whose date cannot be corrected once it may have been applied. Unlike
        discovery, it needs no permission.
        """
        response = await get(driver, connection, connection.node, b"/healthz", deadline, _NO_CACHE)
        self.check_cluster(connection.node, response)
        self._learn_time(response)

    def _learn_time(self, response: Response) -> None:
        with contextlib.suppress(KeyError, ValueError):  # a proxy may have responded
            self.set_time(int(response.headers[b"raftcache-time"]))
        self._synchronized_at = self.background.time()

    def set_time(self, time_us: int) -> None:
        self._clock_offset_s = time_us / 1e6 - self.monotonic()

    async def connect(self, driver: Driver, node: Node, deadline: float) -> Connection:
        """Connect to ``node`` if it belongs to the cluster, or raise ``AttemptError``."""
        self.update_credentials(node)
        response = await probe_node(driver, node, deadline, self.timeout, _NO_CACHE)
        connection = cast(Connection, response.stream)
        self.check_cluster(node, response)
        if self.needs_synchronization and b"raftcache-time" in response.headers:
            self._learn_time(response)
        if not connection.reusable:
            connection.close()
            connection = await Connection.open(driver, node, deadline)
        return connection

    def check_cluster(self, node: Node, response: Response) -> None:
        """Raise ``AttemptError`` unless the cluster has sent this response to ``/healthz``."""
        digest = response.headers.get(_DIGEST, b"")
        if response.status >= 500 and not digest:
            raise AttemptError(str(response.error()), problem=response.error().problem)
        cluster = b"" if digest == _NO_CLUSTER else digest
        self.cluster = self.cluster or cluster
        if cluster == self.cluster:
            self._seeds_report_cluster |= node.is_seed and bool(cluster)
        elif digest or self._seeds_report_cluster or not node.is_seed:
            self.state.idle.pop(node.url, None)
            reason = "not a member of this client's cluster"
            raise AttemptError(reason, was_sent=False, other_cluster=cluster)

    def adopt_other_cluster(self) -> None:
        """Move to the cluster at a seed, if there is one and all nodes have failed."""
        failures = {node: failure for node in self.nodes if (failure := node.failure)}
        seed = next((x for x in failures if x.is_seed and failures[x].other_cluster), None)
        if seed is None or len(failures) < len(self.nodes):
            return
        self._adopt(seed, failures[seed].other_cluster)

    def _adopt(self, seed: Node, cluster: bytes) -> None:
        log_warning("cluster replaced: no URL leads to the previous one; now using %s", seed.url)
        self.cluster = cluster
        self._routes = None
        self._synchronized_at = -math.inf
        self.nodes = (seed, *(x for x in self.nodes if x.is_seed and x is not seed))
        self.node_returned_at = self.monotonic()
        seed.failure = None
        self.state.idle.clear()
        self.state.reserved.clear()

    def update_credentials(self, node: Node) -> None:
        self._credentials.reload()
        node.use(self._credentials.authorization, self._credentials.tls)

    def _node(self, url: str, is_seed: bool = True) -> Node:
        node = Node(url, self._credentials.authorization, self._credentials.tls, is_seed)
        node.rank = self.background.urandom(4)
        node.connections = Budget(self.monotonic, 1, CONNECTION_BURST * (2 if node.tls else 1))
        return node

    def take_ready(self, request: Request, now: float) -> Connection | None:
        """Return an idle connection on which ``request`` can be sent at once, if there is one."""
        node = self.route(request)
        if node.failure or (request.retry is Retry.WITH_KEY and self.needs_synchronization):
            return None
        try:
            connection = self.state.idle[node.url].pop()
        except LookupError:
            return None
        idle_s = now - connection.used_at
        if idle_s <= RECENT_S:
            return connection
        if idle_s > CHECK_AFTER_S and request.retry is Retry.NEVER:
            self.put_idle(self.state, connection)
        elif idle_s > MAX_IDLE_S or connection.is_stale():
            connection.close()
        else:
            return connection
        return None

    async def take_connection(
        self, driver: Driver, node: Node, deadline: float, renewer: int = 0, used_since: float = 0.0
    ) -> Connection:
        """Return an idle connection or a new one."""
        idle = self.state.idle.get(node.url, [])
        if own := self.state.reserved.pop(renewer, None):
            if own.node is node:
                idle = [own]
                used_since = 0.0
            else:
                self.put_idle(self.state, own, renewer)
        used_since = max(used_since, self.monotonic() - MAX_IDLE_S)
        with contextlib.suppress(IndexError):
            while connection := idle.pop():
                if connection.used_at > used_since and not connection.is_stale():
                    return connection
                connection.close()
        return await self.connect(driver, node, deadline)

    def put_idle(self, process: ProcessState, connection: Connection, renewer: int = 0) -> None:
        if self.closed or not connection.reusable or connection.cluster not in (self.cluster, b""):
            connection.close()
            return
        if renewer:
            older = process.reserved.pop(renewer, None)
            process.reserved[renewer] = connection
            if older is None:
                return
            connection = older
        idle = process.idle.setdefault(connection.node.url, [])
        if len(idle) < self.max_connections:
            idle.append(connection)
        else:
            connection.close()

    async def _discover(self, driver: Driver, source: Node, deadline: float) -> None:
        """Replace the discovered nodes and the routes with those that ``source`` reports."""
        process = self.state
        now = self.monotonic()
        try:
            connection = await self.take_connection(driver, source, deadline)
            response = await get(driver, connection, source, b"/v1/cluster", deadline)
        except AttemptError as failure:
            if failure.is_timeout and len(self.nodes) > 1:  # each timeout closes a connection
                self._discover_at = now + DISCOVERY_INTERVAL_S
            return
        self.put_idle(process, connection)
        status: Any = None
        with contextlib.suppress(Error):
            status = response.json()
        if not (isinstance(status, dict) and (cluster_id := status.get("cluster_id"))):
            if response.status < 500:  # for example, the user lacks the permission
                self._discover_at = now + DENIED_DISCOVERY_INTERVAL_S
                self.discovery_error = str(response.error()) if response.status == 403 else ""
            return
        cluster = sha256(cluster_id.encode()).hexdigest().encode()
        if self.cluster not in (cluster, b""):  # a proxy has changed its backend
            if self._seeds_report_cluster:
                process.idle.pop(source.url, None)
                return
            self._adopt(source, cluster)
        self.cluster = cluster
        self.discovery_error = ""
        self._discover_at = now + DISCOVERY_INTERVAL_S
        # The source comes last, because a seed probably reaches it under another name.
        members = sorted(status["members"], key=lambda member: member["self"])
        scheme = "https:" if self._credentials.tls else "http:"  # never downgrade to plaintext
        urls = [member["url"] for member in members if member["url"].startswith(scheme)]
        nodes = [node for node in self.nodes if node.is_seed or node.url in urls]
        known = {node.url for node in nodes}
        added = [url for url in dict.fromkeys(urls) if url not in known]
        self.nodes = (*nodes, *(self._node(x, is_seed=False) for x in added))
        with contextlib.suppress(KeyError):  # the routes are optional
            self._routes = Routes(status, {node.url: node for node in self.nodes})
        for url in set(process.idle).difference(known, added):
            process.idle.pop(url, None)  # closes the connections to a former member


async def probe_node(
    driver: Driver, node: Node, deadline: float, pool_timeout: float, headers: bytes = b""
) -> Response:
    """Request ``/healthz`` on a new connection, without credentials."""
    prompt_until = driver.monotonic() + PROMPT_SHARE * pool_timeout
    node.connections.add(-(cost := HANDSHAKE_WAIT_S if node.tls else 1))
    try:
        connection = await Connection.open(driver, node, deadline)
        anonymous = Node(node.url, b"", node.tls)
        response = await get(driver, connection, anonymous, b"/healthz", deadline, headers)
    except AttemptError as failure:
        node.connections.add(0 if failure.is_timeout else cost)
        raise
    node.connections.add(cost if driver.monotonic() < prompt_until else cost - 1)
    response.stream = connection
    connection.cluster = response.headers.get(_DIGEST, b"")
    return response
