"""Tests for simulated connections and their faults, as observed by an asyncio protocol."""

import asyncio

import pytest

from jepsen_like.faults.partitions import CutMode
from raftcache.runtime.effects import CONNECT_TIMEOUT_S
from tests.support.jepsen.world import Recorder, World, link


def try_connect(world: World, port: int, host: str = "b") -> list[object]:
    """Start connecting from ``a``, and return a list that will receive the protocol or the
    exception.
    """
    outcome: list[object] = []

    async def run() -> None:
        protocol = Recorder()
        try:
            await world.nodes["a"].connect(host, port, lambda: protocol)
        except OSError as error:
            outcome.append(error)
        else:
            outcome.append(protocol)

    world.nodes["a"].spawn(run(), "attempt")
    return outcome


def test_data_arrives_in_order_with_arbitrary_fragmentation(world: World) -> None:
    world.network.split_probability = 0.5
    client, server = link(world)
    assert client.transport and server.transport
    sent = bytes(range(256)) * 40
    for start in range(0, len(sent), 100):
        client.transport.write(sent[start : start + 100])
    world.run(1.0)
    assert server.data == sent
    assert 5 < server.chunks < 100  # neither one chunk per write nor a single chunk
    assert server.transport.get_extra_info("peername")[0] == "a"
    assert client.transport.get_extra_info("peername")[0] == "b"


def test_close_flushes_data_and_closes_both_ends(world: World) -> None:
    client, server = link(world)
    assert client.transport and server.transport
    client.transport.write(b"last words")
    client.transport.close()
    assert client.transport.is_closing()
    client.transport.write(b"too late")
    world.run(1.0)
    assert server.data == b"last words"
    assert server.events == ["made", "eof", "lost"]
    assert client.events == ["made", "lost"]
    assert client.error is None and server.error is None
    assert world.network.connections == {}


def test_abort_resets_peer(world: World) -> None:
    client, server = link(world)
    assert client.transport
    client.transport.abort()
    world.run(1.0)
    assert client.events == ["made", "lost"] and client.error is None
    assert isinstance(server.error, ConnectionResetError)


def test_full_window_pauses_writer_until_peer_reads(world: World) -> None:
    client, server = link(world)
    assert client.transport and server.transport
    server.transport.pause_reading()
    client.transport.write(bytes(1_000_000))
    world.run(1.0)
    assert client.events == ["made", "pause"]
    assert client.transport.get_write_buffer_size() > 64 * 1024
    assert server.data == b""
    server.transport.resume_reading()
    world.run(1.0)
    assert client.events == ["made", "pause", "resume"]
    assert len(server.data) == 1_000_000
    assert client.transport.get_write_buffer_size() == 0


def test_connect_without_listener_is_refused(world: World) -> None:
    outcome = try_connect(world, 9)
    world.run(1.0)
    assert isinstance(outcome[0], ConnectionRefusedError)


def test_connect_across_partition_times_out_unless_healed(
    world: World,
) -> None:
    outcomes = []
    for healed in (False, True):
        world.network.partition([["a"], ["b", "c"]])
        outcome = try_connect(world, 9)
        if healed:
            world.run(1.5)
            world.network.heal()
        world.run(30.0)
        outcomes.append(type(outcome[0]))
    assert outcomes == [TimeoutError, ConnectionRefusedError]


def test_connect_times_out_as_in_production(world: World) -> None:
    world.network.partition([["a"], ["b", "c"]])
    outcome = try_connect(world, 9)
    world.run(CONNECT_TIMEOUT_S - 0.01)
    assert not outcome
    world.run(0.02)
    assert [type(each) for each in outcome] == [TimeoutError]


def test_partition_stalls_data_until_healed(world: World) -> None:
    client, server = link(world)
    assert client.transport
    world.network.partition([["a"], ["b", "c"]])
    client.transport.write(b"patience")
    world.run(5.0)
    assert server.data == b""
    world.network.heal()
    world.run(2.0)
    assert server.data == b"patience"
    assert client.events == ["made"]


def test_long_partition_times_out_sender(
    world: World,
) -> None:
    client, server = link(world)
    assert client.transport and server.transport
    world.network.partition([["a"], ["b", "c"]])
    client.transport.write(b"never")
    world.run(world.network.tcp_timeout + 1.0)
    assert isinstance(client.error, TimeoutError)
    assert server.events == ["made"]  # half-open: the peer has not noticed
    world.network.heal()
    world.run(1.0)
    server.transport.write(b"hello?")
    world.run(1.0)
    assert isinstance(server.error, ConnectionResetError)
    assert server.data == b""


def test_refusing_partition_resets_and_rejects_connections(world: World) -> None:
    client, server = link(world)
    world.network.partition([["a"], ["b"]], CutMode.REFUSE)
    outcome = try_connect(world, 9)
    world.run(1.0)
    assert isinstance(client.error, ConnectionResetError)
    assert isinstance(server.error, ConnectionResetError)
    assert isinstance(outcome[0], OSError)


def test_one_way_block_stalls_only_one_direction(world: World) -> None:
    client, server = link(world)
    assert client.transport and server.transport
    world.network.block("b", "a")
    client.transport.write(b"there")
    server.transport.write(b"back")
    world.run(5.0)
    assert server.data == b"there"
    assert client.data == b""
    world.network.unblock(("b", "a"))
    world.run(2.0)
    assert client.data == b"back"
    assert client.events == server.events == ["made"]


def test_unacknowledged_data_times_out_sender(world: World) -> None:
    client, server = link(world)
    assert client.transport
    world.network.block("b", "a")
    client.transport.write(b"there")
    world.run(world.network.tcp_timeout + 1.0)
    assert server.data == b"there"
    assert isinstance(client.error, TimeoutError)


def test_process_kill_closes_connection_after_sent_data(
    world: World,
) -> None:
    client, server = link(world)
    assert client.transport
    client.transport.write(b"testament")
    world.nodes["a"].process.crash()
    world.run(1.0)
    assert server.data == b"testament"
    assert server.events == ["made", "eof", "lost"]
    assert client.events == ["made"]  # a dead process receives no callbacks


def test_power_failure_leaves_peer_half_open_until_it_writes(world: World) -> None:
    _, server = link(world)
    assert server.transport
    world.nodes["a"].process.crash(power=True)
    world.run(60.0)
    assert server.events == ["made"]
    world.start("a")
    server.transport.write(b"still there?")
    world.run(1.0)
    assert isinstance(server.error, ConnectionResetError)


def test_old_connection_data_can_arrive_after_reconnect(world: World) -> None:
    old_client, old_server = link(world)
    assert old_client.transport
    world.network.delay("a", "b", 2.0)
    old_client.transport.write(b"old")
    world.nodes["a"].process.crash()
    world.network.delay("a", "b", 0.0)
    world.start("a")
    new_client, new_server = link(world)
    assert new_client.transport
    new_client.transport.write(b"new")
    world.run(0.1)
    assert (old_server.data, new_server.data) == (b"", b"new")
    world.run(5.0)
    assert old_server.data == b"old"


def test_closed_receiver_never_gets_delayed_data(world: World) -> None:
    client, server = link(world)
    assert client.transport and server.transport
    world.network.delay("a", "b", 2.0)
    client.transport.write(b"old")
    server.transport.close()
    world.run(10.0)
    assert server.data == b""
    assert client.events[-1] == "lost"


def test_paused_process_reads_buffered_data_on_resume(world: World) -> None:
    client, server = link(world)
    assert client.transport
    world.nodes["b"].process.pause()
    client.transport.write(b"wake up")
    world.run(60.0)
    assert server.data == b"" and client.events == ["made"]
    world.nodes["b"].process.resume()
    world.run(0.1)
    assert server.data == b"wake up"


def test_packet_loss_delays_data_without_reordering(world: World) -> None:
    world.network.loss = 0.5
    client, server = link(world)
    assert client.transport
    for number in range(50):
        client.transport.write(bytes([number]))
    world.run(0.1)
    assert len(server.data) < 50
    world.run(60.0)
    assert server.data == bytes(range(50))


def test_heal_delivers_delayed_data_promptly(world: World) -> None:
    client, server = link(world)
    assert client.transport
    world.network.delay("a", "b", 60.0)
    client.transport.write(b"late")
    world.run(1.0)
    world.network.heal()
    world.run(2.0)
    assert server.data == b"late"


def test_heal_completes_pending_connect_promptly(world: World) -> None:
    """A repeatedly dropped SYN is retransmitted after healing, like data."""
    world.network.loss = 0.99
    opened: list[float] = []

    async def connect() -> None:
        await world.nodes["b"].listen("0.0.0.0", 7000, Recorder)
        await world.nodes["a"].connect("b", 7000, Recorder)
        opened.append(world.scheduler.now)

    world.nodes["a"].spawn(connect(), "connect")
    world.run(0.5)
    world.network.heal()
    world.run(1.1)
    assert opened


def test_listener_holds_port_and_accepts_until_closed(world: World) -> None:
    async def run() -> None:
        node = world.nodes["b"]
        listener = await node.listen("0.0.0.0", 7000, Recorder)
        assert listener.port == 7000
        with pytest.raises(OSError, match="in use"):
            await node.listen("0.0.0.0", 7000, Recorder)
        first = try_connect(world, 7000)
        await asyncio.sleep(1.0)
        listener.close()
        second = try_connect(world, 7000)
        await asyncio.sleep(1.0)
        outcomes.append((type(first[0]), type(second[0])))

    outcomes: list[object] = []
    world.nodes["b"].spawn(run(), "listener")
    world.run(5.0)
    assert world.scheduler.violations == []
    assert outcomes == [(Recorder, ConnectionRefusedError)]
