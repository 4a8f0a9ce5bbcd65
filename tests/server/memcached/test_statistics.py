"""``stats``: memcached's monitoring finds what it asks for, and it is true."""

from __future__ import annotations

import pytest

from tests.support.memcached.binary import OK, STAT, ask, request
from tests.support.memcached.server import Served, Wire, memcached

__all__ = ["memcached"]

ASKED: tuple[tuple[str, int], ...] = (
    ("set a 0 0 1|1", 1),
    ("add a 0 0 1|1", 2),
    ("get a nothing a", 1),
    ("gets a", 1),
    ("gat 100 a", 3),
    ("gat 100 nothing", 1),
    ("me a", 1),
    ("mg a v", 2),
    ("mg nothing v", 1),
    ("touch a 100", 1),
    ("touch nothing 100", 3),
    ("incr a 1", 2),
    ("incr nothing 1", 1),
    ("decr a 1", 1),
    ("decr a 100", 2),
    ("decr nothing 1", 1),
    ("cas a 0 0 1 999999|1", 2),
    ("cas nothing 0 0 1 1|1", 1),
    ("append a 0 0 1|1", 1),
    ("delete a", 1),
    ("delete a", 4),
    ("flush_all", 1),
)
"""Commands, and how often each is sent."""
KINDS = ("get", "touch", "delete", "incr", "decr", "cas")
SAME = (
    *("cmd_get", "cmd_set", "cmd_flush", "cmd_touch", "cmd_meta", "total_items"),
    *(f"{kind}_{end}" for kind in KINDS for end in ("hits", "misses")),
    *("cas_badval", "bytes_read", "bytes_written"),
)
EXPORTED = (
    *("version", "uptime", "time", "cas_badval", "cmd_flush", "cmd_set", "rusage_user"),
    *("rusage_system", "bytes", "limit_maxbytes", "curr_items", "total_items", "bytes_read"),
    *("bytes_written", "curr_connections", "total_connections", "rejected_connections"),
    *("conn_yields", "listen_disabled_num", "evictions", "reclaimed", "accepting_conns"),
)
"""What memcached_exporter makes metrics of. Without ``cmd_set`` and the three about ``cas`` it says
that the server is down."""


async def figures(wire: Wire, what: str = "stats") -> dict[str, str]:
    """The lines of a reply."""
    *lines, end = (await wire.ask(f"{what}\r\n")).decode().splitlines()
    assert end == "END"
    told = [line.split(" ", 2) for line in lines]
    assert {line[0] for line in told} <= {"STAT"}
    return {name: value for _, name, value in told}


async def counted(wire: Wire) -> dict[str, int]:
    """What the counters say after ``ASKED``."""
    assert await wire.ask("stats reset\r\n") == b"RESET\r\n"
    for command, times in ASKED:
        for _ in range(times):
            await wire.ask(command.replace("|", "\r\n") + "\r\n")
    told = await figures(wire)
    return {name: int(told[name]) for name in SAME}


async def test_the_counters_tell_what_clients_have_asked(served: Served) -> None:
    told = await counted(await served.connect())
    assert (told["get_hits"], told["get_misses"], told["cmd_get"]) == (5, 2, 7)
    assert (told["cas_hits"], told["cas_misses"], told["cas_badval"]) == (0, 1, 2)
    assert (told["decr_hits"], told["decr_misses"]) == (3, 1)
    assert (told["delete_hits"], told["delete_misses"]) == (1, 4)
    assert told["bytes_read"] > 500 and told["bytes_written"] > 200


@pytest.mark.integration
async def test_memcached_counts_the_same(served: Served, memcached: int) -> None:
    ours, theirs = await counted(await served.connect()), await counted(await Wire.open(memcached))
    for name in ("bytes_read", "bytes_written", "total_items"):
        # An item that is counted up is sometimes a new one there.
        assert abs(ours.pop(name) - theirs.pop(name)) < 100
    assert ours == theirs


@pytest.mark.integration
async def test_all_names_are_memcacheds(served: Served, memcached: int) -> None:
    for what in ("stats", "stats settings"):
        theirs = await figures(await Wire.open(memcached), what)
        assert (await figures(await served.connect(), what)).keys() <= theirs.keys()


async def test_the_exporter_for_prometheus_says_that_the_server_is_up(served: Served) -> None:
    wire = await served.connect()
    told = await figures(wire)
    assert {*EXPORTED} <= told.keys()
    for name in {*EXPORTED} - {"version"}:
        float(told[name])
    assert int((await figures(wire, "stats settings"))["maxconns"]) == served.clients.most
    assert await figures(wire, "stats items") == {}
    assert (await figures(wire, "stats slabs"))["active_slabs"] == "0"


async def test_connections_are_told_with_their_addresses(served: Served) -> None:
    wires = [await served.connect() for _ in range(2)]
    told = await figures(wires[0], "stats conns")
    for wire in wires:
        host, port = wire.writer.get_extra_info("sockname")
        assert f"tcp:{host}:{port}" in told.values()


@pytest.mark.parametrize("what", ["", "settings", "items", "slabs", "sizes"])
async def test_clients_of_the_binary_protocol_are_told_the_same(served: Served, what: str) -> None:
    wire = await served.connect()
    names = (await figures(wire, f"stats {what}")).keys()
    *told, end = await ask(wire, request(STAT, what.encode()))
    assert [key.decode() for _, _, key, _ in told] == [*names] and end == OK
