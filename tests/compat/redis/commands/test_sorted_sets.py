"""Tests of sorted sets and geospatial commands that ``same_as_valkey`` does not cover."""

import math
import random

import pytest

from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import Set
from raftcache.cache.types.sorted_sets import SortedSet, pack_score, unpack_score
from raftcache.compat.redis.commands.encodings import geohash
from raftcache.config.limits import WorkLimits
from tests.support.cache.commands import Server
from tests.support.valkey import Reply

MAX_STEPS = 2000
LARGE = 2 * MAX_STEPS + 2


def texts(server: Server, *args: bytes | str | float) -> list[bytes]:
    return Reply.parse(server.call(*args)).texts


@pytest.fixture(scope="module")
def members() -> SortedSet:
    return SortedSet.of((b"m%d" % number, number) for number in range(LARGE))


@pytest.fixture
def large(members: SortedSet) -> Server:
    """A server whose key ``z`` has the members m0, m1, ... with the scores 0, 1, ..."""
    server = Server()
    version = server.apply(Set(b"z", b"")).version
    server.machine.cache.store(b"z", Entry(members, version))
    server.machine.cache.limits = WorkLimits(steps=MAX_STEPS)
    return server


def test_packed_scores_sort_numerically() -> None:
    scores = [-math.inf, -1e308, -1.5, -1, -5e-324, 0, 5e-324, 0.1, 1, 2**53, math.inf]
    packed = sorted(map(pack_score, reversed(scores)))
    assert list(map(unpack_score, packed)) == scores
    assert pack_score(-0.0) == pack_score(0.0) == b"\x80" + bytes(7)


def test_range_reads_of_large_set_are_not_limited(large: Server) -> None:
    assert large.call("ZCOUNT", "z", "(0", "+inf") == b":%d\r\n" % (LARGE - 1)
    assert texts(large, "ZRANGE", "z", "+inf", 0, "BYSCORE", "REV", "LIMIT", LARGE - 2, 5) == [
        b"m1",
        b"m0",
    ]
    assert large.call("ZRANGE", "z", 0, -1).endswith(b"m%d\r\n" % (LARGE - 1))
    assert large.call("ZINTERCARD", 2, "z", "z", "LIMIT", 3) == b":3\r\n"
    assert len(texts(large, "GEORADIUS", "z", -180, -85, 99, "km", "COUNT", 2, "ANY")) == 2


@pytest.mark.parametrize(
    "call",
    [
        f"ZREMRANGEBYRANK z 0 {MAX_STEPS}",
        f"ZPOPMIN z {MAX_STEPS + 1}",
        "ZRANGESTORE z z 1 -1",
        "ZUNIONSTORE z 1 z",
        "ZINTER 2 z z",
        "ZDIFF 2 z none",
        "GEOSEARCHSTORE z z FROMMEMBER m0 BYRADIUS 99 km",
    ],
)
def test_command_over_work_limit_changes_nothing(large: Server, call: str) -> None:
    assert b"max_work_steps" in large.call(*call.split())
    assert large.call("ZCARD", "z") == b":%d\r\n" % LARGE


def test_long_members_are_charged_by_size() -> None:
    server = Server()
    server.call("ZADD", "z", 1, b"a" * 40_000, 2, b"b" * 40_000, 3, b"c" * 40_000)
    server.machine.cache.limits = WorkLimits(size=220_000)
    assert server.call("ZRANGESTORE", "to", "z", 0, 0) == b":1\r\n"
    for call in ("ZRANGESTORE to z 0 2", "ZUNION 2 z z", "ZPOPMAX z 3", "SORT z ALPHA"):
        assert b"max_memory_clients" in server.call(*call.split())


def test_zremrange_is_not_limited_if_few_members_remain(large: Server) -> None:
    assert large.call("ZREMRANGEBYSCORE", "z", 1, LARGE - 2) == b":%d\r\n" % (LARGE - 2)
    scores = large.call("ZMSCORE", "z", "m0", "m1", f"m{LARGE - 1}")
    assert scores == b"*3\r\n$1\r\n0\r\n$-1\r\n$4\r\n%d\r\n" % (LARGE - 1)


def test_negative_limit_offset_returns_nothing(large: Server) -> None:
    assert large.call("ZRANGEBYSCORE", "z", 0, 9, "LIMIT", -1, 1) == b"*0\r\n"


def test_zscan_returns_every_member_while_scores_change() -> None:
    server = Server()
    rng = random.Random(1)
    members = [b"m%d" % number for number in range(300)]
    server.call("ZADD", "z", *(arg for member in members for arg in (0, member)))
    cursor = b""
    found = list[bytes]()
    while cursor != b"0":
        cursor, *page = texts(server, "ZSCAN", "z", cursor or 0, "NOSCORES")
        assert len(page) <= 11
        found += page
        server.call("ZADD", "z", rng.uniform(-9, 9), rng.choice(members), 0, b"new" + cursor)
    assert sorted(member for member in found if not member.startswith(b"new")) == sorted(members)


def test_distance_matches_libm_within_a_micrometer() -> None:
    rng = random.Random(1)
    for _ in range(300):
        one, other = ((rng.uniform(-180, 180), rng.uniform(-85, 85)) for _ in range(2))
        (east, north), (to_east, to_north) = (
            map(math.radians, position) for position in (one, other)
        )
        square = math.sin((to_north - north) / 2) ** 2
        square += math.cos(north) * math.cos(to_north) * math.sin((to_east - east) / 2) ** 2
        expected = 2 * geohash.EARTH_RADIUS_M * math.asin(math.sqrt(square))
        assert geohash.distance(one, other) == pytest.approx(expected, abs=1e-6)


def test_stored_distances_are_platform_independent() -> None:
    server = Server()
    server.call("GEOADD", "g", 13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania")
    server.call("GEORADIUS", "g", 15, 37, 200, "km", "STOREDIST", "d")
    assert texts(server, "ZRANGE", "d", 0, -1, "WITHSCORES") == [
        *(b"Catania", b"56.44125787015821"),
        *(b"Palermo", b"190.44242984775784"),
    ]
