"""Tests the figures of the sizing guide against the code."""

import tomllib

from msgspec.structs import replace

from jepsen_like.live.large.contained import SMALL_LIMITS
from raftcache.cache import Machine
from raftcache.cluster.control.splitter import automatic_target
from raftcache.common.units import parse_size
from raftcache.config import Settings, memory
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.docs.pages import read

MB = 1024**2
GB = 1024**3


def table(start: str) -> list[list[str]]:
    """Return the header and rows of the table whose first cell begins with ``start``."""
    (text,) = (
        x for x in read("docs/operate/sizing.md").split("\n\n") if x.startswith(f"| {start}")
    )
    return [line.strip("| ").split(" | ") for line in text.splitlines() if "---" not in line]


def megabytes(size: int) -> str:
    return f"{size // MB:,} MB"


def test_guide_starts_with_the_table_of_containers() -> None:
    text = read("docs/operate/sizing.md")
    assert text.index("|") == text.index("| Container") < text.index("\n## ")


def entry_bytes() -> int:
    machine = Machine()
    machine.cache.configure(replace(machine.settings, cluster_version=CLUSTER_VERSION))
    return machine.cache.cost(b"", 0)


def test_formula_and_its_example_use_the_charge_of_a_key() -> None:
    text = read("docs/operate/sizing.md")
    assert f"a key and its value + {entry_bytes()})" in text
    assert f"values of 50 need {megabytes(10**7 * (70 + entry_bytes()))}" in text


def test_container_table_follows_the_division_of_memory() -> None:
    header, *rows = table("Container")
    sizes = [int(cell.split()[2].replace(",", "")) + entry_bytes() for cell in header[2:-1]]
    for container, *found in rows:
        limit = parse_size(container)
        capacity = memory.capacity_bytes(limit)
        keys = (f"{capacity // size // 1000 * 1000:,}" for size in sizes)
        assert found == [megabytes(capacity), *keys, f"{4 * limit // GB} GB"]


def test_examples_follow_the_division_of_memory() -> None:
    text = read("docs/operate/sizing.md")
    limits = tomllib.loads(text.partition("```toml")[2].partition("```")[0])
    assert limits == SMALL_LIMITS
    members = "n1=127.0.0.1:1/127.0.0.1:2"
    node = Settings(node="n1", members=members, memory=True, max_memory=GB, **limits)
    assert f"the capacity of 1 GB to {megabytes(node.capacity_bytes)}" in text
    overhead = memory.default_overhead_bytes(256 * MB)
    assert f"keeps at least {megabytes(overhead)}" in text
    small = memory.capacity_bytes(256 * MB)
    bound = memory.resident_bound(small, overhead)
    assert f"has a capacity of {megabytes(small)}, but can need {megabytes(bound)}" in text


def test_group_table_matches_the_splitter() -> None:
    nodes, groups, _ = (row[1:] for row in table("Nodes"))
    for counts, expected in zip(nodes, groups, strict=True):
        assert {automatic_target(2, (GB,) * int(x), 3) for x in counts.split(" or ")} == {
            int(expected)
        }
