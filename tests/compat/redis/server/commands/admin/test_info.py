"""Accuracy of the ``INFO`` fields that monitoring tools read."""

import hiredis
import pytest

from raftcache.compat.redis.server.commands.admin.info import format_size
from raftcache.runtime.counters import Histogram
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire, command


async def info(wire: Wire, section: str = "all") -> dict[str, str]:
    """Return the fields of an ``INFO`` section."""
    reader = hiredis.Reader(encoding="utf-8")
    reader.feed(await wire.call("INFO", section))
    return dict(line.split(":", 1) for line in reader.gets().splitlines() if ":" in line)


async def test_info_counts_bytes_and_commands_on_all_paths(served: Served) -> None:
    wire = await served.connect()
    value = b"v" * 90_000
    before = await info(wire, "stats")
    commands = [("SET", "k", value), ("GET", "k"), ("STRLEN", "k"), ("MGET", "k", "none")]
    replies = [await wire.call(*each) for each in commands]
    after = await info(wire, "stats")

    def delta(name: str) -> int:
        return int(after[name]) - int(before[name])

    info_bytes = len(command("INFO", "stats"))
    assert (
        delta("total_net_input_bytes") == sum(len(command(*each)) for each in commands) + info_bytes
    )
    # The reply to the first ``INFO`` was counted after it had been rendered.
    rest = delta("total_net_output_bytes") - sum(map(len, replies))
    assert 0 < rest < 1000
    assert delta("total_commands_processed") == len(commands) + 1
    assert int(after["instantaneous_ops_per_sec"]) > 0


async def test_info_selects_sections_by_name(served: Served) -> None:
    wire = await served.connect()
    await wire.call("SET", "k", "v")
    default = await wire.call("INFO")
    everything = await wire.call("INFO", "everything")
    assert b"# Latencystats" not in default and b"latency_percentiles_usec_set:p50=" in everything
    selected = await wire.call("INFO", "clients", "cpu")
    assert selected.count(b"# ") == 2


async def test_info_reports_current_watched_keys_and_memory(served: Served) -> None:
    wire = await served.connect()
    await wire.call("WATCH", "a", "b")
    await wire.call("SET", "k", b"v" * 50_000)
    fields = await info(wire)
    assert (fields["watching_clients"], fields["total_watched_keys"]) == ("1", "2")
    assert 50_000 < int(fields["used_memory"]) < 51_000 < int(fields["used_memory_rss"])
    assert fields["used_memory_human"] == f"{int(fields['used_memory']) / 1024:.2f}K"


@pytest.mark.parametrize(
    ("size", "expected"),
    [(0, "0B"), (1023, "1023B"), (1024, "1.00K"), (2**20 - 1, "1024.00K"), (3 * 2**29, "1.50G")],
)
def test_sizes_are_formatted_as_in_redis(size: int, expected: str) -> None:
    assert format_size(size) == expected


def test_quantile_lies_within_its_bucket() -> None:
    histogram = Histogram([1.0, 2.0, 4.0])
    for value in (0.5, 1.5, 1.5, 3.0):
        histogram.observe(value)
    assert [histogram.quantile(part) for part in (0.25, 0.5, 0.75, 1.0)] == [1.0, 1.5, 2.0, 4.0]
    histogram.observe(100.0)
    assert histogram.quantile(1.0) == 4.0


async def test_cluster_enabled_is_0_for_standalone_library(served: Served) -> None:
    """With ``cluster_enabled:1``, a library's tools would wait for six nodes or look for slots.

    A client without a library name may be ``redis-cli --cluster`` or an older cluster client, both
    of which require it.
    """
    wire = await served.connect()
    assert (await info(wire, "cluster"))["cluster_enabled"] == "1"
    await wire.call("CLIENT", "SETINFO", "LIB-NAME", "redis-py")
    assert (await info(wire, "cluster"))["cluster_enabled"] == "0"
    await wire.call("CLUSTER", "SLOTS")
    assert (await info(wire, "cluster"))["cluster_enabled"] == "1"
