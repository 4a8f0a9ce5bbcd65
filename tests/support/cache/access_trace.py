"""A real access trace, and hit counts of caches that replay it."""

import lzma
import struct
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.keyspace.store import ENTRY_BYTES
from raftcache.cache.ops import Configure, Get, LogCommand, Op, Set, Status
from raftcache.cluster.control.budget_planner import GroupView, next_allocation
from raftcache.cluster.messages import Allocation, Demand
from raftcache.cluster.replica.demand import CHECKS_PER_BUDGET
from raftcache.cluster.replica.idle_times import IdleTimes
from raftcache.cluster.replica.touches import Recency, TokenBucket
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cache.machine import apply_command
from tests.support.paths import ROOT

CLIENTS = 8
TOUCH_INTERVAL_S = 0.2
TRACE = ROOT / "tests/cache/data/twitter_cluster52.xz"


class Trace(NamedTuple):
    """An access trace. Each item of ``requests`` is an index into ``keys`` and ``sizes``."""

    requests: tuple[int, ...]
    keys: list[bytes]
    sizes: tuple[int, ...]

    def costs(self) -> list[int]:
        """Return the memory that each object uses in the cache."""
        return [
            ENTRY_BYTES + len(key) + size for key, size in zip(self.keys, self.sizes, strict=True)
        ]


def _settings(budget: int, policy: str) -> Configure:
    return Configure(budget, policy, 1000, 1000, cluster_version=CLUSTER_VERSION)


def load_trace() -> Trace:
    """Load 100,000 requests from a Twitter cluster (see data/README.md)."""
    raw = lzma.decompress(TRACE.read_bytes())
    requests, objects = struct.unpack_from("<II", raw)
    numbers = struct.unpack_from(f"<{requests}I", raw, 8)
    sizes = struct.unpack_from(f"<{objects}H", raw, 8 + 4 * requests)
    return Trace(numbers, [b"%016d" % n for n in range(objects)], sizes)


def machine_hits(trace: Trace, policy: str, budget: int) -> int:
    """Replay ``trace`` on a state machine, storing each missed key, and return the number of
    hits.
    """
    machine = Machine()
    apply_command(machine, LogCommand(0, (), (_settings(budget, policy),)))

    def apply(op: Op) -> Status:
        return apply_command(machine, LogCommand(0, (), (op,)))[0].status

    hits = 0
    for number in trace.requests:
        key = trace.keys[number]
        if apply(Get(key)) is Status.OK:
            hits += 1
        else:
            apply(Set(key, bytes(trace.sizes[number])))
    return hits


class VirtualClock:
    """A manually advanced clock."""

    now_s = 0.0

    def now(self) -> float:
        return self.now_s


def served_hits(trace: Trace, policy: str, budget: int, rate: int) -> int:
    """Replay ``trace`` as a leader serves it, and return the number of hits.

    ``CLIENTS`` concurrent clients send ``rate`` requests per second in total. Reads bypass the log,
    and ``recency`` decides which accesses are recorded in it.
    """
    machine = Machine()
    clock = VirtualClock()
    apply_command(machine, LogCommand(0, (), (_settings(budget, policy),)))
    recency = Recency(clock.now, TOUCH_INTERVAL_S, TokenBucket(TOUCH_INTERVAL_S))
    hits = 0
    for start in range(0, len(trace.requests), CLIENTS):
        numbers = trace.requests[start : start + CLIENTS]
        gets = [Get(trace.keys[number]) for number in numbers]
        recency.age(machine.cache.table)
        results, _ = machine.reader.query(
            CommandBatch(gets), 0, recency if machine.uses_recency else None
        )
        missing = [n for n, result in zip(numbers, results, strict=True) if result.value is None]
        hits += len(numbers) - len(missing)
        if missing or recency.due:
            ops = tuple(Set(trace.keys[n], bytes(trace.sizes[n])) for n in missing)
            apply_command(machine, LogCommand(0, recency.take(), ops))
        clock.now_s += CLIENTS / rate
    return hits


def grouped_hits(trace: Trace, groups: Sequence[int], capacity: int) -> tuple[int, int]:
    """Replay ``trace`` on the LRU groups of one node, whose budgets follow the controller's plan.

    Args:
        groups: The group of each object.
        capacity: The bytes that the groups share.

    Returns:
        The number of hits, and the number of budget changes in the second half of the trace.
    """
    count = max(groups) + 1
    allocation = Allocation()
    machines = [Machine() for _ in range(count)]
    for machine in machines:
        apply_command(machine, LogCommand(0, (), (_settings(capacity // count, "cache-lru"),)))
    samples = [IdleTimes(machine.cache, 0.0) for machine in machines]

    def view(group: int, now: float, waiting: int) -> GroupView:
        used = machines[group].stats.bytes
        settings = machines[group].settings
        idle = samples[group].oldest_s(now), samples[group].quantiles(now)
        demand = Demand(used, 0, used + waiting, waiting, used + waiting, *idle)
        return GroupView(("n1",), demand, settings.budget_bytes, settings.budget_revision, {})

    hits = changes = 0
    written = [0] * count
    for index, number in enumerate(trace.requests):
        group = groups[number]
        key = trace.keys[number]
        now = 1 + index / 1000
        machine = machines[group]
        size = ENTRY_BYTES + len(key) + trace.sizes[number]
        if apply_command(machine, LogCommand(0, (), (Get(key),)))[0].status is Status.OK:
            hits += 1
            samples[group].on_read((key,), now)
            continue
        written[group] += size
        if written[group] * CHECKS_PER_BUDGET > machine.settings.budget_bytes:
            written[group] = 0
            before = None
            while allocation is not before:
                views = [view(each, now, size * (each == group)) for each in range(count)]
                before, allocation = (
                    allocation,
                    next_allocation(allocation, {"n1": capacity}, views),
                )
                for each, grant in zip(machines, allocation.grants, strict=True):
                    if grant.revision > each.settings.budget_revision:
                        changes += 2 * index > len(trace.requests)
                        new = {"budget_bytes": grant.budget, "budget_revision": grant.revision}
                        apply_command(each, LogCommand(0, (), (replace(each.settings, **new),)))
        apply_command(machine, LogCommand(0, (), (Set(key, bytes(trace.sizes[number])),)))
    return hits, changes


def skewed_groups(trace: Trace) -> dict[str, list[int]]:
    """Return the group of each object of ``trace``, for several ways to fill six groups."""
    objects = range(len(trace.keys))
    reads = Counter(trace.requests)
    large = sorted(trace.sizes)[len(objects) * 2 // 3]
    return {
        "six equal groups": [n % 6 for n in objects],
        "80% of the keys in one group": [0 if n % 5 else 1 + n // 5 % 5 for n in objects],
        "large values in one group": [0 if trace.sizes[n] >= large else 1 + n % 5 for n in objects],
        "popular keys in one group": [0 if reads[n] > 2 else 1 + n % 5 for n in objects],
    }


def reference_hits(trace: Trace, cache: Any, costs: list[int]) -> int:
    """Replay ``trace`` on a cachetools cache whose ``getsizeof`` is the identity, and return the
    hits.
    """
    hits = 0
    for number in trace.requests:
        if cache.get(number) is not None:
            hits += 1
        elif costs[number] <= cache.maxsize:
            cache[number] = costs[number]
    return hits
