"""Tests the figures of the sizing guide against the code."""

from raftcache.cluster.control.splitter import automatic_target
from raftcache.common.units import parse_size
from raftcache.config import memory
from tests.support.docs.pages import read

MB = 1024**2
GB = 1024**3
PAYLOAD_SHARES = (0.94, 70 / 178)
"""The part of the capacity that is payload, with mixed and with small values."""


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


def test_container_table_follows_the_division_of_memory() -> None:
    for container, *found in table("Container")[1:]:
        size = parse_size(container)
        capacity = memory.capacity_bytes(size)
        payloads = [share * capacity for share in PAYLOAD_SHARES]
        assert found == [
            megabytes(capacity),
            *(f"{payload / MB:,.0f} MB ({payload / size:.0%})" for payload in payloads),
            f"{4 * size // GB} GB",
        ]


def test_parts_add_up_to_max_memory() -> None:
    _, _, *columns = zip(*table("Part"), strict=True)
    for heading, *found in columns:
        size = parse_size(heading.removeprefix("In "))
        capacity = memory.capacity_bytes(size)
        parts = [capacity, memory.default_pool_bytes(size), memory.reserve_bytes(capacity)]
        rest = size - sum(part // MB * MB for part in parts)
        assert found == [megabytes(part) for part in (*parts, rest)]


def test_examples_follow_the_division_of_memory() -> None:
    text = " ".join(read("docs/operate/sizing.md").split())
    reduced = memory.capacity_bytes(
        GB, memory.overhead_bytes(192 * MB, memory.MIN_CONNECTION_BYTES)
    )
    assert f'`max_memory_clients = "192mb"` leaves a capacity of {megabytes(reduced)}' in text
    small = memory.capacity_bytes(256 * MB)
    assert f"`256mb` has a capacity of {megabytes(small)}" in text
    bound = memory.resident_bound(small, memory.default_overhead_bytes(256 * MB))
    assert f"in this case {bound / MB:.0f} MB" in text


def test_group_table_matches_the_splitter() -> None:
    nodes, groups, _ = (row[1:] for row in table("Nodes"))
    for counts, expected in zip(nodes, groups, strict=True):
        assert {automatic_target(2, (GB,) * int(x), 3) for x in counts.split(" or ")} == {
            int(expected)
        }


def test_connection_table_follows_the_division_of_memory() -> None:
    for node, *found in table("Size")[1:]:
        size = parse_size(node.removeprefix("Up to "))
        costs = memory.CLIENT_BYTES, memory.TLS_CLIENT_BYTES
        assert found == [f"{memory.default_max_clients(size, cost):,}" for cost in costs]
