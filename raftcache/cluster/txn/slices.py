"""``Slice``: what one group does of a transaction, with one vote.

Each group has one slice. A transaction with thousands of keys is cut into more, each of which votes
as if it were another group: so no replica is busy with it for long, and nobody sees half of it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from typing import Final

from raftcache.cache.engine.registry import keys_used
from raftcache.cache.ops import Atomic, Result, SetMany, Simple, Status
from raftcache.cache.types.hashing import hash_of
from raftcache.cluster.batches import size_of
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS

SLICE_KEYS: Final = 1024
SLICE_BYTES: Final = 1024 * 1024
"""A slice ends when it has so many keys, or bytes of keys and values."""
CUT_KEYS: Final = 4096
"""Keys that are put into slices before others have their turn."""
_BUCKETS: Final = 256
"""Keys are put into so many buckets of each group by their hashes, and some of these in a row are a
slice. All transactions lock buckets in the same order, so that none waits for another in a
circle."""

_REPLACED: Final = (Status.OK, Status.CREATED, Status.ABORTED)
"""Results of an operation in several slices for which that of another slice is told."""


class Slice:
    """Operations of a transaction in ``group``."""

    __slots__ = ("group", "ops", "places", "watched")

    def __init__(self, group: int) -> None:
        self.group = group
        self.ops: list[Simple] = []
        self.places: list[int] = []
        """Places of the operations in the whole transaction."""
        self.watched: list[tuple[bytes, int]] = []

    def all_keys(self) -> tuple[bytes, ...]:
        """The keys of the operations, and then those that are watched."""
        return (*(op.key for op in self.ops), *(key for key, _ in self.watched))

    def extend(self, other: Slice) -> None:
        """Do what another one has to do, too."""
        self.places += other.places
        self.ops += other.ops
        self.watched += other.watched


def cut(
    op: Atomic, group_of: Callable[[bytes], int], *, long: bool
) -> Generator[None, None, list[Slice]]:
    """The slices of a transaction, in the order in which they lock keys. ``long``: each group has
    several. Yields so that others have their turn."""
    buckets: dict[int, Slice] = _Buckets()

    def number_of(key: bytes) -> int:
        return group_of(key) * _BUCKETS + (hash_of(key) % _BUCKETS if long else 0)

    count = 0
    for place, each in enumerate(op.ops):
        parts: dict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
        for item in each.items if type(each) is SetMany else ((each.key, b""),):
            parts[number_of(item[0])].append(item)
            count += 1
            if count % CUT_KEYS == 0:
                yield
        for number, items in parts.items():
            part = SetMany(tuple(items), each.only_new) if type(each) is SetMany else each
            buckets[number].places.append(place)
            buckets[number].ops.append(part)
    for watched in op.watched:
        buckets[number_of(watched[0])].watched.append(watched)
    slices: list[Slice] = []
    keys = size = 0
    for number, bucket in sorted(buckets.items()):
        full = keys >= SLICE_KEYS or size >= SLICE_BYTES
        if slices and slices[-1].group == bucket.group and not full:
            slices[-1].extend(bucket)
        else:
            slices.append(bucket)
            keys = size = 0
        if long:
            keys += count_keys(bucket.ops)
            size += sum(map(size_of, bucket.ops))
            if number % 16 == 0:
                yield
    return slices


class _Buckets(dict[int, Slice]):
    def __missing__(self, number: int) -> Slice:
        bucket = self[number] = Slice(number // _BUCKETS)
        return bucket


def is_long(op: Atomic) -> bool:
    """Whether a transaction is cut into several slices for each group."""
    return count_keys(op.ops) > MAX_ATOMIC_OPERATIONS and can_be_cut(op.ops, op.independent)


def count_keys(ops: Sequence[Simple]) -> int:
    """The number of keys of these operations."""
    return sum(len(op.items) if type(op) is SetMany else 1 for op in ops)


def can_be_cut(ops: Sequence[Simple], independent: bool) -> bool:
    """Whether what becomes of a key never depends on another one. ``independent``: as in
    ``Atomic``."""
    return not any(
        op.only_new and independent if type(op) is SetMany else len(keys_used(op)) > 1 for op in ops
    )


def results_of(
    op: Atomic, slices: Sequence[Slice], answers: Sequence[Result]
) -> tuple[Result, ...]:
    """The results of all operations of a transaction, from the ``answers`` to its slices. After a
    refusal, only those who refuse tell theirs, and the others are ``ABORTED``. The result of an
    operation in several slices is the first that failed."""
    results = [Result(Status.ABORTED)] * len(op.ops)
    done = all(answer.status <= Status.CREATED for answer in answers)
    for each, answer in zip(slices, answers, strict=False):
        if done or answer.status is not Status.OK:
            for place, result in zip(each.places, answer.parts, strict=False):
                if results[place].status in _REPLACED:
                    results[place] = result
    return tuple(results)
