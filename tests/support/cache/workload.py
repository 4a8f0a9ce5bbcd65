"""Generator of log entries for the fuzzers that need no model."""

from random import Random
from typing import Any

from raftcache.cache import Machine, ops
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.sessions import CLIENT_PREFIX
from raftcache.cache.keyspace.eviction import RULES
from tests.support.cache.overlay import call

CLOCK_ORIGIN_MS = 10**6
TTLS_MS = (0, 0, 5, 5, 30)


class Workload:
    """Random log entries on a few keys, which refer to the current state of ``machine``."""

    def __init__(self, rng: Random, machine: Machine) -> None:
        self._rng = rng
        self._machine = machine
        self.keys = [b"k%d" % number for number in rng.sample(range(99), rng.choice((2, 6, 30)))]
        self._sent: list[ops.Idempotent] = []

    def entry(self, *operations: Any) -> ops.LogCommand:
        """Return an entry with ``operations``, or with random ones."""
        rng = self._rng
        now_ms = self._machine.time_ms + rng.choice((0, 0, 1, 5))
        operations = operations or tuple(self._operation() for _ in range(rng.randint(1, 4)))
        return ops.LogCommand(now_ms, (rng.choice(self.keys),), operations, CLOCK_ORIGIN_MS)

    def fill(self) -> ops.LogCommand:
        return self.entry(*(ops.Set(key, b"0", self._rng.choice(TTLS_MS)) for key in self.keys))

    def settings(self, *, evicts: bool) -> ops.LogCommand:
        rng = self._rng
        budget = len(self.keys) * rng.choice((60, 120, 300)) if evicts else 0
        near = rng.choice(((), (), (b"k",), (*self.keys[::2],)))
        policy = rng.choice([*RULES])
        max_keys = rng.choice((1, 100))
        return self.entry(ops.Configure(budget, policy, 50, max_keys, near_cache_prefixes=near))

    def _operation(self) -> Any:
        rng = self._rng
        machine = self._machine
        match rng.randrange(12):
            case 0:
                key = rng.choice(self.keys)
                return ops.TakeRefreshLease(key, machine.reader.read(key).version, 50)
            case 1:
                session = CLIENT_PREFIX + b"%d" % rng.randrange(4)
                now_us = 1000 * (CLOCK_ORIGIN_MS + machine.time_ms) + len(self._sent)
                self._sent.append(ops.Idempotent(session, now_us, self._write()))
                return self._sent[-1]
            case 2 if retries := [op for op in self._sent if {*all_keys(op)} <= {*self.keys}]:
                return rng.choice(retries)
            case 3:
                return self._atomic()
            case 4 | 5 | 6 if machine.participant.locks:
                txn = rng.choice([*machine.participant.locks.values()])
                return ops.Decide(txn, 0, commit=rng.random() < 0.7)
            case 4:
                until_ms = machine.time_ms + 100
                return ops.Prepare(rng.randbytes(8), ((0, until_ms),), until_ms, self._atomic())
            case 7 if victims := [*dict(machine.cache.table.condemned(4))]:
                return ops.Evict((*victims[1:],), machine.cache.table.version, (victims[0],))
        return self._write()

    def _atomic(self) -> ops.Atomic:
        parts = tuple(self._write() for _ in range(self._rng.randint(1, 3)))
        return ops.Atomic(parts, independent=self._rng.random() < 0.5)

    def _write(self) -> Any:
        rng = self._rng
        cache = self._machine.cache
        key = rng.choice(self.keys)
        other = rng.choice(self.keys)
        ttl_ms = rng.choice(TTLS_MS)
        value = b"%d" % rng.randrange(10) * rng.choice((1, 1, 40))
        token = cache.refresh_leases.token(key, cache.time_ms) or 1
        writes = (
            ops.Set(key, value, ttl_ms),
            ops.Set(key, value, condition=ops.Condition(ops.Match.REFRESH_LEASE, (token,))),
            ops.SetMany(((key, value), (other, value))),
            ops.Incr(key, ttl_ms=ttl_ms),
            ops.Append(key, value, 100),
            ops.Expire(key, ttl_ms),
            ops.Expire(key, 0, at_ms=CLOCK_ORIGIN_MS + cache.time_ms + ttl_ms),
            ops.Delete(key),
            ops.Move(key, other, copy=rng.random() < 0.5),
            call("hset", key, other, value),
            call("rpush", key, value),
        )
        return rng.choice(writes)
