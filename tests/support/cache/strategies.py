"""Hypothesis strategies for operations and logs, both valid and arbitrary ("wild")."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.engine import state_machine
from raftcache.cache.keyspace import store
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.store import PURGES_PER_BATCH
from raftcache.cache.keyspace.table import Entry, rows
from raftcache.cache.ops import (
    Append,
    Atomic,
    Check,
    Clear,
    Condition,
    ConfigOverride,
    Configure,
    Count,
    Delete,
    DeleteMany,
    Execute,
    Expire,
    Get,
    Idempotent,
    Incr,
    Inspect,
    LogCommand,
    Match,
    Move,
    Set,
    SetMany,
    TakeRefreshLease,
)
from raftcache.compat.redis.commands import COMMANDS_BY_NAME
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cache.machine import apply_command

Strategy = st.SearchStrategy[Any]

keys = st.sampled_from(
    [
        b"",
        b"a",
        b"b",
        b"c",
        b"\x00\xff",
        b"\x00db1:a",
        b"key:%010d" % 7,
        b"d" * 40,
        b"lock:a",
        b"\x00db1:unacked",
    ]
)
values = st.one_of(
    st.sampled_from([b"", b"0", b"-1", b"007", b"9223372036854775807"]),
    st.integers(0, 700).map(lambda size: b"v" * size),
)
ALLKEYS = sorted(name for name in RULES if name.startswith("allkeys-"))
policies = st.sampled_from(sorted(RULES))
no_evict_prefixes = st.sampled_from([(), (b"a",), (b"b", b"key:")])
conditions = st.one_of(
    st.none(),
    st.builds(Condition, st.sampled_from(Match), st.lists(st.integers(0, 12)).map(tuple), values),
)
ttls = st.one_of(st.just(0), st.integers(1, 50))
dates = st.integers(1, 80)

gets = st.builds(Get, keys, st.booleans())
sets = st.one_of(
    st.builds(Set, keys, values),
    st.builds(Set, keys, values, ttls, st.integers(0, 3), conditions),
    st.builds(Set, keys, values, keep_ttl=st.just(True)),
    st.builds(Set, keys, values, condition=conditions, get=st.just(True)),
    st.builds(Set, keys, values, condition=conditions, get=st.booleans(), at_ms=dates),
)
deletes = st.builds(Delete, keys, conditions, st.booleans())
bounds = st.none() | st.integers(-3, 3)
incrs = st.builds(Incr, keys, st.integers(-3, 2**62), conditions, ttls, bounds)
expires = st.one_of(
    st.builds(Expire, keys, ttls, conditions, st.booleans()),
    st.builds(Expire, keys, st.just(0), conditions, st.booleans(), dates),
)
appends = st.builds(Append, keys, values, st.sampled_from([20, 1000]))


def _decimal(numbers: st.SearchStrategy[int]) -> st.SearchStrategy[bytes]:
    return numbers.map(lambda number: b"%d" % number)


ranges = st.builds(
    Execute, st.just("setrange"), keys, st.tuples(_decimal(st.integers(-1, 9)), values)
)
increments = st.sampled_from([b"0.1", b"-1", b"1e40", b"x", b"inf"])
floats = st.builds(Execute, st.just("incrbyfloat"), keys, st.tuples(increments))
subcommands = st.tuples(
    st.just(b"OVERFLOW"),
    st.sampled_from([b"WRAP", b"SAT", b"FAIL"]),
    st.sampled_from([b"SET", b"INCRBY"]),
    st.sampled_from([b"u1", b"i5", b"u63", b"i64"]),
    _decimal(st.integers(0, 70)),
    _decimal(st.one_of(st.integers(-3, 300), st.sampled_from([-(2**63), 2**63 - 1]))),
)
bit_fields = st.builds(
    Execute, st.just("bitfield"), keys, st.lists(subcommands, max_size=4).map(lambda x: sum(x, ()))
)
options = st.sampled_from([b"IFNE", b"BYINT", b"PX", b"PXAT", b"ENX", b"SATURATE"])
command_names = st.sampled_from([name for name, x in COMMANDS_BY_NAME.items() if x.kind])
executes = st.builds(
    Execute,
    command_names,
    keys,
    st.lists(st.one_of(values, options), max_size=4).map(tuple),
)
moves = st.builds(Move, keys, keys, st.booleans(), st.booleans())
pairs = st.lists(st.tuples(keys, values), min_size=1, max_size=3).map(tuple)
many = st.builds(SetMany, pairs, st.booleans()) | st.builds(
    DeleteMany, st.lists(keys, min_size=1, max_size=3).map(tuple)
)
strings = st.one_of(appends, moves, many)
simple = st.one_of(gets, sets, deletes, incrs, expires, strings, st.builds(Clear), st.builds(Count))
writes = st.one_of(sets, deletes, incrs, expires)
inspects = st.builds(Inspect, keys)
checks = st.builds(Check, keys, conditions.filter(bool))
parts = st.one_of(
    gets, inspects, checks, writes, writes, strings, ranges, floats, bit_fields, executes
)
watch_tokens = st.sampled_from([0, 0, 1, 2, 3, -1, -2, -4])
watched = st.lists(st.tuples(keys, watch_tokens), max_size=1).map(tuple)
reply_limits = st.sampled_from((0, 0, 1, 8, 1000))
atomics = st.builds(
    Atomic, st.lists(parts, max_size=5).map(tuple), st.booleans(), watched, reply_limits
)
only_if = st.one_of(
    st.sampled_from([None, None, Condition(Match.EXISTS), Condition(Match.ABSENT)]),
    st.builds(
        Condition,
        st.sampled_from([Match.VERSION_IN, Match.VERSION_NOT_IN]),
        st.tuples(st.integers(0, 12)),
    ),
)
fastpath_operations = st.one_of(
    gets,
    st.builds(Set, keys, values, ttls, st.integers(0, 3), only_if),
    st.builds(Delete, keys, only_if),
    st.builds(Incr, keys, st.integers(-3, 2**62), only_if, ttls, bounds),
    st.builds(Expire, keys, ttls),
)
"""Single-key operations that the C fast path supports."""
fastpath_transactions = st.one_of(
    fastpath_operations,
    st.builds(
        Atomic,
        st.lists(fastpath_operations | inspects, max_size=9).map(tuple),
        st.booleans(),
        watched,
        reply_limits,
    ),
    st.builds(SetMany, pairs),
)
idempotent_writes = st.builds(
    Idempotent,
    st.sampled_from([b"s1", b"s2", b"s3", b"\0c1", b"\0c2", b"\0c3", b"\0r1"]),
    st.integers(0, 4),
    st.one_of(writes, atomics),
)
configures = st.builds(
    Configure,
    st.one_of(st.just(0), st.integers(300, 6000)),
    policies,
    st.integers(1, 60),
    st.integers(0, 4),
    no_evict_prefixes=no_evict_prefixes,
    cluster_version=st.just(CLUSTER_VERSION),
)
overrides = st.builds(
    ConfigOverride,
    st.one_of(st.just(0), st.integers(300, 6000)),
    st.one_of(st.just(""), policies),
)
settings = st.one_of(configures, overrides)
lease_requests = st.builds(TakeRefreshLease, keys, st.sampled_from([0, 0, 0, 1, 2]), ttls)
operations = st.one_of(
    simple,
    simple,
    simple,
    floats,
    bit_fields,
    executes,
    atomics,
    idempotent_writes,
    lease_requests,
    settings,
)
"""Operations of all kinds, with small budgets and short TTLs so that evictions and expirations are
frequent.
"""


def logs(ops: Strategy = operations, max_ops: int = 6, max_batches: int = 12) -> Strategy:
    """Return a strategy for lists of log entries, whose clock readings are not monotonic."""
    batches = st.builds(
        LogCommand,
        st.integers(0, 200),
        st.lists(keys, max_size=3).map(tuple),
        st.lists(ops, max_size=max_ops).map(tuple),
    )
    return st.lists(batches, max_size=max_batches)


# Any values that MessagePack can encode, whether or not they are valid.
wild_integers = st.one_of(
    st.integers(-(2**63), 2**64 - 1),
    st.sampled_from([-(2**63), -1, 0, 1, 2**31, 2**53, 2**53 + 1, 2**63 - 1, 2**63, 2**64 - 1]),
)
wild_values = st.one_of(
    st.binary(max_size=60),
    st.text("-+ 0123456789", max_size=30).map(str.encode),
    st.just(b"9" * 5000),
)
wild_conditions = st.one_of(
    st.none(), st.builds(Condition, st.sampled_from(Match), st.lists(wild_integers).map(tuple))
)
wild_writes = st.one_of(
    st.builds(Set, keys, wild_values, wild_integers, wild_integers, wild_conditions, st.booleans()),
    st.builds(Set, keys, wild_values),
    st.builds(Set, keys, wild_values, at_ms=wild_integers),
    st.builds(Delete, keys, wild_conditions),
    st.builds(Incr, keys, wild_integers, wild_conditions, bound=st.none() | wild_integers),
    st.builds(Expire, keys, wild_integers, wild_conditions),
    st.builds(Expire, keys, st.just(0), wild_conditions, at_ms=wild_integers),
    st.builds(Append, keys, wild_values, wild_integers),
    st.builds(Move, keys, keys, st.booleans(), st.booleans()),
    st.builds(DeleteMany, st.lists(keys, max_size=3).map(tuple)),
    st.builds(Execute, st.text(max_size=4), keys, st.lists(wild_values, max_size=4).map(tuple)),
    st.builds(Execute, command_names, keys, st.lists(wild_values).map(tuple)),
    st.builds(
        SetMany, st.lists(st.tuples(keys, wild_values), max_size=3).map(tuple), st.booleans()
    ),
)
wild_simple = st.one_of(st.builds(Get, keys), wild_writes)
wild_atomics = st.builds(
    Atomic,
    st.lists(wild_simple, max_size=4).map(tuple),
    st.booleans(),
    st.lists(st.tuples(keys, wild_integers), max_size=2).map(tuple),
)
wild_operations = st.one_of(
    wild_simple,
    st.builds(Clear),
    st.builds(Count),
    wild_atomics,
    st.builds(
        Idempotent, st.binary(max_size=3), wild_integers, st.one_of(wild_writes, wild_atomics)
    ),
    st.builds(
        Configure,
        wild_integers,
        st.one_of(policies, st.text(max_size=5)),
        wild_integers,
        wild_integers,
        no_evict_prefixes=no_evict_prefixes,
        share_bytes=wild_integers,
        session_unit_bytes=wild_integers,
        configured_policy=st.one_of(policies, st.text(max_size=5)),
    ),
    st.builds(ConfigOverride, wild_integers, st.one_of(policies, st.text(max_size=5))),
)


def written(op: Any) -> list[bytes]:
    """Return the keys that a successful ``op`` writes."""
    if type(op) is SetMany:
        return [key for key, _ in op.items]
    if type(op) is Move:
        return [op.to]
    return [op.key] if type(op) in (Set, Incr, Append) else []


def wild_logs() -> Strategy:
    """Return a strategy for lists of log entries with any content that the types allow."""
    batches = st.builds(
        LogCommand,
        wild_integers,
        st.lists(keys, max_size=3).map(tuple),
        st.lists(wild_operations, max_size=6).map(tuple),
        wild_integers,
    )
    return st.lists(batches, max_size=6)


paces = st.sampled_from([1, 2, 3, PURGES_PER_BATCH])


@contextmanager
def at_pace(entries: int) -> Iterator[None]:
    """Limit each log entry and operation to removing or reclassifying ``entries`` entries.

    Work that spans many log entries in a cache of millions then also does so in a small one.
    """
    with (
        patch.object(store, "PURGES_PER_BATCH", entries),
        patch.object(state_machine, "EVICTIONS_PER_OPERATION", min(entries, 16)),
        patch.object(state_machine, "RECLASSIFIED_PER_OPERATION", min(entries, 4)),
    ):
        yield


def configured(
    policy: str = "cache-lru",
    budget: int = 0,
    sessions: int = 1000,
    prefixes: tuple[bytes, ...] = (),
) -> Machine:
    """Return a machine with these settings at time 0."""
    machine = Machine()
    settings = Configure(
        budget,
        policy,
        10_000,
        sessions,
        no_evict_prefixes=prefixes,
        cluster_version=CLUSTER_VERSION,
    )
    apply_command(machine, LogCommand(0, (), (settings,)))
    return machine


def contents(machine: Machine) -> dict[bytes, Entry]:
    """Return all entries: the evictable ones in eviction order, then the pinned ones."""
    return dict(rows(machine.cache.table))


def pinned_keys(machine: Machine) -> set[bytes]:
    """Return the keys of the pinned entries."""
    frozen = machine.cache.table.freeze()
    return {*frozen.read(True, 10**6, 2**40)[0]}


def snapshot_of(machine: Machine) -> bytes:
    """Return a snapshot of the machine's entire state."""
    return b"".join(machine.snapshot())
