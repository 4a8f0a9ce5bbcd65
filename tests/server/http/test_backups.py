"""Tests for the backup endpoints of a single node."""

from typing import Any

import aiohttp
import msgspec
import pytest

from raftcache.cache.databases import PREFIXES
from raftcache.cache.engine import records
from raftcache.cache.engine.records import Record, StringRecord, encode_page
from raftcache.config.limits import Limits
from raftcache.raft.member_list import MemberList
from raftcache.server.http import HttpServer
from tests.support.http.server import RunningServer, http_server, listening
from tests.support.resp.server import Served, served
from tests.support.resp.wire import strings

__all__ = ["served"]


async def test_restore_target_is_unavailable_without_membership_list(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An oversized restore must not start while the memory budgets are still unknown."""
    monkeypatch.setattr(served.node.topology, "member_list", MemberList())
    # The controller would restore the list from the log of group 0.
    monkeypatch.setattr(served.node.controller, "on_timer", lambda: None)
    monkeypatch.setattr(served.node.topology, "set_member_list", lambda _: None)
    server = HttpServer(served.server.context, served.node.metrics.front_end("http"))
    url = f"http://127.0.0.1:{await server.start('127.0.0.1', 0)}/v1/restore"
    try:
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            assert response.status == 503
            assert "membership list" in await response.text()
    finally:
        server.close()


KEY = b"k" * 17
VALUE = b"v" * 33
ID = bytes(15) + b"\1"
STREAM_HEADER = records.StreamHeaderRow(ID, bytes(16), 1)


@pytest.mark.parametrize(
    ("record", "problem"),
    [
        (StringRecord(PREFIXES[1] + KEY[1:], 0, VALUE[1:]), None),
        (StringRecord(KEY, 1, VALUE), None),  # expired
        (StringRecord(KEY, 0, b""), "key-too-large"),
        (records.SetRecord(KEY, 0, 0, 1, [b""]), "key-too-large"),
        (StringRecord(b"k", 0, VALUE), "value-too-large"),
        (records.ListRecord(b"k", 0, 0, 0, [b"", VALUE]), "value-too-large"),
        (records.SetRecord(b"k", 0, 0, 0, [VALUE]), "value-too-large"),
        (records.HashRecord(b"k", 0, 0, 0, [(b"f", VALUE)]), "value-too-large"),
        (records.HashRecord(b"k", 0, 0, 0, [(VALUE, b"")]), "value-too-large"),
        (records.SortedSetRecord(b"k", 0, 0, 0, [(VALUE, 1.0)]), "value-too-large"),
        (
            records.StreamRecord(
                b"k", 0, 0, 0, [STREAM_HEADER, records.StreamEntryRow(ID, [b"f", VALUE])]
            ),
            "value-too-large",
        ),
    ],
)
async def test_restore_enforces_key_and_value_limits(
    served: Served, record: Record, problem: str | None
) -> None:
    service: Any = served.node
    server = http_server(service, Limits(max_key_bytes=16, max_value_bytes=32))
    page = encode_page([StringRecord(b"other", 0, b""), record])
    async with listening(server) as port:
        http = RunningServer(service, port)
        response = await http.send("POST", "/v1/restore?session=a&time=1", page)
        stored = (await http.send("GET", "/v1/keys/other")).code == 200
    if problem is None:
        assert (response.code, stored) == (200, True)
    else:
        assert (response.code, response.problem, stored) == (413, problem, False)


async def test_restore_keeps_expiration_time(served: Served) -> None:
    service: Any = served.node
    page = encode_page([StringRecord(b"k", 33_177_117_420_123, b"v")])
    async with listening(http_server(service, Limits())) as port:
        await RunningServer(service, port).send("POST", "/v1/restore?session=a&time=1", page)
    assert await served.call("PEXPIRETIME", "k") == b":33177117420123\r\n"


async def restore_user(served: Served, line: bytes) -> int:
    """Restore the user that the ``ACL LIST`` line describes, and return the HTTP status."""
    service: Any = served.node
    server = HttpServer(served.server.context, service.metrics.front_end("http"))
    path = "/v1/restore/users?overwrite=true"
    body = msgspec.json.encode([{"line": line}])
    async with listening(server) as port:
        return (await RunningServer(service, port).send("PUT", path, body)).code


async def test_queued_user_restore_cannot_undo_revocation_of_its_user(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    served.server.context.access.attach(served.node, from_log=True)

    async def change_after_revocation(*args: Any) -> Any:
        monkeypatch.undo()
        assert await served.call("ACL", "SETUSER", "default", "-acl|setuser") == b"+OK\r\n"
        return await served.node.users.change(*args)

    monkeypatch.setattr(served.node.users, "change", change_after_revocation)
    assert await restore_user(served, b"user default on nopass +@all") == 403
    assert b"-acl|setuser" in await served.call("ACL", "LIST")


async def test_user_restore_keeps_selector_patterns_that_end_with_a_parenthesis(
    served: Served,
) -> None:
    served.server.context.access.attach(served.node, from_log=True)
    await served.call("ACL", "SETUSER", "(app", "~g(*)", "(~f(*) +get)", "(&c) +publish)")
    before = strings(await served.call("ACL", "LIST"))
    assert await served.call("ACL", "DELUSER", "(app") == b":1\r\n"
    assert await restore_user(served, before[0]) == 204
    assert strings(await served.call("ACL", "LIST")) == before


async def test_restore_of_partly_stored_page_has_unknown_outcome(served: Served) -> None:
    service: Any = served.node
    service.replicas[0].proposer.pause()
    page = encode_page([StringRecord(b"%d" % number, 0, b"") for number in range(50)])
    async with listening(http_server(service, Limits())) as port:
        http = RunningServer(service, port)
        response = await http.send("POST", "/v1/restore?session=a&time=1&timeout=1s", page)
    assert len(service.replicas[1].machine.cache) > 0
    assert response.code == 504
