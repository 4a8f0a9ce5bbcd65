"""What clients hold together is bounded; who holds most is cut off, and nobody else."""

from __future__ import annotations

import asyncio

import pytest

from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.limits import Memory
from raftcache.server.resp.session import Session
from tests.support.resp.server import Served
from tests.support.resp.wire import command

VALUE_BYTES = 1_000_000
BUDGET = 12 * VALUE_BYTES
VALUE = b"x" * VALUE_BYTES
SET = command("SET", "{k}", VALUE)
REFUSED = b"-ERR Clients together hold max_memory_clients"


class Watched(Memory):
    """Remembers how much it was at most."""

    peak = 0

    def hold(self, client: ClientConnection, size: int) -> None:
        super().hold(client, size)
        self.peak = max(self.peak, self.held)


@pytest.fixture(autouse=True)
def memory(served: Served) -> Watched:
    memory = served.server.context.clients.memory = Watched(BUDGET)
    served.server.backend.longest_value = VALUE_BYTES
    served.server.backend.max_command_bytes = 4 * VALUE_BYTES
    return memory


@pytest.mark.parametrize(
    ("clients", "sent"),
    [
        # Exceed the limit in the middle of a value. With a reply pending, no reason could be sent.
        (1, command("MULTI") + command("SET", "{k}", VALUE[: VALUE_BYTES // 2]) + SET * 60),
        (30, SET[:-3]),
        (3, b"*1000000\r\n" + b"$2\r\nab\r\n" * 100_000),
    ],
    ids=["transaction", "unfinished commands", "many small arguments"],
)
async def test_who_holds_most_is_told_so_and_cut_off(
    served: Served, memory: Watched, clients: int, sent: bytes
) -> None:
    small = await served.connect()
    hogs = [await served.connect() for _ in range(clients)]
    for hog in hogs:
        hog.writer.write(sent)
    answers = 0
    async with asyncio.timeout(30):
        while not memory.evicted:
            answers += 1
            assert await small.ask("INCR", "n") == b":%d\r\n" % answers
    ends = [asyncio.create_task(hog.ended()) for hog in hogs]
    done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED, timeout=30)
    assert all(REFUSED in end.result() for end in done) and done
    assert BUDGET // 2 < memory.peak <= BUDGET
    assert await small.ask("PING") == b"+PONG\r\n"
    for end in ends:
        end.cancel()


async def test_nothing_counts_once_it_is_answered(served: Served, memory: Watched) -> None:
    wire = await served.connect()
    await wire.ask_all(("MULTI",), ("SET", "{k}", VALUE), ("SET", "{k}", VALUE))
    assert 2 * len(VALUE) < memory.held < 3 * len(VALUE)
    await wire.ask("EXEC")
    assert memory.held == 0
    await wire.ask_all(("WATCH", *[f"{{k}}{i:0180}" for i in range(300)]), ("SET", "k", VALUE))
    assert 300 * 180 < memory.held < len(VALUE)
    await wire.ask("UNWATCH")
    await wire.ask_all(("MULTI",), ("SET", "{k}", VALUE))
    wire.close()
    async with asyncio.timeout(10):
        while memory.held:
            await asyncio.sleep(0)


async def test_a_client_watches_so_many_keys(served: Served) -> None:
    wire = await served.connect()
    for start in (0, 2000):
        keys = [f"{{k}}{i}" for i in range(start, start + 2000)]
        assert await wire.ask("WATCH", *keys) == b"+OK\r\n"
    assert b"at most 4096" in await wire.ask("WATCH", *[f"{{k}}{i}" for i in range(4000, 4097)])
    assert await wire.ask("WATCH", *[f"{{k}}{i}" for i in range(4096)]) == b"+OK\r\n"


async def test_many_that_send_large_values_wait_for_each_other_and_all_are_served(
    served: Served, memory: Watched
) -> None:
    wires = [await served.connect() for _ in range(40)]
    assert len(wires) * len(SET) > 3 * BUDGET
    replies = await asyncio.gather(*[wire.ask("SET", "{k}", VALUE) for wire in wires])
    assert set(replies) == {b"+OK\r\n"}
    assert memory.evicted == 0


async def test_replies_that_nobody_reads_count(served: Served, memory: Watched) -> None:
    await served.ask("SET", "{k}", VALUE)
    hogs = [await served.connect() for _ in range(20)]
    for hog in hogs:
        hog.writer.transport.pause_reading()  # type: ignore[attr-defined]
        hog.writer.write((command("GET", "{k}") + command("MGET", "{k}", "{k}")) * 200)
    small = await served.connect()
    async with asyncio.timeout(20):
        while not memory.evicted:
            assert await small.ask("GET", "none") == b"$-1\r\n"
    assert memory.held <= BUDGET
    assert await small.ask("PING") == b"+PONG\r\n"


def test_what_a_transaction_keeps_is_forgotten_with_it(served: Served) -> None:
    session = Session(served.server.backend)
    session.keep([b"abc"])
    assert session.kept > 3
    session.end_transaction()
    assert session.kept == 0
