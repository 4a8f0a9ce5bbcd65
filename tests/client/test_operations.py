"""Tests of the client's operations on a real cluster, most of them for both client classes."""

import asyncio
import inspect
import json
import multiprocessing
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

import raftcache
from raftcache import Changed, Client, Removed, Resync
from raftcache.client.api.view import KeyView
from raftcache.client.routing.call import Call
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.transport.connection import Connection, Response
from raftcache.testing.cluster import Cluster
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.integration


class Awaiting:
    """Adapter that runs each coroutine of an asyncio object to completion."""

    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            result = getattr(self._target, name)(*args, **kwargs)
            return asyncio.run(result) if inspect.iscoroutine(result) else result

        return call


@pytest.fixture
def client(shared: Cluster) -> Iterator[Client]:
    with shared.client(timeout=WAIT_TIMEOUT_S, near=None) as client:
        yield client


@pytest.fixture
def keys(client: Client, request: pytest.FixtureRequest) -> raftcache.Namespace[bytes]:
    """Return a namespace that no other test uses."""
    return client.namespace(f"{request.node.name}:")


@pytest.fixture(params=["blocking", "asyncio"])
def either(keys: raftcache.Namespace[bytes], request: pytest.FixtureRequest) -> Any:
    return keys if request.param == "blocking" else Awaiting(keys.aio)


@pytest.fixture
def proxy(shared: Cluster) -> Iterator[LossyProxy]:
    with LossyProxy(shared.node(1).http_url) as proxy:
        yield proxy


def test_keys_have_values_versions_and_ttls(either: Any) -> None:
    assert (either.get("k"), either.get("k", 5), either.entry("k")) == (None, 5, None)
    version = either.set("k", "grün", ttl=timedelta(hours=1))
    value, found, ttl = either.entry("k")
    assert (value, found) == ("grün".encode(), version) and 3000 < ttl <= 3600
    assert either.expire("k", None) > version and either.entry("k").ttl is None
    assert (either.add("k", "x"), either.exists("k")) == (False, True)
    assert (either.delete("k"), either.delete("k"), either.expire("k", 1)) == (True, False, None)
    assert (either.add("k", b""), either.get("k", 5)) == (True, b"")


def test_compare_and_set_reports_current_version(either: Any) -> None:
    old = either.set("k", "1", if_version=0)
    new = either.set("k", "2", if_version=old)
    for call in (
        lambda: either.set("k", "3", if_version=old),
        lambda: either.delete("k", if_version=old),
    ):
        with pytest.raises(raftcache.Conflict) as caught:
            call()
        assert caught.value.version == new
    assert either.delete("k", if_version=new)
    with pytest.raises(raftcache.Conflict):
        either.delete("k", if_version=new)


def test_counter_rejects_other_values_and_overflow(either: Any) -> None:
    assert (either.incr("n"), either.incr("n", -3), either.get("n")) == (1, -2, b"-2")
    either.set_many({"text": "a", "large": str(2**63 - 1)})
    with pytest.raises(raftcache.WrongType):
        either.incr("text")
    with pytest.raises(raftcache.InvalidRequest):
        either.incr("large")


def test_counter_stays_within_its_bounds(either: Any) -> None:
    assert (either.incr("n", 2, max=2), either.incr("n", -2, min=0, max=0)) == (2, 0)
    for by in (-1, 1):
        with pytest.raises(raftcache.OutOfBounds):
            either.incr("n", by, min=0, max=0)
    assert either.get("n") == b"0"


def test_violated_bound_reports_the_counter(either: Any) -> None:
    with pytest.raises(raftcache.OutOfBounds) as missing:
        either.incr("n", 11, max=10, ttl=3600)
    assert (missing.value.value, missing.value.ttl) == (0, None)
    either.incr("n", 8, max=10, ttl=3600)
    with pytest.raises(raftcache.OutOfBounds) as rejected:
        either.incr("n", 5, max=10)
    assert rejected.value.value == 8
    assert 3000 < (rejected.value.ttl or 0) <= 3600


def test_transaction_with_violated_bound_applies_nothing_and_runs_once(keys: Any) -> None:
    names = [f"sold{number}" for number in range(8)]  # in both groups
    calls = []

    @keys.transaction
    def sell(tx: Any) -> None:
        calls.append(tx.get("price"))
        for name in names:
            tx.incr(name, max=5)
        tx.incr("stock", -1, min=1)

    keys.set("stock", "2", ttl=3600)
    sell()
    with pytest.raises(raftcache.OutOfBounds) as rejected:
        sell()
    assert rejected.value.value == 1
    assert rejected.value.ttl is not None
    assert (len(calls), keys.get("stock"), {*keys.get_many(names).values()}) == (2, b"1", {b"1"})


def test_transaction_validates_its_reads_before_it_reports_a_bound(
    keys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first response is that of a commit whose check was in a group that did not vote."""
    unvalidated = [{"status": "aborted", "code": 424}, {"status": "out_of_bounds", "code": 409}]
    responses = [Response(200, {}, json.dumps({"results": unvalidated}).encode())]
    send = KeyView.send

    async def send_or_reject(self: Any, request: Any) -> Response:
        return responses.pop() if request.is_batch and responses else await send(self, request)

    @keys.transaction
    def buy(tx: Any) -> str:
        if tx.get("order"):
            return "already bought"
        keys.set("order", "ann")  # another call takes the last ticket
        tx.incr("stock", -1, min=0)
        return "bought"

    monkeypatch.setattr(KeyView, "send", send_or_reject)
    assert (buy(), responses) == ("already bought", [])


def test_transaction_removes_ttl_only_for_none(keys: Any) -> None:
    keys.set("k", "v", ttl=60)
    with pytest.raises(raftcache.InvalidRequest):
        keys.transaction(lambda tx: tx.expire("k", 0))()
    keys.transaction(lambda tx: tx.expire("k", None))()
    assert keys.entry("k").ttl is None


def test_keys_are_binary_safe_in_single_and_batched_operations(keys: Any) -> None:
    names = ["..", "a/incr", "a b?#%+", "grün", "\udcff\0\r\n", *map(str, range(1100))]
    keys.set_many({name: name for name in names})
    assert sorted(keys.keys()) == sorted(names)
    expected = {name: name.encode(errors="surrogateescape") for name in names}
    assert keys.get_many([*names, "missing"]) == expected
    assert all(keys.get(name) == expected[name] for name in names[:5])
    assert keys.delete_many([*names[:5], "missing"]) == 5
    assert keys.delete_prefix() == 1100


def test_namespace_applies_prefix_codec_and_ttl(keys: Any) -> None:
    carts = keys.namespace("cart:", codec=json, ttl=600)
    assert carts.update("ann", lambda items: [*items, "tea"], default=[]) == ["tea"]
    entry = keys.entry("cart:ann")
    assert entry.value == b'["tea"]' and 0 < entry.ttl <= 600
    keys.update("cart:ann", lambda _: "[]")
    assert carts.entry("ann").ttl is not None, "an update keeps the TTL"


def test_command_returns_bytes_and_raises_errors(client: Client) -> None:
    assert client.command("HSET", "command:h", b"\xff", b"\xfe", "n", 1) == 2
    assert client.command("HGETALL", "command:h") == {b"\xff": b"\xfe", b"n": b"1"}
    with pytest.raises(raftcache.WrongType):
        client.get("command:h")
    with pytest.raises(raftcache.CommandFailed):
        client.command("HINCRBY", "command:h", b"\xff", 1)


def test_threads_and_forked_children_lose_no_update(keys: Any) -> None:
    numbers = keys.namespace(codec=json)

    @numbers.transaction
    def transfer(tx: Any, target: str) -> None:
        tx.set("source", tx.get("source") - 1)
        tx.incr(target)

    def work(number: int = 0) -> None:
        for _ in range(5):
            numbers.incr("incr")
            numbers.update("update", lambda x: x + 1, default=0)
            transfer(f"target{number}")
            with keys.lock("lock"):
                numbers.set("locked", numbers.get("locked", 0) + 1)

    numbers.set("source", 0)  # the children inherit a connection and an idempotency key
    children = [multiprocessing.get_context("fork").Process(target=work) for _ in range(2)]
    for child in children:
        child.start()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, (1, 2)))
    for child in children:
        child.join()
    assert numbers.get_many(numbers.keys()) == {
        **dict.fromkeys(("incr", "update", "locked"), 20),
        "source": -20,
        "target0": 10,
        "target1": 5,
        "target2": 5,
    }


def test_transaction_runs_again_after_conflict_and_not_after_error(keys: Any) -> None:
    seen = []

    @keys.transaction
    def copy(tx: Any) -> bytes:
        seen.append(tx.get("a"))
        if len(seen) == 1:
            keys.set("a", "created")
        tx.set("b", seen[-1] or "missing")
        return bytes(tx.get("b"))

    assert (copy(), seen, keys.get("b")) == (b"created", [None, b"created"], b"created")
    with pytest.raises(raftcache.WrongType):
        keys.transaction(lambda tx: (tx.delete("b"), tx.incr("a")))()
    with pytest.raises(ZeroDivisionError):
        keys.transaction(lambda tx: (tx.delete("b"), 1 / 0))()
    assert keys.get("b") == b"created"


@pytest.mark.parametrize("step", [b"?recache=", b"?recache_token="])
async def test_canceled_computation_ends_its_lease(
    keys: Any, monkeypatch: pytest.MonkeyPatch, step: bytes
) -> None:
    send = Dispatcher.send

    async def cancel_once(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        if step not in request.target:
            return await send(dispatcher, driver, request)
        monkeypatch.undo()
        response = await send(dispatcher, driver, request) if request.method == b"GET" else None
        task.cancel()
        await asyncio.sleep(0)
        return response

    monkeypatch.setattr(Dispatcher, "send", cancel_once)
    task = asyncio.create_task(keys.aio.get_or_compute("k", lambda: "canceled", lease=3600))
    with pytest.raises(asyncio.CancelledError):
        await task
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert await keys.aio.get_or_compute("k", lambda: "v") == b"v"


def test_cached_function_is_computed_by_one_of_several_clients(shared: Cluster) -> None:
    calls = []
    start = threading.Barrier(6)

    def compute(year: int) -> list[int]:
        calls.append(year)
        return [year]

    reports = [shared.client().cached("report:{year}", codec=json)(compute) for _ in range(3)]
    with ThreadPoolExecutor(6) as pool:
        results = list(pool.map(lambda report: (start.wait(), report(1))[1], reports * 2))
    assert (results, calls) == ([[1]] * 6, [1])
    reports[0].invalidate(year=1)
    assert (reports[1](1), calls) == ([1], [1, 1])


def test_cached_result_is_not_stored_after_invalidation_or_error(either: Any, keys: Any) -> None:
    assert either.get_or_compute("k", lambda: (keys.delete("k"), "outdated")[1]) == b"outdated"
    with pytest.raises(ZeroDivisionError):
        either.get_or_compute("k", lambda: 1 / 0, lease=3600)
    assert either.get_or_compute("k", lambda: "new", ttl=60) == b"new" == keys.get("k")
    assert either.get_or_compute("k", lambda: "newer", ttl=600, refresh=100) == b"newer"


def test_watch_reports_changes_of_its_prefix(keys: Any) -> None:
    with keys.watch(prefix="a") as events:
        assert next(events) == Resync("start")
        keys.set("b", "other")
        version = keys.set("a1", "v")
        keys.delete("a1")
        assert [next(events), next(events)] == [Changed("a1", version), Removed("a1")]
    assert list(events) == []


async def test_async_client_has_locks_transactions_caching_and_watches(shared: Cluster) -> None:
    async with raftcache.AsyncClient(shared.http_url, max_connections=2) as client:
        keys = client.namespace("async:", codec=json)

        @keys.transaction
        async def increment(tx: Any) -> None:
            tx.set("n", await tx.get("n", 0) + 1)

        @keys.cached("once")
        async def once() -> int:
            return await keys.incr("calls")

        async def work() -> int:
            async with keys.lock("l"):
                await increment()
            return await once()

        async with keys.watch("n") as events:
            assert isinstance(await anext(events), Resync)
            assert await asyncio.gather(*(work() for _ in range(4))) == [1] * 4
            versions = [(await anext(events))[1] for _ in range(4)]
        assert (await keys.entry("n") or ())[:2] == (4, versions[-1])
        assert sorted([key async for key in keys.keys()]) == ["calls", "n", "once"]  # noqa: SIM118


def test_write_whose_response_is_lost_is_applied_once(proxy: LossyProxy) -> None:
    keys: Any = Client(proxy.url, discover=False, timeout=WAIT_TIMEOUT_S).namespace("lost:")
    names = [f"t{number}" for number in range(8)]  # in both groups

    @keys.transaction
    def increment(tx: Any) -> None:
        for name in names:
            tx.set(name, b"%d" % (int(tx.get(name, 0)) + 1))

    for write, expected in (
        (lambda: keys.incr("n"), 1),
        (lambda: keys.add("a", "x"), True),
        (lambda: keys.update("a", lambda old: old + b"y"), b"xy"),
        (lambda: keys.delete("a"), True),
        (lambda: keys.delete_many(["n", "missing"]), 1),
        (lambda: (increment(), set(keys.get_many(names).values()))[1], {b"1"}),
        (lambda: keys.lock("l", timeout=0).acquire(), None),
    ):
        proxy.lose(b"Idempotency-Key")
        assert write() == expected
    assert proxy.lost == 7


@pytest.mark.parametrize("blocking", [True, False])
def test_direct_attempt_passes_lost_and_large_responses_to_a_call(
    proxy: LossyProxy, blocking: bool
) -> None:
    keys: Any = Client(proxy.url, discover=False, timeout=WAIT_TIMEOUT_S).namespace("fast:")
    keys = keys if blocking else Awaiting(keys.aio)
    large = bytes(range(256)) * 400
    version = keys.set("k", large)
    assert keys.get("k") == large
    proxy.lose(b"PUT")
    version = keys.set("k", "once", if_version=version)
    proxy.lose(b"GET")
    assert (keys.get("k"), proxy.lost) == (b"once", 2)
    before = keys.incr("n")
    proxy.lose(b"POST")
    assert (keys.incr("n"), keys.incr("n"), proxy.lost) == (before + 1, before + 2, 3)


def test_call_completes_a_partly_sent_attempt(
    proxy: LossyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(proxy.url, discover=False, timeout=WAIT_TIMEOUT_S)
    client.set("partly-sent", "1")
    send_some = Connection.send_some

    def send_start(connection: Connection, data: bytes) -> bytes:
        return bytes(send_some(connection, data[:50])) + data[50:]

    monkeypatch.setattr(Connection, "send_some", send_start)
    assert (client.incr("partly-sent"), client.stats.retries) == (2, 0)


def test_short_requests_need_no_call(proxy: LossyProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.client.routing.call.HEDGE_AFTER_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr("raftcache.client.routing.pool.CHECK_AFTER_S", WAIT_TIMEOUT_S)
    client = Client(proxy.url, discover=False, timeout=4 * WAIT_TIMEOUT_S)
    keys = client.namespace("direct:")
    with keys.lock("l"):  # a lock reserves one connection for its renewals
        pass
    monkeypatch.delattr(Call, "run")
    assert keys.set("k", "v") and not keys.add("k", "other")
    assert (keys.get("k", renew=60), keys.get("missing"), keys.exists("k")) == (b"v", None, True)
    assert keys.incr("n") == 1 and keys.expire("n", 60)
    with pytest.raises(raftcache.OutOfBounds):
        keys.incr("n", max=1)
    keys.set_many({"a": "1", "b": "2"})
    keys.transaction(lambda tx: tx.set("a", tx.get("b")))()
    assert keys.get_many(["a", "missing"]) == {"a": b"2"}
    for _ in range(2):
        assert keys.get_or_compute("computed", lambda: b"v", tags=["direct"]) == b"v"
    with keys.lock("l"):
        assert client.command("STRLEN", "direct:k") == 1
    assert keys.delete_many(["a", "missing"]) == 1


def test_outcome_unknown_can_be_retried_except_for_commands(proxy: LossyProxy) -> None:
    client = Client(proxy.url, discover=False, timeout=1)
    proxy.lose(b"POST", 10**6)
    with pytest.raises(raftcache.OutcomeUnknown) as write:
        client.incr("retry:a")
    with pytest.raises(raftcache.OutcomeUnknown) as command:
        client.command("INCR", "retry:b")
    proxy.lose(b"", 0)
    client._keys.dispatcher.timeout = WAIT_TIMEOUT_S
    assert client.incr("retry:a") == 2
    assert (write.value.retry(), client.get("retry:a")) == (1, b"2")
    assert (command.value.retryable, client.get("retry:b")) == (False, b"1")


def test_cached_function_does_not_wait_for_its_own_lost_lease(proxy: LossyProxy) -> None:
    client = Client(proxy.url, discover=False, timeout=WAIT_TIMEOUT_S)
    proxy.lose(b"?recache=")
    assert client.get_or_compute("lost-lease", lambda: "v", lease=WAIT_TIMEOUT_S * 2) == b"v"
    assert (proxy.lost, client.get("lost-lease")) == (1, b"v")


def test_set_if_exists_does_not_create_key(either: Any) -> None:
    with pytest.raises(raftcache.Conflict):
        either.set("k", "new", if_exists=True)
    assert either.get("k") is None
    either.set("k", "old")
    either.set("k", "new", if_exists=True)
    assert either.get("k") == b"new"


def test_keep_ttl_overrides_ttl_of_namespace(keys: Any, either: Any) -> None:
    either.set("k", "old", ttl=600)
    either.set("k", "new", keep_ttl=True)
    keys.namespace(ttl=9).set("k", "newer", keep_ttl=True)
    assert either.get("k") == b"newer" and 500 < either.entry("k").ttl <= 600
    with pytest.raises(raftcache.InvalidRequest, match="keep_ttl"):
        either.set("k", "v", keep_ttl=True, ttl=1)


@pytest.mark.parametrize("value", [b"", b"\xff", bytes(2**20)], ids=len)
def test_get_with_renew_sets_ttl_of_existing_key(either: Any, value: bytes) -> None:
    assert either.get("k", "missing", renew=600) == "missing"
    assert not either.exists("k")
    either.set("k", value, ttl=60)
    assert either.get("k", renew=timedelta(minutes=10)) == value
    assert 500 < either.entry("k").ttl <= 600
    assert either.get("k", renew=float("inf")) == value
    assert either.entry("k").ttl is None


def test_get_with_renew_survives_lost_response(shared: Cluster, client: Client) -> None:
    client.set("renewed", value := json.dumps("x" * 100_000))
    with LossyProxy(shared.node(1).http_url) as proxy:
        proxy.lose(b"POST /v1/batch")
        lossy = Client(proxy.url, discover=False).namespace(codec=json)
        assert lossy.get("renewed", renew=60) == json.loads(value)
        assert proxy.lost == 1


@pytest.mark.parametrize("bound", [0, 0.001])
def test_entry_with_small_max_staleness_is_current(either: Any, bound: float) -> None:
    version = either.set("k", "v")
    time.sleep(0.01)
    assert either.entry("k", max_staleness=bound) == (b"v", version, None)
    assert either.entry("k", consistency="stale", max_staleness=bound).version == version
