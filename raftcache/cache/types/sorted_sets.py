"""The sorted set type. ``native/storage/scores.c`` finds, adds and removes its members."""

from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from typing import Final

from raftcache.cache.types.btree import Elements, walk
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.member_map import SMALL_BYTES, scan_key
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import append_in_runs, paced, release, runs, sort_in_runs
from raftcache.native import core

Scored = tuple[bytes, float]
"""A member and its score."""

SCORE_BYTES: Final = 8
SMALL_MEMBERS: Final = 128
"""Maximum number of members for the listpack encoding (Redis's ``zset-max-listpack-entries``)."""
MAX_UNINDEXED_MEMBERS = SMALL_MEMBERS
"""Maximum number of members that are searched linearly, without an index by name."""

pack_score = core.pack_score
unpack_score = core.unpack_score


class SortedSet(core.ScoreMap, Collection, name="zset", number=4, parts="order scores", queue=True):
    __slots__ = ()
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

    def encoding(self) -> str:
        return "listpack" if self.is_small else "skiplist"

    def rank(self, member: bytes, score: float) -> int:
        """Return the number of members that sort before ``member`` with the given ``score``."""
        return self.order.rank(pack_score(score) + member)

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
