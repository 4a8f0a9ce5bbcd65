"""Tests that nodes leak no resources.

Clients use every feature during a few faults. Then they disconnect, and all keys are deleted. A
node may now hold only what a new node holds, and what ``RETAINED`` and ``BOUNDS`` permit.
"""

import asyncio
import gc
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Any

import pytest

from jepsen_like.clients.workloads import NEEDS_MEMORY_PRESSURE, supported_workloads
from jepsen_like.simulation.cleanup import freed_on_exit
from jepsen_like.simulation.cluster import HTTP_PORT, MEMCACHED_PORT, RESP_PORT, Cluster
from jepsen_like.simulation.commands.testers import HttpTester, MemcachedTester, RedisTester
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.knobs import randomized_knobs, restore_throughput
from jepsen_like.simulation.workloads.clients import WorkerPool
from jepsen_like.simulation.workloads.load import ClientLoad
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.registry import FEATURES
from raftcache.cache import Machine
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import AcquireLease, Clear, Delete, LogCommand, Set
from raftcache.cluster.control.round_trips import HISTORY_INTERVALS
from raftcache.cluster.messages import ScriptUpdate
from raftcache.cluster.request_context import RequestContext
from raftcache.raft.replication.lag import MAX_LAG_S
from tests.support.cache.machine import apply_command
from tests.support.cluster.stage import Stage
from tests.support.jepsen.census import Holding, census
from tests.support.native.memory import live_blocks
from tests.support.resp.simulated_client import Client

NODES = 4
GROUPS = 3
SETTINGS: dict[str, Any] = {
    **{name: value for each in FEATURES.values() for name, value in each.settings.items()},
    "near_cache_prefixes": ("near",),
    "near_cache_lease": 0.1,
    "state_check_interval": 1.0,
    "watch_retention": 1.0,
}
SAMPLE_DELAYS_S = (0.3, 1.1, 2.3, 4.1, 8.3, 0.3)
"""Their sum exceeds how long a node may keep an abandoned transaction or lease session."""
ABANDONED_REQUESTS = (
    (RESP_PORT, b"WATCH a\r\nMULTI\r\nGET a\r\n*2\r\n$4\r\nECHO\r\n$20000\r\n" + bytes(9000)),
    (RESP_PORT, b"MONITOR\r\n"),
    (RESP_PORT, b"SUBSCRIBE news +switch-master\r\nPSUBSCRIBE __key*\r\n"),
    (RESP_PORT, b"HELLO 3\r\nCLIENT TRACKING ON\r\nGET a\r\nBLPOP b c 0\r\n"),
    (RESP_PORT, b"EVAL return 0\r\nSCRIPT FLUSH\r\n"),
    (HTTP_PORT, b"PUT /v1/keys/a HTTP/1.1\r\nHost: a\r\nContent-Length: 20000\r\n\r\nvalue"),
    (HTTP_PORT, b"GET /v1/watch?prefix= HTTP/1.1\r\nHost: a\r\n\r\n"),
    (
        HTTP_PORT,
        b"GET /v1/leases HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
    ),
    (MEMCACHED_PORT, b"set a 0 0 20000\r\n" + bytes(9000)),
)
"""What the last clients send before they disconnect."""

RETAINED = {
    "The log, until it is compacted": """
        *Log.entries *Log.bytes Segments.* RemovedLog.*
        timer:WriteAheadLog.* file:log/journal-N
    """,
    "State that outlives keys and has its own limit": """
        VoteReceipts.* WriteReceipts.* RefreshLeases.table Participant.outcomes
        Table.removals *.queues
        Ghosts.table _SourceCache.sources ScriptStore._referenced ServiceNames.*
        AllowedHosts.known DispatchWindow._rankings
    """,
    "Users, and recent failed logins": """
        Access.users Access._defined Access._sources Access._user_reply_at User.* Selector.*
        _Source.count
    """,
    "Statistics and reports": """
        *Counters.requests *Counters.seconds *Counters.errors *Counters.calls *Counters.lookups
        *Counters.resyncs *Counters.timeouts Metrics.audit_counts
        SlowLog* _Window._samples *Meter.* NodeStatistics.* GroupReport.* Demand.* ReplicaBudget.*
        MoveStatus.bytes ConnectionLimiter._reported Traffic._open* Traffic._closed
    """,
    "Components that are created on first use": """
        Backend._shared Backend.on_disconnect ClientMemory.sources LuaRunner._idle
        LuaRunner._isolated _WorkerPool._idle _WorkerPool._create* Interpreter.* Json.*
        ScriptLimits.* LuaWatchdog.used
    """,
    "Declarations, which a route refers to after its first use": "Content.headers*",
    "Effects of operator commands": "Backend.settings timer:Pause.* *MemcachedBackend._flush*",
}
"""Patterns of each ``Holding.location`` that may grow, by reason."""
BOUNDS: dict[str, Callable[[Any], int]] = {
    """
    Topology.* Reports.* NodeReport.* ClusterState.* Budgets.* _Policy.* LeaderHints.* Membership*
    PeerRanking.* Followers.* Thrifty.* SyncObj.* FastPath.led_groups DataDirectory.groups
    Forwarder._unresolved StateCheck._digests Upgrades._faults Peers._logged_failures*
    Forwarder._read_at RoundTrips.slow_links
    """: lambda _: NODES * GROUPS,
    "RoundTrips._histories*": lambda _: (NODES - 1) * HISTORY_INTERVALS,
    "Route.shortcuts": lambda _: 1000,  # one per shape of a query
    "CommitHistory._recent": lambda _: int(MAX_LAG_S / 0.02),  # one sample per heartbeat timer
    "file:group-N file:group-N/state open:log/journal-N": lambda _: GROUPS,
    "file:group-N/snapshot-N": lambda _: 2 * GROUPS,
    "file:scripts file:users file:placement file:*.tmp": lambda _: 1,
    "_SourceCache.bytes": lambda cache: sum(len(each.code) for each in cache.sources.values()),
}
"""Further patterns, each with a function from the ``Holding.owner`` to its limit."""


def matches(holding: Holding, patterns: str) -> bool:
    return any(fnmatchcase(holding.location, each) for each in patterns.split())


def is_permitted(holding: Holding) -> bool:
    if ".machine.sessions." in holding.path and "held_for_snapshots" not in holding.path:
        return True  # idempotency records outlive their keys
    return any(matches(holding, each) for each in RETAINED.values()) or any(
        matches(holding, each) and holding.amount <= bound(holding.owner)
        for each, bound in BOUNDS.items()
    )


class CensusStage(Stage):
    """A cluster that compares what its nodes hold with what they held when it was new."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.wait(0.5)
        self.baseline = Counter[str]()
        for each in census(self.cluster):
            self.baseline[each.location] = max(self.baseline[each.location], each.amount)

    def leaks(self) -> dict[str, int]:
        """Return the excess that is present in every sample, by node and location."""
        suspects = self.sample(2.0)
        for delay_s in SAMPLE_DELAYS_S:
            if suspects:
                suspects = {name: x for name, x in self.sample(delay_s).items() if name in suspects}
        return suspects

    def sample(self, delay_s: float) -> dict[str, int]:
        self.delete_keys()  # each time, because abandoned requests may still write
        self.wait(delay_s)
        return {
            f"{each.path.partition('.')[0]} {each.location}": each.amount
            for each in census(self.cluster)
            if each.amount < 0
            or (each.amount > self.baseline[each.location] and not is_permitted(each))
        }

    def delete_keys(self) -> None:
        """Delete each key, because the new table after a flush would hide wrong accounting."""
        for group in range(self.cluster.groups):
            table = self.node(self.leader(group)).replicas[group].machine.cache.table
            if deletions := [Delete(key) for key, _ in rows(table)]:
                self.batch(deletions)


class UncheckedTarget(SimTarget):
    """A host for workloads that only provide load."""

    def violation(self, kind: str, details: str, evidence: object = ()) -> None:
        pass

    def is_healthy(self, node: str, since: float) -> bool:
        return False

    def send(self, node: str, port: int, data: bytes) -> None:
        async def send() -> None:
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_connection(asyncio.Protocol, node, port)
            transport.write(data)

        self.spawn(send())


def start_workloads(stage: Stage, target: SimTarget) -> None:
    names = [name for name in supported_workloads(target) if name not in NEEDS_MEMORY_PRESSURE]
    WorkerPool(stage.scheduler, target, 6, ClientLoad(), names).start()
    for feature in FEATURES.values():
        feature.create(target).start()
    for tester in (RedisTester, HttpTester, MemcachedTester):
        tester(target).start()
    for key in (b"near-kept", b"near-revoked"):
        stage.submit(AcquireLease(key, "0" * 32 + ".n1", "n1"), stage.slots.group_of(key))
    stage.set(b"near-revoked", b"v")


def inject_faults(stage: Stage, target: UncheckedTarget) -> None:
    """Restart only one node, because a restart also discards its leaks."""
    cluster = stage.cluster
    stage.wait(1.5)
    stage.isolate(stage.leader(0))
    stage.wait(1.5)
    cluster.network.heal()
    stage.wait(1.0)
    stage.node("n2").process.pause()
    target.send("n1", RESP_PORT, b"PUBLISH news unacknowledged\r\n")
    stage.wait(0.1)
    cluster.crash("n2", power=True)
    stage.wait(1.0)
    cluster.start("n2")
    cluster.raise_groups(GROUPS)
    stage.until(lambda: cluster.newest_list().owners == GROUPS, 30.0)
    stage.wait(2.0)  # replicas move


def leaks_after_load_and_faults() -> dict[str, int]:
    stage = CensusStage(size=NODES, replication=3, groups=GROUPS - 1, **SETTINGS)
    target = UncheckedTarget(stage.cluster)
    start_workloads(stage, target)
    inject_faults(stage, target)
    for name in stage.cluster.names:
        for port, data in ABANDONED_REQUESTS:
            target.send(name, port, data)
    stage.wait(0.3)
    target.process.crash()
    return stage.leaks()


@pytest.mark.slow
def test_nodes_release_all_resources() -> None:
    with randomized_knobs(1, 0.0):  # small collections then use the encodings of large ones
        restore_throughput()
        with freed_on_exit():
            blocks = live_blocks()
            assert leaks_after_load_and_faults() == {}
    assert live_blocks() <= blocks, "the C extension has leaked memory"


def test_values_replaced_during_a_snapshot_are_freed() -> None:
    stage = CensusStage(size=1, groups=1, native=True, state_check_interval=3600.0)
    writes = [Set(b"%d" % number, b"v") for number in range(1000)]
    stage.batch(writes)
    snapshot = stage.node().replicas[0].machine.snapshot()
    stage.batch(writes)
    del snapshot
    assert stage.leaks() == {}


def test_fetch_of_a_script_leaves_nothing_behind() -> None:
    stage = CensusStage(groups=1, durable=False)
    client = Client(stage, stage.followers(0)[0])
    sha = client.pipeline(("SCRIPT", "LOAD", "return redis.call('INCR', 'a')"))[0].split()[1]
    stage.wait(0.1)
    stage.node(stage.leader(0)).redis.scripts.on_update(client.node, ScriptUpdate([], flush=True))
    assert client.pipeline(("EVALSHA", sha, "1", "a")) == [b":1\r\n"]
    client.close()
    assert stage.leaks() == {}


def test_census_finds_every_kind_of_leak() -> None:
    stage = CensusStage(size=1, groups=1)
    node = stage.node()
    vars(node.router)["recent"] = {"n1": [0, 0]}
    node.router.operations -= 1
    node.runtime.call_later(3600.0, print)
    node.runtime.spawn(asyncio.sleep(3600.0), "leaked")
    node.runtime.disk.create("/data/left-7")
    assert stage.leaks().items() >= {
        ("n1 Router.recent[]", 2),
        ("n1 Router.operations", -1),
        ("n1 timer:print", 1),
        ("n1 task:sleep", 1),
        ("n1 file:left-N", 1),
        ("n1 open:left-N", 1),
    }


def test_failed_snapshot_releases_memory_without_gc() -> None:
    cluster = Cluster(scheduler := Scheduler(1), 1, 1, durable_mode=True)
    cluster.python_handler_nodes.clear()
    cluster.start_all()
    scheduler.run(1.0)
    node = cluster.nodes["n1"]
    node.process.call_soon(node.write, RequestContext(node.now() + 1.0), Set(b"k", b"v"))
    scheduler.run(1.1)
    cluster.disks["n1"].errors["pwrite"] = 1
    gc.disable()
    try:
        node.runtime.spawn(node.replicas[0].raft.snapshots.store(), "snapshot")
        scheduler.run(2.0)
        table: Any = node.replicas[0].machine.cache.table
        assert (cluster.disks["n1"].failures, table.held_for_snapshots) == (1, 0)
    finally:
        gc.enable()


def test_incremental_table_free_releases_deadlines() -> None:
    gc.collect()
    before = live_blocks()
    machine = Machine()
    ops = [Set(b"%d" % number, b"v", 100_000) for number in range(1000)]
    apply_command(machine, LogCommand(1, (), (*ops, Clear())))
    while machine.cache.discarded:
        machine.cache.reclaim(100)
    del machine
    gc.collect()
    assert live_blocks() == before
