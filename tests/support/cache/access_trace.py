"""A real access trace, and how many of its requests a cache answers."""

from __future__ import annotations

import lzma
import struct
from typing import Any, NamedTuple

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.keyspace.store import ENTRY_BYTES
from raftcache.cache.ops import Configure, Get, LogCommand, Op, Set, Status
from raftcache.cluster.replica.touches import Recency, TokenBucket
from tests.support.paths import ROOT

CLIENTS = 8
TOUCH_INTERVAL_S = 0.2
TRACE = ROOT / "tests/cache/data/twitter_cluster52.xz"


class Trace(NamedTuple):
    """``requests``: positions in ``keys`` and ``sizes``."""

    requests: tuple[int, ...]
    keys: list[bytes]
    sizes: tuple[int, ...]

    def costs(self) -> list[int]:
        """What each object costs in the cache."""
        return [
            ENTRY_BYTES + len(key) + size for key, size in zip(self.keys, self.sizes, strict=True)
        ]


def load_trace() -> Trace:
    """100,000 requests of a Twitter cluster, see data/README.md."""
    raw = lzma.decompress(TRACE.read_bytes())
    requests, objects = struct.unpack_from("<II", raw)
    numbers = struct.unpack_from(f"<{requests}I", raw, 8)
    sizes = struct.unpack_from(f"<{objects}H", raw, 8 + 4 * requests)
    return Trace(numbers, [b"%016d" % n for n in range(objects)], sizes)


def machine_hits(trace: Trace, policy: str, budget: int) -> int:
    """Requests that the machine answers; what is missing is stored."""
    machine = Machine()
    machine.apply(LogCommand(0, (), (Configure(budget, policy, 1000, 1000),)))

    def ask(op: Op) -> Status:
        return machine.apply(LogCommand(0, (), (op,)))[0].status

    hits = 0
    for number in trace.requests:
        key = trace.keys[number]
        if ask(Get(key)) is Status.OK:
            hits += 1
        else:
            ask(Set(key, bytes(trace.sizes[number])))
    return hits


class Virtual:
    """A clock."""

    now_s = 0.0

    def now(self) -> float:
        return self.now_s


def served_hits(trace: Trace, policy: str, budget: int, rate: int) -> int:
    """The same through a leader that is asked ``rate`` times a second, by ``CLIENTS`` at once:
    reads are answered outside the log, and noted in it as ``recency`` has it."""
    machine, clock = Machine(), Virtual()
    machine.apply(LogCommand(0, (), (Configure(budget, policy, 1000, 1000),)))
    recency = Recency(clock.now, TOUCH_INTERVAL_S, TokenBucket(TOUCH_INTERVAL_S))
    hits = 0
    for start in range(0, len(trace.requests), CLIENTS):
        numbers = trace.requests[start : start + CLIENTS]
        gets = [Get(trace.keys[number]) for number in numbers]
        recency.age(machine.cache.table)
        results, _ = machine.query(CommandBatch(gets), 0, recency if machine.uses_recency else None)
        missing = [n for n, result in zip(numbers, results, strict=True) if result.value is None]
        hits += len(numbers) - len(missing)
        if missing or recency.due:
            ops = tuple(Set(trace.keys[n], bytes(trace.sizes[n])) for n in missing)
            machine.apply(LogCommand(0, recency.take(), ops))
        clock.now_s += CLIENTS / rate
    return hits


def reference_hits(trace: Trace, cache: Any, costs: list[int]) -> int:
    """The same with a cache of cachetools' kind, made with ``getsizeof`` the identity."""
    hits = 0
    for number in trace.requests:
        if cache.get(number) is not None:
            hits += 1
        elif costs[number] <= cache.maxsize:
            cache[number] = costs[number]
    return hits
