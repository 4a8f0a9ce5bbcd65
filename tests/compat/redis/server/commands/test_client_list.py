"""``CLIENT LIST`` and ``CLIENT KILL``."""

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import Wire


async def client_list(wire: Wire, *args: str) -> list[dict[str, str]]:
    """Return the fields of each line of ``CLIENT LIST``."""
    lines = (await wire.call("CLIENT", "LIST", *args)).decode().split("\r\n")[1].splitlines()
    return [dict(pair.split("=", 1) for pair in line.split()) for line in lines]


async def connect_named(served: Served, name: str) -> tuple[Wire, str]:
    """Connect a client with the given name, and return it with its ``CLIENT ID``."""
    wire = await served.connect()
    await wire.call("CLIENT", "SETNAME", name)
    return wire, (await wire.call("CLIENT", "ID"))[1:-2].decode()


async def test_client_list_reports_addresses(served: Served) -> None:
    ann, number = await connect_named(served, "ann")
    await connect_named(served, "bob")
    listed = await client_list(ann)
    assert [each["name"] for each in listed] == ["ann", "bob"]
    host, port = ann.writer.get_extra_info("sockname")
    assert (listed[0]["id"], listed[0]["addr"]) == (number, f"{host}:{port}")
    assert listed[0]["laddr"] == f"127.0.0.1:{served.port}"
    assert [each["name"] for each in await client_list(ann, "ID", number, "99999")] == ["ann"]
    assert len(await client_list(ann, "TYPE", "normal")) == 2


async def test_client_list_reports_last_command(served: Served) -> None:
    ann, _ = await connect_named(served, "ann")
    bob, _ = await connect_named(served, "bob")
    for args in ("GET key", "SET key value", "INCR other", "GET key"):
        await bob.call(*args.split())
        listed = await client_list(ann)
        assert [each["cmd"] for each in listed] == ["client", args.split()[0].lower()]
        assert int(listed[1]["fd"]) > 0 and listed[1]["qbuf"] == "0"


async def test_long_client_name_is_rejected(served: Served) -> None:
    """A name is kept for the life of the connection and appears in every ``CLIENT LIST``."""
    wire = await served.connect()
    for args in (("HELLO", 2, "SETNAME"), ("CLIENT", "SETNAME"), ("CLIENT", "SETINFO", "lib-ver")):
        assert b" bytes" in await wire.call(*args, "n" * 100_000)
    assert await wire.call("CLIENT", "GETNAME") == b"$-1\r\n"


async def test_client_list_reports_idle_time(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann, _ = await connect_named(served, "ann")
    await connect_named(served, "bob")
    for connection in served.server.connections:
        connection.last_active_at -= 100
    assert [int(each["idle"]) >= 100 for each in await client_list(ann)] == [False, True]


async def test_client_kill_by_id_or_address(served: Served) -> None:
    ann, _ = await connect_named(served, "ann")
    for option in ("ID", "ADDR"):
        bob, number = await connect_named(served, "bob")
        host, port = bob.writer.get_extra_info("sockname")
        value = number if option == "ID" else f"{host}:{port}"
        assert await ann.call("CLIENT", "KILL", option, value) == b":1\r\n"
        assert await bob.reply() == b"", "the connection must be closed"
    assert [each["name"] for each in await client_list(ann)] == ["ann"]


async def test_client_kill_skips_caller_by_default(served: Served) -> None:
    ann, _ = await connect_named(served, "ann")
    bob, _ = await connect_named(served, "bob")
    assert await ann.call("CLIENT", "KILL", "TYPE", "normal") == b":1\r\n"
    assert await bob.reply() == b"", "the connection must be closed"
    assert await ann.call("PING") == b"+PONG\r\n"
    assert await ann.call("CLIENT", "KILL", "USER", "default", "SKIPME", "no") == b":1\r\n"
    assert await ann.reply() == b""


async def test_text_replies_are_verbatim_strings_in_resp3(served: Served) -> None:
    wire = await served.connect()
    await wire.call("HELLO", 3)
    for command in ("INFO", "CLIENT LIST", "CLIENT INFO", "CLUSTER INFO", "CLUSTER NODES"):
        reply = await wire.call(*command.split())
        length, text = reply.split(b"\r\n", 1)
        assert length == b"=%d" % (len(text) - 2) and text.startswith(b"txt:"), command


async def test_info_keyspace_counts_keys_with_ttl(served: Served) -> None:
    wire = await served.connect()
    for number in range(5):
        await wire.call("SET", f"k{number}", 1, *(["EX", 100] if number < 2 else []))
    await wire.call("PERSIST", "k0")
    assert b"db0:keys=5,expires=1\r\n" in await wire.call("INFO", "keyspace")


def test_client_kill_by_maxage() -> None:
    stage = Stage(durable=False, size=1)
    old = Client(stage, "n1")
    stage.wait(2.0)
    young = old.another()
    caller = old.another()
    assert caller.pipeline(("CLIENT", "KILL", "MAXAGE", "2")) == [b":1\r\n"]
    assert (old.closed, young.closed) == (True, False)
