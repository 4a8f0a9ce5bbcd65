"""Tests that each proxy fault affects exactly the intended direction."""

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.system import HEALTHY, Link
from jepsen_like.live.systems.proxy import ProxyNetwork

NODES = ("a", "b", "c")


class Listener:
    """A node's listener, which accepts connections and records the data it receives."""

    def __init__(self) -> None:
        self.received = asyncio.Queue[bytes]()
        self.writers: list[asyncio.StreamWriter] = []
        self.connected = asyncio.Queue[asyncio.StreamWriter]()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        self.connected.put_nowait(writer)
        try:
            while data := await reader.read(65536):
                self.received.put_nowait(data)
            self.received.put_nowait(b"<end>")
        except ConnectionError, asyncio.CancelledError:
            self.received.put_nowait(b"<reset>")

    async def get(self, size: int = 1) -> bytes:
        """Wait for at least ``size`` bytes and return them."""
        found = b""
        while len(found) < size:
            async with asyncio.timeout(5):
                found += await self.received.get()
        return found


class Net:
    """A proxy network with a listener for each node."""

    def __init__(self) -> None:
        self.network = ProxyNetwork()
        self.listeners = {node: Listener() for node in NODES}
        self.dialed: list[asyncio.StreamWriter] = []

    async def dial(
        self, source: str, target: str
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self.network.reach(source, target, "peer"))
        self.dialed.append(writer)
        return reader, writer


@pytest.fixture
async def net() -> AsyncIterator[Net]:
    net = Net()
    await net.network.open(NODES, ("peer",))
    servers = [
        await asyncio.start_server(listener.serve, *net.network.listen(node, "peer"))
        for node, listener in net.listeners.items()
    ]
    yield net
    await net.network.close()
    for writer in net.dialed:
        writer.transport.abort()
    for server in servers:
        server.close()
    for listener in net.listeners.values():
        for writer in listener.writers:
            writer.close()


async def is_silent(reader: asyncio.StreamReader, seconds: float = 0.15) -> bool:
    """Return whether neither data nor EOF arrives within ``seconds``."""
    try:
        async with asyncio.timeout(seconds):
            await reader.read(1)
    except TimeoutError:
        return True
    return False


async def test_proxy_forwards_both_directions_and_eof(net: Net) -> None:
    reader, writer = await net.dial("a", "b")
    writer.write(b"ping")
    assert await net.listeners["b"].get(4) == b"ping"
    net.listeners["b"].writers[0].write(b"pong")
    assert await reader.readexactly(4) == b"pong"
    writer.close()
    assert await net.listeners["b"].get(5) == b"<end>"


async def test_proxy_delivers_large_stream_intact_and_in_order(net: Net) -> None:
    _, writer = await net.dial("a", "b")
    await net.network.shape("a", "b", Link(delay_s=0.001, jitter_s=0.005, loss=0.05))
    sent = b"".join(b"%07d " % i for i in range(100_000))
    writer.write(sent)
    assert await net.listeners["b"].get(len(sent)) == sent


async def test_proxy_stall_holds_data_until_healed(net: Net) -> None:
    reader, writer = await net.dial("a", "b")
    writer.write(b"1")
    assert await net.listeners["b"].get() == b"1"
    await net.network.shape("a", "b", Link(cut=CutMode.STALL))
    writer.write(b"2")
    net.listeners["b"].writers[0].write(b"back")
    assert await reader.readexactly(4) == b"back"  # the other direction is unaffected
    assert net.listeners["b"].received.empty()
    await net.network.shape("a", "b", HEALTHY)
    assert await net.listeners["b"].get() == b"2"


async def test_proxy_stall_holds_connection_close(net: Net) -> None:
    _, writer = await net.dial("a", "b")
    writer.write(b"1")
    assert await net.listeners["b"].get() == b"1"
    await net.network.shape("a", "b", Link(cut=CutMode.STALL))
    writer.transport.abort()
    await asyncio.sleep(0.1)
    assert net.listeners["b"].received.empty()
    await net.network.shape("a", "b", HEALTHY)
    assert (await net.listeners["b"].get()).startswith(b"<")


async def test_proxy_connection_across_stall_is_silent_until_healed(
    net: Net,
) -> None:
    await net.network.shape("b", "a", Link(cut=CutMode.STALL))
    reader, writer = await net.dial("a", "b")
    writer.write(b"hello")
    assert await is_silent(reader)
    assert net.listeners["b"].connected.empty()
    await net.network.shape("b", "a", HEALTHY)
    assert await net.listeners["b"].get(5) == b"hello"


async def test_proxy_abandons_connection_across_lasting_stall(
    net: Net, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jepsen_like.live.systems.proxy.CONNECT_TIMEOUT_S", 0.1)
    await net.network.shape("a", "b", Link(cut=CutMode.STALL))
    reader, writer = await net.dial("a", "b")
    with pytest.raises(ConnectionResetError):
        await asyncio.wait_for(reader.read(), 5)
    writer.close()
    assert not net.network.connections


async def test_proxy_stall_applies_backpressure(net: Net) -> None:
    _, writer = await net.dial("a", "b")
    writer.write(b"1")
    assert await net.listeners["b"].get() == b"1"
    await net.network.shape("a", "b", Link(cut=CutMode.STALL))
    chunk = bytes(1024 * 1024)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.0):
            for _ in range(256):
                writer.write(chunk)
                await writer.drain()


async def test_proxy_fault_does_not_affect_other_pairs(net: Net) -> None:
    await net.network.shape("a", "b", Link(cut=CutMode.STALL))
    await net.network.shape("b", "a", Link(cut=CutMode.REFUSE))
    pairs = (("a", "c"), ("c", "b"), ("b", "c"))
    connections = [await net.dial(*pair) for pair in pairs]
    for (_, target), (_, writer) in zip(pairs, connections, strict=True):
        writer.write(b"x")
        assert await net.listeners[target].get() == b"x"


async def test_proxy_refused_link_resets_existing_and_new_connections(net: Net) -> None:
    reader, writer = await net.dial("a", "b")
    writer.write(b"1")
    assert await net.listeners["b"].get() == b"1"
    await net.network.shape("a", "b", Link(cut=CutMode.REFUSE))
    with pytest.raises(ConnectionResetError):
        await reader.read(1)
    assert await net.listeners["b"].get() == b"<reset>"
    with pytest.raises(ConnectionError):
        retry_reader, _ = await net.dial("a", "b")
        if await retry_reader.read(1) == b"":
            raise ConnectionError
    await net.network.shape("a", "b", HEALTHY)
    _, writer = await net.dial("a", "b")
    writer.write(b"2")
    assert await net.listeners["b"].get() == b"2"


async def test_proxy_reset_closes_both_ends_of_one_pair(net: Net) -> None:
    reader, writer = await net.dial("a", "b")
    other, witness = await net.dial("a", "c")
    for each in (writer, witness):
        each.write(b"1")
    assert await net.listeners["b"].get() == await net.listeners["c"].get() == b"1"
    await net.network.reset("b", "a")
    with pytest.raises(ConnectionResetError):
        await reader.read(1)
    assert await net.listeners["b"].get() == b"<reset>"
    assert await is_silent(other)


async def test_proxy_delay_affects_one_direction(net: Net) -> None:
    reader, writer = await net.dial("a", "b")
    writer.write(b"1")
    assert await net.listeners["b"].get() == b"1"
    await net.network.shape("a", "b", Link(delay_s=0.3))
    started = time.monotonic()
    writer.write(b"2")
    net.listeners["b"].writers[0].write(b"x")
    await reader.readexactly(1)
    assert net.listeners["b"].received.empty()
    await net.listeners["b"].get()
    assert time.monotonic() - started >= 0.29


async def test_proxy_limits_rate(net: Net) -> None:
    _, writer = await net.dial("a", "b")
    await net.network.shape("a", "b", Link(bytes_per_s=1_000_000))
    started = time.monotonic()
    writer.write(bytes(400_000))
    await net.listeners["b"].get(400_000)
    assert time.monotonic() - started >= 0.35


async def test_proxy_orphaned_data_arrives_after_new_connection(net: Net) -> None:
    reader, writer = await net.dial("a", "b")
    writer.write(b"0")
    assert await net.listeners["b"].get() == b"0"
    await net.network.shape("a", "b", Link(delay_s=0.5))
    writer.write(b"late")
    await asyncio.sleep(0.1)  # the data is now in flight
    await net.network.orphan("a", "b", 1.0)
    await net.network.shape("a", "b", HEALTHY)
    with pytest.raises(ConnectionResetError):
        await reader.read(1)
    _, successor = await net.dial("a", "b")
    successor.write(b"new")
    assert await net.listeners["b"].get(3) == b"new"
    assert await net.listeners["b"].get(4) == b"late"
    assert (await net.listeners["b"].get()).startswith(b"<")  # then the connection closes
