"""Tests that cached functions never return an invalidated value, and never wait without bound."""

import asyncio
import contextlib
import json
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cachetools import LRUCache

from raftcache import Client, OutcomeUnknown, OutOfMemory, Unavailable, Uncached
from raftcache.client.api.caching import MAX_WAITS
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.testing.cluster import Cluster
from tests.support.clients.interruptions import signal_handler
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

LONG = 600
"""A lease that outlasts the test's timeout."""
INVALIDATIONS: dict[str, Callable[[Any], object]] = {
    "invalidate": lambda keys: keys.cached("k")(lambda: "").invalidate(),
    "delete_many": lambda keys: keys.delete_many([*"abcdefk"]),
    "delete_prefix": lambda keys: keys.delete_prefix(),
    "set": lambda keys: keys.set("k", "new"),
    "set_many": lambda keys: keys.set_many({"a": "", "k": "new"}),
    "transaction": lambda keys: keys.transaction(lambda tx: tx.delete("k"))(),
    "cross_group": lambda keys: keys.transaction(lambda tx: [*map(tx.delete, "abcdefk")])(),
}


@pytest.fixture
def connect(shared: Cluster, request: pytest.FixtureRequest) -> Iterator[Callable[..., Any]]:
    """Return a function that opens this test's namespace with a new client."""
    clients = []

    def connect(near: Any = None) -> Any:
        clients.append(client := shared.client(timeout=WAIT_TIMEOUT_S, near=near))
        return client.namespace(f"near:{request.node.name}:")

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def keys(connect: Any) -> Any:
    return connect()


@pytest.mark.parametrize("name", INVALIDATIONS)
@pytest.mark.parametrize("exists", [False, True])
def test_result_is_not_stored_after_invalidation(connect: Any, name: str, exists: bool) -> None:
    keys = connect(LRUCache(8))
    if exists:
        keys.set("k", "old", ttl=100)

    def compute() -> str:
        INVALIDATIONS[name](connect())
        return "outdated"

    assert keys.get_or_compute("k", compute, refresh=LONG) == b"outdated"
    assert keys.get_or_compute("k", lambda: "new", lease=LONG) == b"new"


@pytest.mark.parametrize(
    ("step", "error"),
    [(b"", Unavailable), (b"?recache=", Unavailable), (b":k?recache_token=", OutOfMemory)],
)
async def test_unstored_result_is_not_shared(
    keys: Any, monkeypatch: pytest.MonkeyPatch, step: bytes, error: type[Exception]
) -> None:
    send = Dispatcher.send

    async def fail(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        if step in request.target:
            raise error
        return await send(dispatcher, driver, request)

    monkeypatch.setattr(Dispatcher, "send", fail)
    echo = keys.cached("k", lease=LONG, codec=json)(asyncio.sleep)
    assert await asyncio.gather(*(echo(0.01, number) for number in range(5))) == [*range(5)]


@pytest.mark.parametrize("separate", [False, True], ids=["threads", "clients"])
def test_callers_of_uncached_function_do_not_queue(connect: Any, keys: Any, separate: bool) -> None:
    callers = range(4 * MAX_WAITS)
    running = []
    overlap = threading.Event()
    start = threading.Barrier(len(callers))

    def compute(number: int) -> Uncached[int]:
        running.append(number)
        if len(running) > 1:
            overlap.set()
        overlap.wait(0.4)
        running.remove(number)
        return Uncached(number)

    def call(number: int) -> Any:
        function = (connect() if separate else keys).cached("k", lease=LONG)(compute)
        start.wait()
        return function(number)

    with ThreadPoolExecutor(len(callers)) as pool:
        assert [*pool.map(call, callers)] == [*callers]
    assert overlap.is_set() and not keys.exists("k")


def test_caller_waits_neither_for_itself_nor_beyond_its_lease(connect: Any, keys: Any) -> None:
    def compute() -> str:
        assert keys.get_or_compute("k", lambda: "inner", lease=LONG) == b"inner"
        assert connect().get_or_compute("k", lambda: "client", lease=0.05) == b"client"
        with ThreadPoolExecutor() as pool:
            call = pool.submit(keys.get_or_compute, "k", lambda: "thread", lease=0.05)
        assert call.result() == b"thread"
        return "outer"

    assert keys.get_or_compute("k", compute, lease=LONG) == b"outer" == keys.get("k")


def test_stop_iteration_of_function_propagates(keys: Any) -> None:
    with pytest.raises(StopIteration):
        keys.get_or_compute("k", lambda: next(iter(())))


def test_failed_refresh_returns_value_only_while_it_exists(keys: Any, caplog: Any) -> None:
    version = keys.set("k", "old", ttl=100)
    assert keys.get_or_compute("k", lambda: 1 / 0, refresh=LONG) == b"old"
    assert keys.get_or_compute("k", lambda: Uncached(7), refresh=LONG) == 7
    assert "ZeroDivisionError" in caplog.text and keys.entry("k").version == version
    with pytest.raises(ZeroDivisionError):
        keys.get_or_compute("k", lambda: keys.delete("k") / 0, refresh=LONG)
    with pytest.raises(ZeroDivisionError):
        keys.get_or_compute("k", lambda: 1 / 0, lease=LONG)
    assert keys.get_or_compute("k", lambda: "new", lease=LONG) == b"new" == keys.get("k")


def test_refresh_does_not_hide_exception_of_signal_handler(keys: Any) -> None:
    keys.set("k", "old", ttl=100)
    with signal_handler(signal.SIGUSR1, lambda *_: 1 / 0), pytest.raises(ZeroDivisionError):
        keys.get_or_compute("k", lambda: signal.raise_signal(signal.SIGUSR1), refresh=LONG)


def test_slow_function_is_limited_by_lease_and_not_by_refresh(keys: Any, caplog: Any) -> None:
    def slow() -> str:
        keys.set("{k}timer", "", ttl=0.05)
        wait_until(lambda: not keys.exists("{k}timer"), "the group clock advances")
        return "v"

    keys.get_or_compute("{k}", slow, lease=0.01)
    assert not keys.exists("{k}") and "longer than its lease" in caplog.text
    keys.get_or_compute("{k}", slow, refresh=0.01)
    assert keys.exists("{k}")


@pytest.mark.parametrize("step", [b"?recache=", b"?recache_token="])
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_interrupted_computation_ends_its_lease(
    keys: Any, monkeypatch: pytest.MonkeyPatch, step: bytes, error: type[BaseException]
) -> None:
    send = Dispatcher.send

    async def interrupt(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        if step not in request.target:
            return await send(dispatcher, driver, request)
        if request.method == b"GET":
            await send(dispatcher, driver, request)
        monkeypatch.setattr(Dispatcher, "send", send)
        raise error

    monkeypatch.setattr(Dispatcher, "send", interrupt)
    with pytest.raises(error):
        keys.get_or_compute("k", lambda: "interrupted", lease=LONG)
    assert keys.get_or_compute("k", lambda: "v", lease=LONG) == b"v" == keys.get("k")


def test_repeated_request_leaves_lease_of_another_caller(shared: Cluster, keys: Any) -> None:
    def compute() -> str:
        with LossyProxy(shared.node(1).http_url) as proxy:
            other = Client(proxy.url, discover=False, timeout=WAIT_TIMEOUT_S)
            proxy.lose(b"?recache=")
            other.get_or_compute(keys._keys.name("k"), lambda: "other", lease=0.05)
            assert proxy.lost == 1
        return "v"

    assert keys.get_or_compute("k", compute, lease=LONG) == b"v" == keys.get("k")


@pytest.mark.parametrize("error", [KeyboardInterrupt, OutcomeUnknown])
def test_failed_request_leaves_lease_of_another_caller(
    connect: Any, keys: Any, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    send = Dispatcher.send
    released = threading.Event()

    async def fail(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        response = await send(dispatcher, driver, request)
        if b"?recache=" in request.target:
            raise error
        if b"/release" in request.target:
            released.set()
        return response

    def compute() -> str:
        monkeypatch.setattr(Dispatcher, "send", fail)
        with contextlib.suppress(KeyboardInterrupt):
            connect().get_or_compute("k", lambda: "other")
        assert released.wait(WAIT_TIMEOUT_S)
        return "v"

    assert keys.get_or_compute("k", compute, lease=LONG) == b"v" == keys.get("k")


@pytest.mark.parametrize("key", ["{a}:{b}:{rest}", lambda _, *args, **kwargs: f"{args}{kwargs}"])
def test_key_does_not_depend_on_how_arguments_are_passed(keys: Any, key: Any) -> None:
    class Report:
        @keys.cached(key)
        def render(self, a: int, b: int = 2, **rest: int) -> str:
            return "text"

    Report().render(1, x=3, y=4)
    assert Report().render.invalidate(y=4, x=3, b=2, a=1)


def test_invalidation_through_class_requires_instance(keys: Any) -> None:
    class Report:
        @keys.cached("{year}")
        def render(self, year: int = 1) -> str:
            return "text"

    (report := type("Annual", (Report,), {})()).render(2)
    with pytest.raises(TypeError, match="instance"):
        Report.render.invalidate(2)
    assert Report.render.invalidate(report, 2)
