"""The *busy set-up*: a full cache, near caches, expiring keys, concurrent writes and a slow link.

Its clients run inside every node, so they bypass ACLs and restart with the node. They check their
own results, and the simulator's invariants check the nodes.

A test that creates a ``Stage`` gets a busy run with ``@also_busy`` or ``@also_busy_nightly``, and a
sweep with ``@sweep(busy=[...])``. A test that sets ``max_memory`` fills the cache itself.

``PYTEST_FLAGS='-k busy]'`` selects these runs by the end of their IDs. A simulated second costs
about 0.4 CPU seconds. Give no busy run to a test that counts all keys or log entries, mocks a part
of a node, or loses a majority's data.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from itertools import count
from string import ascii_lowercase
from typing import Any, Final

import pytest

from jepsen_like.simulation.cluster import SMALL_MEMORY, Cluster, SimNode
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.workloads.self_checking import (
    ELECTION_LAG_MS,
    MAX_CLOCK_LAG_MS,
    MAX_CLOCK_RATE,
    SLACK_MS,
)
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import AcquireLease, Eval, Incr, Read, Result, Set, Status, Write
from raftcache.cluster.request_context import RequestContext

SLOW_NODE: Final = "n1"
LINK_DELAY_S: Final = 0.003
"""Enough for a leader to pipeline its entries."""
CHECK_INTERVAL_S: Final = 0.1
MAX_PAUSE_S: Final = 0.4
TIMEOUT_S: Final = 2.0
FILLER: Final = bytes(8_000)
NEAR: Final = b"~near:"
PREFIXES: Final = (NEAR, b"~far:")
PROTECTED: Final = tuple(prefix + b"kept:" for prefix in PREFIXES)
COUNTERS: Final = [b"%bcounter%d" % (prefix, n) for prefix in PROTECTED for n in (0, 1, 2)]
_APPLIED: Final = (Status.OK, Status.CREATED)


def _with_busy_run(tier: pytest.MarkDecorator) -> pytest.MarkDecorator:
    runs = pytest.param(False, id=pytest.HIDDEN_PARAM), pytest.param(True, id="busy", marks=tier)
    return pytest.mark.parametrize("busy_run", runs, indirect=True)


also_busy: Final = _with_busy_run(pytest.mark.slow)
"""Runs a test again, with the busy set-up in every ``Stage`` that it creates."""
also_busy_nightly: Final = _with_busy_run(pytest.mark.nightly)


def busy_settings(own: dict[str, Any]) -> dict[str, Any]:
    """Extend a test's settings. Its keys are protected, unless it limits the memory itself."""
    protected = [*own.get("no_evict_prefixes", ()), *map(bytes.decode, PROTECTED)]
    if "max_memory" not in own:
        protected += ascii_lowercase + "{"
    return {
        "max_memory": SMALL_MEMORY,
        **own,
        "no_evict_prefixes": (*protected,),
        "near_cache_prefixes": (*own.get("near_cache_prefixes", ()), NEAR.decode()),
    }


class _Invariants(InvariantChecker):
    def may_count_downtime(self) -> bool:
        return True  # scenarios step a majority of the clocks on purpose


class Load:
    """The clients and checks of a cluster. Create it before the nodes start."""

    def __init__(self, cluster: Cluster, *, fills: bool) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._fills = fills
        self._invariants = _Invariants(cluster)
        self._state = self._invariants.state_checker
        self._state.entry_listeners.append(self._on_entry)
        self._random = cluster.scheduler.make_rng("busy")
        self._numbers = count()
        self._sent, self._acknowledged = Counter[bytes](), Counter[bytes]()
        """The increments of each counter. The former excludes those reported as not applied."""
        self._copies: dict[str, tuple[bytes, int, float]] = {}
        """The key, version and end of each holder's copy."""
        self._flushed = self._stopped = False

    def start(self) -> None:
        """Start the clients, and wait until the cluster is busy."""
        self._state.node_listeners.append(self._attach)
        for node in self._cluster.nodes.values():
            self._attach(node)
        self._on_timer()
        self._await(self._missing)

    def finish(self) -> None:
        """Check that the replicas agree, and return to their budgets once the writes end."""
        self._scheduler.run(self._scheduler.now + MAX_PAUSE_S)
        self._stopped = True
        if self._fills:  # other tests may lock or protect the victims
            self._await(self._over_budget)
        self._state.check()
        assert not self._scheduler.violations, str(self._scheduler.violations[0])

    def _await(self, problems: Callable[[], list[str]]) -> None:
        scheduler = self._scheduler
        deadline = self._scheduler.now + 20
        while problems():
            assert not scheduler.violations, str(scheduler.violations[0])
            assert scheduler.now < deadline, problems()
            scheduler.run(scheduler.now + CHECK_INTERVAL_S)

    def _missing(self) -> list[str]:
        stats = [shadow.machine.stats for shadow in self._state.shadows]
        near = [node.holders.counters for node in self._cluster.nodes.values()]
        rafts = [x.raft for x in self._cluster.nodes[SLOW_NODE].replicas.values()]
        links = [x.replication.link_delay for x in rafts if x.is_leader and x.other_voters]
        happened = {
            "pipelining": not links or any(x.is_slow for x in links),
            "eviction": not self._fills or all(x.evictions for x in stats),
            "expiration": any(x.expirations for x in stats),
            "revocation": any(x.revocations for x in near),
            "increment": self._acknowledged.total(),
        }
        return [f"no {name}" for name, found in happened.items() if not found]

    def _over_budget(self) -> list[str]:
        return [
            f"group {group} exceeds its budget"
            for node in self._cluster.nodes.values()
            for group, replica in node.replicas.items()
            if replica.proposer.may_lead and node.process.runnable
            if replica.machine.stats.bytes > replica.machine.settings.budget_bytes
        ]

    def _on_timer(self) -> None:
        for name in self._cluster.names:  # healing the network removes the delays
            self._cluster.network.delay(SLOW_NODE, name, LINK_DELAY_S)
            self._cluster.network.delay(name, SLOW_NODE, LINK_DELAY_S)
        if self._cluster.nodes:
            self._invariants.check()
        self._scheduler.call_later(CHECK_INTERVAL_S, self._on_timer)

    def _on_entry(self, entry: AppliedEntry) -> None:
        self._flushed |= entry.flushed
        self._check_copies()

    def _check_copies(self) -> None:
        for key, version, until in self._copies.values():
            entry = self._state.machine_of(key).cache.table.get(key)
            if self._scheduler.now < until and version != (entry.version if entry else 0):
                self._scheduler.violation("stale near cache copy", repr(key))

    # -- clients

    def _attach(self, node: SimNode) -> None:
        async def repeat(step: Callable[[SimNode], Awaitable[None]]) -> None:
            while not (self._stopped or node.balancer.stopping):
                await step(node)
                await asyncio.sleep(self._random.uniform(0, MAX_PAUSE_S))

        for step in (self._count, self._expire, self._hold, *[self._fill] * self._fills):
            node.runtime.spawn(repeat(step), "busy")

    def _new_key(self, prefixes: tuple[bytes, ...]) -> bytes:
        return b"%b%d" % (self._random.choice(prefixes), next(self._numbers))

    async def _read(self, node: SimNode, key: bytes) -> Result:
        return await node.read(RequestContext(node.now() + TIMEOUT_S), key)

    async def _fill(self, node: SimNode) -> None:
        full = all(shadow.machine.stats.evictions for shadow in self._state.shadows)
        ops = [Set(self._new_key(PREFIXES), FILLER) for _ in range(1 if full else 12)]
        for result in await _send(node, *ops):
            assert result.status is not Status.OUT_OF_MEMORY, "evictable keys were not evicted"

    async def _count(self, node: SimNode) -> None:
        """Increment counters with a plain write, an evaluated command or a transaction."""
        keys = self._random.sample(COUNTERS, self._random.choice((1, 1, 2)))
        key = keys[0]
        ops = list[Write](map(Incr, keys))
        if len(keys) == 1 and self._random.random() < 0.5:
            ops = [Eval(key, b"", args=(b"INCR", key))]
        self._sent.update(keys)
        result, *_ = await _send(node, *ops, atomic=True)
        if result.status in _APPLIED:
            self._acknowledged.update(keys)
        elif result.status is not Status.UNKNOWN:
            self._sent.subtract(keys)
        least = self._acknowledged[key]
        read = await self._read(node, key)
        if read.status in (Status.OK, Status.NOT_FOUND):
            assert int(read.value or 0) >= least or self._flushed, f"{key!r} has lost a write"
            assert int(read.value or 0) <= self._sent[key], f"{key!r} has an extra write"

    async def _expire(self, node: SimNode) -> None:
        """Set a key with a TTL, and compare it with real time until the key is gone."""
        key = self._new_key(PROTECTED)
        ttl_ms = self._random.randint(50, 700)
        scheduler = self._scheduler
        elections = self._invariants.elections
        sent_at = scheduler.now
        (result,) = await _send(node, Set(key, b"v", ttl_ms))
        set_at = scheduler.now
        while result.status in _APPLIED:
            await asyncio.sleep(self._random.uniform(0, MAX_PAUSE_S))
            age_ms = 1000 * (scheduler.now - set_at)
            result = await self._read(node, key)
            if result.status is Status.NOT_FOUND and not self._flushed:
                max_age_ms = 1000 * (scheduler.now - sent_at) * MAX_CLOCK_RATE + SLACK_MS
                assert max_age_ms >= ttl_ms, f"{key!r} has expired early"
            elif result.status is Status.OK:
                failovers = self._invariants.elections - elections
                lag_ms = MAX_CLOCK_LAG_MS + ELECTION_LAG_MS * failovers
                assert age_ms / MAX_CLOCK_RATE <= ttl_ms + lag_ms, f"{key!r} expires late"

    def _changing_key(self, node: SimNode) -> bytes:
        """Return a near key that is about to be evicted, to expire or to be written."""
        table = self._random.choice(self._state.shadows).machine.cache.table
        keys = [key for key, _ in table.condemned(4) if key.startswith(NEAR)]
        keys += [key for key, _ in rows(table) if key.startswith(PROTECTED[0])]
        if keys and self._random.random() < 0.6:
            return self._random.choice(keys)
        # Two writes to its group are in flight by the time that a read is confirmed.
        key = b"%b{%d}" % (PROTECTED[0], next(self._numbers))
        for delay_s, written in ((LINK_DELAY_S / 3, key), (LINK_DELAY_S, key + b"+")):
            op = Set(written, b"v", ttl_ms=300)
            node.runtime.call_later(delay_s, node.write, RequestContext(node.now() + TIMEOUT_S), op)
        return key

    async def _hold(self, node: SimNode) -> None:
        """Keep a copy until it is revoked or its lease ends."""
        key = self._changing_key(node)
        sent_at = self._scheduler.now
        with closing(node.holders.open()) as holder:
            (read,) = await _send(node, AcquireLease(key, holder.id, node.name, holder.id))
            for grant in read.parts:
                valid_s = min(grant.number, math.inf if grant.ttl_ms < 0 else grant.ttl_ms) / 1000
                self._copies[holder.id] = key, read.version, sent_at + valid_s
                self._check_copies()
                with suppress(TimeoutError):
                    revocations = await asyncio.wait_for(holder.take(), valid_s)
                    await asyncio.sleep(10 * LINK_DELAY_S)  # longer than a write that does not wait
                    holder.acknowledge(revocations[0][0])
                del self._copies[holder.id]
                holder.release()


async def _send(node: SimNode, *ops: Read | Write, atomic: bool = False) -> list[Result]:
    return await node.batch(RequestContext(node.now() + TIMEOUT_S), ops, atomic=atomic)
