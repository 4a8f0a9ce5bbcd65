"""What streams do with the clock, and with many entries. That replies are Redis's is shown by
``same_as_valkey``."""

from __future__ import annotations

import re

import pytest

from raftcache.cache.commands.streams.reading import (
    MAX_DELIVERED,
    MAX_DELIVERED_BYTES,
    MAX_DELIVERED_FIELDS,
)
from raftcache.cache.commands.streams.stream import MAX_NAME_BYTES, NODE_BYTES
from tests.support.cache.commands import EPOCH_MS, Server


def filled(count: int, *fields: bytes) -> Server:
    """A server whose stream ``k`` has the group ``g``, and entries from ``1-0`` on."""
    server = Server()
    server.call("XGROUP", "CREATE", "k", "g", 0, "MKSTREAM")
    for _ in range(count):
        server.call("XADD", "k", "1-*", *(fields or (b"f", b"v")))
    return server


def numbers(reply: bytes) -> list[int]:
    """The sequence numbers of all IDs in a reply."""
    return [int(number) for number in re.findall(rb"\n1-(\d+)\r", reply)]


def read(server: Server) -> list[int]:
    return numbers(server.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "k", ">"))


def test_new_ids_have_the_time_of_the_log_and_grow_when_the_clock_goes_back() -> None:
    server = Server()
    now_ms = EPOCH_MS + server.time_ms
    assert b"\n%d-0\r" % now_ms in server.call("XADD", "k", "*", "f", "v")
    server.epoch_ms -= 60_000
    assert b"\n%d-1\r" % now_ms in server.call("XADD", "k", "*", "f", "v")


def test_an_entry_is_claimed_once_it_has_been_idle_for_long_enough() -> None:
    server = filled(1)
    read(server)
    claim = ("XCLAIM", "k", "g", "d", 100, "1-0")
    server.time_ms += 99
    assert numbers(server.call(*claim)) == []
    assert server.call("XPENDING", "k", "g", "-", "+", 1).endswith(b"c\r\n:99\r\n:1\r\n")
    server.time_ms += 1
    assert numbers(server.call(*claim)) == [0]
    assert numbers(server.call(*claim)) == []
    server.time_ms += 7
    consumers = server.call("XINFO", "CONSUMERS", "k", "g")
    assert re.findall(rb"(?:idle|inactive)\r\n:(\d+)", consumers) == [b"107", b"107", b"7", b"7"]


@pytest.mark.parametrize(
    ("most", "fields"),
    [
        (MAX_DELIVERED, ()),
        (2, (b"f", b"v") * (MAX_DELIVERED_FIELDS // 2)),
        (1, (b"f", bytes(MAX_DELIVERED_BYTES))),
    ],
    ids=["entries", "fields", "bytes"],
)
def test_a_backlog_is_delivered_in_several_replies(most: int, fields: tuple[bytes, ...]) -> None:
    server = filled(most + 1, *fields)
    assert [read(server) for _ in range(3)] == [[*range(most)], [most], []]


def test_the_cursor_of_a_claim_that_was_cut_short_leads_to_the_rest() -> None:
    server = filled(MAX_DELIVERED + 1)
    while read(server):
        pass
    claim, options = ("XAUTOCLAIM", "k", "g", "d", 0), ("COUNT", 10**6, "JUSTID")
    cursor, *claimed = numbers(server.call(*claim, 0, *options))
    assert claimed == [*range(MAX_DELIVERED)]
    assert numbers(server.call(*claim, f"1-{cursor}", *options)) == [MAX_DELIVERED]


def test_rough_trimming_takes_whole_nodes_and_keeps_to_its_limit() -> None:
    server = filled(450)
    assert server.call("XTRIM", "k", "MAXLEN", "~", 351) == b":0\r\n"
    assert server.call("XTRIM", "k", "MAXLEN", "~", 10, "LIMIT", 199) == b":100\r\n"
    assert server.call("XTRIM", "k", "MINID", "~", "1-399") == b":200\r\n"
    large = filled(5, b"f", bytes(NODE_BYTES))
    assert large.call("XTRIM", "k", "MAXLEN", "~", 2) == b":3\r\n"


def test_groups_whose_names_are_neighbours_keep_their_own_consumers() -> None:
    server, names = filled(1), (b"\xfe", b"\xff", b"\0\0", b"\0\xff", b"\1\0")
    for name in names:
        server.call("XGROUP", "CREATE", "k", name, 0)
        server.call("XREADGROUP", "GROUP", name, name, "STREAMS", "k", ">")
    for name in names:
        assert server.call("XINFO", "CONSUMERS", "k", name).startswith(b"*1\r\n")
        assert server.call("XPENDING", "k", name).startswith(b"*4\r\n:1\r\n")
        assert server.call("XGROUP", "DESTROY", "k", name) == b":1\r\n"


def test_a_name_that_is_too_long_is_refused_and_nothing_is_delivered() -> None:
    server, name = filled(1), bytes(MAX_NAME_BYTES + 1)
    assert b"may have 1024 bytes" in server.call("XGROUP", "CREATE", "k", name, 0)
    refused = server.call("XREADGROUP", "GROUP", "g", name, "STREAMS", "k", ">")
    assert b"may have 1024 bytes" in refused
    assert read(server) == [0]
