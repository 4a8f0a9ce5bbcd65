"""Tests that the cost of ending a request does not depend on the other requests in flight."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock, PropertyMock, patch

import pytest

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import Atomic, Op, Prepare, Result, Set, Status
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind, Interest
from raftcache.cluster.usage.reporter import Report
from raftcache.cluster.usage.summary import Summary
from raftcache.cluster.watch.recorder import Recorder
from raftcache.compat.redis.blocking import wait_queues
from raftcache.compat.redis.commands.blocking import available
from raftcache.config.limits import Limits
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.server.net.identity import ClientIdentity
from tests.support.cluster.stage import Stage
from tests.support.http.fake_service import FakeService
from tests.support.http.server import RunningServer, http_server, listening
from tests.support.http.wire import request
from tests.support.resp.simulated_client import Client, front_end

CLIENTS = 64
MAX_STEPS = 8 * CLIENTS
"""A scan of the other clients per client takes at least 4 times as many steps."""
UNFINISHED_SET = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$50000\r\n"


class PatchableFuture(asyncio.Future[None]):
    pass


@contextlib.contextmanager
def few_calls(owner: type, name: str) -> Iterator[None]:
    """Assert that the block calls a method at most ``MAX_STEPS`` times, including from C."""
    method = Mock(side_effect=getattr(owner, name))

    def counted(*args: object) -> object:
        return method(*args)

    with patch.object(owner, name, counted):
        yield
    assert method.call_count <= MAX_STEPS


@pytest.fixture
def stage() -> Stage:
    return Stage(size=1, groups=1, durable=False)


def submit_batches(stage: Stage, op: Op, deadline: float = 0.0) -> list[ProposalOutcome]:
    """Queue one batch per client at the proposer, and return the list that receives outcomes."""
    outcomes: list[ProposalOutcome] = []
    for _ in range(CLIENTS):
        batch = Batch(0, BatchKind.WRITE, lambda _, outcome, __: outcomes.append(outcome), deadline)
        batch.ops = CommandBatch([op])
        stage.node().replicas[0].proposer.submit(batch)
    return outcomes


def test_timed_out_batches_are_dropped_without_search(stage: Stage) -> None:
    outcomes = submit_batches(stage, Set(b"k", b"v"), deadline=stage.node().now())
    with few_calls(Batch, "__eq__"):
        stage.wait(0.01)
    assert outcomes == [ProposalOutcome.NOT_APPLIED] * CLIENTS


def test_votes_are_declined_without_search(stage: Stage) -> None:
    writes = submit_batches(stage, Set(b"k", b"v"))
    votes = submit_batches(stage, Prepare(b"txn", ((0, 0),), 0, Atomic(())))
    with few_calls(Batch, "__eq__"):
        stage.node().replicas[0].proposer.decline_votes()
    stage.wait(0.1)
    assert votes == [ProposalOutcome.BUSY] * CLIENTS
    assert writes == [ProposalOutcome.APPLIED] * CLIENTS


def test_change_feed_wait_does_not_visit_other_waiters(stage: Stage) -> None:
    node = stage.node()
    results = list[Result]()
    with (
        patch.object(Recorder, "delivers", return_value=False),
        few_calls(Recorder, "delivers"),
        few_calls(Interest, "__or__"),
        contextlib.ExitStack() as reservations,
    ):
        for _ in range(CLIENTS):
            until_ready = reservations.enter_context(node.redis.feeds.reserve(Interest.EVENTS))
            until_ready(node.now() + 0.001, results.extend)
        stage.until(lambda: bool(results))
    assert results == [Result(Status.UNAVAILABLE)] * CLIENTS


def test_stream_reader_disconnect_does_not_check_other_readers(stage: Stage) -> None:
    writer = Client(stage, "n1")
    readers = [writer.another() for _ in range(CLIENTS)]
    for number, reader in enumerate(readers):
        reader.send(("XREAD", "BLOCK", "0", "STREAMS", "s", f"1-{number}"))
    stage.wait(0.1)
    with patch.object(wait_queues, "available", side_effect=available) as checks:
        for reader in readers[1:]:
            reader.close()
            stage.wait(0.001)
    assert checks.call_count <= MAX_STEPS
    writer.pipeline(("XADD", "s", "2-0", "f", "v"))
    assert b"2-0" in readers[0].replies(1)[0]


def connect(stage: Stage, count: int, max_memory_bytes: int) -> list[Any]:
    """Return the node's side of ``count`` new connections."""
    server = front_end(stage, "n1", native=False)
    server.context.clients.memory.max_bytes = max_memory_bytes
    for _ in range(count):
        Client(stage, "n1", server)
    return [*server.connections]


def test_client_eviction_does_not_visit_other_clients(stage: Stage) -> None:
    connections = connect(stage, 2 * CLIENTS, CLIENTS * 10_100)
    authenticated = PropertyMock(return_value=True)
    with patch.object(ClientIdentity, "authenticated", authenticated):
        for connection in connections:
            connection.data_received(UNFINISHED_SET + bytes(10_000))
    assert connections[0].input_stopped
    assert not connections[-1].input_stopped
    assert authenticated.call_count <= MAX_STEPS


def test_client_eviction_order_follows_logout(stage: Stage) -> None:
    small, large = connect(stage, 2, 45_000)
    small.data_received(UNFINISHED_SET + bytes(10_000))
    small.log_in(None)
    large.data_received(UNFINISHED_SET + bytes(40_000))
    assert small.input_stopped
    assert not large.input_stopped


async def test_encode_lock_waiters_are_canceled_without_search() -> None:
    lock = http_server(FakeService(), Limits()).encode_lock

    async def encode() -> None:
        async with lock:
            pass

    async with lock:
        with patch.object(asyncio.get_running_loop(), "create_future", PatchableFuture):
            tasks = [asyncio.create_task(encode()) for _ in range(CLIENTS)]
            await asyncio.sleep(0)
        with few_calls(PatchableFuture, "__eq__"):
            for task in reversed(tasks):
                task.cancel()
            await asyncio.wait(tasks)


async def test_usage_disconnect_does_not_search_callbacks_of_shared_report() -> None:
    service = FakeService()
    report = Report(Summary(0, b""), PatchableFuture())
    service.usage.request = requests = Mock(return_value=report)
    server = http_server(service, Limits())
    async with listening(server) as port:
        running = RunningServer(service, port)
        leaving = await running.connect()
        staying = await running.connect()
        for wire in (leaving, staying):
            wire.send(request("GET", "/v1/usage", None, {}))
        await running.until(lambda: requests.call_count == 2)
        with patch.object(report.done, "remove_done_callback") as search:
            next(iter(server.connections)).abort()
            await leaving.wait_closed()
            await running.send("GET", "/v1/keys/k")  # lets the cancellation complete
            report.done.set_result(None)
            assert (await staying.read_response()).code == 200
        for wire in (leaving, staying):
            wire.close()
    search.assert_not_called()
