"""Stream commands.

IDs are small and explicit, and idle times are far from their thresholds, so no reply depends on the
clock.
"""

from itertools import pairwise

from raftcache.cache.errors import RedisError
from raftcache.compat.redis.server.dispatch import TABLE
from tests.compat.redis.same_as_valkey.family import Arguments, Draw, Exchange, Family
from tests.support.valkey import Arg, Reply

family = Family(
    example=["xadd", "1-1", "field", "value"],
    state=[["xrange", "-", "+"], ["xpending", "g", "-", "+", 1000]],
)
LAST = 2**64 - 1
FUTURE = 2**50
LONG_MS = 10**6
SLACK_MS = 5000
TIMES = (b"idle", b"inactive", b"seen-time", b"active-time")
ODD_IDS = (
    *("0", "0-0", "-", "+", "$", ">", "(", "1-", "-1", "1-2-3", "01-+2", " 3", "1-*", "(-"),
    *(f"2-{LAST}", f"{LAST}-{LAST}", f"({LAST}-{LAST}", f"{LAST + 1}", "(0-0", f"{FUTURE}"),
)


def _key(draw: Draw) -> str:
    return "a" if draw.chance(0.6) else draw.key()


def _group(draw: Draw) -> Arg:
    return "g" if draw.chance(0.75) else draw.one("gg", "", "h")


def _consumer(draw: Draw) -> Arg:
    return draw.one("c", "c", "cc", "d", "", b"\xff")


def _id(draw: Draw) -> Arg:
    if draw.chance(0.04):
        return draw.choice(ODD_IDS)
    ms = draw.one(1, 1, 1, 1, 2, 3)
    return ms if draw.chance(0.15) else f"{ms}-{draw.randrange(8)}"


def _bound(draw: Draw, widest: str) -> Arg:
    return draw.one(widest, widest, _id(draw), f"({_id(draw)!s}")


def _trimming(draw: Draw) -> Arguments:
    """Return trimming options, using ``~`` only if all entries fit in one Valkey stream node."""
    if draw.chance(0.3) and not draw.large:
        threshold = draw.one(["MAXLEN", "~", draw.one(0, 2)], ["MINID", "~", draw.one(0, LAST)])
        return [*threshold, *draw.maybe("LIMIT", draw.one(-1, 0, 1, 1000))]
    threshold = draw.one(["MAXLEN", draw.integer(0, 12)], ["MINID", _id(draw)])
    return [threshold[0], *draw.maybe("="), threshold[1], *draw.maybe("LIMIT", 5, chance=0.05)]


def _reset_after_auto_id(exchange: Exchange) -> bool:
    """Accept auto-generated IDs that are close in time, and delete the key on both servers to
    resynchronize.
    """
    for send in (exchange.call_valkey, exchange.call_ours):
        send("DEL", exchange.args[1])
    ours, theirs = (int(reply.texts[0].split(b"-")[0]) for reply in exchange[1:3])
    return b"*" in exchange.args and abs(ours - theirs) <= SLACK_MS


@family.generates("xadd", weight=10, same=_reset_after_auto_id)
def xadd(draw: Draw) -> Arguments:
    key = _key(draw)
    last = draw.call_valkey("XREVRANGE", key, "+", "-", "COUNT", 1)
    ms = int(last.texts[0].split(b"-")[0]) if last.items else 1
    entry_id = draw.one(f"{ms + 1}-*", _id(draw), "*" if ms >= FUTURE else ms + 1)
    options = draw.shuffled(
        draw.maybe("NOMKSTREAM", chance=0.1), draw.maybe(*_trimming(draw), chance=0.15)
    )
    fields = [arg for field in draw.some(draw.member, 2) for arg in (field, draw.member())]
    return [key, *options, entry_id if draw.chance(0.2) else f"{ms}-*", *fields]


@family.generates("xtrim")
def xtrim(draw: Draw) -> Arguments:
    return [_key(draw), *_trimming(draw)]


@family.generates("xdel", weight=1.5)
def xdel(draw: Draw) -> Arguments:
    return [_key(draw), *(_id(draw) for _ in range(draw.randint(1, 2)))]


@family.generates("xsetid", weight=0.7)
def xsetid(draw: Draw) -> Arguments:
    options = draw.shuffled(
        draw.maybe("ENTRIESADDED", draw.randint(-1, 20)), draw.maybe("MAXDELETEDID", _id(draw))
    )
    return [_key(draw), _id(draw), *options]


@family.generates("xlen", weight=0.5)
def xlen(draw: Draw) -> Arguments:
    return [_key(draw)]


@family.generates("xrange")
def xrange(draw: Draw) -> Arguments:
    return [_key(draw), _bound(draw, "-"), _bound(draw, "+"), *_count(draw)]


@family.generates("xrevrange")
def xrevrange(draw: Draw) -> Arguments:
    return [_key(draw), _bound(draw, "+"), _bound(draw, "-"), *_count(draw)]


def _count(draw: Draw) -> Arguments:
    return draw.maybe("COUNT", draw.integer(-1, 4))


def _streams(draw: Draw, *special: str) -> Arguments:
    keys = [_key(draw) for _ in range(draw.one(1, 1, 1, 2))]
    return ["STREAMS", *keys, *(draw.one(0, _id(draw), *special) for _ in keys)]


@family.generates("xread")
def xread(draw: Draw) -> Arguments:
    options = draw.shuffled(_count(draw), draw.maybe("BLOCK", draw.one(1, -1, "x"), chance=0.1))
    return [*options, *_streams(draw, "$", "+")]


@family.generates("xreadgroup", weight=6)
def xreadgroup(draw: Draw) -> Arguments:
    member = ["GROUP", _group(draw), _consumer(draw)]
    options = draw.shuffled(member, _count(draw), draw.maybe("NOACK", chance=0.15))
    return [*options, *_streams(draw, ">", ">", ">", ">")]


@family.avoids
def blocks_too_long(args: list[bytes]) -> bool:
    return any(a.upper() == b"BLOCK" and b.isdigit() and b != b"1" for a, b in pairwise(args))


@family.avoids
def has_binary_name(args: list[bytes]) -> bool:
    """Match binary names that an error could echo, since our errors are text.

    Only a consumer may have such a name, because no error includes it.
    """
    index = {b"xgroup": 4, b"xclaim": 3, b"xautoclaim": 3}.get(args[0], len(args) - 1)
    if args[0] == b"xreadgroup" and b"GROUP" in args:
        index = args.index(b"GROUP") + 2
    names = args[0] in (b"xgroup", b"xclaim", b"xautoclaim", b"xpending", b"xreadgroup")
    return names and b"\xff" in args[:index] + args[index + 1 :]


@family.avoids
def rejected_by_front_end(args: list[bytes]) -> bool:
    """Match invalid subcommands, which never reach the state machine."""
    try:
        TABLE[args[0].upper()].check_subcommand(args)
    except RedisError:
        return True
    return False


@family.generates("xgroup", weight=5)
def xgroup(draw: Draw) -> Arguments:
    key = _key(draw)
    group = _group(draw)
    start = draw.one(0, 0, "$", _id(draw))
    read = draw.maybe("ENTRIESREAD", draw.randint(-2, 8), chance=0.3)
    create = ["CREATE", key, group, start, *draw.shuffled(draw.maybe("MKSTREAM"), read)]
    return draw.one(
        *[create] * 5,
        *[["SETID", key, group, start, *read]] * 2,
        ["DESTROY", key, draw.one(group, "gg", "")],
        [draw.one("CREATECONSUMER", "DELCONSUMER"), key, group, _consumer(draw)],
        ["DELCONSUMER", key, group, _consumer(draw)],
    )


@family.generates("xack", weight=2)
def xack(draw: Draw) -> Arguments:
    return [_key(draw), _group(draw), *draw.some(lambda: _id(draw), 3)]


def _claim(draw: Draw) -> Arguments:
    return [_key(draw), _group(draw), _consumer(draw), draw.one(0, 0, -1, LONG_MS)]


@family.generates("xclaim", weight=3)
def xclaim(draw: Draw) -> Arguments:
    options = (
        ["IDLE", draw.one(2 * LONG_MS, 0, -LONG_MS)],
        ["TIME", draw.one(5, -5, FUTURE)],
        ["RETRYCOUNT", draw.randint(-1, 9)],
        ["FORCE"],
        ["JUSTID"],
        ["LASTID", _id(draw)],
    )
    chosen = draw.shuffled(*(draw.maybe(*option, chance=0.25) for option in options))
    return [*_claim(draw), *(_id(draw) for _ in range(draw.randint(1, 4))), *chosen]


@family.generates("xautoclaim", weight=2)
def xautoclaim(draw: Draw) -> Arguments:
    count = draw.maybe("COUNT", draw.randint(0, 3))
    return [*_claim(draw), _bound(draw, "-"), *draw.shuffled(count, draw.maybe("JUSTID"))]


@family.avoids
def depends_on_the_clock(args: list[bytes]) -> bool:
    """Match commands in which a mutation replaced a long idle time with a short one."""
    times = args[4:5] if args[0] in (b"xclaim", b"xautoclaim") else []
    times += [value for option, value in pairwise(args) if option.upper() == b"IDLE"]
    return any(time.isdigit() and 0 < int(time) < SLACK_MS for time in times)


def _equivalent(ours: Reply, theirs: Reply, label: bytes | None = None) -> bool:
    """Return whether two replies are equal except for times and radix tree statistics.

    ``label`` is the item that precedes the replies in their array.
    """
    if label in (b"radix-tree-keys", b"radix-tree-nodes"):
        return ours.kind == theirs.kind
    if label in TIMES and ours.kind == theirs.kind == b":":
        one = int(ours.texts[0])
        other = int(theirs.texts[0])
        return (one < 0) == (other < 0) and abs(one - other) <= SLACK_MS
    labels = [None, *(item.text for item in ours.items)]
    if len(ours.items) in (3, 4) and [item.kind for item in ours.items[-2:]] == [b":", b":"]:
        labels[-3] = b"idle"  # a pending entry ends with a time and a delivery count
    same_size = ours[:2] == theirs[:2] and len(ours.items) == len(theirs.items)
    return same_size and all(map(_equivalent, ours.items, theirs.items, labels))


def equal_ignoring_times(exchange: Exchange) -> bool:
    return _equivalent(exchange.ours, exchange.theirs)


@family.generates("xpending", weight=3, same=equal_ignoring_times)
def xpending(draw: Draw) -> Arguments:
    idle = draw.maybe("IDLE", draw.one(0, LONG_MS), chance=0.3)
    interval = [_bound(draw, "-"), _bound(draw, "+"), draw.integer(-1, 9)]
    extended = [*idle, *interval, *draw.maybe(_consumer(draw))]
    return [_key(draw), _group(draw), *draw.maybe(*extended, chance=0.7)]


@family.generates("xinfo", weight=6, same=equal_ignoring_times)
def xinfo(draw: Draw) -> Arguments:
    key = _key(draw)
    return draw.one(
        ["GROUPS", key],
        ["CONSUMERS", key, _group(draw)],
        ["STREAM", key],
        ["STREAM", key, "FULL", *_count(draw)],
        ["STREAM", key, "FULL"],
    )
