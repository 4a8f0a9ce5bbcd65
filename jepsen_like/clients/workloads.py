"""Workload definitions and random request generation."""

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from jepsen_like.checkers.collections import is_read_only
from jepsen_like.clients import collections
from jepsen_like.clients.keys import COLLECTIONS, Key, KeyKind, KeyPool, in_one_group, member
from jepsen_like.clients.target import Target

TYPES: Final = {f"type-{kind.name.lower().replace('_', '-')}": (kind,) for kind in COLLECTIONS}
"""Collection workloads, from ``type-hash`` to ``type-stream``."""
PYTHON_WORKLOAD: Final = "client"
"""The workload that adds workers with raftcache's Python client and its near cache."""
PYTHON: Final = "python"
"""Protocol and capability name for the workers that use raftcache's Python client."""
WORKLOADS: Final[dict[str, tuple[KeyKind, ...]]] = {
    "register": (KeyKind.REGISTER,),
    "counter": (KeyKind.COUNTER,),
    "set": (KeyKind.ELEMENT,),
    "txn": (KeyKind.TRANSACTION,),
    "expiry": (KeyKind.EXPIRING,),
    "eviction": (KeyKind.EVICTABLE,),
    "no-evict": (KeyKind.PROTECTED,),
    "batch": (KeyKind.BATCH_REGISTER, KeyKind.BATCH_COUNTER),
    **TYPES,
    PYTHON_WORKLOAD: (KeyKind.NEAR,),
}
"""The kinds of keys that each workload uses, by its name in ``--workloads``."""
READS: Final = ("stale",)
"""Workloads without keys of their own, which change the consistency of other workloads' reads."""
NEEDS_MEMORY_PRESSURE: Final = ("eviction", "no-evict")
NAMES: Final = (*WORKLOADS, *READS)

REQUIRED_OPERATIONS: Final = {
    "register": ("get", "set"),
    "counter": ("get", "incr"),
    "set": ("get", "set"),
    "txn": ("txn",),
    "expiry": ("get", "ttl"),
    "eviction": ("get", "set"),
    "no-evict": ("get", "set", "no-evict"),
    "batch": ("get", "set", "incr", "del", "batch"),
    **dict.fromkeys(TYPES, ("commands",)),
    PYTHON_WORKLOAD: ("get", "set", PYTHON),
    "stale": ("stale",),
}
"""A workload omits any other operations that the system does not support."""

SHARES: Final = {
    KeyKind.REGISTER: 28,
    KeyKind.COUNTER: 12,
    KeyKind.ELEMENT: 14,
    KeyKind.TRANSACTION: 14,
    KeyKind.EXPIRING: 16,
    KeyKind.EVICTABLE: 8,
    KeyKind.PROTECTED: 3,
    KeyKind.BATCH_REGISTER: 5,
    KeyKind.BATCH_COUNTER: 3,
    **dict.fromkeys(COLLECTIONS, 16),
    KeyKind.STREAM: 32,
    KeyKind.NEAR: 5,
}
"""Relative probability with which a request accesses each kind of key."""
NEAR_SHARE: Final = 0.5
"""Fraction of a Python client worker's requests that read a key in ``near_cache_prefixes``."""
TTLS_MS: Final = (50, 100, 300, 1000, 3000)
COUNTER_DELTAS: Final = (1, 1, 1, 5, -2)
BATCH_SHARE: Final = 0.7
"""Fraction of the ``batch`` workload's requests that are batches."""
MAX_BATCH_SIZE: Final = 6
PIPELINE_KEYS: Final = 20
BUSY_THRESHOLD: Final = 6
"""Operations in flight at which batches avoid a key. Each may double the time to check it."""
EXPENSIVE_KINDS: Final = (KeyKind.TRANSACTION, KeyKind.EVICTABLE, *COLLECTIONS)
"""Kinds of keys whose histories take the longest to check for linearizability."""
MAX_PENDING_EXPENSIVE: Final = 12
"""Limits the operations in flight per key. With 70, some histories took over a minute to check."""
MAX_PENDING_CROSS_GROUP: Final = 4
"""Cross-group transactions on the same keys run serially, and take about 200 ms under faults."""
FINAL_SHARE: Final = 0.4
"""Maximum fraction of requests that read or delete retired keys."""


@dataclass(frozen=True, slots=True)
class WorkloadRequest:
    """One operation for a worker to execute. ``op`` is one of ``target.OPERATIONS``."""

    key: Key
    op: str
    args: tuple[Any, ...]

    @property
    def is_read_only(self) -> bool:
        """Whether the request is read-only, and therefore always safe to retry."""
        if self.op == "txn":
            return all(micro_op[0] == "get" for micro_op in self.args)
        if self.op == "commands":
            return is_read_only(self.args)
        return self.op in ("get", "stale")

    @property
    def recorded_op(self) -> str:
        return "set" if self.op == "ttl" else self.op


@dataclass(frozen=True, slots=True)
class WorkloadBatch:
    """Several operations to send in one message."""

    parts: tuple[WorkloadRequest, ...]


def supported_workloads(target: Target) -> tuple[str, ...]:
    return tuple(
        name for name in NAMES if all(op in target.operations for op in REQUIRED_OPERATIONS[name])
    )


def kinds_of(names: Iterable[str]) -> frozenset[KeyKind]:
    return frozenset(kind for name in names for kind in WORKLOADS.get(name, ()))


class Workload:
    """Request generator of one worker. Values include its ``number``, which keeps them unique."""

    def __init__(
        self,
        number: int,
        rng: random.Random,
        keys: KeyPool,
        target: Target,
        protocol: str,
        names: Iterable[str],
        shares: Mapping[KeyKind, int] = SHARES,
    ) -> None:
        self._number = number
        self._rng = rng
        self._keys = keys
        self._value_count = 0
        self._target = target
        self._protocol = protocol
        self._staleness = target.staleness_ms.get(protocol, ())
        # memcached TTLs are whole seconds, and its counters cannot be negative.
        self._ttls_ms = [x for x in TTLS_MS if protocol != "memcached" or x % 1000 == 0]
        self._deltas = [x for x in COUNTER_DELTAS if protocol != "memcached" or x > 0]
        names = tuple(names)
        supports = self._supports
        self._stale = "stale" in names and supports("stale")
        self._collections = collections.CommandGenerator(rng, self._next_value)
        self._unsupported_kinds = [
            kind
            for name in ("txn", *TYPES)
            for kind in WORKLOADS[name]
            if not supports(*REQUIRED_OPERATIONS[name])
        ]
        self._kinds = [
            kind
            for kind in KeyKind
            if kind in kinds_of(names)
            and kind not in self._unsupported_kinds
            and (supports("batch") or kind not in WORKLOADS["batch"])
        ]
        self._weights = list(accumulate(shares[kind] for kind in self._kinds))

    @property
    def is_empty(self) -> bool:
        """Whether the worker's protocol supports none of the workloads."""
        return not self._kinds

    def _supports(self, op: str) -> bool:
        return op in self._target.operations and self._target.supports(self._protocol, op)

    def next(self, now_s: float) -> WorkloadRequest | WorkloadBatch | None:
        """Return the next request, or None if there is currently nothing to do."""
        keys = self._keys
        if keys.ending or self._rng.random() < FINAL_SHARE:
            final_key = keys.next_final(self._unsupported_kinds)
            if final_key is not None:
                return self._final_request(final_key)
        if keys.ending or self.is_empty:
            return None
        if (
            self._protocol == PYTHON
            and KeyKind.NEAR in keys.in_use
            and self._rng.random() < NEAR_SHARE
        ):
            return WorkloadRequest(self._rng.choice(keys.in_use[KeyKind.NEAR]), "get", ())
        (kind,) = self._rng.choices(self._kinds, cum_weights=self._weights)
        in_use = keys.in_use[kind]
        if kind is KeyKind.ELEMENT:
            return self._element(in_use, now_s)
        if kind in WORKLOADS["batch"]:
            key = self._choose_idle_key(in_use)
            return self._batch(key) if self._rng.random() < BATCH_SHARE else self._single(key)
        # Skew the key distribution, because bugs appear when operations are concurrent.
        key = in_use[min(self._rng.randrange(len(in_use)), self._rng.randrange(len(in_use)))]
        if kind in EXPENSIVE_KINDS and key.pending >= _max_pending(key):
            available = [x for x in in_use if x.pending < _max_pending(x)]
            return self._single(self._choose_idle_key(available)) if available else None
        return self._single(key)

    def _choose_idle_key(self, in_use: list[Key]) -> Key:
        """Choose a random key, preferring keys with few operations in flight."""
        return self._rng.choice([x for x in in_use if x.pending < BUSY_THRESHOLD] or in_use)

    def _single(self, key: Key) -> WorkloadRequest:
        if key.kind in COLLECTIONS:
            return WorkloadRequest(key, "commands", self._collections.commands(key))
        roll = self._rng.random()
        match key.kind:
            case KeyKind.COUNTER | KeyKind.BATCH_COUNTER:
                return self._read(key) if roll < 0.3 else self._incr(key)
            case KeyKind.TRANSACTION:
                return self._transaction(key)
            case KeyKind.EXPIRING:
                return self._expiring(key, roll)
        return self._register(key, roll)

    def _register(self, key: Key, roll: float) -> WorkloadRequest:
        if roll < 0.45:
            return self._read(key)
        if roll < 0.52 and self._supports("del"):
            return WorkloadRequest(key, "del", ())
        if roll < 0.75 and self._supports("cas"):
            return WorkloadRequest(key, "cas", (key.value, self._next_value()))
        return WorkloadRequest(key, "set", (self._next_value(),))

    def _batch(self, key: Key) -> WorkloadBatch:
        """Generate a batch that starts with ``key`` and often repeats keys, to test the order."""
        rng = self._rng
        parts = [self._part(key)]
        for _ in range(rng.randrange(MAX_BATCH_SIZE)):
            if rng.random() < 0.5:
                key = self._choose_idle_key(self._keys.in_use[rng.choice(WORKLOADS["batch"])])
            parts.append(self._part(key))
        return WorkloadBatch(tuple(parts))

    def pipeline(self) -> WorkloadBatch:
        """Generate a long batch, with few enough operations per key that it can be checked."""
        keys = [key for kind in WORKLOADS["batch"] for key in self._keys.in_use[kind]]
        keys = [key for key in keys if key.pending < BUSY_THRESHOLD and not key.exhausted]
        keys = self._rng.sample(keys, min(len(keys), PIPELINE_KEYS)) * 3
        return WorkloadBatch((*map(self._part, self._rng.sample(keys, len(keys))),))

    def _part(self, key: Key) -> WorkloadRequest:
        roll = self._rng.random()
        if roll < 0.45:
            return WorkloadRequest(key, "get", ())
        if key.kind is KeyKind.BATCH_COUNTER:
            return self._incr(key)
        if roll < 0.55:
            return WorkloadRequest(key, "del", ())
        return WorkloadRequest(key, "set", (self._next_value(),))

    def _expiring(self, key: Key, roll: float) -> WorkloadRequest:
        """Generate mostly reads, because an overwritten value does not test expiration."""
        if roll < 0.2:
            return WorkloadRequest(
                key, "ttl", (self._next_value(), self._rng.choice(self._ttls_ms))
            )
        if roll < 0.94:
            return self._read(key)
        if roll < 0.97 and self._supports("del"):
            return WorkloadRequest(key, "del", ())
        return WorkloadRequest(key, "set", (self._next_value(),))

    def _incr(self, key: Key) -> WorkloadRequest:
        return WorkloadRequest(key, "incr", (self._rng.choice(self._deltas),))

    def _read(self, key: Key) -> WorkloadRequest:
        roll = self._rng.random()
        if self._stale and roll < 0.3:
            return WorkloadRequest(key, "stale", (self._rng.choice(self._staleness),))
        return WorkloadRequest(key, "get", ())

    def _element(self, in_use: list[Key], now_s: float) -> WorkloadRequest | None:
        writes = not in_use or self._rng.random() < 0.4
        if writes and self._keys.can_create(KeyKind.ELEMENT, now_s):
            key = self._keys.new(KeyKind.ELEMENT, now_s)
            in_use.append(key)
            return WorkloadRequest(key, "set", (self._next_value(),))
        if in_use:
            return self._read(self._rng.choice(in_use))
        final_key = self._keys.next_final(self._unsupported_kinds)
        return None if final_key is None else self._final_request(final_key)

    def _transaction(self, tag: Key) -> WorkloadRequest:
        """Generate a transaction of one to four operations on ``members(tag)``."""
        rng = self._rng
        roll = rng.random()
        if roll < 0.25:
            return on_all_keys(tag, "get")
        if roll < 0.4:
            return WorkloadRequest(tag, "txn", (("get", member(tag, rng.choice("abrn"))),))
        micro_ops: list[tuple[Any, ...]] = []
        for _ in range(rng.randint(1, 4)):
            match rng.randrange(5):
                case 0 | 1 if self._supports("append"):
                    name = member(tag, rng.choice("ab"))
                    micro_ops.append(("append", name, self._next_value() + " "))
                case 0 | 1 | 2:
                    micro_ops.append(("set", member(tag, "r"), self._next_value()))
                case 3:
                    micro_ops.append(("incr", member(tag, "n"), rng.choice((1, 3))))
                case _:
                    micro_ops.append(("get", member(tag, rng.choice("abrn"))))
        return WorkloadRequest(tag, "txn", tuple(micro_ops))

    def _final_request(self, key: Key) -> WorkloadRequest:
        if key.final_ops_left:
            return full_read(key)
        if key.kind in COLLECTIONS:
            return WorkloadRequest(key, "commands", collections.delete_all(key))
        if key.kind is KeyKind.TRANSACTION:
            return on_all_keys(key, "del")
        return WorkloadRequest(key, "del" if self._supports("del") else "get", ())

    def _next_value(self) -> str:
        self._value_count += 1
        return f"{self._number}.{self._value_count}"


def _max_pending(key: Key) -> int:
    cross_group = key.kind is KeyKind.TRANSACTION and not in_one_group(key)
    return (
        MAX_PENDING_CROSS_GROUP if cross_group or key.kind in COLLECTIONS else MAX_PENDING_EXPENSIVE
    )


def full_read(key: Key) -> WorkloadRequest:
    """Return a request that reads all ``members`` of ``key`` in full."""
    if key.kind in COLLECTIONS:
        return WorkloadRequest(key, "commands", collections.read_all(key))
    return (
        on_all_keys(key, "get")
        if key.kind is KeyKind.TRANSACTION
        else WorkloadRequest(key, "get", ())
    )


def on_all_keys(tag: Key, op: str) -> WorkloadRequest:
    """Return a transaction that applies ``op`` (``get`` or ``del``) to ``members(tag)``."""
    return WorkloadRequest(tag, "txn", tuple((op, member(tag, x)) for x in "abrn"))
