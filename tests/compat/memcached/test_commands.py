"""Tests for memcached command behavior beyond the replies in ``script.txt``."""

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from raftcache.cache.ops import Delete, Get, Result, Set, Status, TakeRefreshLease
from raftcache.cluster.request_context import RequestContext
from tests.support.memcached.server import LIMITS, MemcachedFixture


async def test_unmodified_pymemcache_client_works(served: MemcachedFixture) -> None:
    base = pytest.importorskip("pymemcache.client.base", reason="pymemcache is not installed")

    def run_client() -> None:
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

    await asyncio.to_thread(run_client)


async def test_keys_values_and_flags_are_shared_with_other_protocols(
    served: MemcachedFixture,
) -> None:
    deadline = served.node.now() + 60
    await served.exchange("set a 7 60 5\r\nhello\r\n")
    (entry,) = await served.node.batch(RequestContext(deadline), [Get(b"a")])
    assert (entry.value, entry.flags) == (b"hello", 7) and 0 < entry.ttl_ms <= 60_000
    assert f"c{entry.version}\r\n".encode() in await served.exchange("mg a c\r\n")
    await served.node.write(RequestContext(deadline), Set(b"a key", b"\r\n"))
    assert await served.exchange("mg YSBrZXk= b v k\r\n") == b"VA 2 kYSBrZXk= b\r\n\r\n\r\n"


async def test_pipeline_replies_in_order_when_split(served: MemcachedFixture) -> None:
    commands = (
        "set n{0} 0 0 2\r\n10\r\nincr n{0} 5\r\ndecr n{0} 20\r\nget n{0} n\r\nincr n 1 noreply\r\n"
    )
    reply = "STORED\r\n15\r\n0\r\nVALUE n{0} 0 1\r\n0\r\nVALUE n 0 {1}\r\n{0}\r\nEND\r\n"
    stream = "set n 0 0 1\r\n0\r\n" + "".join(commands.format(i) for i in range(50))
    wire = await served.connect()
    for offset in range(0, len(stream), 17):
        wire.writer.write(stream[offset : offset + 17].encode())
        await asyncio.sleep(0)
    expected = "STORED\r\n" + "".join(reply.format(i, len(str(i))) for i in range(50))
    assert await wire.exchange("") == expected.encode()


async def test_pipeline_is_submitted_in_batches(served: MemcachedFixture) -> None:
    sizes: list[int] = []
    submit = served.node.submit

    def counting_submit(context: RequestContext, ops: Any, *args: Any, **kwargs: Any) -> None:
        sizes.append(len(ops))
        submit(context, ops, *args, **kwargs)

    served.node.submit = counting_submit  # type: ignore[method-assign]
    await served.exchange("".join(f"set k{i} 0 0 1\r\n1\r\nget k{i}\r\n" for i in range(100)))
    assert sum(sizes) == 200 and len(sizes) < 20


async def test_concurrent_decr_loses_no_update(served: MemcachedFixture) -> None:
    await served.exchange("set n 3 0 2\r\n50\r\n")
    replies = await asyncio.gather(*(served.exchange("decr n 2\r\n" * 3) for _ in range(10)))
    numbers = [int(each) for reply in replies for each in reply.split()]
    assert sorted(numbers, reverse=True) == [*range(48, 0, -2), 0, 0, 0, 0, 0, 0]
    assert await served.exchange("get n\r\n") == b"VALUE n 3 1\r\n0\r\nEND\r\n"


async def test_concurrent_prepend_loses_no_update(served: MemcachedFixture) -> None:
    await served.exchange("set a 0 0 0\r\n\r\n")
    await asyncio.gather(*(served.exchange(f"prepend a 0 0 1\r\n{i}\r\n") for i in range(10)))
    value = (await served.exchange("get a\r\n")).split()[4]
    assert sorted(value.decode()) == list("0123456789")


@pytest.mark.parametrize("command", ["mg a v N30\r\n", "mg a v R30\r\n"])
async def test_mg_chooses_one_client_to_recompute(served: MemcachedFixture, command: str) -> None:
    if "R" in command:
        await served.exchange("set a 0 20 3\r\nold\r\n")
    replies = await asyncio.gather(*(served.exchange(command) for _ in range(20)))
    assert Counter(reply.split(b"\r\n")[0][-1:] for reply in replies) == {b"W": 1, b"Z": 19}
    await served.exchange("ms a 3 T60\r\nnew\r\n")
    assert await served.exchange(command) == b"VA 3\r\nnew\r\n"


async def test_oversized_set_is_rejected_and_deletes_old_value(served: MemcachedFixture) -> None:
    size = LIMITS.max_value_bytes + 1
    wire = await served.connect()
    assert await wire.exchange(f"set a 0 0 {size - 1}\r\n{'x' * (size - 1)}\r\n") == b"STORED\r\n"
    error = b"SERVER_ERROR object too large for cache\r\n"
    assert await wire.exchange("append a 0 0 1\r\nx\r\n") == error
    assert await wire.exchange("prepend a 0 0 1\r\nx\r\n") == error
    assert await wire.exchange(f"add a 0 0 {size}\r\n{'x' * size}\r\n") == error
    assert (await wire.exchange("get a\r\n")).startswith(b"VALUE")
    assert (
        await wire.exchange(f"set a 0 0 {size}\r\n{'x' * size}\r\nget a\r\n") == error + b"END\r\n"
    )
    assert await wire.exchange(f"ms a {size}\r\n{'x' * size}\r\n") == error


async def test_get_of_many_keys_returns_all(served: MemcachedFixture) -> None:
    keys = [f"key{i}" for i in range(2000)]
    await served.exchange("".join(f"set {key} 0 0 1 noreply\r\n1\r\n" for key in keys))
    found = re.findall(rb"VALUE (\S+)", await served.exchange(f"get {' '.join(keys)}\r\n"))
    assert [key.decode() for key in found] == keys


async def test_get_reply_size_is_limited(served: MemcachedFixture) -> None:
    await served.exchange(f"set a 0 0 100000\r\n{'x' * 100_000}\r\n")
    assert len(await served.exchange("get a a\r\n")) > 200_000
    error = b"SERVER_ERROR out of memory writing get response\r\n"
    assert await served.exchange("get a a a\r\n") == error


async def test_unsupported_meta_flags_return_error(served: MemcachedFixture) -> None:
    unsupported = re.compile(rb"CLIENT_ERROR .* not supported\r\n")
    for command in (
        "mg a h",
        "mg a l",
        "ms a 1 N9\r\n1",
    ):
        assert unsupported.fullmatch(await served.exchange(command + "\r\n")), command


async def test_mg_chooses_one_client_to_replace_stale_value(served: MemcachedFixture) -> None:
    await served.exchange("set a 7 0 3\r\nold\r\nmd a I T90\r\n")
    replies = await asyncio.gather(*(served.exchange("mg a v f\r\n") for _ in range(20)))
    assert Counter(replies) == {b"VA 3 f7 X W\r\nold\r\n": 1, b"VA 3 f7 Z X\r\nold\r\n": 19}


async def test_md_with_invalidate_ends_lease_on_missing_key(served: MemcachedFixture) -> None:
    node = served.node
    acquire = TakeRefreshLease(b"leased", 0, 60_000)
    assert (await node.write(RequestContext(node.now() + 60), acquire)).status is Status.CREATED
    assert await served.exchange("md leased I\r\n") == b"NF\r\n"
    assert (await node.write(RequestContext(node.now() + 60), acquire)).status is Status.CREATED


async def test_delayed_flush_all_runs_once(served: MemcachedFixture) -> None:
    """A later ``flush_all`` replaces the scheduled one."""
    await served.exchange("set a 0 0 1\r\n1\r\nflush_all 1000\r\n")
    assert await served.exchange("get a\r\n") == b"VALUE a 0 1\r\n1\r\nEND\r\n"
    assert await served.exchange("flush_all 1\r\n") == b"OK\r\n"
    async with asyncio.timeout(60):
        while await served.exchange("get a\r\n") != b"END\r\n":
            await asyncio.sleep(0.05)


async def test_incr_overflows_at_int64_max(served: MemcachedFixture) -> None:
    assert await served.exchange(
        f"set n 0 0 19\r\n{2**63 - 1}\r\nincr n 1\r\nincr n {2**63}\r\n"
    ) == (
        b"STORED\r\n"
        + b"SERVER_ERROR increment would overflow: the maximum is 9223372036854775807\r\n" * 2
    )


@pytest.mark.parametrize(
    ("status", "expected"),
    [(Status.UNAVAILABLE, b"was not applied"), (Status.UNKNOWN, b"may have been applied")],
)
async def test_errors_distinguish_not_applied_from_unknown(
    served: MemcachedFixture, status: Status, expected: bytes
) -> None:
    def submit(context: RequestContext, ops: Sequence[Any], finish: Any, **_: Any) -> None:
        finish([Result(status)] * len(ops))

    served.node.submit = submit  # type: ignore[method-assign, assignment]
    for command in ("get a", "set a 0 0 1\r\n1", "decr a 1", "flush_all", "mg a N9", "gat 0 a"):
        reply = await served.exchange(command + "\r\n")
        assert reply.startswith(b"SERVER_ERROR ") and expected in reply, command


@pytest.mark.parametrize(
    ("before", "pipeline", "expected"),
    [
        ("", "mg a N30|get a|", "HD W|VALUE a 0 0||END|"),
        ("", "mg a N30|md a|mg a|", "HD W|HD|EN|"),
        ("", "mg a N30 v|ms a 1|1|", "VA 0 W||HD|"),
        ("ms a 1 T20|1|", "mg a R30|ms a 1|2|", "HD W|HD|"),
        ("ms a 1|1|md a I|", "mg a|gat 0 b a|", "HD X W|VALUE a 0 1|1|END|"),
    ],
)
async def test_no_command_overtakes_second_step_of_mg(
    served: MemcachedFixture, before: str, pipeline: str, expected: str
) -> None:
    await served.exchange(before.replace("|", "\r\n"))
    assert (
        await served.exchange(pipeline.replace("|", "\r\n"))
        == expected.replace("|", "\r\n").encode()
    )


def fail_operations(served: MemcachedFixture, predicate: Callable[[Any], bool]) -> None:
    """Make the operations that match ``predicate`` fail as if there were no leader."""
    submit = served.node.submit

    def partial_submit(context: RequestContext, ops: Sequence[Any], finish: Any, **_: Any) -> None:
        def merge(results: Sequence[Result]) -> None:
            done = iter(results)
            finish([Result(Status.UNAVAILABLE) if predicate(op) else next(done) for op in ops])

        if accepted := [op for op in ops if not predicate(op)]:
            submit(context, accepted, merge)
        else:
            merge(())

    served.node.submit = partial_submit  # type: ignore[method-assign, assignment]


@pytest.mark.parametrize("command", ["gat 20 a b", "gats 20 b a", "mg a T20 R30"])
async def test_partially_applied_command_reports_unknown_outcome(
    served: MemcachedFixture, command: str
) -> None:
    await served.exchange("set a 0 0 1\r\n1\r\n")
    fail_operations(
        served, lambda op: type(op) is TakeRefreshLease or Get(b"b") in getattr(op, "ops", ())
    )
    assert b"may have been applied" in await served.exchange(command + "\r\n")
    assert await served.exchange("mg a t\r\n") != b"HD t-1\r\n"


@pytest.mark.parametrize("line", ["set a 0 0 {}", "ms a {}"])
async def test_too_large_is_not_reported_while_old_value_remains(
    served: MemcachedFixture, line: str
) -> None:
    size = LIMITS.max_value_bytes + 1
    fail_operations(served, lambda op: type(op) is Delete)
    assert b"not applied" in await served.exchange(f"{line.format(size)}\r\n{'x' * size}\r\n")


async def test_keys_of_other_databases_are_unreachable(served: MemcachedFixture) -> None:
    bad = b"CLIENT_ERROR bad command line format\r\n"
    assert await served.exchange(b"get \0db1:u\r\n") == bad
    assert await served.exchange("mg AGRiMTp1 b v\r\n") == bad


async def test_noreply_is_a_valid_key(served: MemcachedFixture) -> None:
    """The option is recognized only after the key."""
    assert await served.exchange("set noreply 0 0 1\r\n1\r\n") == b"STORED\r\n"
    assert await served.exchange("delete noreply\r\n") == b"DELETED\r\n"
    assert await served.exchange("delete noreply noreply\r\n") == b""


async def test_stale_value_keeps_client_flags(served: MemcachedFixture) -> None:
    await served.exchange("set k 7 0 1\r\n1\r\n")
    assert await served.exchange("md k I\r\n") == b"HD\r\n"
    assert await served.exchange("get k\r\n") == b"VALUE k 7 1\r\n1\r\nEND\r\n"


async def test_value_appended_to_placeholder_can_become_stale(served: MemcachedFixture) -> None:
    await served.exchange("mg w N300 v\r\n")
    await served.exchange("append w 0 0 3\r\nabc\r\n")
    assert await served.exchange("md w I T30\r\n") == b"HD\r\n"
    assert await served.exchange("mg w v\r\n") == b"VA 3 X W\r\nabc\r\n"


@pytest.mark.parametrize("command", ["ma k", "ma k MD", "mg k"])
async def test_cas_returned_with_a_new_ttl_is_current(
    served: MemcachedFixture, command: str
) -> None:
    wire = await served.connect()
    await wire.exchange("ms k 1\r\n5\r\n")
    cas = int((await wire.exchange(f"{command} T60 c\r\n")).removeprefix(b"HD c"))
    assert await wire.exchange(f"ms k 1 C{cas}\r\n7\r\n") == b"HD\r\n"
