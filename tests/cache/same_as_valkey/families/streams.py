"""Streams. IDs are small and given, and idle times far from their bounds, so that the clock
decides nothing."""

from __future__ import annotations

from itertools import pairwise

from raftcache.cache.errors import RedisError
from raftcache.server.resp.dispatch import TABLE
from tests.cache.same_as_valkey.family import Draw, Exchange, Family, Words
from tests.support.valkey import Reply, Word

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


def _group(draw: Draw) -> Word:
    return "g" if draw.chance(0.75) else draw.one("gg", "", "h")


def _consumer(draw: Draw) -> Word:
    return draw.one("c", "c", "cc", "d", "", b"\xff")


def _id(draw: Draw) -> Word:
    if draw.chance(0.04):
        return draw.choice(ODD_IDS)
    ms = draw.one(1, 1, 1, 1, 2, 3)
    return ms if draw.chance(0.15) else f"{ms}-{draw.randrange(8)}"


def _bound(draw: Draw, widest: str) -> Word:
    return draw.one(widest, widest, _id(draw), f"({_id(draw)!s}")


def _trimming(draw: Draw) -> Words:
    """``~`` only where all entries are in one node of Valkey's."""
    if draw.chance(0.3) and not draw.large:
        threshold = draw.one(["MAXLEN", "~", draw.one(0, 2)], ["MINID", "~", draw.one(0, LAST)])
        return [*threshold, *draw.maybe("LIMIT", draw.one(-1, 0, 1, 1000))]
    threshold = draw.one(["MAXLEN", draw.integer(0, 12)], ["MINID", _id(draw)])
    return [threshold[0], *draw.maybe("="), threshold[1], *draw.maybe("LIMIT", 5, chance=0.05)]


def _begin_anew(exchange: Exchange) -> bool:
    """The clock has given each of the two an ID."""
    for ask in (exchange.ask, exchange.ask_ours):
        ask("DEL", exchange.words[1])
    ours, theirs = (int(reply.texts[0].split(b"-")[0]) for reply in exchange[1:3])
    return b"*" in exchange.words and abs(ours - theirs) <= SLACK_MS


@family.draws("xadd", weight=10, same=_begin_anew)
def xadd(draw: Draw) -> Words:
    key = _key(draw)
    last = draw.ask("XREVRANGE", key, "+", "-", "COUNT", 1)
    ms = int(last.texts[0].split(b"-")[0]) if last.items else 1
    given = draw.one(f"{ms + 1}-*", _id(draw), "*" if ms >= FUTURE else ms + 1)
    options = draw.shuffled(
        draw.maybe("NOMKSTREAM", chance=0.1), draw.maybe(*_trimming(draw), chance=0.15)
    )
    fields = [word for field in draw.some(draw.member, 2) for word in (field, draw.member())]
    return [key, *options, given if draw.chance(0.2) else f"{ms}-*", *fields]


@family.draws("xtrim")
def xtrim(draw: Draw) -> Words:
    return [_key(draw), *_trimming(draw)]


@family.draws("xdel", weight=1.5)
def xdel(draw: Draw) -> Words:
    return [_key(draw), *(_id(draw) for _ in range(draw.randint(1, 2)))]


@family.draws("xsetid", weight=0.7)
def xsetid(draw: Draw) -> Words:
    options = draw.shuffled(
        draw.maybe("ENTRIESADDED", draw.randint(-1, 20)), draw.maybe("MAXDELETEDID", _id(draw))
    )
    return [_key(draw), _id(draw), *options]


@family.draws("xlen", weight=0.5)
def xlen(draw: Draw) -> Words:
    return [_key(draw)]


@family.draws("xrange")
def xrange(draw: Draw) -> Words:
    return [_key(draw), _bound(draw, "-"), _bound(draw, "+"), *_count(draw)]


@family.draws("xrevrange")
def xrevrange(draw: Draw) -> Words:
    return [_key(draw), _bound(draw, "+"), _bound(draw, "-"), *_count(draw)]


def _count(draw: Draw) -> Words:
    return draw.maybe("COUNT", draw.integer(-1, 4))


def _streams(draw: Draw, *special: str) -> Words:
    keys = [_key(draw) for _ in range(draw.one(1, 1, 1, 2))]
    return ["STREAMS", *keys, *(draw.one(0, _id(draw), *special) for _ in keys)]


@family.draws("xread")
def xread(draw: Draw) -> Words:
    options = draw.shuffled(_count(draw), draw.maybe("BLOCK", draw.one(1, -1, "x"), chance=0.1))
    return [*options, *_streams(draw, "$", "+")]


@family.draws("xreadgroup", weight=6)
def xreadgroup(draw: Draw) -> Words:
    member = ["GROUP", _group(draw), _consumer(draw)]
    options = draw.shuffled(member, _count(draw), draw.maybe("NOACK", chance=0.15))
    return [*options, *_streams(draw, ">", ">", ">", ">")]


@family.avoids
def waits_long(words: list[bytes]) -> bool:
    return any(a.upper() == b"BLOCK" and b.isdigit() and b != b"1" for a, b in pairwise(words))


@family.avoids
def names_what_is_no_text(words: list[bytes]) -> bool:
    """Errors are text here. Only a consumer may have such a name, which no error repeats."""
    at = {b"xgroup": 4, b"xclaim": 3, b"xautoclaim": 3}.get(words[0], len(words) - 1)
    if words[0] == b"xreadgroup" and b"GROUP" in words:
        at = words.index(b"GROUP") + 2
    names = words[0] in (b"xgroup", b"xclaim", b"xautoclaim", b"xpending", b"xreadgroup")
    return names and b"\xff" in words[:at] + words[at + 1 :]


@family.avoids
def refused_by_the_front_end(words: list[bytes]) -> bool:
    """A wrong subcommand never reaches the state machine."""
    try:
        TABLE[words[0].upper()].check_subcommand(words)
    except RedisError:
        return True
    return False


@family.draws("xgroup", weight=5)
def xgroup(draw: Draw) -> Words:
    key, group, start = _key(draw), _group(draw), draw.one(0, 0, "$", _id(draw))
    read = draw.maybe("ENTRIESREAD", draw.randint(-2, 8), chance=0.3)
    create = ["CREATE", key, group, start, *draw.shuffled(draw.maybe("MKSTREAM"), read)]
    return draw.one(
        *[create] * 5,
        *[["SETID", key, group, start, *read]] * 2,
        ["DESTROY", key, draw.one(group, "gg", "")],
        [draw.one("CREATECONSUMER", "DELCONSUMER"), key, group, _consumer(draw)],
        ["DELCONSUMER", key, group, _consumer(draw)],
    )


@family.draws("xack", weight=2)
def xack(draw: Draw) -> Words:
    return [_key(draw), _group(draw), *draw.some(lambda: _id(draw), 3)]


def _claim(draw: Draw) -> Words:
    return [_key(draw), _group(draw), _consumer(draw), draw.one(0, 0, -1, LONG_MS)]


@family.draws("xclaim", weight=3)
def xclaim(draw: Draw) -> Words:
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


@family.draws("xautoclaim", weight=2)
def xautoclaim(draw: Draw) -> Words:
    count = draw.maybe("COUNT", draw.randint(0, 3))
    return [*_claim(draw), _bound(draw, "-"), *draw.shuffled(count, draw.maybe("JUSTID"))]


@family.avoids
def depends_on_the_clock(words: list[bytes]) -> bool:
    """A short idle time has come into the place of a long one."""
    times = words[4:5] if words[0] in (b"xclaim", b"xautoclaim") else []
    times += [value for option, value in pairwise(words) if option.upper() == b"IDLE"]
    return any(time.isdigit() and 0 < int(time) < SLACK_MS for time in times)


def _alike(ours: Reply, theirs: Reply, label: bytes | None = None) -> bool:
    """Equal but for times and Valkey's radix tree. ``label``: what stands before them."""
    if label in (b"radix-tree-keys", b"radix-tree-nodes"):
        return ours.kind == theirs.kind
    if label in TIMES and ours.kind == theirs.kind == b":":
        one, other = int(ours.texts[0]), int(theirs.texts[0])
        return (one < 0) == (other < 0) and abs(one - other) <= SLACK_MS
    labels = [None, *(item.text for item in ours.items)]
    if len(ours.items) in (3, 4) and [item.kind for item in ours.items[-2:]] == [b":", b":"]:
        labels[-3] = b"idle"  # a pending entry ends with a time and its deliveries
    same_size = ours[:2] == theirs[:2] and len(ours.items) == len(theirs.items)
    return same_size and all(map(_alike, ours.items, theirs.items, labels))


def but_for_times(exchange: Exchange) -> bool:
    return _alike(exchange.ours, exchange.theirs)


@family.draws("xpending", weight=3, same=but_for_times)
def xpending(draw: Draw) -> Words:
    idle = draw.maybe("IDLE", draw.one(0, LONG_MS), chance=0.3)
    interval = [_bound(draw, "-"), _bound(draw, "+"), draw.integer(-1, 9)]
    extended = [*idle, *interval, *draw.maybe(_consumer(draw))]
    return [_key(draw), _group(draw), *draw.maybe(*extended, chance=0.7)]


@family.draws("xinfo", weight=6, same=but_for_times)
def xinfo(draw: Draw) -> Words:
    key = _key(draw)
    return draw.one(
        ["GROUPS", key],
        ["CONSUMERS", key, _group(draw)],
        ["STREAM", key],
        ["STREAM", key, "FULL", *_count(draw)],
        ["STREAM", key, "FULL"],
    )
