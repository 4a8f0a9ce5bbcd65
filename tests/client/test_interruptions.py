"""Tests for signal handlers, finalizers and cancellation, and for disconnected streams."""

import asyncio
import contextlib
import signal
from collections.abc import Iterator
from functools import partial
from typing import Any

import cachetools
import pytest

import raftcache
from raftcache.client.transport.asyncio_driver import AsyncioDriver
from raftcache.client.transport.credentials import Credentials
from raftcache.testing.cluster import Cluster
from tests.support.cli.stub import StubFactory
from tests.support.clients.interruptions import (
    Interruptions,
    TimeLimitError,
    signal_handler,
    time_limit,
)
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# An exception in a finalizer cannot propagate.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.fixture
def client(shared: Cluster) -> Iterator[raftcache.Client]:
    with raftcache.Client(shared.node(1).http_url) as connected:
        yield connected


@pytest.mark.nightly
def test_watch_delivers_each_event_once_after_any_interruption(client: raftcache.Client) -> None:
    with client.watch("interrupted:watch") as watch:
        next(watch)
        for _ in (
            interruptions := Interruptions("client/api/watch.py", "client/transport/connection.py")
        ):
            versions = [client.set("interrupted:watch", "v") for _ in range(2)]
            events: list[Any] = []
            with interruptions.calling(time_limit):
                events.append(next(watch))
            while not events or events[-1].version < versions[-1]:
                events.append(next(watch))
            assert [event.version for event in events] == versions


@pytest.mark.integration
async def test_watch_progresses_if_every_wait_is_canceled(client: raftcache.Client) -> None:
    async with client.aio.watch("interrupted:poll") as watch, asyncio.timeout(WAIT_TIMEOUT_S):
        await anext(watch)
        event = version = None
        while event is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    event = await anext(watch)
            version = version or client.set("interrupted:poll", "v")
        assert event == ("interrupted:poll", version)


@pytest.mark.nightly
@pytest.mark.parametrize("action", ["raise", "read", "close"])
def test_near_listener_survives_interruption_at_any_line(shared: Cluster, action: str) -> None:
    def read() -> bool:
        assert reader.get("near:interrupted") is None
        return bool(copies)

    for _ in (interruptions := Interruptions("client/near/listener.py")):
        copies = cachetools.LRUCache[Any, Any](1)
        reader = raftcache.Client(shared.node(1).http_url, near=copies, discover=False)
        handler: Any = {"raise": time_limit, "read": read, "close": reader.close}[action]
        try:
            with interruptions.calling(handler):
                read()
                reader.close()
            wait_until(read, "a copy")
        except RuntimeError as error:
            assert "closed" in str(error)
        reader.close()
        assert not copies


@pytest.mark.nightly
def test_transaction_is_atomic_after_any_interruption(client: raftcache.Client) -> None:
    keys = client.namespace("{interrupted}")

    @keys.transaction
    def increment(tx: Any) -> None:
        tx.set("a", str(int(tx.get("a", 0)) + 1))
        tx.incr("b")

    for _ in (interruptions := Interruptions("client/api/transactions.py")):
        with interruptions.calling(time_limit):
            increment()
        assert keys.get("a") == keys.get("b")


@pytest.mark.integration
def test_transaction_with_conflict_propagates_time_limit(client: raftcache.Client) -> None:
    @client.transaction
    def conflict(tx: Any) -> None:
        if tx.get("interrupted:a") == tx.get("interrupted:b"):
            client.incr("interrupted:a")
            signal.raise_signal(signal.SIGUSR2)

    with signal_handler(signal.SIGUSR2, lambda *_: time_limit()), pytest.raises(TimeLimitError):
        conflict()


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["method", "object", "partial"])
def test_timeout_error_of_any_callable_ends_reload_of_credentials(
    kind: str, dead_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Limit:
        def __call__(self, *_: object) -> None:
            raise TimeoutError

    handlers = {"method": Limit().__call__, "object": Limit(), "partial": partial(Limit(), 1)}
    client = raftcache.Client(dead_url)
    monkeypatch.setattr(client._keys.dispatcher, "follow_up", lambda *_: None)  # would signal too
    monkeypatch.setattr(Credentials, "_load", lambda _: signal.raise_signal(signal.SIGUSR2))
    with signal_handler(signal.SIGUSR2, handlers[kind]), pytest.raises(TimeoutError):
        client.get("k")


@pytest.mark.integration
def test_timeout_error_of_signal_handler_is_not_retried(client: raftcache.Client) -> None:
    def handler(*_: object) -> None:
        raised.append(TimeoutError())
        raise raised[-1]

    with signal_handler(signal.SIGUSR2, handler):
        for _ in (interruptions := Interruptions("client/transport/tls.py")):
            raised: list[TimeoutError] = []
            try:
                with interruptions.calling(lambda: signal.raise_signal(signal.SIGUSR2)):
                    client.exists("interrupted:missing")
                    client.get("interrupted:missing")
            except TimeoutError as error:
                raised.remove(error)
            assert not raised


@pytest.mark.integration
async def test_request_slot_survives_any_interruption(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.client.transport.asyncio_driver.RECHECK_INTERVAL_S", 0.01)
    driver = AsyncioDriver(1)
    running = set()

    async def request() -> None:
        with contextlib.suppress(TimeLimitError):
            release = await driver.admit(WAIT_TIMEOUT_S)
            assert release and not running
            running.add(release)
            await asyncio.sleep(0)
            running.pop()()

    for _ in (interruptions := Interruptions("client/transport/asyncio_driver.py")):
        with interruptions.calling(time_limit):
            await asyncio.gather(request(), request(), request())


@pytest.mark.integration
@pytest.mark.parametrize("status", [400, 502])
def test_failed_upgrade_is_logged_once(
    stub: StubFactory, caplog: pytest.LogCaptureFixture, monkeypatch: Any, status: int
) -> None:
    monkeypatch.setattr("raftcache.client.near.listener.REJECTED_INTERVAL_S", 0.01)
    proxy = stub(status)
    with raftcache.Client(proxy.url, near=cachetools.LRUCache(1), timeout=0.1) as client:
        with pytest.raises(raftcache.Error):
            client.get("a")
        wait_until(lambda: sum(x.target == "/v1/leases" for x in proxy.requests) > 3, "retries")
    (message,) = (x for x in caplog.messages if "near cache" in x and proxy.url in x)
    assert f"status {status}. A proxy" in message


@pytest.mark.integration
async def test_disconnected_watch_is_logged_once(
    stub: StubFactory, caplog: pytest.LogCaptureFixture
) -> None:
    node = stub(200)
    async with raftcache.AsyncClient(node.url, discover=False) as client:
        waiting = asyncio.ensure_future(anext(client.watch(), None))
        await asyncio.to_thread(wait_until, lambda: len(node.requests) > 3, "retries")
    await waiting
    assert caplog.messages.count(f"watch disconnected: {node.url}: the node ended the stream") == 1
