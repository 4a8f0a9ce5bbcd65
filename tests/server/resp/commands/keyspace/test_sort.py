"""``SORT`` with patterns that refer to many keys in all groups."""

from __future__ import annotations

from tests.support.resp.server import Served
from tests.support.valkey import Reply


async def test_sort_pattern_reads_keys_of_all_groups(served: Served) -> None:
    members = range(2000)
    await served.call("RPUSH", "ids", *members)
    await served.call("MSET", *(arg for id_ in members for arg in (f"weight:{id_}", -id_)))
    reply = Reply.parse(await served.call("SORT", "ids", "BY", "weight:*"))
    assert [*map(int, reply.texts)] == [*reversed(members)]


async def test_sort_nosort_pages_list_of_any_length(served: Served) -> None:
    for start in (0, 20_000):
        await served.call("RPUSH", "ids", *range(start, start + 20_000))
    await served.call("HSET", "user:30001", "name", "Ada")
    page = ("BY", "nosort", "LIMIT", 30_000, 2, "GET", "user:*->name")
    assert await served.call("SORT_RO", "ids", *page) == b"*2\r\n$-1\r\n$3\r\nAda\r\n"
