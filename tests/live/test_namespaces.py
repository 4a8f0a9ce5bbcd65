"""Tests of the effect of namespace network faults on real packets."""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.system import HEALTHY, Link
from jepsen_like.live.systems.namespaces import PROGRAMS, NamespaceNetwork, unavailable_reason
from tests.support.programs import program

pytestmark = pytest.mark.e2e

NODES = ("n1", "n2", "n3")
PACKETS = 400

COLLECT = """
import json, socket, sys
host, port, seconds = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
got = []
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    sock.bind((host, port))
    print("ready", flush=True)
    while True:
        data = sock.recv(2000)
        if data.startswith(b"end"):
            sock.settimeout(seconds)
            break
        got.append(int(data))
    try:
        while True:
            data = sock.recv(2000)
            if not data.startswith(b"end"):
                got.append(int(data))
    except TimeoutError:
        pass
print(json.dumps(got))
"""
"""Script that prints the numbers of all datagrams received until ``seconds`` after the last."""

SEND = """
import socket, sys, time
address, count = (sys.argv[1], int(sys.argv[2])), int(sys.argv[3])
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
    for number in range(count):
        sock.sendto(b"%d" % number, address)
        time.sleep(0.0005)
"""


@pytest.fixture(scope="module", autouse=True)
def require_namespaces() -> None:
    for name, package in PROGRAMS.items():
        program(name, package)
    reason = unavailable_reason()
    if reason is not None:
        pytest.skip(reason)


@pytest.fixture
async def network() -> AsyncIterator[NamespaceNetwork]:
    network = NamespaceNetwork()
    try:
        await network.open(NODES, ("peer", "http"))
        yield network
    finally:
        await network.close()


async def start(
    network: NamespaceNetwork, node: str, text: str, *arguments: object
) -> asyncio.subprocess.Process:
    command = [sys.executable, "-c", text, *map(str, arguments)]
    return await asyncio.create_subprocess_exec(
        *network.command(node, command), stdout=asyncio.subprocess.PIPE
    )


async def arrivals(network: NamespaceNetwork, source: str, target: str) -> list[int]:
    """Send numbered datagrams from ``source``, and return the numbers that ``target`` receives."""
    address = network.reach(source, target, "peer")
    collector = await start(network, target, COLLECT, *address, 1.0)
    assert collector.stdout is not None
    assert await collector.stdout.readline() == b"ready\n"
    sender = await start(network, source, SEND, *address, PACKETS)
    assert await sender.wait() == 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(b"end", network.client(target, "peer"))
    output = await collector.stdout.read()
    await collector.wait()
    return json.loads(output)


async def test_namespace_healthy_link_delivers_packets_once_in_order(
    network: NamespaceNetwork,
) -> None:
    assert await arrivals(network, "n1", "n2") == list(range(PACKETS))


async def test_namespace_cut_is_one_way_and_heals(network: NamespaceNetwork) -> None:
    await network.shape("n1", "n2", Link(cut=CutMode.STALL))
    assert await arrivals(network, "n1", "n2") == []
    assert len(await arrivals(network, "n2", "n1")) == PACKETS
    assert len(await arrivals(network, "n3", "n2")) == PACKETS
    await network.shape("n1", "n2", HEALTHY)
    assert len(await arrivals(network, "n1", "n2")) == PACKETS


async def test_namespace_loss_drops_random_packets(network: NamespaceNetwork) -> None:
    await network.shape("n1", "n2", Link(loss=0.3))
    numbers = await arrivals(network, "n1", "n2")
    assert 0.5 * PACKETS < len(numbers) < 0.9 * PACKETS and numbers == sorted(set(numbers))


@pytest.mark.parametrize("link", [Link(delay_s=0.1), Link(jitter_s=0.1), Link(bytes_per_s=1000)])
async def test_shape_rejects_delays_and_rate_limits(link: Link) -> None:
    with pytest.raises(NotImplementedError, match="delays or rate limits"):
        await NamespaceNetwork().shape("n1", "n2", link)


async def probe(host: str, port: int, network: NamespaceNetwork, node: str) -> str:
    """Connect from ``node``, send one byte, and return the echo or the name of the exception."""
    text = f"""
import socket
import subprocess
try:
    with socket.create_connection(({host!r}, {port}), 2) as peer:
        peer.settimeout(2)
        peer.sendall(b"x")
        print(peer.recv(1).decode())
except OSError as error:
    print(type(error).__name__)
"""
    process = await start(network, node, text)
    output, _ = await process.communicate()
    return output.decode().strip()


ECHO = """
import socket, sys, threading
def serve(peer):
    try:
        while data := peer.recv(100):
            peer.sendall(data)
    except OSError as error:
        print(type(error).__name__, flush=True)
with socket.create_server((sys.argv[1], int(sys.argv[2]))) as sock:
    print("ready", flush=True)
    while True:
        threading.Thread(target=serve, args=[sock.accept()[0]], daemon=True).start()
"""

HOLD = """
import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as peer:
    peer.sendall(b"x")
    peer.recv(1)
    print("ready", flush=True)
    try:
        peer.recv(1)
    except OSError as error:
        print(type(error).__name__, flush=True)
"""


@contextlib.asynccontextmanager
async def echo(network: NamespaceNetwork, node: str) -> AsyncIterator[asyncio.subprocess.Process]:
    server = await start(network, node, ECHO, *network.listen(node, "http"))
    try:
        assert server.stdout is not None and await server.stdout.readline() == b"ready\n"
        yield server
    finally:
        server.kill()
        await server.wait()


async def test_namespace_refused_link_resets_peers_but_not_clients(
    network: NamespaceNetwork,
) -> None:
    address = network.reach("n1", "n2", "http")
    async with echo(network, "n2") as server:
        assert server.stdout is not None
        assert await probe(*address, network, "n1") == "x"
        holder = await start(network, "n1", HOLD, *address)
        assert holder.stdout is not None and await holder.stdout.readline() == b"ready\n"
        await network.shape("n1", "n2", Link(cut=CutMode.REFUSE))
        async with asyncio.timeout(10):
            assert await holder.stdout.readline() == b"ConnectionAbortedError\n"
            assert await server.stdout.readline() in (
                b"ConnectionAbortedError\n",
                b"ConnectionResetError\n",
            )
        await holder.wait()
        assert await probe(*address, network, "n1") == "ConnectionRefusedError"
        reverse_address = network.reach("n2", "n1", "http")
        async with echo(network, "n1"):
            assert await probe(*reverse_address, network, "n2") == "ConnectionRefusedError"
        assert await probe(*address, network, "n3") == "x"
        reader, writer = await asyncio.open_connection(*network.client("n2", "http"))
        writer.write(b"x")
        assert await reader.readexactly(1) == b"x"
        writer.close()
        await network.shape("n1", "n2", HEALTHY)
        assert await probe(*address, network, "n1") == "x"


async def test_namespace_close_removes_all_namespaces(network: NamespaceNetwork) -> None:
    names = [network.namespace(node) for node in (*NODES, "switch")]
    assert all(Path("/run/netns", name).exists() for name in names)
    await network.close()
    assert not any(Path("/run/netns", name).exists() for name in names)
    assert f"jl{os.getpid()}" not in [name for _, name in socket.if_nameindex()]


@pytest.fixture
def leftover() -> Path:
    """A namespace left behind by a run that has exited."""
    exited = subprocess.Popen(["true"])
    exited.wait()
    name = f"jepsen-{exited.pid}-n1"
    subprocess.run(["ip", "netns", "add", name], check=True)
    return Path("/run/netns", name)


async def test_namespace_leftovers_are_removed_by_next_run(leftover: Path) -> None:
    assert leftover.exists()
    network = NamespaceNetwork()
    try:
        await network.open(("n1",), ("peer",))
        assert not leftover.exists()
    finally:
        await network.close()
