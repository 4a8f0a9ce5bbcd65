"""Tests that ``stats`` accurately reports what memcached monitoring tools expect."""

import pytest

from tests.support.memcached.binary import OK, STAT, exchange, request
from tests.support.memcached.server import MemcachedFixture, Wire

WORKLOAD: tuple[tuple[str, int], ...] = (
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
"""Commands, with the number of times each is sent."""
KINDS = ("get", "touch", "delete", "incr", "decr", "cas")
COMPARED = (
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
"""The statistics that memcached_exporter reads. Without ``cmd_set`` and the three ``cas`` counters,
it reports the server as down.
"""


async def read_stats(wire: Wire, query: str = "stats") -> dict[str, str]:
    """Send a ``stats`` command and return its statistics by name."""
    *lines, end = (await wire.exchange(f"{query}\r\n")).decode().splitlines()
    assert end == "END"
    stats = [line.split(" ", 2) for line in lines]
    assert {line[0] for line in stats} <= {"STAT"}
    return {name: value for _, name, value in stats}


async def run_workload(wire: Wire) -> dict[str, int]:
    """Run ``WORKLOAD`` and return the resulting counters."""
    assert await wire.exchange("stats reset\r\n") == b"RESET\r\n"
    for command, times in WORKLOAD:
        for _ in range(times):
            await wire.exchange(command.replace("|", "\r\n") + "\r\n")
    stats = await read_stats(wire)
    return {name: int(stats[name]) for name in COMPARED}


async def test_stats_counters_reflect_commands(served: MemcachedFixture) -> None:
    stats = await run_workload(await served.connect())
    assert (stats["get_hits"], stats["get_misses"], stats["cmd_get"]) == (5, 2, 7)
    assert (stats["cas_hits"], stats["cas_misses"], stats["cas_badval"]) == (0, 1, 2)
    assert (stats["decr_hits"], stats["decr_misses"]) == (3, 1)
    assert (stats["delete_hits"], stats["delete_misses"]) == (1, 4)
    assert stats["bytes_read"] > 500 and stats["bytes_written"] > 200


@pytest.mark.integration
async def test_stats_counters_match_real_memcached(
    served: MemcachedFixture, real_memcached: Wire
) -> None:
    ours, theirs = (
        await run_workload(await served.connect()),
        await run_workload(real_memcached),
    )
    for name in ("bytes_read", "bytes_written", "total_items"):
        # memcached sometimes counts an incremented item as a new one.
        assert abs(ours.pop(name) - theirs.pop(name)) < 100
    assert ours == theirs


@pytest.mark.integration
async def test_stats_names_exist_in_real_memcached(
    served: MemcachedFixture, real_memcached: Wire
) -> None:
    for query in ("stats", "stats settings"):
        theirs = await read_stats(real_memcached, query)
        assert (await read_stats(await served.connect(), query)).keys() <= theirs.keys()


async def test_stats_satisfy_prometheus_exporter(served: MemcachedFixture) -> None:
    wire = await served.connect()
    stats = await read_stats(wire)
    assert {*EXPORTED} <= stats.keys()
    for name in {*EXPORTED} - {"version"}:
        float(stats[name])
    assert int((await read_stats(wire, "stats settings"))["maxconns"]) == served.clients.max_clients
    assert await read_stats(wire, "stats items") == {}
    assert (await read_stats(wire, "stats slabs"))["active_slabs"] == "0"


async def test_stats_conns_lists_addresses(served: MemcachedFixture) -> None:
    wires = [await served.connect() for _ in range(2)]
    stats = await read_stats(wires[0], "stats conns")
    for wire in wires:
        host, port = wire.writer.get_extra_info("sockname")
        assert f"tcp:{host}:{port}" in stats.values()


@pytest.mark.parametrize("query", ["", "settings", "items", "slabs", "sizes"])
async def test_stats_are_the_same_in_binary_protocol(served: MemcachedFixture, query: str) -> None:
    wire = await served.connect()
    names = (await read_stats(wire, f"stats {query}")).keys()
    *stats, end = await exchange(wire, request(STAT, query.encode()))
    assert [key.decode() for _, _, key, _ in stats] == [*names] and end == OK
