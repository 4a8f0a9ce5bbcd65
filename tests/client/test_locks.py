"""Tests of the client's locks on a real cluster."""

import asyncio
import contextlib
import gc
import itertools
import json
import multiprocessing
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

import raftcache
from raftcache import Client
from raftcache.client.api import locks
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.routing.request import Request
from raftcache.client.transport.connection import AttemptError, Response
from raftcache.testing.cluster import Cluster
from tests.support.clients.interruptions import signal_handler
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def client(shared: Cluster) -> Iterator[Client]:
    with shared.client(timeout=WAIT_TIMEOUT_S, near=None) as client:
        yield client


@pytest.fixture
def keys(client: Client, request: pytest.FixtureRequest) -> Any:
    return client.namespace(f"{request.node.name}:")


@pytest.fixture
def stored(client: Client, request: pytest.FixtureRequest) -> Any:
    """Return the namespace in which the locks of ``keys`` are stored."""
    return client.namespace(f"lock:{request.node.name}:")


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    requests = []
    send = Dispatcher.send

    def record(dispatcher: Dispatcher, driver: Any, request: Request) -> Any:
        requests.append(request)
        return send(dispatcher, driver, request)

    monkeypatch.setattr(Dispatcher, "send", record)
    return requests


@pytest.fixture
def renew_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew a lock with the default TTL 10 times per second."""
    monkeypatch.setattr(locks, "RENEWALS_PER_TTL", 300)
    monkeypatch.setattr(locks, "WAIT_INTERVAL_S", 0.1)


def in_thread(function: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def wait_for_renewal(stored: Any, name: str) -> None:
    version = stored.entry(name).version
    wait_until(lambda: stored.entry(name).version > version, "the lock is renewed")


def test_lock_excludes_others_despite_writes_to_its_name(keys: Any, stored: Any) -> None:
    with keys.lock("l") as first, keys.namespace("inner:").lock("l", timeout=0):
        token = first.token
        keys.set("l", "a cached value")
        assert keys.delete_prefix() == 1
        for timeout in (0, 0.01):
            with pytest.raises(raftcache.LockTimeout):
                keys.lock("l", timeout=timeout).acquire()
        with pytest.raises(RuntimeError, match="not reentrant"), first:
            pass
    with contextlib.ExitStack() as stack:
        assert stack.enter_context(first).token > token
    assert not stored.exists("l")


def test_lock_belongs_to_no_other_thread_or_process(keys: Any) -> None:
    def intrude() -> None:
        assert not lock.held
        for use in (lambda: lock.token, keys.transaction(lambda tx: tx.require(lock))):
            with pytest.raises(RuntimeError, match="has not acquired"):
                use()
        with pytest.raises(raftcache.LockTimeout):
            lock.acquire()
        with contextlib.suppress(RuntimeError):
            lock.release()

    with keys.lock("l", timeout=0) as lock:
        in_thread(intrude)
        child = multiprocessing.get_context("fork").Process(target=intrude)
        child.start()
        child.join()
        assert (child.exitcode, lock.held) == (0, True)


@pytest.mark.usefixtures("renew_often")
async def test_lock_belongs_to_calling_task_and_outlasts_blocked_loop(
    keys: Any, stored: Any
) -> None:
    async def intrude() -> None:
        assert not lock.held
        await lock.release()

    lock = keys.aio.lock("l")
    await asyncio.wait_for(asyncio.create_task(lock.acquire()), WAIT_TIMEOUT_S)
    with pytest.raises(RuntimeError, match="has not acquired"):
        await asyncio.create_task(intrude())
    wait_for_renewal(stored, "l")
    assert lock.held
    async with asyncio.TaskGroup() as group:
        group.create_task(lock.release())
    assert not stored.exists("l")


@pytest.mark.usefixtures("renew_often")
def test_lock_follows_with_block_to_another_thread(keys: Any, stored: Any) -> None:
    def dependency() -> Iterator[None]:  # FastAPI runs each step in any thread of a pool
        with keys.lock("l"):
            yield

    steps = dependency()
    in_thread(lambda: next(steps))
    wait_for_renewal(stored, "l")
    next(steps, None)
    assert not stored.exists("l")


async def test_lock_that_cannot_be_released_expires(
    keys: Any, stored: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def acquire() -> None:
        await lock.acquire()
        task.cancel()

    lock = keys.aio.lock("task", ttl=0.5)
    await asyncio.wait([task := asyncio.create_task(acquire())])
    await asyncio.sleep(0)
    keys.lock("dropped", ttl=0.5).acquire()
    wait_until(lambda: not [*stored.keys()], "the locks expire")
    warnings = [f":{name}' expires because" for name in ("task", "dropped")]
    wait_until(lambda: all(each in caplog.text for each in warnings), "the losses are logged")


@pytest.mark.usefixtures("renew_often")
async def test_lock_outlives_its_thread_or_task(keys: Any, stored: Any) -> None:
    async def set_up() -> None:  # as in a fixture of pytest-asyncio
        await of_task.acquire()
        stack.push_async_callback(of_task.release)
        await stack.enter_async_context(keys.aio.lock("stack"))

    of_thread = keys.lock("thread")
    of_task = keys.aio.lock("task")
    async with contextlib.AsyncExitStack() as stack:
        in_thread(lambda: (of_thread.__exit__, of_thread.acquire()))
        stack.callback(of_thread.release)
        await asyncio.to_thread(stack.enter_context, keys.lock("pool"))
        await asyncio.create_task(set_up())
        assert (of_task.held, of_thread.held) == (True, True)
        for name in ("thread", "pool", "task", "stack"):
            wait_for_renewal(stored, name)
    assert not [*stored.keys()]


def test_lock_of_ended_thread_does_not_pass_to_a_competitor(keys: Any) -> None:
    in_thread((lock := keys.lock("l", timeout=0)).acquire)
    with pytest.raises(raftcache.LockTimeout):
        lock.acquire()
    with pytest.raises(RuntimeError, match="has not acquired"):
        lock.release()


def test_lock_with_short_ttl_survives_flush(client: Client) -> None:
    with client.lock("short", ttl=5) as lock:  # raises LockLost if the flush removes it
        client.flush()
        assert lock.held and client.entry("lock:short").ttl <= 5


def test_lock_survives_deletion_of_shorter_prefix(client: Client) -> None:
    with client.lock("prefix"):
        client.set("locket", "v")
        client.delete_prefix("lock")
        assert not client.exists("locket")


@pytest.mark.usefixtures("renew_often")
def test_lock_is_renewed_in_outage_without_free_descriptors(
    shared: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(*_: object) -> None:
        raise AttemptError("Too many open files", was_sent=False)

    with shared.client(near=None) as holder, holder.lock("files"), monkeypatch.context() as patch:
        patch.setattr(holder._keys.dispatcher, "connect", connect)
        holder._keys.dispatcher.begin_outage("a test")
        for _ in range(3):
            holder._keys.dispatcher.process().idle.clear()
            wait_for_renewal(client, "lock:files")


@pytest.mark.usefixtures("renew_often")
def test_lock_renewal_counts_despite_unavailable_group(
    keys: Any, monkeypatch: pytest.MonkeyPatch, sent: list[Request]
) -> None:
    def fail_second(response: Response) -> Any:
        document = json.loads(response.body)
        for result in document.get("results", ())[1:]:
            result.update(code=503, status="unavailable")
        return document

    with keys.lock("healthy") as healthy, keys.lock("slow") as slow:
        monkeypatch.setattr(Response, "json", fail_second)
        renewed = healthy._own_hold()
        failed = slow._own_hold()
        wait_until(lambda: renewed.renewed_at > failed.renewed_at + 0.3, "one lock is renewed")
        assert 0 < sent[-1].node_timeout <= renewed.ttl / 4


class Interruption(BaseException):
    pass


@contextlib.contextmanager
def interrupt_once(visited: set[object], errors: list[BaseException]) -> Iterator[None]:
    """Raise at the first line or return of the lock's code that is not in ``visited``."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if frame.f_code.co_filename != locks.__file__:
            return None
        if (place := (frame.f_code, frame.f_lasti, event)) not in visited:
            visited.add(place)
            raise Interruption
        return trace

    previous = sys.gettrace()
    try:
        sys.settrace(trace)
        yield
    except Interruption as error:
        errors.append(error)  # keeps every frame alive
    finally:
        sys.settrace(previous)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_lock_interrupted_anywhere_expires_and_stays_usable(keys: Any, stored: Any) -> None:
    visited = set()
    errors = []
    used = []
    for number in itertools.count():
        used.append(lock := keys.lock(str(number), ttl=0.5, timeout=WAIT_TIMEOUT_S))
        with contextlib.suppress(raftcache.LockLost), interrupt_once(visited, errors), lock:
            pass
        assert not lock.held
        if len(errors) == number:
            break
    assert len(errors) > 100
    wait_until(lambda: not [*stored.keys()], "the locks expire")
    for lock in used[::5]:
        with contextlib.suppress(raftcache.LockLost), lock:
            pass
    gc.collect()  # while the warnings of interrupted coroutines are ignored


@pytest.mark.usefixtures("renew_often")
def test_lock_in_signal_handler_overtakes_interrupted_waiter(
    keys: Any, sent: list[Request]
) -> None:
    def handle(*_: object) -> None:
        blocker.release()
        with lock:
            tokens.append(lock.token)

    def signal_waiter() -> None:
        wait_until(lambda: any(request.wait for request in sent), "the main thread waits")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    blocker = keys.lock("l")
    lock = keys.lock("l")
    tokens = []
    blocker.acquire()
    with signal_handler(signal.SIGUSR1, handle):
        threading.Thread(target=signal_waiter).start()
        with lock:
            assert lock.token > tokens[0]


async def test_lock_waiters_send_few_requests(keys: Any, sent: list[Request]) -> None:
    async def work() -> None:
        async with keys.aio.lock("l"):
            await asyncio.sleep(0)

    await asyncio.gather(*(work() for _ in range(25)))
    assert len(sent) <= 25 * 6


@pytest.mark.usefixtures("renew_often")
def test_locks_share_renewals_that_survive_a_denied_key(client: Client, shared: Cluster) -> None:
    rules = ("on", ">sesame", "~acl:*", "+get", "+set", "+expire", "+del")
    client.command("ACL", "SETUSER", "locker", *rules)
    with shared.client(user="locker", password="sesame", near=None) as user:
        keys = user.namespace("acl:")
        threads = len(sys._current_frames())
        with pytest.raises(raftcache.Forbidden, match=r"~lock:acl:\*"):
            keys.lock("l").acquire()
        client.command("ACL", "SETUSER", "locker", "~lock:acl:*")
        for lock in (held := [keys.lock(str(number)) for number in range(20)]):
            lock.acquire()
        assert len(sys._current_frames()) < threads + len(held) / 2
        client.command("ACL", "SETUSER", "locker", "resetkeys", "~lock:acl:1*")
        for _ in range(2):
            wait_for_renewal(client, "lock:acl:10")
    client.command("ACL", "DELUSER", "locker")
    client.delete_prefix("lock:acl:")


def test_lock_of_closed_client_is_not_held_and_can_be_released(shared: Cluster) -> None:
    client = shared.client()
    with client.lock("closed") as lock:
        client.close()
        assert not lock.held
    assert not shared.client().exists("lock:closed")


@pytest.mark.usefixtures("renew_often")
@pytest.mark.parametrize("successor", [None, b"another holder"])
def test_lost_lock_is_logged_and_fails_transaction_and_exit(
    keys: Any, stored: Any, caplog: pytest.LogCaptureFixture, successor: bytes | None
) -> None:
    with pytest.raises(raftcache.LockLost, match="while it was held"), keys.lock("l") as lock:
        stored.set("l", successor) if successor else stored.delete("l")
        with pytest.raises(raftcache.LockLost):
            keys.transaction(lambda tx: (tx.require(lock), tx.set("k", "v")))()
        wait_until(lambda: "expired or was removed" in caplog.text, "the loss is logged")
        assert not lock.held
    assert (stored.get("l"), keys.get("k")) == (successor, None)
