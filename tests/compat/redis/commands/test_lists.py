"""Tests of long lists. ``same_as_valkey`` covers reply compatibility."""

from raftcache.compat.redis.commands.lists import SEARCH_CHUNK
from raftcache.config.limits import WorkLimits
from tests.support.cache.commands import Server

TOO_MANY = b"max_work_steps"


def server_with_list(length: int) -> Server:
    """Return a server whose list ``k`` holds ``first``, many ``x``, and ``last``."""
    server = Server()
    server.call("RPUSH", "k", "first", *[b"x"] * (length - 2), "last")
    return server


def test_list_search_is_charged_only_for_scanned_elements() -> None:
    length = 5 * SEARCH_CHUNK
    server = server_with_list(length)
    server.machine.cache.limits = WorkLimits(steps=SEARCH_CHUNK // 8)
    assert TOO_MANY in server.call("LREM", "k", 1, "last")
    assert TOO_MANY in server.call("LREM", "k", 0, "x")
    assert TOO_MANY in server.call("LPOS", "k", "last")
    assert server.call("LPOS", "k", "last", "RANK", -1) == b":%d\r\n" % (length - 1)
    assert server.call("LREM", "k", -1, "last") == b":1\r\n"
    assert server.call("LINSERT", "k", "AFTER", "first", "y") == b":%d\r\n" % length


def test_lpos_finds_matches_at_chunk_boundary_in_both_directions() -> None:
    server = server_with_list(2 * SEARCH_CHUNK)
    edge = (SEARCH_CHUNK - 1, SEARCH_CHUNK)
    for index in edge:
        server.call("LSET", "k", index, "y")
    assert server.call("LPOS", "k", "y", "COUNT", 0) == b"*2\r\n:%d\r\n:%d\r\n" % edge
    backwards = server.call("LPOS", "k", "y", "COUNT", 0, "RANK", -1)
    assert backwards == b"*2\r\n:%d\r\n:%d\r\n" % edge[::-1]


def test_work_limit_applies_to_lpop_but_not_lrange_or_ltrim() -> None:
    length = 2000
    server = server_with_list(length)
    server.machine.cache.limits = WorkLimits(steps=length)
    assert TOO_MANY in server.call("LPOP", "k", length)
    assert server.call("LRANGE", "k", 0, -1).count(b"$") == length
    assert server.call("LTRIM", "k", -1, -1) == b"+OK\r\n"
    assert server.call("LPOP", "k", length) == b"*1\r\n$4\r\nlast\r\n"
