"""Generator of random log entries with operations of every kind.

Operations and their fields are derived from the types in ``raftcache.cache.ops``, so a new
operation is generated automatically and the model must support it. Keys and values come from the
same few short lists, so that operations collide often.
"""

import enum
import random
import types
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec.structs import replace

from jepsen_like.clients.collections import (
    COMMANDS,
    MORE_COMMANDS,
    SEEDING_COMMANDS,
    TIMED_COMMANDS,
    CommandGenerator,
)
from jepsen_like.clients.keys import COLLECTIONS
from raftcache.cache.databases import PREFIXES
from raftcache.cache.engine.records import pages
from raftcache.cache.engine.sessions import SPARE_OFFSET_US
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import (
    Adopt,
    Append,
    Atomic,
    Call,
    Check,
    Clear,
    Condition,
    ConfigOverride,
    Configure,
    Decide,
    Delete,
    Detach,
    Divide,
    Effects,
    Eval,
    Evict,
    Execute,
    Expire,
    Forget,
    Get,
    Idempotent,
    Incr,
    LogCommand,
    Match,
    Move,
    Op,
    Prepare,
    ReadUnchanged,
    Restore,
    Rewrite,
    Scan,
    Set,
    SetMany,
    Simple,
    Stage,
    TakeRefreshLease,
)
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.reference.model import RULES, ReferenceModel
from tests.support.reference.sessions import KINDS as SESSION_KINDS

BYTES: Final = (b"a", b"b", b"c", b"1", b"-20", b"0.5", b"", b"long" * 30, b"\0db1:a")
KEYS: Final = ("a", "b", "c")
"""Keys of collection commands. They are also in ``BYTES``, so other operations access them."""
INTEGERS: Final = (0, 0, 1, 2, 3, 5, 10, 100, 1000, 2000, -1, 2**53, 2**63 - 1)
MAX_VALUE_BYTES: Final = 150
"""Size limit for values that grow through ``Append`` and similar operations."""
STEPS_MS: Final = (0, 0, 1, 5, 50, 500)
"""Possible intervals between the timestamps of consecutive log entries."""
SERIES_PROBABILITY: Final = 0.2
SERIES_COMMANDS: Final = 8
RETRIES_PROBABILITY: Final = 0.05
SCENARIO_PROBABILITY: Final = 0.2
"""Probability that a log entry starts a scenario of several entries, if none is in progress."""
NAMES: Final = (b"plain", b"other", b"keep:a", b"session:a", b"lock", b"locksmith")
"""Keys that are evictable, protected by a configured prefix, or protected by a built-in rule."""
_NOT_GENERATED: Final = (Scan, ReadUnchanged, Eval, Effects, Stage, Divide, Detach, Adopt)
KINDS: Final = tuple(kind for kind in get_args(Op) if kind not in _NOT_GENERATED)
"""Operation types that can appear in a Raft log entry."""

_fields = cache(msgspec.structs.fields)

_EVALUATED: Final = [each for each in COMMANDS_BY_NAME.values() if each.kind is not None]


class EntryGenerator:
    """A generator of random log entries. The caller must apply each entry to ``model``."""

    def __init__(self, rng: random.Random, model: ReferenceModel) -> None:
        self._rng = rng
        self._model = model
        self._collections = CommandGenerator(rng, lambda: f"v{rng.randrange(100)}")
        self._kind = rng.choice(COLLECTIONS)
        self._bytes: Sequence[bytes] = BYTES
        self.series_keys = [f"series-{name}" for name in KEYS]
        """Keys of the collections reserved for the command series of ``_series``."""
        self._scenario: Iterator[Sequence[Op]] = iter(())
        """The operations for each remaining log entry of the scenario in progress."""

    def command(self) -> LogCommand:
        """Generate the next log entry."""
        model = self._model
        rng = self._rng
        ops = [self._one_of(KINDS) for _ in range(rng.randint(1, 3))]
        sessions = [name for name, last in model.sessions.items() if type(last.op) is not bytes]
        if sessions and rng.random() < 0.2:
            name = rng.choice(sessions)
            ops.append(Idempotent(name, model.sessions[name].seq, model.sessions[name].op))
        for txn, transaction in model.prepared.items():  # otherwise all keys would soon be locked
            if rng.random() < 0.5:
                commit = rng.random() < 0.7
                end = Decide(txn, transaction.op.until_ms, commit)
                ops.insert(0, Forget((txn,)) if transaction.committed else end)
        touched = (rng.choice(BYTES),)
        now_ms = model.time_ms + rng.choice(STEPS_MS)
        clock_origin_ms = model.clock_origin_ms + rng.choice(
            (0, 0, 0, 50)
        )  # simulate wall-clock jumps
        min_version = rng.choice((0, 0, 0, 1, model.version + 1000))
        if rng.random() < 0.2:
            ops[:0] = self._recipe(max(model.version, min_version) + 1)
        if rng.random() < SERIES_PROBABILITY:
            ops[:0] = self._series(now_ms + clock_origin_ms)
        if rng.random() < RETRIES_PROBABILITY:
            ops += self._retries()
        if (step := next(self._scenario, None)) is not None:
            ops[:0] = step
        elif rng.random() < SCENARIO_PROBABILITY:
            self._scenario = rng.choice(
                (self._race, self._race, self._memory_pressure, self._edits)
            )()
        return LogCommand(now_ms, touched, tuple(ops), clock_origin_ms, min_version)

    def _series(self, unix_ms: int) -> Sequence[Op]:
        """Generate valid commands on dedicated collections, which thus reach complex states."""
        rng = self._rng
        kind = self._kind
        keys = self.series_keys
        existing = sum(key.encode() in self._model.entries for key in keys)
        patterns = [*SEEDING_COMMANDS[kind]] * (existing < 2)
        choices = (
            COMMANDS[kind],
            MORE_COMMANDS[kind],
            MORE_COMMANDS[kind] + TIMED_COMMANDS[kind] * 2,
        )
        patterns += [rng.choice(rng.choice(choices)) for _ in range(SERIES_COMMANDS)]
        ops: list[Op] = []
        for pattern in patterns:
            ordered = keys if rng.random() < 0.7 else rng.sample(keys, len(keys))
            name, *args = self._collections.expand(pattern, ordered, shuffle=False)
            spec = COMMANDS_BY_NAME[name.lower()]
            ops.append(operation_for(spec, [arg.encode() for arg in args], resp3=False))
        entry = self._model.entries.get(rng.choice(keys).encode())
        if entry is not None and rng.random() < 0.2:
            key = rng.choice(keys).encode()
            expires_ms = rng.choice((0, 0, unix_ms + 500))
            ops += [Restore(key, page) for page in pages([(key, entry.value, expires_ms, 0)])]
        elif rng.random() < 0.3:
            ops[-3:] = [self._prepare(ops[-3:])]
        first, second = (key.encode() for key in rng.sample(keys, 2))
        if rng.random() < 0.5:
            ops.append(Expire(first, rng.choice((0, 100, 2000, 2000, 2000))))
        if rng.random() < 0.1:
            ops.append(Move(first, second, copy=rng.random() < 0.5))
        return ops

    def _retries(self) -> Sequence[Op]:
        """Generate one session's writes, with repeated, outdated and reused sequence numbers."""
        rng = self._rng
        name = b"retried%d" % rng.getrandbits(32)
        pushes = Execute("rpush", name, (b"a",)), Execute("lpush", name, (b"b",))
        writes = rng.choice((pushes, (Incr(name), Delete(name))))
        prefix = rng.choice(SESSION_KINDS)
        model = self._model
        now_us = 1000 * (model.time_ms + model.clock_origin_ms)
        edges = [date for own in model.horizons[prefix].spans.values() for date in own[-1]]
        unusual = 2 * now_us, now_us + SPARE_OFFSET_US, rng.randint(0, now_us), model.started_us
        base = rng.choice((now_us, rng.choice((*unusual, *edges)))) if prefix else 1
        prefix += rng.choice((b"", b"user 1 "))
        return [
            Idempotent(prefix + name, min(base, 2**62) + rng.randint(0, 1), op)
            for op in rng.choices(writes, (3, 1), k=4)
        ]

    def _prepare(self, ops: Sequence[Any]) -> Prepare:
        """Wrap ``ops`` in a ``Prepare``, which a later log entry commits or aborts."""
        until_ms = self._model.time_ms + 2000
        part = Atomic(tuple(ops), independent=True)
        txn = b"txn%d" % self._rng.getrandbits(32)
        fence = self._model.fence
        stamps = self._rng.choice((None, None, (2**62, 2**62), (fence, 2**62)))
        return Prepare(txn, ((0, until_ms),), until_ms, part, stamps=stamps)

    def _race(self) -> Iterator[Sequence[Op]]:
        """Yield entries in which a key changes between evaluation and applying the effects."""
        rng = self._rng
        key, other = (b"race%d" % rng.getrandbits(32) for _ in range(2))
        store = Set(key, b"1", rng.choice((0, 0, 50)))
        delete = Delete(key)
        if rng.random() < 0.7:
            yield (store,)
        changes: Sequence[Sequence[Op]]
        changes = [delete], [store], [delete, store], [store, delete], [Expire(key, 500)], []
        argv = rng.choice(
            (
                (b"strlen", key),
                (b"setrange", key, b"1", b"2"),
                (b"bitop", b"NOT", other, key),
                (b"bitop", b"NOT", key, other),
            )
        )
        command = operation_for(COMMANDS_BY_NAME[argv[0].decode()], argv[1:])
        yield *rng.choice(changes), self._prepare([command]) if rng.random() < 0.6 else command

    def _edits(self) -> Iterator[Sequence[Op]]:
        """Yield entries with overlapping overwrites of a string, mixed with other operations.

        The string is so long that the log contains the overwrites instead of the new value.
        """
        rng = self._rng
        key, other = (b"edited%d" % rng.getrandbits(32) for _ in range(2))

        def edit() -> Execute:
            offset = b"%d" % rng.choice((0, 1, 2, 398))
            return Execute(
                "setrange", rng.choice((key, key, key, other)), (offset, rng.randbytes(3))
            )

        yield (Set(key, rng.randbytes(400), rng.choice((0, 2000))),)
        for _ in range(2):
            uses: list[Simple] = [Get(key), Get(key, is_access=False), Expire(key, 2000)]
            uses.append(Move(key, other, copy=rng.random() < 0.7))
            ops = (edit(), edit(), *rng.sample(uses, rng.randrange(3)), edit())
            undone = Atomic((edit(), Check(key, Condition(Match.ABSENT))))
            yield edit(), undone, self._prepare(ops) if rng.random() < 0.2 else Atomic(ops)

    def _memory_pressure(self) -> Iterator[Sequence[Op]]:
        """Yield entries that lower the budget, fill it, restore it, and retry some writes."""
        rng = self._rng
        model = self._model
        before = model.settings
        policy = rng.choice((before.policy, "noeviction", rng.choice(RULES)))
        settings = replace(before, policy=policy, no_evict_prefixes=(b"keep:",))
        near = rng.choice(((), (b"",), (b"plain", b"keep", b"session")))
        settings = replace(settings, near_cache_prefixes=near, lease_reads=rng.random() < 0.2)
        yield (settings,)
        needed = rng.choice((model.used, model.protected_bytes))
        settings = replace(settings, idempotency_key_ttl_ms=rng.choice((0, 1, 50)))
        yield (replace(settings, budget_bytes=needed + rng.choice((250, 500))),)
        writes: list[Op] = []
        for _ in range(10):
            key, other = (rng.choice(PREFIXES[:3]) + rng.choice(NAMES) for _ in range(2))
            value = bytes(rng.choice((1, 60, 120)))
            op: Any = rng.choice(
                (
                    *[Set(key, value, rng.choice((0, 0, 1000)))] * 3,
                    Append(key, value, MAX_VALUE_BYTES),
                    Incr(key),
                    Rewrite(key, None, value, MAX_VALUE_BYTES),
                    Expire(key, rng.choice((0, 1000))),
                    Move(key, other, copy=rng.random() < 0.5),
                    SetMany(((key, value), (other, value))),
                    Atomic((Set(key, value), Delete(other))),
                    Execute("rpush", key, (value,)),
                )
            )
            idempotent = Idempotent(b"writer%d" % rng.getrandbits(32), 1, op)
            writes.append(rng.choice((op, idempotent, idempotent)))
        yield writes[:5]
        victims = [*model.condemned, rng.choice(NAMES)]
        eviction = Evict((*victims[1:],), model.version, (victims[0],))
        yield *writes[5:], self._prepare([Set(rng.choice(NAMES), bytes(120))]), eviction
        yield replace(settings, budget_bytes=before.budget_bytes), *writes[-3:]

    def _recipe(self, token: int) -> Sequence[Op]:
        """Generate a typical sequence, such as a lock's, which random operations rarely produce.

        ``token`` is the group's next version, which becomes the token of the lock or lease.
        """
        rng = self._rng
        key = b"recipe%d" % token
        held = Condition(Match.FENCING_TOKEN, (token,))
        leased = Condition(Match.REFRESH_LEASE, (token,))
        overwrite = Set(key, b"1", 5, condition=rng.choice((None, held, Condition(Match.EXISTS))))
        events = rng.choices((Delete(key), Expire(key, 500), Expire(key, 5), overwrite), k=2)
        if rng.random() < 0.6:
            self._bytes = (key, key, b"1")
            events[0] = self._value(Simple)
            self._bytes = BYTES
        guarded = Atomic((Check(key, held), Incr(b"1")))
        lock = Set(key, b"1", 500), *events, guarded, Delete(key, held), guarded
        rate_limit = Incr(key, ttl_ms=5), Incr(key, ttl_ms=500)
        refresh = TakeRefreshLease(key, 0, 500), events[0], Set(key, b"1", 5, condition=leased)
        offset = b"%d" % rng.randrange(12)
        edit = Execute(rng.choice(("setrange", "setbit")), key, (offset, b"1"))
        overflow = b"OVERFLOW", rng.choice((b"WRAP", b"SAT", b"FAIL"))
        field = rng.choice((b"u3", b"i5", b"i64")), rng.choice((offset, b"#" + offset))
        change = rng.choice((b"SET", b"INCRBY")), *field, b"%d" % rng.randint(-20, 20)
        bitfield = Execute("bitfield", key, (*overflow, *change, b"GET", *field))
        edits = (Atomic((Set(key, b"abcdef", 5), edit, bitfield, Get(key))),)
        recipes: tuple[Sequence[Op], ...] = lock, rate_limit, refresh, refresh, edits
        return rng.choice(recipes)

    def _one_of(self, kinds: Any) -> Any:
        kind = self._rng.choice(kinds)
        if (
            kind in (Clear, Configure, ConfigOverride) and self._rng.random() < 0.8
        ):  # disruptive, so rarer
            kind = self._rng.choice(kinds)
        return self._value(kind)

    def _value(self, kind: Any) -> Any:
        rng = self._rng
        model = self._model
        if isinstance(kind, types.UnionType):
            return self._one_of([each for each in get_args(kind) if each not in _NOT_GENERATED])
        if get_origin(kind) is tuple:
            inner = get_args(kind)
            if inner[-1] is Ellipsis:
                inner = inner[:1] * rng.randint(1, 3)
            return tuple(self._value(each) for each in inner)
        if isinstance(kind, type) and issubclass(kind, enum.Enum):
            return rng.choice([*kind])
        if isinstance(kind, type) and issubclass(kind, Call):
            return self._call(kind)
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            return kind(*map(self._field, _fields(kind)))
        now = model.clock_origin_ms + model.time_ms
        values: dict[Any, Any] = {
            bytes: self._bytes,
            str: RULES,
            bool: (False, True),
            int: (
                *(*INTEGERS, model.version, model.version - 1, now + 20, now + 200),
                *(~model.version, ~(model.version - 2)),  # markers for watched missing keys
            ),
            type(None): (None,),
        }
        return rng.choice(values[kind])

    def _call(self, kind: type[Call]) -> Call:
        """Generate a Redis command with valid or arbitrary arguments."""
        rng = self._rng
        if rng.random() < 0.7:
            argv = self._collections.command(rng.choice(COLLECTIONS), KEYS)
            # ``RENAME`` and similar commands have dedicated operations
            if getattr(COMMANDS_BY_NAME.get(argv[0].lower()), "kind", None) is not None:
                return operation_for(
                    COMMANDS_BY_NAME[argv[0].lower()], [arg.encode() for arg in argv[1:]]
                )
        spec = rng.choice(_EVALUATED)
        if kind is Execute and rng.random() < 0.5:
            spec = rng.choice([each for each in _EVALUATED if each.kind is bytes])
        count = abs(spec.arity) - 1 + (rng.randint(0, 2) if spec.arity < 0 else 0)
        args = tuple(rng.choice(BYTES) for _ in range(count))
        try:
            return operation_for(spec, args, resp3=rng.random() < 0.5, seed=rng.getrandbits(32))
        except RedisError, LookupError:
            return kind(spec.name, args[0], args)

    def _field(self, field: Any) -> Any:
        """Generate a value for a struct field, favoring its default."""
        if field.name == "max_bytes":
            return (
                MAX_VALUE_BYTES  # servers always set this, so that a value cannot fill the memory
            )
        if field.name == "txn":
            return b"%d" % self._rng.randrange(50)
        if field.name == "cluster_version":
            return CLUSTER_VERSION  # the model implements only the current cluster version
        if field.name == "shares":
            return ()  # the model has no conditional epochs
        if field.name == "evaluated":
            return None
        if field.name == "until_ms":
            return self._model.time_ms + self._rng.choice((-1, 0, 5, 500, 10_000, 10**9))
        has_default = field.default is not msgspec.NODEFAULT
        if has_default and self._rng.random() < 0.6:
            return field.default
        value = self._value(field.type)
        if field.name == "session" and type(value) is tuple:
            return *value[:2], self._rng.choice((b"a", b"b")) * 16
        return value
