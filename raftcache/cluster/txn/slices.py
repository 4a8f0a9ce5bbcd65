"""Partitioning of a transaction into *slices*, the parts on which groups vote in two-phase commit.

Normally each group has one slice, with the operations on its keys. A transaction with thousands of
keys is split into several slices per group, each with its own vote. This keeps replicas from
blocking for long while preserving atomicity. Evaluating such a transaction as a whole instead takes
1.2 to 1.6 times the server CPU (5,000 or 50,000 strings, 1 client).
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from itertools import starmap
from typing import Final

from raftcache.cache.command_batch import LIGHT_PARTS
from raftcache.cache.engine.registry import keys_used
from raftcache.cache.keyspace.ring import POINTS
from raftcache.cache.ops import (
    Append,
    Atomic,
    Execute,
    Export,
    Get,
    Inspect,
    Peek,
    Result,
    Set,
    SetMany,
    Simple,
    Status,
)
from raftcache.cluster.batches import size_of
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.runtime.checksums import crc32

SLICE_KEYS: Final = 1024
SLICE_BYTES: Final = 1024 * 1024
"""A slice is full at this size, or at ``SLICE_KEYS`` keys."""
KEYS_PER_STEP: Final = 4096
"""Number of keys that ``split_into_slices`` assigns before it yields."""
_BUCKETS: Final = 256
"""Hash buckets per group. Slices lock them in order, which prevents deadlock."""
BUCKET_SLICES: Final = 5
"""A bucket that exceeds this many full slices is subdivided, because a client can choose buckets.

Each level uses the next byte of a cryptographic hash, so all transactions still lock in one order.
"""
_MAX_LEVELS: Final = 6

SINGLE_KEY: Final = LIGHT_PARTS | {Append, Execute, Export, Peek}
"""The types of the operations that use exactly one key."""
READS: Final = frozenset((Get, Inspect))
"""A transaction of these types needs no locks."""

_REPLACEABLE: Final = (Status.OK, Status.CREATED, Status.ABORTED)
"""Statuses that a later slice's result overwrites, so that the first failure is kept."""


class Slice:
    """A part of a transaction that one group executes and votes on as a unit."""

    __slots__ = ("group", "indexes", "ops", "watched")

    def __init__(self, group: int) -> None:
        self.group = group
        self.ops: list[Simple] = []
        self.indexes = array("I")
        """Each operation's index in the transaction. The garbage collector skips an array."""
        self.watched: list[tuple[bytes, int]] = []

    def all_keys(self) -> tuple[bytes, ...]:
        """Return the keys of the operations, followed by the watched keys."""
        return (*(op.key for op in self.ops), *(key for key, _ in self.watched))

    def extend(self, other: Slice) -> None:
        self.indexes += other.indexes
        self.ops += other.ops
        self.watched += other.watched


def split_into_slices(
    op: Atomic, group_of: Callable[[bytes], int], *, long: bool
) -> Generator[None, None, list[Slice]]:
    """Return the slices in locking order, yielding periodically so that other work can run.

    ``long`` allows several slices per group.
    """

    def bucket_of(key: bytes) -> int:
        return group_of(key) * _BUCKETS + (crc32(key) % _BUCKETS if long else 0)

    def sub_bucket_of(group: int, level: int, key: bytes) -> int:
        return group * _BUCKETS + blake2b(key).digest()[level] % _BUCKETS

    expands = long and not op.independent
    buckets = yield from _fill_buckets(enumerate(op.ops), op.watched, bucket_of, expands)
    if not long:
        return buckets
    pending = [(bucket, 0) for bucket in reversed(buckets)]
    slices = list[Slice]()
    keys = size = 0
    while pending:
        bucket, level = pending.pop()
        more_keys = more_size = 0
        for start in range(0, len(bucket.ops), KEYS_PER_STEP):
            if start:
                yield
            ops = bucket.ops[start : start + KEYS_PER_STEP]
            more_keys += count_keys(ops)
            more_size += sum(map(size_of, ops))
        fullness = max(more_keys / SLICE_KEYS, more_size / SLICE_BYTES)
        if fullness > BUCKET_SLICES and level < _MAX_LEVELS and _is_divisible(bucket.ops):
            indexed = zip(bucket.indexes, bucket.ops, strict=True)
            choose = partial(sub_bucket_of, bucket.group, level)
            buckets = yield from _fill_buckets(indexed, bucket.watched, choose, expands)
            pending += [(each, level + 1) for each in reversed(buckets)]
            continue
        full = keys >= SLICE_KEYS or size >= SLICE_BYTES
        if slices and slices[-1].group == bucket.group and not full:
            slices[-1].extend(bucket)
        else:
            slices.append(bucket)
            keys = size = 0
        keys += more_keys
        size += more_size
        if len(pending) % 16 == 0 or keys > SLICE_KEYS:
            yield
    return slices


def _is_divisible(ops: Sequence[Simple]) -> bool:
    return any(type(op) is SetMany or op.key != ops[0].key for op in ops)


def _fill_buckets(
    indexed: Iterable[tuple[int, Simple]],
    watches: Iterable[tuple[bytes, int]],
    bucket_of: Callable[[bytes], int],
    expands: bool,
) -> Generator[None, None, list[Slice]]:
    """Return the nonempty buckets in order. ``expands`` allows a ``Set`` per ``SetMany`` item."""
    buckets = _Buckets()
    count = 0
    for index, each in indexed:
        parts: dict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
        for item in each.items if type(each) is SetMany else ((each.key, b""),):
            parts[bucket_of(item[0])].append(item)
            count += 1
            if count % KEYS_PER_STEP == 0:
                yield
        for number, items in parts.items():
            ops: list[Simple] = [each]
            if type(each) is SetMany and expands and not each.only_new:
                ops = [*starmap(Set, items)]  # the C extension prepares only these
            elif type(each) is SetMany:
                ops = [SetMany(tuple(items), each.only_new)]
            buckets[number].indexes.fromlist([index] * len(ops))
            buckets[number].ops += ops
            if len(items) > SLICE_KEYS:
                yield
    for watched in watches:
        buckets[bucket_of(watched[0])].watched.append(watched)
    return [buckets[number] for number in sorted(buckets)]


def split_by_group(
    ops: Sequence[Simple], groups_of: Callable[[Sequence[bytes]], list[int]]
) -> list[Slice]:
    """Split single-group operations into one slice per group, in group order."""
    indexes: dict[int, list[int]] = defaultdict(list)
    for index, group in enumerate(groups_of([op.key for op in ops])):
        indexes[group].append(index)
    slices = [Slice(group) for group in sorted(indexes)]
    for each in slices:
        each.indexes.fromlist(indexes[each.group])
        each.ops = [ops[index] for index in each.indexes]
    return slices


class _Buckets(dict[int, Slice]):
    def __missing__(self, number: int) -> Slice:
        bucket = self[number] = Slice(number // _BUCKETS)
        return bucket


def is_long(op: Atomic) -> bool:
    """Return whether ``op`` should have several slices per group."""
    return has_more_keys(op.ops, MAX_ATOMIC_OPERATIONS) and can_be_split(op.ops, op.independent)


def has_more_keys(ops: Sequence[Simple], limit: int) -> bool:
    """Return whether ``ops`` have more than ``limit`` keys, in O(``limit``) time."""
    return len(ops) > limit or count_keys(ops) > limit


def count_keys(ops: Sequence[Simple]) -> int:
    if SetMany not in map(type, ops):
        return len(ops)
    return sum(len(op.items) if type(op) is SetMany else 1 for op in ops)


def can_be_split(ops: Sequence[Simple], independent: bool) -> bool:
    """Return whether ``ops`` may be sliced: no key's outcome may depend on another key."""
    return SINGLE_KEY.issuperset(map(type, ops)) or not any(
        op.only_new and independent if type(op) is SetMany else len(keys_used(op)) > 1
        for op in ops
        if type(op) not in SINGLE_KEY
    )


def recorded_indexes(slices: Sequence[Slice], votes: Sequence[Result]) -> Iterator[Sequence[int]]:
    """Yield the ``indexes`` for ``merge_results``, if ``votes`` may come from session records.

    A record from before a split has the results of an enclosing arc. These arcs are nested, so the
    number of results identifies their operations. Only the first copy of a record is used.
    """
    covered: set[int] = set()
    for own, vote in zip(slices, votes, strict=False):
        groups = {own.group}
        indexes = {*own.indexes}
        arcs = POINTS
        while len(indexes) < len(vote.parts) and (arcs := arcs // 2):
            # Groups with equal low bits descend from the same one of ``arcs`` equal arcs.
            groups = {each.group for each in slices if each.group % arcs == own.group % arcs}
            indexes = {index for each in slices if each.group in groups for index in each.indexes}
        yield () if own.group in covered else sorted(indexes)
        covered |= groups


def merge_results(
    count: int, indexes: Iterable[Sequence[int]], replies: Sequence[Result], results: list[Result]
) -> Iterator[None]:
    """Fill the empty ``results`` for ``count`` operations, yielding after each slice.

    ``indexes`` has the ``Slice.indexes`` of each reply.

    After a rejection, only the rejecting slices contribute, and other operations are ``ABORTED``.
    An operation that spans several slices gets its first failing result.
    """
    results += [Result(Status.ABORTED)] * count
    done = all(reply.status <= Status.CREATED for reply in replies)
    for each, reply in zip(indexes, replies, strict=False):
        if done or reply.status is not Status.OK:
            for index, result in zip(each, reply.parts, strict=False):
                if done and results[index].status is Status.OK is result.status:
                    results[index] = Result(Status.OK)  # the parts have different versions
                elif results[index].status in _REPLACEABLE:
                    results[index] = result
        yield
