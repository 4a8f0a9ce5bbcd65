"""Tests the arithmetic of the sizing guide against the code and the guide's measurements."""

from __future__ import annotations

from raftcache.cluster.control.splitter import automatic_target
from raftcache.common.units import parse_size
from raftcache.config import memory
from raftcache.config.limits import Limits
from tests.support.docs.pages import read

MB, GB = 1024**2, 1024**3
DEFAULTS = Limits().max_memory_clients, Limits().work.size


def table(start: str) -> list[list[str]]:
    """Return the header and rows of the table whose first cell begins with ``start``."""
    (text,) = (
        x for x in read("docs/operate/sizing.md").split("\n\n") if x.startswith(f"| {start}")
    )
    return [line.strip("| ").split(" | ") for line in text.splitlines() if "---" not in line]


def number(cell: str) -> float:
    return float(cell.split()[0])


def measured(name: str) -> list[str]:
    return next(row[1:] for row in table("Per GB") if row[0].startswith(name))


def test_machine_table_follows_the_rules_and_measurements() -> None:
    for ram, cores, nodes, setting, *found in table("Memory")[1:]:
        size, count = parse_size(setting.strip("`")), int(nodes)
        part = (parse_size(ram) - max(GB, parse_size(ram) / 16)) / count
        assert count <= int(cores)
        assert memory.container_limit(size, *DEFAULTS) <= part
        assert 0 <= 0.8 * part - GB - size < GB / 2
        assert found == [
            *(f"{count * size / GB * number(x):.1f} GB" for x in measured("Payload")),
            f"{4 * count * size / GB:.0f} GB",
            f"{size / GB * number(measured('Restart')[0]):.0f} s",
        ]


def test_memory_table_follows_the_formulas() -> None:
    for setting, *found in table("`max_memory`")[1:]:
        size = parse_size(setting.strip("`"))
        limit = memory.container_limit(size, *DEFAULTS)
        sizes = memory.capacity_bytes(size), memory.resident_bound(size, *DEFAULTS), limit
        shares = (f"{number(x) * size / limit:.0%}" for x in measured("Payload"))
        assert found == [*(f"{x // MB:,} MB" for x in sizes), *shares]


def test_allowances_add_up_to_the_constant() -> None:
    allowances = (row[-1] for row in table("Feature")[1:] if row[-1] != "None")
    assert sum(map(parse_size, allowances)) == memory.OUTSIDE_BOUND_BYTES


def test_group_table_matches_the_splitter() -> None:
    nodes, groups, _ = (row[1:] for row in table("Nodes"))
    for counts, expected in zip(nodes, groups, strict=True):
        assert {automatic_target(2, (GB,) * int(x), 3) for x in counts.split(" or ")} == {
            int(expected)
        }
