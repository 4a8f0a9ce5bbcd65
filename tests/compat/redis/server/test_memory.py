"""Total client memory is bounded, and only the client that uses the most is evicted."""

import asyncio

import pytest

from raftcache.compat.redis.server.session import Session
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.memory_budget import ClientMemoryBudget
from tests.support.acl.simulated_client import OK, Client, set_user
from tests.support.cluster.stage import Stage
from tests.support.resp.server import Served
from tests.support.resp.wire import command

VALUE_BYTES = 1_000_000
BUDGET = 12 * VALUE_BYTES
VALUE = b"x" * VALUE_BYTES
SET = command("SET", "{k}", VALUE)
EVICTED = b"-ERR Client evicted: client buffers exceed max_memory_clients"


class PeakMemory(ClientMemoryBudget):
    """Client memory accounting that records its peak."""

    peak = 0

    def update(self, client: ClientConnection, size: int) -> None:
        super().update(client, size)
        self.peak = max(self.peak, self.used_bytes)


@pytest.fixture(autouse=True)
def memory(served: Served) -> PeakMemory:
    memory = served.server.context.clients.memory = PeakMemory(BUDGET)
    backend = served.server.backend
    backend.limits = backend.limits.model_copy(update={"max_value_bytes": VALUE_BYTES})
    served.server.backend.max_value_bytes = VALUE_BYTES
    served.server.backend.max_command_bytes = 100 * VALUE_BYTES
    return memory


@pytest.mark.parametrize(
    ("clients", "sent"),
    [
        # Exceed the limit in the middle of a value. With a reply pending, the error could not be
        # sent.
        (1, command("MULTI") + command("SET", "{k}", VALUE[: VALUE_BYTES // 2]) + SET * 60),
        (30, SET[:-3]),
        (3, b"*200000\r\n" + b"$2\r\nab\r\n" * 100_000),
    ],
    ids=["transaction", "unfinished commands", "many small arguments"],
)
async def test_largest_client_is_evicted_with_error(
    served: Served, memory: PeakMemory, clients: int, sent: bytes
) -> None:
    small = await served.connect()
    hogs = [await served.connect() for _ in range(clients)]
    for hog in hogs:
        hog.writer.write(sent)
    count = 0
    async with asyncio.timeout(30):
        while not memory.evicted:
            count += 1
            assert await small.call("INCR", "n") == b":%d\r\n" % count
    ends = [asyncio.create_task(hog.read_until_closed()) for hog in hogs]
    done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED, timeout=30)
    assert all(EVICTED in end.result() for end in done) and done
    assert BUDGET // 2 < memory.peak <= BUDGET
    assert await small.call("PING") == b"+PONG\r\n"
    for end in ends:
        end.cancel()


async def test_client_memory_is_released_after_reply(served: Served, memory: PeakMemory) -> None:
    wire = await served.connect()
    await wire.pipeline(("MULTI",), ("SET", "{k}", VALUE), ("SET", "{k}", VALUE))
    assert 2 * len(VALUE) < memory.used_bytes < 3 * len(VALUE)
    await wire.call("EXEC")
    assert memory.used_bytes == 0
    await wire.pipeline(("WATCH", *[f"{{k}}{i:0180}" for i in range(300)]), ("SET", "k", VALUE))
    assert 300 * 180 < memory.used_bytes < len(VALUE)
    await wire.call("UNWATCH")
    await wire.pipeline(("MULTI",), ("SET", "{k}", VALUE))
    wire.close()
    async with asyncio.timeout(10):
        while memory.used_bytes:
            await asyncio.sleep(0)


async def test_watched_keys_are_limited(served: Served) -> None:
    wire = await served.connect()
    for start in (0, 2000):
        keys = [f"{{k}}{i}" for i in range(start, start + 2000)]
        assert await wire.call("WATCH", *keys) == b"+OK\r\n"
    assert b"the limit is 4096" in await wire.call(
        "WATCH", *[f"{{k}}{i}" for i in range(4000, 4097)]
    )
    assert await wire.call("WATCH", *[f"{{k}}{i}" for i in range(4096)]) == b"+OK\r\n"


async def test_concurrent_large_writes_are_throttled_not_evicted(
    served: Served, memory: PeakMemory
) -> None:
    wires = [await served.connect() for _ in range(40)]
    assert len(wires) * len(SET) > 3 * BUDGET
    replies = await asyncio.gather(*[wire.call("SET", "{k}", VALUE) for wire in wires])
    assert set(replies) == {b"+OK\r\n"}
    assert memory.evicted == 0


@pytest.mark.parametrize("size", [2000, 5000])
async def test_concurrent_long_mgets_wait_their_turn(
    served: Served, memory: PeakMemory, size: int
) -> None:
    backend = served.server.backend
    backend.limits = backend.limits.model_copy(update={"max_response_bytes": BUDGET // 2})
    wires = [await served.connect() for _ in range(12)]
    value = b"x" * size
    await wires[0].call("SET", "{k}", value)
    keys = ["{k}"] * 1100
    expected = b"*1100\r\n" + b"$%d\r\n%b\r\n" % (size, value) * len(keys)
    assert len(wires) * len(expected) > 2 * BUDGET
    replies = await asyncio.gather(*[wire.call("MGET", *keys) for wire in wires])
    assert {reply[:99] for reply in replies if reply != expected} == set()
    assert memory.evicted == 0 and not memory.responses.waiting


@pytest.mark.parametrize("rule", ["~*", "~0*"])
@pytest.mark.parametrize("command", ["KEYS *", "SCAN 0 COUNT 10000"])
def test_concurrent_listings_wait_their_turn(command: str, rule: str) -> None:
    limits = dict.fromkeys(("max_batch_bytes", "max_response_bytes"), 1_000_000)
    limits |= {"max_memory": 64 * 2**20, "max_memory_clients": 4 * 2**20}
    stage = Stage(size=3, groups=4, durable=False, **limits)
    assert Client(stage).call("MSET " + " ".join(f"{n:02000} x" for n in range(400))) == OK
    set_user(stage, "ann", f"+@all {rule}")
    clients = [Client(stage, user="ann") for _ in range(30)]
    expected = clients[0].call(command)
    assert len(clients) * len(expected) > 2 * 4 * 2**20
    started = stage.scheduler.now
    for client in clients:
        client.send(command)
    replies = [client.reply() for client in clients]
    assert {reply[:99] for reply in replies if reply != expected} == set()
    assert stage.scheduler.now - started < 2


@pytest.mark.parametrize("departs", [False, True])
async def test_write_after_a_long_wait_is_applied_only_if_its_client_waits(
    served: Served, departs: bool
) -> None:
    known = {*served.server.connections}
    wire = await served.connect()
    await wire.call("PING")
    (connection,) = {*served.server.connections} - known
    connection.throttle_reading(True)
    wire.writer.write(command("SET", "late", "x"))
    if departs:
        wire.writer.write_eof()
    await served.call("PING")
    connection.now = lambda: served.node.now() + 2 * served.server.context.limits.default_timeout
    connection.fastpath_eligible = False  # as for any large request
    connection.throttle_reading(False)
    if departs:
        await wire.read_until_closed()
    else:
        assert await wire.reply() == b"+OK\r\n"
    assert await served.call("EXISTS", "late") == b":%d\r\n" % (not departs)


async def test_unread_replies_count_as_client_memory(served: Served, memory: PeakMemory) -> None:
    await served.call("SET", "{k}", VALUE)
    hogs = [await served.connect() for _ in range(20)]
    for hog in hogs:
        hog.writer.transport.pause_reading()  # type: ignore[attr-defined]
        hog.writer.write((command("GET", "{k}") + command("MGET", "{k}", "{k}")) * 200)
    small = await served.connect()
    async with asyncio.timeout(20):
        while not memory.evicted:
            assert await small.call("GET", "none") == b"$-1\r\n"
    assert memory.used_bytes <= BUDGET
    assert await small.call("PING") == b"+PONG\r\n"


def test_ending_transaction_releases_its_memory(served: Served) -> None:
    session = Session(served.server.backend)
    session.retain([b"abc"])
    assert session.transaction_bytes > 3
    session.end_transaction()
    assert session.transaction_bytes == 0
