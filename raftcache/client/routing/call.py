"""The attempts of one request: failover, hedging and outages.

Most requests end with their first attempt, on an idle connection to a healthy node.
``attempt_directly`` makes that attempt, because a ``Call`` costs several times the CPU. Unless a
response settles the request in time, a ``Call`` continues the attempt. Only a ``Call`` retries,
resolves doubts or gives up.

A sent attempt is never abandoned before the deadline. The next one starts when the latest has
failed, or when no data has moved for a while, and the first final response wins (hedged requests,
in Dean and Barroso, "The Tail at Scale", 2013).

Further attempts draw on the client's *retry budget*, as in gRPC's retry throttling (gRFC A6). One
that succeeds earns two more, and the first success after a stall refills the budget. All calls thus
soon leave a failed node, while an overloaded cluster receives few duplicates.

A *lengthy* request, such as a deletion by prefix, leaves a healthy node silent too. Its call sends
that node *heartbeats* (``GET /healthz``), whose responses count as progress and renew the timeout.

A timeout does not show whether the request or the cluster is at fault. After half of its timeout, a
call therefore *probes* every node with ``GET /healthz``. If the call then fails, and either no node
has responded or one has reported a group as unavailable, an *outage* begins. Until a request
succeeds again, calls send one attempt to each node that responds, and only probe the others. An
attempt still has the whole timeout, so requests to available groups succeed. Unanswered probes are
passed on to the next call, which notices a late response without a background thread.

One group can stay unavailable while requests to the others succeed. The client may not know the
group of a key. In such a *group outage*, a call therefore follows the rules of an outage from its
first ``unavailable`` response on. A node holds requests during a normal election.
"""

import math
from functools import partial
from typing import Final, NamedTuple, cast

from raftcache.client.errors import Error, Forbidden, Unavailable, Unreachable
from raftcache.client.routing.pool import (
    CHECK_AFTER_S,
    HANDSHAKE_WAIT_S,
    RETRY_BURST,
    Pool,
    probe_node,
)
from raftcache.client.routing.request import RejectedError, Request, Retry, get
from raftcache.client.transport.connection import AttemptError, Connection, Node, Response, describe
from raftcache.client.transport.drivers import Driver, backoff_s, propagate_interruption
from raftcache.client.transport.subtasks import Subtask, wait_for_any

HEDGE_AFTER_S: Final = 1.0
"""Silence after which another attempt starts, capped at 25% of the timeout."""
HEARTBEATS_PER_HEDGE: Final = 3
HEDGE_GROWTH: Final = 3
"""Factor by which further attempts wait longer, so that a slow cluster receives few duplicates."""
MIN_BYTES_PER_S: Final = 1_000_000
"""Assumed rate at which a body leaves the socket buffers, which looks like silence."""
MAX_RETRY_INTERVAL_S: Final = 0.2
FIRST_CONTACT_ROUNDS: Final = 3
"""Attempts per URL before a wrong configuration is reported. Each may reach another backend."""
PROBE_WAIT_S: Final = 0.2
"""Silence after which a read stops waiting for its probes in an outage. Writes wait twice that."""
PROBE_INTERVAL_S: Final = 1.0
"""Time after such a wait during which reads send no new probes to silent nodes."""
MIN_POLL_INTERVAL_S: Final = 0.005
ADOPTION_WAIT_S: Final = 10.0
"""Duration of an outage after which silent nodes no longer keep a client from another cluster."""
ELECTION_WAIT_S: Final = 2.0
"""Time after the return of a node or a group during which calls retry despite an outage."""


class Begun(NamedTuple):
    """An attempt that ``attempt_directly`` passes to a ``Call``."""

    connection: Connection
    sent_at: float
    unsent: bytes | memoryview = b""
    response: Response | None = None
    failure: str = ""
    """Why reading the response has failed, if it has."""


def patience_s(timeout: float) -> float:
    return HEDGE_AFTER_S if timeout > 4 * HEDGE_AFTER_S else timeout / 4


def _start_within_s(timeout: float) -> float:
    return timeout - min(HEDGE_AFTER_S / 4, timeout / 10)


async def attempt_directly(
    pool: Pool, driver: Driver, request: Request, started_at: float
) -> Response | Begun | None:
    """Return the response of ``request.node`` that settles ``request``.

    Otherwise, return the attempt for a ``Call`` to continue, or None if nothing was sent.
    """
    if request.needs_call or request.doubts or not pool.is_healthy:
        return None
    sent_at = driver.monotonic()
    if (connection := pool.take_ready(request, sent_at)) is None:
        return None
    timeout = request.timeout or pool.timeout
    is_timed = request.body is not None and request.needs_node_timeout
    node_timeout = max(0.001, started_at + _start_within_s(timeout) - sent_at) if is_timed else 0
    unsent: bytes | memoryview = pool.begin_attempt(request, connection, node_timeout)
    try:
        unsent = connection.send_some(unsent)
    except OSError as error:  # the call then receives the same error
        propagate_interruption(error)
    if unsent:
        return Begun(connection, sent_at, unsent)
    try:
        await driver.wait_for_sockets([(connection.socket.fileno(), False)], patience_s(timeout))
    except BaseException:
        connection.close()
        raise
    try:
        response = connection.poll(driver)
    except OSError as error:
        propagate_interruption(error)
        return Begun(connection, sent_at, failure=str(error.strerror or error))
    if response is None or not (connection.reusable and request.is_settled_by(response)):
        return Begun(connection, sent_at, response=response)
    if request.needs_quorum:
        pool.served_at = connection.used_at
    pool.record_latency(connection.node, request, sent_at, connection.used_at)
    pool.put_idle(pool.state, connection, request.renewer)
    return response


class Call:
    """One execution of ``request``, until its final response or its deadline."""

    def __init__(
        self,
        pool: Pool,
        driver: Driver,
        request: Request,
        started_at: float,
        begun: Begun | None = None,
    ) -> None:
        self._pool = pool
        self._begun = begun
        self._driver = driver
        self._request = request
        self._process = pool.state
        self._timeout = request.timeout or pool.timeout
        self._patience = patience_s(self._timeout)
        self.started_at = started_at
        self.deadline = self.started_at + self._timeout + request.wait
        self._start_within = _start_within_s(self._timeout)
        self.last_start = self.started_at + self._start_within
        """A later attempt would only leave the request in doubt. Nodes also time out then."""
        self.send_by = self.deadline - self._timeout / 2
        """A call that is still unsent then stops waiting for a slot or a new connection."""
        self._attempts: list[Subtask] = []
        self._count = 0
        self._latest: Subtask | None = None
        self._progress_at, self._delay = begun.sent_at if begun else started_at, 0.0
        """The next attempt is due ``_delay`` after the last start, failure or transfer of data."""
        self._probe_all_at = self.send_by
        self._probes: list[Subtask] = []
        self._probed: set[Node] = set()
        self._inherited: list[Subtask] = []
        """Probes of earlier calls that this call does not wait for."""
        self._failures: dict[Node, AttemptError] = {}
        self._lost: set[Node] = set()
        """Nodes that this call has found to be failed, and not just silent."""
        self._needs_budget = False
        self._lacks_group = False
        """Whether a node has returned ``unavailable``."""
        self._rejection = ""
        self._working: Node | None = None
        """The node that has received the latest attempt of a lengthy request."""
        self._heartbeat: Subtask | None = None
        self._heard_at = self.started_at

    async def run(self) -> tuple[Node, Response]:
        """Return the final response and its sender, or raise ``Error``."""
        driver = self._driver
        try:
            if self._process.probes and self._fails_fast:
                await self._inherit_probes()
            while (wake_at := self._schedule(driver.monotonic())) is not None:
                if self._request.is_lengthy:
                    wake_at = min(wake_at, self._step_heartbeat(driver.monotonic()))
                running = self._attempts + self._probes
                if result := self._step():
                    return result
                if len(running) > len(self._attempts) + len(self._probes):
                    continue
                running += filter(None, [self._heartbeat])
                is_ready = await wait_for_any(driver, running, wake_at - driver.monotonic())
                if is_ready and not self._heartbeat:  # a hung node still accepts a connection
                    self._progress_at = driver.monotonic()
            await driver.sleep(0)  # a caller's retry loop must not starve other tasks
            raise self._give_up()
        finally:
            self._stop_heartbeats()
            for subtask in self._attempts + self._probes:
                subtask.close()

    # -- scheduling

    @property
    def _fails_fast(self) -> bool:
        is_known = self._lacks_group and self.started_at < self._pool.group_outage_until
        return (is_known or self._pool.outage_since is not None) and not self._request.is_essential

    @property
    def _tries_once(self) -> bool:
        election_ends_at = self._pool.node_returned_at + ELECTION_WAIT_S
        return self._fails_fast and self._driver.monotonic() >= election_ends_at

    def _schedule(self, now: float) -> float | None:
        """Start what is due. Return when more is due, or None if the call has failed."""
        pool = self._pool
        request = self._request
        if self._begun is not None:
            self._start(self._begun.connection.node)
            return now
        is_lost = self._lost.issuperset(pool.nodes)
        if is_lost and (self._count >= FIRST_CONTACT_ROUNDS or self._fails_fast):
            pool.adopt_other_cluster()
        can_retry = self._can_retry(now)
        if not (can_retry or self._attempts):
            return None
        if request.is_lengthy and request.wait and now >= self._heard_at + self._timeout:
            for attempt in self._attempts:
                silence = AttemptError("no response: timed out", is_timeout=True)
                self._failures.setdefault(attempt.node, silence)
            return None
        lacks_probes = not self._start_probes(now)
        wake_at = min(self.deadline, self._probe_all_at)
        if not can_retry:
            return wake_at
        if not (candidates := self._candidates()):
            if self._attempts:
                return wake_at
            # A rare caller waits longer, or else a distant node could never respond in time.
            idle_s = self.started_at - self._process.probed_at
            wait_s = PROBE_WAIT_S * (1 if request.retry is Retry.READ else 2)
            until = self._progress_at + max(wait_s, min(idle_s / 10, HEDGE_AFTER_S))
            if now >= until or not (lacks_probes or self._awaits_probes):
                return None
            return min(wake_at, until, self._poll_at(now) if lacks_probes else until)
        if now < self._due_at:
            return min(wake_at, self._due_at)
        latest = self._latest and self._latest.node
        if latest and latest.responded_at < self._progress_at + self._delay / 2:
            self._latest = None
            pool.demote(latest, may_be_slow=True)
            candidates = self._candidates() or candidates
        first, *others = [each for each in candidates if each is not latest] or candidates
        # After a failure, the first node may be frozen, and never permit another connection.
        spares = [x for x in others if not pool.is_healthy and self._process.idle.get(x.url)]
        if node := next((x for x in (first, *spares) if self._may_start(x, now)), None):
            self._progress_at = now
            self._start(node)
            return min(wake_at, self._due_at)
        if not self._count:
            needed_s = max(self._timeout / 4, 2 * first.latency_s)
            if now >= (wake_at := max(self.send_by, self.deadline - needed_s)):
                raise request.failure("All connections are busy waiting for the cluster.")
        if self._needs_budget and self._tries_once and not self._attempts:
            return None
        return min(wake_at, self._poll_at(now, self._latency_s(first)))

    @property
    def _due_at(self) -> float:
        """When the next attempt is due. A node's current latency does not count as silence."""
        latest = None if self._request.renewer else self._latest
        latency_s = min(self._latency_s(latest.node), self._timeout / 2) if latest else 0.0
        return self._progress_at + self._delay + latency_s

    def _latency_s(self, node: Node) -> float:
        """Return the node's latest response time, less its age when this call began."""
        return max(0.0, node.latency_s - max(0.0, self.started_at - node.responded_at))

    def _poll_at(self, now: float, latency_s: float = 0.0) -> float:
        """Calls poll for connections and budget, because they may run in different threads."""
        wait_s = max(MIN_POLL_INTERVAL_S, 2 * (now - self._due_at), 2 * latency_s)
        wait_s = min(wait_s, MAX_RETRY_INTERVAL_S, self._timeout / 5)
        return now + backoff_s(self._driver, 10, wait_s)

    def _may_start(self, node: Node, now: float) -> bool:
        pool = self._pool
        request = self._request
        if request.is_essential or request.is_follow_up:
            return True
        is_late = now > self.send_by and pool.is_healthy and not self._count
        if not self._process.idle.get(node.url) and (is_late or not pool.may_connect(node)):
            return False
        return not self._needs_budget or pool.retries.tokens >= 1

    def _can_retry(self, now: float) -> bool:
        request = self._request
        nodes = self._pool.nodes
        is_due = now >= self._progress_at + self._delay
        if self._pool.closed and not request.ignores_close and is_due:
            if not request.in_doubt:
                raise RuntimeError("The client is closed.")
            self._rejection = "The client was closed."
        if request.in_doubt and (self._rejection or request.retry is Retry.NEVER):
            return False
        if self._count >= FIRST_CONTACT_ROUNDS * len(nodes) and not request.in_doubt:
            waits = request.retry is not Retry.NEVER  # for a node that starts behind a proxy
            known = any(x.reached or not x.failure or (waits and x.failure.was_sent) for x in nodes)
            if not known or self._is_misconfigured():
                return False
        return now < self.last_start

    def _candidates(self) -> tuple[Node, ...]:
        """Return the nodes that may receive the next attempt, in order of preference."""
        pool = self._pool
        request = self._request
        responding = tuple(node for node in pool.nodes if not node.failure)
        if not self._fails_fast:
            if self._count or not responding:
                return pool.nodes
            is_routed = not (request.is_follow_up or request.is_essential)
            routed = pool.route(request) if is_routed else request.node
            routed = pool.avoid_if_slow(routed or responding[0])
            return tuple(sorted(responding, key=lambda each: each is not routed))
        if not self._tries_once:
            return responding
        tried = [node for node, failure in self._failures.items() if failure.problem]
        return tuple(node for node in responding if node not in tried)

    def _start(self, node: Node) -> None:
        request = self._request
        self._stop_heartbeats()
        self._latest = Subtask(self._driver, node, self._attempt)
        self._attempts.append(self._latest)
        self._lost.discard(node)
        self._pool.counters.retries += self._count > 0
        self._count += 1
        self._pool.retries.add(-1 if self._needs_budget and not request.is_essential else 0)
        self._needs_budget = request.is_lengthy or not request.wait
        surplus = max(0, len(self._attempts) - min(2, len(self._pool.nodes)))
        self._delay = self._patience * HEDGE_GROWTH**surplus
        if request.retry is not Retry.NEVER and not request.is_lengthy:
            upload_s = len(request.body or b"") / MIN_BYTES_PER_S
            self._delay += max(0.0, request.wait - self._patience / 2)
            self._delay += min(upload_s, self._timeout / 2)

    def _step(self) -> tuple[Node, Response] | None:
        """Advance all attempts and probes, and return the first final response."""
        request = self._request
        pool = self._pool
        for attempt in self._attempts[:]:
            was_unsent = not request.doubts
            try:
                if response := attempt.step():
                    first = self._attempts[0]
                    if pool.served_at < pool.monotonic() - self._patience:
                        pool.retries.add(RETRY_BURST)
                    elif attempt is not first or self._failures:
                        pool.retries.add(2)
                    if first.node is not attempt.node:
                        pool.demote(first.node)
                        pool.observe(first.node, pool.monotonic() - self.started_at, request)
                    return attempt.node, response
            except RejectedError as rejection:
                self._attempts.remove(attempt)
                self._rejection = str(rejection)
            except AttemptError as failure:
                self._attempts.remove(attempt)
                self._record(attempt.node, failure)
                if attempt is self._latest or not self._attempts:
                    if not (failure.is_timeout and self._has_responded(attempt.node)):
                        pool.demote(attempt.node)
                    self._stop_heartbeats()
                    self._latest = None
                    self._progress_at = pool.monotonic()
                    self._delay = 0
                    is_failover = self._count < len(pool.nodes) and not failure.problem
                    self._needs_budget = failure.was_sent and not is_failover
                    if self._count >= len(pool.nodes):
                        limit = min(MAX_RETRY_INTERVAL_S, self._timeout / 20)
                        self._delay = backoff_s(self._driver, self._count, limit)
            if was_unsent and request.doubts:
                for unsent in [each for each in self._attempts if each is not attempt]:
                    self._attempts.remove(unsent)
                    unsent.close()
                self._latest = attempt if self._attempts else None
                break
        for probe in self._probes[:]:
            try:
                if not (response := probe.step()):
                    continue
                if response.status < 500 or not response.error().problem:
                    pool.check_cluster(probe.node, response)
                    pool.put_idle(self._process, cast(Connection, response.stream))
                previous, probe.node.failure = probe.node.failure, None
                if previous and (
                    previous.is_timeout or (probe.node.reached and not previous.was_sent)
                ):
                    pool.node_returned_at = pool.monotonic()
            except AttemptError as failure:
                probe.node.failure = failure.detached()
                if probe.node in self._probed and not failure.is_timeout:
                    self._lost.add(probe.node)
            self._probes.remove(probe)
        return None

    def _has_responded(self, node: Node) -> bool:
        """Whether ``node`` has recently served another call, and so is at worst slow."""
        return node.responded_at > max(self.started_at, self._pool.monotonic() - self._timeout / 2)

    def _record(self, node: Node, failure: AttemptError) -> None:
        is_lasting = not failure.was_sent or node in self._failures  # not just one lost connection
        if is_lasting and not (failure.is_timeout or self._has_responded(node)):
            self._lost.add(node)
        failure = failure.detached()
        self._lacks_group |= failure.problem == "unavailable"
        if failure.is_timeout and self._driver.monotonic() >= self.deadline:
            self._failures.setdefault(node, failure)  # an earlier failure is more informative
        else:
            self._failures[node] = failure
            node.failure = None if failure.problem else failure

    # -- heartbeats

    def _step_heartbeat(self, now: float) -> float:
        """Start or advance the heartbeat of a lengthy request, and return when more is due."""
        interval_s = self._patience / HEARTBEATS_PER_HEDGE
        if self._working and not self._heartbeat and now >= self._heard_at + interval_s:
            self._heartbeat = Subtask(self._driver, self._working, self._send_heartbeat)
        try:
            if self._heartbeat and self._heartbeat.step():
                self._heartbeat = None
                self._heard_at = self._progress_at = now
                # Otherwise, an unavailable group would keep the call retrying until the deadline.
                if not any(each.problem for each in self._failures.values()):
                    self.last_start = min(now, self.deadline - self._timeout) + self._start_within
        except AttemptError:
            self._stop_heartbeats()  # a node that shuts down may still complete the request
        return now + interval_s

    async def _send_heartbeat(self, driver: Driver, node: Node) -> Response:
        pool = self._pool
        connection = await pool.take_connection(driver, node, self.deadline, 0, self.started_at)
        response = await get(driver, connection, node, b"/healthz", self.deadline)
        pool.put_idle(self._process, connection)
        return response

    def _stop_heartbeats(self) -> None:
        if self._heartbeat:
            self._heartbeat.close()
        self._working = self._heartbeat = None

    # -- outages

    def _start_probes(self, now: float) -> bool:
        """Return whether all probes that are due have been started."""
        pool = self._pool
        process = self._process
        nodes = self._pool.nodes
        due = []
        if self._fails_fast:
            is_recent = now < process.probed_at + PROBE_INTERVAL_S
            skips_silent = is_recent and self._request.retry is Retry.READ
            due = [x for x in nodes if (f := x.failure) and not (f.is_timeout and skips_silent)]
        if now >= self._probe_all_at:
            self._probe_all_at = math.inf
            slow = (self._has_responded(x) or self._latency_s(x) > pool.timeout / 4 for x in nodes)
            is_suspect = self._lacks_group or not any(slow)
            if self._timeout >= pool.timeout and self._count:
                if is_suspect and now >= process.may_probe_all_at:
                    due = list(nodes)
                    process.may_probe_all_at = now + pool.timeout / 2
                self._probed.update(filter(self._has_responded, nodes))
        for node in due:
            if node not in self._probed and (pool.may_connect(node) or not node.failure):
                self._probed.add(node)
                pool.update_credentials(node)
                deadline = self.deadline + max(pool.timeout, HANDSHAKE_WAIT_S if node.tls else 0)
                probe = partial(probe_node, deadline=deadline, pool_timeout=pool.timeout)
                self._probes.append(Subtask(self._driver, node, probe))
        return self._probed.issuperset(due)

    async def _inherit_probes(self) -> None:
        for node in self._pool.nodes:
            if (probe := self._process.probes.pop(node.url, None)) and node.failure:
                self._probes.append(probe)
        if not await wait_for_any(self._driver, self._probes, 0):
            self._inherited = self._probes[:]

    @property
    def _awaits_probes(self) -> bool:
        return any(probe not in self._inherited for probe in self._probes)

    def _is_misconfigured(self) -> bool:
        """Whether no node is usable, and TLS was rejected at a URL that the application gave."""
        failures = [(node, node.failure) for node in self._pool.nodes]
        return all(failure for _, failure in failures) and any(
            failure and failure.is_tls_failure and node.is_seed for node, failure in failures
        )

    def _give_up(self) -> Error:
        """Return the exception for the caller, and record what is known about the nodes."""
        pool = self._pool
        request = self._request
        now = self._driver.monotonic()
        if self._rejection and request.in_doubt:
            return request.failure(self._rejection)
        has_timed_out = now >= self.last_start
        if self._awaits_probes:
            self._process.probed_at = now
        for probe in self._probes[:]:
            if probe.node.failure or (has_timed_out and not self._has_responded(probe.node)):
                probe.node.failure = AttemptError("no response: timed out", is_timeout=True)
                if self._process.probes.get(probe.node.url) is None:
                    self._probes.remove(probe)
                    self._process.probes[probe.node.url] = probe
        down = {node: failure for node in pool.nodes if (failure := node.failure)}
        failures = down | self._failures
        reason = "\n".join(f"{node.url}: {failure}" for node, failure in failures.items())
        if self._is_misconfigured():
            return request.failure(reason, Forbidden)
        if not failures:
            return request.failure("Timed out before the request could be sent.")
        if pool.discovery_error:
            reason += f"\nOther members could not be discovered: {pool.discovery_error}"
        connected = any(x.was_sent or x.is_tls_failure for x in failures.values())
        is_down = len(down) == len(pool.nodes)
        is_down |= self._lacks_group and now >= pool.group_outage_until
        is_conclusive = bool(self._probed) if has_timed_out else not connected
        if is_down and is_conclusive and pool.served_at < now - 0.75 * self._timeout:
            pool.begin_outage(reason)
        if self._lacks_group and (is_conclusive or self._fails_fast):
            pool.extend_group_outage(reason)
        since = pool.outage_since
        if since is not None and now > since + ADOPTION_WAIT_S and self._probed >= down.keys():
            pool.adopt_other_cluster()
        return request.failure(reason, Unavailable if connected else Unreachable)

    # -- attempts

    async def _attempt(self, driver: Driver, node: Node) -> Response:
        """Return a final response of ``node``, or raise ``AttemptError`` or ``RejectedError``."""
        pool = self._pool
        request = self._request
        while True:
            head = node.head
            has_timeout = request.accepts_timeout
            begun, self._begun = self._begun, None
            connection = begun.connection if begun else await self._connection(driver, node)
            sent_at = begun.sent_at if begun else driver.monotonic()
            response = await self._exchange(driver, connection, begun)
            time_us = response.accepted_time_us(is_batch=request.is_batch) if request.session else 0
            if time_us:
                pool.set_time(time_us)
            node.reached = True
            if response.status == 401:
                pool.update_credentials(node)
            if response.status == 401 and node.head != head:
                request.resolve_doubt()
            elif has_timeout and response.rejects_timeout:
                # The node's default timeout is at most its ``max_timeout``, and so is short enough.
                request.resolve_doubt()
                request.accepts_timeout = False
            elif time_us and request.needs_new_date(response, time_us):
                request.session = (pool.new_key(), time_us)
                self._rejection = ""
                if driver.monotonic() >= self.last_start:
                    raise AttemptError("the write's date was rejected", problem="time-rejected")
            else:
                request.check_final(response)
                node.responded_at = driver.monotonic()
                if not (request.wait or request.is_lengthy):
                    pool.record_latency(node, request, sent_at, node.responded_at)
                return response

    async def _exchange(
        self, driver: Driver, connection: Connection, begun: Begun | None
    ) -> Response:
        """Send the request, or what remains of a begun attempt, and return the response."""
        pool = self._pool
        request = self._request
        node = connection.node
        deadline = self.deadline
        is_sent = False
        try:
            node_timeout = request.node_timeout or self._node_timeout()
            data = begun.unsent if begun else pool.begin_attempt(request, connection, node_timeout)
            try:
                await connection.send(driver, data, deadline)
                is_sent = True
                if request.is_lengthy:
                    self._working = node
            except OSError as error:  # a node rejects a large body and closes the connection
                propagate_interruption(error)
            if begun and begun.failure:
                raise ConnectionError(begun.failure)
            response = begun.response if begun else None
            if response is None:
                response = await connection.receive(driver, deadline, stream=request.is_stream)
        except OSError as error:
            connection.close()
            failure = describe(error, node, connected=True)
            if not (failure.is_timeout and self._has_responded(node)):
                self._process.idle.pop(node.url, None)  # the others have probably failed too
            if not (is_sent and failure.was_sent):
                request.resolve_doubt()
            raise failure.detached() from None  # raising a local variable creates a cycle
        except BaseException:
            connection.close()
            raise
        if response.stream is None:
            connection.reusable &= is_sent
            if not connection.reusable and response.status < 500:  # permit a replacement
                node.connections.add(1)
            pool.put_idle(self._process, connection, request.renewer)
        return response

    async def _connection(self, driver: Driver, node: Node) -> Connection:
        """Return a connection. Unless a late duplicate is harmless, check for a frozen node."""
        pool = self._pool
        renewer = self._request.renewer if self._request.is_essential else 0
        if self._request.is_follow_up and self._count == 1:
            # Replace the interrupted call's connection, and leave the idle ones to other calls.
            return await pool.connect(driver, node, self.deadline)
        # Whatever has silenced another attempt, such as a firewall, may affect idle connections.
        used_since = self.started_at if len(self._attempts) > 1 else 0.0
        connection = await pool.take_connection(driver, node, self.deadline, renewer, used_since)
        is_idle = driver.monotonic() - connection.used_at > CHECK_AFTER_S
        if self._request.needs_date and pool.needs_synchronization:
            await pool.synchronize(driver, connection, self.deadline)
        elif (
            (self._request.is_lengthy or (self._request.retry is Retry.NEVER and is_idle))
            and len(pool.nodes) > 1
            and len(self._attempts) == 1  # otherwise, the cause of the silence may be latency
        ):
            await get(driver, connection, node, b"/healthz", self.deadline)
        else:
            return connection
        if not connection.reusable:
            connection.close()
            connection = await pool.connect(driver, node, self.deadline)
        return connection

    def _node_timeout(self) -> float:
        """Return the ``timeout`` parameter, or 0 for the node's extensible default."""
        request = self._request
        if request.is_stream and self._fails_fast:  # a node delays a watch even without a quorum
            return HEDGE_AFTER_S / 2
        if self._pool.is_healthy and not request.needs_node_timeout:
            return 0.0
        return max(0.001, self.last_start - self._driver.monotonic())
