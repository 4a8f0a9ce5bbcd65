"""``INFO``: what monitoring reads is true."""

from __future__ import annotations

import hiredis
import pytest

from raftcache.runtime.counters import Histogram
from raftcache.server.resp.commands.admin.info import human
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire, command


async def info(wire: Wire, section: str = "all") -> dict[str, str]:
    """The fields."""
    reader = hiredis.Reader(encoding="utf-8")
    reader.feed(await wire.ask("INFO", section))
    return dict(line.split(":", 1) for line in reader.gets().splitlines() if ":" in line)


async def test_bytes_and_commands_are_counted_whichever_way_they_take(served: Served) -> None:
    wire, value = await served.connect(), b"v" * 90_000
    before = await info(wire, "stats")
    asked = [("SET", "k", value), ("GET", "k"), ("STRLEN", "k"), ("MGET", "k", "none")]
    replies = [await wire.ask(*each) for each in asked]
    after = await info(wire, "stats")

    def grown(name: str) -> int:
        return int(after[name]) - int(before[name])

    more = len(command("INFO", "stats"))
    assert grown("total_net_input_bytes") == sum(len(command(*each)) for each in asked) + more
    # The reply to the first ``INFO`` came after it was made.
    rest = grown("total_net_output_bytes") - sum(map(len, replies))
    assert 0 < rest < 1000
    assert grown("total_commands_processed") == len(asked) + 1
    assert int(after["instantaneous_ops_per_sec"]) > 0


async def test_sections_are_shown_by_name_and_all_of_them_are_on_request(served: Served) -> None:
    wire = await served.connect()
    await wire.ask("SET", "k", "v")
    usual, everything = await wire.ask("INFO"), await wire.ask("INFO", "everything")
    assert b"# Latencystats" not in usual and b"latency_percentiles_usec_set:p50=" in everything
    few = await wire.ask("INFO", "clients", "cpu")
    assert few.count(b"# ") == 2


async def test_watched_keys_and_memory_are_those_of_now(served: Served) -> None:
    wire = await served.connect()
    await wire.ask("WATCH", "a", "b")
    await wire.ask("SET", "k", b"v" * 50_000)
    told = await info(wire)
    assert (told["watching_clients"], told["total_watched_keys"]) == ("1", "2")
    assert 50_000 < int(told["used_memory"]) < 51_000 < int(told["used_memory_rss"])
    assert "used_memory_human:48.94K" in (await wire.ask("INFO", "memory")).decode()


@pytest.mark.parametrize(
    ("size", "shown"),
    [(0, "0B"), (1023, "1023B"), (1024, "1.00K"), (2**20 - 1, "1024.00K"), (3 * 2**29, "1.50G")],
)
def test_sizes_are_written_as_by_redis(size: int, shown: str) -> None:
    assert human(size) == shown


def test_a_quantile_is_within_its_bucket() -> None:
    histogram = Histogram([1.0, 2.0, 4.0])
    for value in (0.5, 1.5, 1.5, 3.0):
        histogram.observe(value)
    assert [histogram.quantile(part) for part in (0.25, 0.5, 0.75, 1.0)] == [1.0, 1.5, 2.0, 4.0]
    histogram.observe(100.0)
    assert histogram.quantile(1.0) == 4.0


async def test_a_library_for_one_server_is_not_told_of_a_cluster(served: Served) -> None:
    """Tools of libraries would wait for six nodes, or look for slots. What names no library may be
    ``redis-cli --cluster``, or an older client for clusters, which refuses to work without it."""
    wire = await served.connect()
    assert (await info(wire, "cluster"))["cluster_enabled"] == "1"
    await wire.ask("CLIENT", "SETINFO", "LIB-NAME", "redis-py")
    assert (await info(wire, "cluster"))["cluster_enabled"] == "0"
    await wire.ask("CLUSTER", "SLOTS")
    assert (await info(wire, "cluster"))["cluster_enabled"] == "1"
