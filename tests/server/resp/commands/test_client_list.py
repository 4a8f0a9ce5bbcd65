"""Who is connected, as operators see it, and being rid of them."""

from __future__ import annotations

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import Wire


async def fields(wire: Wire, *args: str) -> list[dict[str, str]]:
    """The lines of ``CLIENT LIST``."""
    lines = (await wire.ask("CLIENT", "LIST", *args)).decode().split("\r\n")[1].splitlines()
    return [dict(pair.split("=", 1) for pair in line.split()) for line in lines]


async def named(served: Served, name: str) -> tuple[Wire, str]:
    """A client, and its ``CLIENT ID``."""
    wire = await served.connect()
    await wire.ask("CLIENT", "SETNAME", name)
    return wire, (await wire.ask("CLIENT", "ID"))[1:-2].decode()


async def test_clients_are_listed_with_where_they_come_from(served: Served) -> None:
    ann, number = await named(served, "ann")
    await named(served, "bob")
    listed = await fields(ann)
    assert [each["name"] for each in listed] == ["ann", "bob"]
    host, port = ann.writer.get_extra_info("sockname")
    assert (listed[0]["id"], listed[0]["addr"]) == (number, f"{host}:{port}")
    assert listed[0]["laddr"] == f"127.0.0.1:{served.port}"
    assert [each["name"] for each in await fields(ann, "ID", number, "99999")] == ["ann"]
    assert len(await fields(ann, "TYPE", "normal")) == 2


async def test_clients_are_listed_with_their_last_command(served: Served) -> None:
    ann, _ = await named(served, "ann")
    bob, _ = await named(served, "bob")
    for words in ("GET key", "SET key value", "INCR other", "GET key"):
        await bob.ask(*words.split())
        listed = await fields(ann)
        assert [each["cmd"] for each in listed] == ["client", words.split()[0].lower()]
        assert int(listed[1]["fd"]) > 0 and listed[1]["qbuf"] == "0"


async def test_a_client_keeps_no_long_name(served: Served) -> None:
    """It stays for as long as the connection, and ``CLIENT LIST`` tells it to everybody."""
    wire = await served.connect()
    for words in (("HELLO", 2, "SETNAME"), ("CLIENT", "SETNAME"), ("CLIENT", "SETINFO", "lib-ver")):
        assert b" bytes" in await wire.ask(*words, "n" * 100_000)
    assert await wire.ask("CLIENT", "GETNAME") == b"$-1\r\n"


async def test_a_client_that_asks_nothing_is_idle(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann, _ = await named(served, "ann")
    await named(served, "bob")
    for connection in served.server.connections:
        connection.quiet_since -= 100
    assert [int(each["idle"]) >= 100 for each in await fields(ann)] == [False, True]


async def test_a_client_is_cut_off_by_its_number_or_address(served: Served) -> None:
    ann, _ = await named(served, "ann")
    for option in ("ID", "ADDR"):
        bob, number = await named(served, "bob")
        host, port = bob.writer.get_extra_info("sockname")
        value = number if option == "ID" else f"{host}:{port}"
        assert await ann.ask("CLIENT", "KILL", option, value) == b":1\r\n"
        assert await bob.reply() == b"", "cut off"
    assert [each["name"] for each in await fields(ann)] == ["ann"]


async def test_who_asks_is_spared_unless_it_says_otherwise(served: Served) -> None:
    ann, _ = await named(served, "ann")
    bob, _ = await named(served, "bob")
    assert await ann.ask("CLIENT", "KILL", "TYPE", "normal") == b":1\r\n"
    assert await bob.reply() == b"", "cut off"
    assert await ann.ask("PING") == b"+PONG\r\n"
    assert await ann.ask("CLIENT", "KILL", "USER", "default", "SKIPME", "no") == b":1\r\n"
    assert await ann.reply() == b""


async def test_texts_for_people_are_marked_as_such_in_resp3(served: Served) -> None:
    wire = await served.connect()
    await wire.ask("HELLO", 3)
    for command in ("INFO", "CLIENT LIST", "CLIENT INFO", "CLUSTER INFO", "CLUSTER NODES"):
        reply = await wire.ask(*command.split())
        length, text = reply.split(b"\r\n", 1)
        assert length == b"=%d" % (len(text) - 2) and text.startswith(b"txt:"), command


async def test_info_tells_how_many_keys_expire(served: Served) -> None:
    wire = await served.connect()
    for number in range(5):
        await wire.ask("SET", f"k{number}", 1, *(["EX", 100] if number < 2 else []))
    await wire.ask("PERSIST", "k0")
    assert b"db0:keys=5,expires=1\r\n" in await wire.ask("INFO", "keyspace")


def test_clients_are_killed_by_their_age() -> None:
    stage = Stage(durable=False, size=1)
    old = Client(stage, "n1")
    stage.wait(2.0)
    young, asking = old.another(), old.another()
    assert asking.ask(("CLIENT", "KILL", "MAXAGE", "2")) == [b":1\r\n"]
    assert (old.closed, young.closed) == (True, False)
