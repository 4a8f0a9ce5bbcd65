"""Code that the sorted set commands share."""

from collections.abc import Iterable
from functools import partial

from raftcache.cache.types.sorted_sets import Scored, SortedSet
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.replies import Array, Pairs, Reply
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "sorted-set")


def members_reply(count: int, scored: Iterable[Scored], with_scores: bool) -> Reply:
    return Pairs(count, scored) if with_scores else Array(count, (member for member, _ in scored))


def store(keys: Keys, args: Args, name: bytes, scored: Iterable[Scored], event: str) -> int:
    """Store a sorted set, or delete the key if it is empty. Return its size."""
    zset = SortedSet.of(scored)
    keys.store(name, zset or None)
    if zset:
        args.notify(event, name)
    return len(zset)
