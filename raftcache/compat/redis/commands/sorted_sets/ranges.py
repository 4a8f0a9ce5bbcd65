"""Range commands for sorted sets."""

from functools import partial

from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.compiled import check_in_c, run_in_c
from raftcache.compat.redis.commands.sorted_sets.common import command, store

command(
    "zrange",
    -4,
    "readonly",
    SortedSet,
    options="BYSCORE BYLEX REV LIMIT WITHSCORES",
    summary="Returns a range of members of a sorted set.",
).in_c()
command(
    "zrevrange",
    -4,
    "readonly",
    SortedSet,
    options="WITHSCORES",
    summary="Returns the members in a range of ranks, in reverse order.",
).in_c()
command(
    "zrangebyscore",
    -4,
    "readonly",
    SortedSet,
    options="LIMIT WITHSCORES",
    summary="Returns the members in a range of scores.",
).in_c()
command(
    "zrevrangebyscore",
    -4,
    "readonly",
    SortedSet,
    options="LIMIT WITHSCORES",
    summary="Returns the members in a range of scores, in reverse order.",
).in_c()
command(
    "zrangebylex",
    -4,
    "readonly",
    SortedSet,
    options="LIMIT",
    summary="Returns the members in a lexicographic range.",
).in_c()
command(
    "zrevrangebylex",
    -4,
    "readonly",
    SortedSet,
    options="LIMIT",
    summary="Returns the members in a lexicographic range, in reverse order.",
).in_c()


@command(
    "zrangestore",
    -5,
    "write denyoom",
    Keys,
    keys_at=(1, 2, 1),
    options="BYSCORE BYLEX REV LIMIT",
    key_flags="OW update, RO access",
    summary="Stores a range of members of a sorted set.",
)
def zrangestore(keys: Keys, args: Args) -> int:
    query = check_in_c("zrangestore", args[2:])
    source = keys.read(args[1], SortedSet)
    ranks = run_in_c("zrangestore", source, args, query).ranks
    args.spend(len(ranks))
    return store(keys, args, args[0], source.scored(ranks), "zrangestore")


command(
    "zcount", 4, "readonly fast", SortedSet, summary="Counts the members in a range of scores."
).in_c()
command(
    "zlexcount",
    4,
    "readonly fast",
    SortedSet,
    summary="Counts the members in a lexicographic range.",
).in_c()


_remove_command = partial(command, key_flags="RW delete")


_remove_command(
    "zremrangebyrank", 4, "write", SortedSet, summary="Removes the members in a range of ranks."
).in_c()
_remove_command(
    "zremrangebyscore", 4, "write", SortedSet, summary="Removes the members in a range of scores."
).in_c()
_remove_command(
    "zremrangebylex", 4, "write", SortedSet, summary="Removes the members in a lexicographic range."
).in_c()
