"""``SORT`` with patterns that name many keys, in all groups."""

from __future__ import annotations

from raftcache.cache.commands.context import MAX_COMMAND_ELEMENTS
from raftcache.cache.commands.sort import LOOKUP_ELEMENTS
from tests.support.resp.server import Served
from tests.support.valkey import Reply


async def test_patterns_name_keys_up_to_the_limit(served: Served) -> None:
    members = range(MAX_COMMAND_ELEMENTS // (LOOKUP_ELEMENTS + 1) - 2)
    await served.ask("RPUSH", "ids", *members)
    await served.ask("MSET", *(word for id_ in members for word in (f"weight:{id_}", -id_)))
    reply = Reply.of(await served.ask("SORT", "ids", "BY", "weight:*"))
    assert [*map(int, reply.texts)] == [*reversed(members)]
    refused = await served.ask("SORT", "ids", "BY", "weight:*", "GET", "weight:*", "STORE", "to")
    assert b"max_command_elements" in refused
    assert await served.ask("EXISTS", "to") == b":0\r\n"


async def test_a_page_of_a_list_of_any_length_is_looked_up(served: Served) -> None:
    for start in (0, MAX_COMMAND_ELEMENTS):
        await served.ask("RPUSH", "ids", *range(start, start + MAX_COMMAND_ELEMENTS))
    await served.ask("HSET", "user:30001", "name", "Ada")
    page = ("BY", "nosort", "LIMIT", 30_000, 2, "GET", "user:*->name")
    assert await served.ask("SORT_RO", "ids", *page) == b"*2\r\n$-1\r\n$3\r\nAda\r\n"
