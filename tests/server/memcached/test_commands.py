"""What commands do beyond the replies in ``script.txt``."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from raftcache.cache.ops import Delete, Get, Result, Set, Status, TakeRefreshLease
from tests.support.memcached.server import LIMITS, Served


async def test_an_unmodified_client_works(served: Served) -> None:
    base = pytest.importorskip("pymemcache.client.base", reason="pymemcache is not installed")

    def use() -> None:
        client = base.Client(("127.0.0.1", served.port), default_noreply=False)
        assert client.set("a", "1", expire=60)
        assert client.get("a") == b"1"
        assert client.set_many({"b": "2", "c": "3"}) == []
        assert client.get_many(["a", "b", "nothing"]) == {"a": b"1", "b": b"2"}
        assert not client.add("a", "2")
        value, cas = client.gets("a")
        assert client.cas("a", value + b"0", cas) is True
        assert client.cas("a", "no", cas) is False
        assert (client.incr("a", 5), client.decr("a", 100)) == (15, 0)
        assert client.incr("nothing", 1) is None
        assert client.touch("a", 0) and client.append("a", "x") and client.prepend("a", "y")
        assert client.get("a") == b"y0x"
        assert client.delete("a") and not client.delete("a")
        assert client.version().startswith(b"1.6.") and client.stats()[b"curr_items"] == 2
        assert client.flush_all() and client.get("b") is None
        client.quit()

    await asyncio.to_thread(use)


async def test_keys_values_and_flags_are_those_of_all_clients(served: Served) -> None:
    deadline = served.node.now() + 60
    await served.ask("set a 7 60 5\r\nhello\r\n")
    (entry,) = await served.node.batch([Get(b"a")], deadline)
    assert (entry.value, entry.flags) == (b"hello", 7) and 0 < entry.ttl_ms <= 60_000
    assert f"c{entry.version}\r\n".encode() in await served.ask("mg a c\r\n")
    await served.node.write(Set(b"a key", b"\r\n"), deadline)
    assert await served.ask("mg YSBrZXk= b v k\r\n") == b"VA 2 kYSBrZXk= b\r\n\r\n\r\n"


async def test_a_pipeline_is_answered_in_order_whatever_cuts_it(served: Served) -> None:
    commands = (
        "set n{0} 0 0 2\r\n10\r\nincr n{0} 5\r\ndecr n{0} 20\r\nget n{0} n\r\nincr n 1 noreply\r\n"
    )
    reply = "STORED\r\n15\r\n0\r\nVALUE n{0} 0 1\r\n0\r\nVALUE n 0 {1}\r\n{0}\r\nEND\r\n"
    stream = "set n 0 0 1\r\n0\r\n" + "".join(commands.format(i) for i in range(50))
    wire = await served.connect()
    for at in range(0, len(stream), 17):
        wire.writer.write(stream[at : at + 17].encode())
        await asyncio.sleep(0)
    expected = "STORED\r\n" + "".join(reply.format(i, len(str(i))) for i in range(50))
    assert await wire.ask("") == expected.encode()


async def test_a_pipeline_of_many_commands_goes_to_the_groups_together(served: Served) -> None:
    sizes: list[int] = []
    submit = served.node.submit

    def counted(ops: Any, *args: Any, **named: Any) -> None:
        sizes.append(len(ops))
        submit(ops, *args, **named)

    served.node.submit = counted  # type: ignore[method-assign]
    await served.ask("".join(f"set k{i} 0 0 1\r\n1\r\nget k{i}\r\n" for i in range(100)))
    assert sum(sizes) == 200 and len(sizes) < 20


async def test_a_number_that_many_lower_at_once_loses_no_step(served: Served) -> None:
    await served.ask("set n 3 0 2\r\n50\r\n")
    got = await asyncio.gather(*(served.ask("decr n 2\r\n" * 3) for _ in range(10)))
    numbers = [int(each) for reply in got for each in reply.split()]
    assert sorted(numbers, reverse=True) == [*range(48, 0, -2), 0, 0, 0, 0, 0, 0]
    assert await served.ask("get n\r\n") == b"VALUE n 3 1\r\n0\r\nEND\r\n"


async def test_what_many_put_in_front_at_once_is_all_there(served: Served) -> None:
    await served.ask("set a 0 0 0\r\n\r\n")
    await asyncio.gather(*(served.ask(f"prepend a 0 0 1\r\n{i}\r\n") for i in range(10)))
    value = (await served.ask("get a\r\n")).split()[4]
    assert sorted(value.decode()) == list("0123456789")


@pytest.mark.parametrize("command", ["mg a v N30\r\n", "mg a v R30\r\n"])
async def test_one_client_is_sent_for_a_new_value(served: Served, command: str) -> None:
    if "R" in command:
        await served.ask("set a 0 20 3\r\nold\r\n")
    got = await asyncio.gather(*(served.ask(command) for _ in range(20)))
    assert Counter(reply.split(b"\r\n")[0][-1:] for reply in got) == {b"W": 1, b"Z": 19}
    await served.ask("ms a 3 T60\r\nnew\r\n")
    assert await served.ask(command) == b"VA 3\r\nnew\r\n"


async def test_a_value_that_is_too_large_is_dropped_and_so_is_the_old_one(served: Served) -> None:
    size = LIMITS.max_value_bytes + 1
    wire = await served.connect()
    assert await wire.ask(f"set a 0 0 {size - 1}\r\n{'x' * (size - 1)}\r\n") == b"STORED\r\n"
    refused = b"SERVER_ERROR object too large for cache\r\n"
    assert await wire.ask("append a 0 0 1\r\nx\r\n") == refused
    assert await wire.ask("prepend a 0 0 1\r\nx\r\n") == refused
    assert await wire.ask(f"add a 0 0 {size}\r\n{'x' * size}\r\n") == refused
    assert (await wire.ask("get a\r\n")).startswith(b"VALUE")
    assert await wire.ask(f"set a 0 0 {size}\r\n{'x' * size}\r\nget a\r\n") == refused + b"END\r\n"
    assert await wire.ask(f"ms a {size}\r\n{'x' * size}\r\n") == refused


async def test_a_get_of_many_keys_finds_all(served: Served) -> None:
    keys = [f"key{i}" for i in range(2000)]
    await served.ask("".join(f"set {key} 0 0 1 noreply\r\n1\r\n" for key in keys))
    found = re.findall(rb"VALUE (\S+)", await served.ask(f"get {' '.join(keys)}\r\n"))
    assert [key.decode() for key in found] == keys


async def test_an_answer_has_its_limit(served: Served) -> None:
    await served.ask(f"set a 0 0 100000\r\n{'x' * 100_000}\r\n")
    assert len(await served.ask("get a a\r\n")) > 200_000
    refused = b"SERVER_ERROR out of memory writing get response\r\n"
    assert await served.ask("get a a a\r\n") == refused


async def test_what_cannot_be_done_says_so(served: Served) -> None:
    told = re.compile(rb"CLIENT_ERROR .* not supported\r\n")
    for command in (
        "mg a h",
        "mg a l",
        "ms a 1 N9\r\n1",
    ):
        assert told.fullmatch(await served.ask(command + "\r\n")), command


async def test_one_client_replaces_a_stale_value(served: Served) -> None:
    await served.ask("set a 7 0 3\r\nold\r\nmd a I T90\r\n")
    got = await asyncio.gather(*(served.ask("mg a v f\r\n") for _ in range(20)))
    assert Counter(got) == {b"VA 3 f7 X W\r\nold\r\n": 1, b"VA 3 f7 Z X\r\nold\r\n": 19}


async def test_a_flush_with_a_delay_happens_once(served: Served) -> None:
    """A later one takes its place."""
    await served.ask("set a 0 0 1\r\n1\r\nflush_all 1000\r\n")
    assert await served.ask("get a\r\n") == b"VALUE a 0 1\r\n1\r\nEND\r\n"
    assert await served.ask("flush_all 1\r\n") == b"OK\r\n"
    async with asyncio.timeout(60):
        while await served.ask("get a\r\n") != b"END\r\n":
            await asyncio.sleep(0.05)


async def test_numbers_end_where_those_of_all_clients_do(served: Served) -> None:
    assert await served.ask(f"set n 0 0 19\r\n{2**63 - 1}\r\nincr n 1\r\nincr n {2**63}\r\n") == (
        b"STORED\r\n" + b"SERVER_ERROR numbers end at 9223372036854775807\r\n" * 2
    )


@pytest.mark.parametrize(
    ("status", "said"),
    [(Status.UNAVAILABLE, b"it was not applied"), (Status.UNKNOWN, b"may have been applied")],
)
async def test_errors_say_what_happened(served: Served, status: Status, said: bytes) -> None:
    def submit(ops: Sequence[Any], deadline: float, finish: Any, **_: Any) -> None:
        finish([Result(status)] * len(ops))

    served.node.submit = submit  # type: ignore[method-assign, assignment]
    for command in ("get a", "set a 0 0 1\r\n1", "decr a 1", "flush_all", "mg a N9", "gat 0 a"):
        reply = await served.ask(command + "\r\n")
        assert reply.startswith(b"SERVER_ERROR ") and said in reply, command


@pytest.mark.parametrize(
    ("before", "pipeline", "said"),
    [
        ("", "mg a N30|get a|", "HD W|VALUE a 0 0||END|"),
        ("", "mg a N30|md a|mg a|", "HD W|HD|EN|"),
        ("", "mg a N30 v|ms a 1|1|", "VA 0 W||HD|"),
        ("ms a 1 T20|1|", "mg a R30|ms a 1|2|", "HD W|HD|"),
        ("ms a 1|1|md a I|", "mg a|gat 0 b a|", "HD X W|VALUE a 0 1|1|END|"),
    ],
)
async def test_no_command_overtakes_the_second_step_of_mg(
    served: Served, before: str, pipeline: str, said: str
) -> None:
    await served.ask(before.replace("|", "\r\n"))
    assert await served.ask(pipeline.replace("|", "\r\n")) == said.replace("|", "\r\n").encode()


def refuse(served: Served, refused: Callable[[Any], bool]) -> None:
    """Have no leader take these operations."""
    submit = served.node.submit

    def partly(ops: Sequence[Any], deadline: float, finish: Any, **_: Any) -> None:
        def merge(results: Sequence[Result]) -> None:
            done = iter(results)
            finish([Result(Status.UNAVAILABLE) if refused(op) else next(done) for op in ops])

        if taken := [op for op in ops if not refused(op)]:
            submit(taken, deadline, merge)
        else:
            merge(())

    served.node.submit = partly  # type: ignore[method-assign, assignment]


@pytest.mark.parametrize("command", ["gat 20 a b", "gats 20 b a", "mg a T20 R30"])
async def test_a_command_that_has_touched_a_key_does_not_say_not_applied(
    served: Served, command: str
) -> None:
    await served.ask("set a 0 0 1\r\n1\r\n")
    refuse(served, lambda op: type(op) is TakeRefreshLease or Get(b"b") in getattr(op, "ops", ()))
    assert b"may have been applied" in await served.ask(command + "\r\n")
    assert await served.ask("mg a t\r\n") != b"HD t-1\r\n"


@pytest.mark.parametrize("line", ["set a 0 0 {}", "ms a {}"])
async def test_too_large_is_not_said_while_the_old_value_is_there(
    served: Served, line: str
) -> None:
    size = LIMITS.max_value_bytes + 1
    refuse(served, lambda op: type(op) is Delete)
    assert b"not applied" in await served.ask(f"{line.format(size)}\r\n{'x' * size}\r\n")


async def test_memcached_clients_reach_no_key_of_another_database(served: Served) -> None:
    bad = b"CLIENT_ERROR bad command line format\r\n"
    assert await served.ask(b"get \0db1:u\r\n") == bad
    assert await served.ask("mg AGRiMTp1 b v\r\n") == bad


async def test_the_key_noreply_is_a_key(served: Served) -> None:
    """The option stands behind a key."""
    assert await served.ask("set noreply 0 0 1\r\n1\r\n") == b"STORED\r\n"
    assert await served.ask("delete noreply\r\n") == b"DELETED\r\n"
    assert await served.ask("delete noreply noreply\r\n") == b""


async def test_a_value_that_was_marked_stale_shows_its_own_flags(served: Served) -> None:
    await served.ask("set k 7 0 1\r\n1\r\n")
    assert await served.ask("md k I\r\n") == b"HD\r\n"
    assert await served.ask("get k\r\n") == b"VALUE k 7 1\r\n1\r\nEND\r\n"


async def test_a_value_stored_for_a_placeholder_can_become_stale(served: Served) -> None:
    await served.ask("mg w N300 v\r\n")
    await served.ask("append w 0 0 3\r\nabc\r\n")
    assert await served.ask("md w I T30\r\n") == b"HD\r\n"
    assert await served.ask("mg w v\r\n") == b"VA 3 X W\r\nabc\r\n"
