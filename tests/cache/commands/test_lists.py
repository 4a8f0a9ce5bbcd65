"""Long lists. That replies are Redis's is shown by ``same_as_valkey``."""

from __future__ import annotations

from raftcache.cache.commands.context import MAX_COMMAND_ELEMENTS
from raftcache.cache.commands.lists import COMPARISONS, SEARCH_PIECE
from tests.support.cache.commands import Server

TOO_MANY = b"max_command_elements"


def filled(length: int) -> Server:
    """A server whose list ``k`` has ``first``, many ``x``, and ``last``."""
    server = Server()
    server.call("RPUSH", "k", "first", *[b"x"] * (length - 2), "last")
    return server


def test_a_search_pays_only_for_what_it_looks_at() -> None:
    length = MAX_COMMAND_ELEMENTS * COMPARISONS + SEARCH_PIECE
    server = filled(length)
    assert TOO_MANY in server.call("LREM", "k", 1, "last")
    assert TOO_MANY in server.call("LREM", "k", 0, "x")
    assert TOO_MANY in server.call("LPOS", "k", "last")
    assert server.call("LPOS", "k", "last", "RANK", -1) == b":%d\r\n" % (length - 1)
    assert server.call("LREM", "k", -1, "last") == b":1\r\n"
    assert server.call("LINSERT", "k", "AFTER", "first", "y") == b":%d\r\n" % length


def test_a_match_at_the_edge_of_a_piece_is_found_from_both_sides() -> None:
    server = filled(2 * SEARCH_PIECE)
    edge = (SEARCH_PIECE - 1, SEARCH_PIECE)
    for index in edge:
        server.call("LSET", "k", index, "y")
    assert server.call("LPOS", "k", "y", "COUNT", 0) == b"*2\r\n:%d\r\n:%d\r\n" % edge
    backwards = server.call("LPOS", "k", "y", "COUNT", 0, "RANK", -1)
    assert backwards == b"*2\r\n:%d\r\n:%d\r\n" % edge[::-1]


def test_any_number_of_elements_is_read_and_trimmed_but_not_popped() -> None:
    length = 2 * MAX_COMMAND_ELEMENTS
    server = filled(length)
    assert TOO_MANY in server.call("LPOP", "k", length)
    assert server.call("LRANGE", "k", 0, -1).count(b"$") == length
    assert server.call("LTRIM", "k", -1, -1) == b"+OK\r\n"
    assert server.call("LPOP", "k", length) == b"*1\r\n$4\r\nlast\r\n"
