"""A simulated cluster recovers from a surge of pooled clients that time out and reconnect."""

import asyncio
import contextlib
from unittest.mock import patch

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from jepsen_like.simulation.env.process import Process
from raftcache.server.net.accept_queue import MAX_WAIT_S, AcceptQueue
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.connections import MEMCACHED_PORT, PLAIN

pytestmark = pytest.mark.slow

TIMEOUT_S = 1.0
ATTEMPTS = 3
SUCCESS = (b"HTTP/1.1 20", b"+OK", b"STORED")


class Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.replies = asyncio.Queue[bytes]()

    def data_received(self, data: bytes) -> None:
        self.replies.put_nowait(data)


class Pool:
    """Clients of ``n1`` that open a connection whenever none is idle."""

    def __init__(self, stage: Stage, port: int, request: bytes, attempts: int = ATTEMPTS) -> None:
        self._stage = stage
        self._port = port
        self.request = request
        self._attempts = attempts
        self._idle = list[tuple[asyncio.Transport, Connection]]()
        self._process = Process(stage.scheduler, "pool")
        stage.cluster.network.attach(self._process)
        stage.cluster.network.split_probability = 0

    def offer(self, rate: int, seconds: int) -> list[asyncio.Task[bool]]:
        calls = []
        for _ in range(rate * seconds):
            calls.append(self.call())
            self._stage.wait(1 / rate)
        return calls

    def call(self) -> asyncio.Task[bool]:
        return self._process.loop.create_task(self._call())

    async def _call(self) -> bool:
        for _ in range(self._attempts):
            if self._idle:
                transport, connection = self._idle.pop()
            else:
                transport, connection = await asyncio.get_running_loop().create_connection(
                    Connection, "n1", self._port
                )
            transport.write(self.request)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMEOUT_S):
                    reply = await connection.replies.get()
                self._idle.append((transport, connection))
                return reply.startswith(SUCCESS)
            transport.close()
        return False


def waiting_connections(stage: Stage) -> float:
    metrics = {each.name: each for each in stage.node().metrics.collect()}
    return metrics["raftcache_waiting_connections"].samples[0].value


@pytest.mark.parametrize("port", [HTTP_PORT, RESP_PORT, MEMCACHED_PORT])
def test_node_that_lacks_cpu_recovers_after_a_pause(port: int) -> None:
    stage = Stage(size=1, groups=1, native=True, memcached_bind=f"n1:{MEMCACHED_PORT}")
    pool = Pool(stage, port, PLAIN[port])
    process = stage.node().process
    process.slow(0.001)
    pool.offer(150, 1)
    process.pause()
    pool.offer(150, 3)
    process.resume()
    pool.offer(150, 3)
    calls = pool.offer(150, 1)
    stage.wait(ATTEMPTS * TIMEOUT_S + 1)
    assert all(call.result() for call in calls)
    assert waiting_connections(stage) == 0


def put(port: int, value: bytes) -> bytes:
    return {
        HTTP_PORT: b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b",
        RESP_PORT: b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n",
        MEMCACHED_PORT: b"set k 0 0 %d\r\n%b\r\n",
    }[port] % (len(value), value)


@pytest.mark.parametrize("departs", [True, False])
@pytest.mark.parametrize("port", [HTTP_PORT, RESP_PORT, MEMCACHED_PORT])
def test_large_write_is_applied_only_if_its_client_waits(port: int, departs: bool) -> None:
    """The TCP window holds back the end of the request, and with it the client's FIN."""
    stage = Stage(size=1, groups=1, native=True, memcached_bind=f"n1:{MEMCACHED_PORT}")
    stage.cluster.network.window = 16 * 1024
    value = bytes(60_000)
    pool = Pool(stage, port, put(port, value), attempts=1)
    with patch.object(AcceptQueue, "_defer_turns"):
        call = pool.call()
        stage.wait(2 * TIMEOUT_S if departs else MAX_WAIT_S + 0.1)
    pool.request = PLAIN[port]
    pool.offer(1, 1)  # the next connection resumes the turns
    assert call.result() != departs
    assert stage.read(b"k").value == (None if departs else value)


@pytest.mark.parametrize(("wait_s", "succeeds"), [(0.1, True), (0.4, False)])
def test_wait_of_a_connection_counts_toward_the_timeout(wait_s: float, succeeds: bool) -> None:
    stage = Stage(size=1, groups=1, native=True)
    pool = Pool(stage, HTTP_PORT, put(HTTP_PORT, b"v").replace(b"/k ", b"/k?timeout=300ms "))
    with patch.object(AcceptQueue, "_defer_turns"):
        call = pool.call()
        stage.wait(wait_s)
    pool.request = PLAIN[HTTP_PORT]
    pool.offer(1, 1)
    assert call.result() == (stage.read(b"k").value == b"v") == succeeds


@pytest.mark.parametrize("port", [HTTP_PORT, RESP_PORT, MEMCACHED_PORT])
def test_patient_client_is_served_after_any_wait(port: int) -> None:
    stage = Stage(size=1, groups=1, native=True, memcached_bind=f"n1:{MEMCACHED_PORT}")
    pool = Pool(stage, port, PLAIN[port], attempts=1)
    with patch(f"{__name__}.TIMEOUT_S", 60), patch.object(AcceptQueue, "_defer_turns"):
        call = pool.call()
        stage.wait(30)
    pool.offer(1, 1)
    assert call.result()


def test_follower_holds_back_connections_while_its_requests_are_queued() -> None:
    stage = Stage(native=True)
    stage.wait(3)
    assert stage.leader(1) == "n2"
    stage.node("n2").replicas[1].submit = lambda batch: None
    Pool(stage, RESP_PORT, command("SET", stage.key_of(1), "v")).offer(100, 3)
    assert waiting_connections(stage) > 50


def test_missing_leader_does_not_hold_back_connections() -> None:
    stage = Stage(groups=1, native=True)
    router = stage.node().router
    router._dispatch = router._park
    Pool(stage, RESP_PORT, PLAIN[RESP_PORT]).offer(100, 3)
    assert router.outstanding and waiting_connections(stage) == 0
