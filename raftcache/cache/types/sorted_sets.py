"""The sorted set type and the encoding of its scores."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, repeat
from math import copysign
from struct import Struct
from typing import Final

from raftcache.cache.types.btree import Elements, walk, walk_keys
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.member_map import SMALL_BYTES, scan_key
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import append_in_runs, paced, release, runs, sort_in_runs

Scored = tuple[bytes, float]
"""A member and its score."""

SCORE_BYTES: Final = 8
SMALL_MEMBERS: Final = 128
"""Maximum number of members for the listpack encoding (Redis's ``zset-max-listpack-entries``)."""
MAX_UNINDEXED_MEMBERS = SMALL_MEMBERS
"""Maximum number of members that are searched linearly, without an index by name."""

_DOUBLE: Final = Struct(">d")
_unpack: Final[Callable[[bytes], tuple[float, ...]]] = _DOUBLE.unpack_from
_INVERTED: Final = bytes(range(255, -1, -1))


def pack_score(score: float) -> bytes:
    """Encode a score as bytes that sort in numeric order. -0 is encoded as 0."""
    if score < 0:
        return _DOUBLE.pack(score).translate(_INVERTED)
    return _DOUBLE.pack(copysign(score, -1))


def unpack_score(packed: bytes) -> float:
    """Decode the score at the start of ``packed``."""
    if packed[0] < 0x80:
        return _unpack(packed[:SCORE_BYTES].translate(_INVERTED))[0]
    return -_unpack(packed)[0]


class SortedSet(Collection, name="zset", number=4, queue=True):
    __slots__ = ("order", "scores")
    order: Elements
    """Index by score. Each key is a packed score followed by the member, and values are empty."""
    scores: Elements
    """Index from ``scan_key`` to packed score.

    It would more than double the size of a small set, so it is empty until there are more than
    ``MAX_UNINDEXED_MEMBERS`` members, or one is longer than ``SMALL_BYTES``.
    """

    @classmethod
    def of(cls, scored: Iterable[Scored]) -> SortedSet:
        """Create a sorted set from distinct members and their scores."""
        scored = [*chain.from_iterable(runs(scored))]
        charge(0, 2 * sum(len(member) for member, _ in paced(scored)))  # for the temporary keys
        order = sort_in_runs([pack_score(score) + member for member, score in paced(scored)])
        release(scored)
        zset = cls()
        append_in_runs(zset.order, order, repeat(b""))
        if len(order) <= MAX_UNINDEXED_MEMBERS and all(
            len(key) <= SCORE_BYTES + SMALL_BYTES for key in order
        ):
            return zset
        scores = {scan_key(key[SCORE_BYTES:]): key[:SCORE_BYTES] for key in paced(order)}
        release(order)
        names = sort_in_runs([*scores])
        append_in_runs(zset.scores, names, map(scores.pop, names))
        release(names)
        return zset

    def __len__(self) -> int:
        return len(self.order)

    @property
    def is_small(self) -> bool:
        """Whether Redis would use the listpack encoding for this sorted set."""
        longest = SCORE_BYTES + SMALL_BYTES
        if len(self) > SMALL_MEMBERS or self.order.size > longest * len(self):
            return False
        return max(map(len, self.order.keys()), default=0) <= longest

    def encoding(self) -> str:
        return "listpack" if self.is_small else "skiplist"

    def score(self, member: bytes) -> float | None:
        if not self.scores:
            rank = self.order.find(member, skip=SCORE_BYTES)
            return None if rank < 0 else unpack_score(self.order.at(rank)[0])
        packed = self.scores.get(scan_key(member))
        return None if packed is None else unpack_score(packed)

    def put(self, member: bytes, score: float) -> None:
        """Add a member or update its score."""
        packed = pack_score(score)
        if not self.scores:
            rank = self.order.find(member, skip=SCORE_BYTES)
            if rank >= 0:
                if self.order.at(rank)[0] != packed + member:
                    self.order.delete(rank, rank + 1)
                    self.order.put(packed + member)
                return
            if len(self) < MAX_UNINDEXED_MEMBERS and len(member) <= SMALL_BYTES:
                self.order.put(packed + member)
                return
            self._build_index()
        old = self.scores.put(scan_key(member), packed)
        if old != packed:
            if old is not None:
                self.order.remove(old + member)
            self.order.put(packed + member)

    def remove(self, member: bytes) -> bool:
        """Remove a member and return whether it existed."""
        if not self.scores:
            rank = self.order.find(member, skip=SCORE_BYTES)
            if rank >= 0:
                self.order.delete(rank, rank + 1)
            return rank >= 0
        packed = self.scores.remove(scan_key(member))
        if packed is not None:
            self.order.remove(packed + member)
        return packed is not None

    def delete(self, ranks: range) -> None:
        """Remove an ascending range of ranks. ``scores`` is rebuilt if that is cheaper."""
        if not self.scores:
            self.order.delete(ranks.start, ranks.stop)
            return
        if 2 * len(ranks) <= len(self):
            for key in walk_keys(self.order, ranks.start, ranks.stop):
                self.scores.remove(scan_key(key[SCORE_BYTES:]))
            self.order.delete(ranks.start, ranks.stop)
            return
        self.order.delete(ranks.start, ranks.stop)
        self.scores.delete(0, len(self.scores))
        self._build_index()

    def _build_index(self) -> None:
        """Add all members to ``scores``, which must be empty."""
        for key in walk_keys(self.order):
            self.scores.put(scan_key(key[SCORE_BYTES:]), key[:SCORE_BYTES])

    def rank(self, member: bytes, score: float) -> int:
        """Return the number of members that sort before ``member`` with the given ``score``."""
        return self.order.rank(pack_score(score) + member)

    def count_below(self, score: float, *, or_equal: bool = False) -> int:
        packed = pack_score(score)
        if or_equal:
            packed = (int.from_bytes(packed, "big") + 1).to_bytes(SCORE_BYTES, "big")
        return self.order.rank(packed)

    def at(self, rank: int) -> Scored:
        key = self.order.at(rank)[0]
        return key[SCORE_BYTES:], unpack_score(key)

    def members(self, ranks: range | None = None, reverse: bool = False) -> Iterator[bytes]:
        """Iterate lazily over the members as of this call. ``reverse`` does not affect ranks."""
        return (key[SCORE_BYTES:] for key, _ in self._walk(ranks, reverse))

    def scored(self, ranks: range | None = None, reverse: bool = False) -> Iterator[Scored]:
        """Iterate like ``members``, but yield (member, score) pairs."""
        return ((key[SCORE_BYTES:], unpack_score(key)) for key, _ in self._walk(ranks, reverse))

    def _walk(self, ranks: range | None, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        start, stop = (0, len(self)) if ranks is None else (ranks.start, ranks.stop)
        return walk(self.order, start, stop, reverse)
