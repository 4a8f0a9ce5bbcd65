"""Tests of the thread pool: results, errors, concurrency and shutdown."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from raftcache.runtime.threads import THREADS, ThreadPool

LIMIT_S = 20.0


def run(test: Callable[[ThreadPool], Any]) -> None:
    async def main() -> None:
        threads = ThreadPool(asyncio.get_running_loop())
        try:
            await asyncio.wait_for(test(threads), LIMIT_S)
        finally:
            threads.close()

    asyncio.run(main())


def test_call_runs_in_a_thread_and_returns_its_result() -> None:
    async def test(threads: ThreadPool) -> None:
        name = await threads.run(lambda: threading.current_thread().name)
        assert name == "blocking-1"

    run(test)


def test_exception_propagates_and_the_thread_survives() -> None:
    async def test(threads: ThreadPool) -> None:
        with pytest.raises(OSError, match="no space"):
            await threads.run(lambda: (_ for _ in ()).throw(OSError("no space")))
        with pytest.raises(SystemExit):
            await threads.run(lambda: (_ for _ in ()).throw(SystemExit()))
        assert await threads.run(lambda: threading.current_thread().name) == "blocking-1"

    run(test)


def test_concurrency_is_limited_and_excess_calls_are_queued() -> None:
    async def test(threads: ThreadPool) -> None:
        gate = threading.Event()
        started = threading.Semaphore(0)
        running: list[int] = []

        def call(number: int) -> None:
            running.append(number)
            started.release()
            gate.wait(LIMIT_S)

        calls = [threads.run(lambda number=number: call(number)) for number in range(2 * THREADS)]
        for _ in range(THREADS):
            assert await asyncio.to_thread(started.acquire, timeout=LIMIT_S)
        assert sorted(running) == list(range(THREADS))
        gate.set()
        await asyncio.gather(*calls)
        assert sorted(running) == list(range(2 * THREADS))
        assert {t.name for t in threading.enumerate() if t.name.startswith("blocking-")} >= {
            f"blocking-{i + 1}" for i in range(THREADS)
        }

    run(test)


def test_sequential_calls_use_one_thread() -> None:
    async def test(threads: ThreadPool) -> None:
        names = {await threads.run(lambda: threading.current_thread().name) for _ in range(50)}
        assert names == {"blocking-1"}

    run(test)


def test_many_calls_all_complete() -> None:
    async def test(threads: ThreadPool) -> None:
        for _ in range(20):
            calls = [threads.run(lambda number=number: number) for number in range(500)]
            assert await asyncio.gather(*calls) == list(range(500))

    run(test)


def test_canceled_call_does_not_break_the_pool() -> None:
    async def test(threads: ThreadPool) -> None:
        gate = threading.Event()
        canceled = threads.run(lambda: gate.wait(LIMIT_S))
        canceled.cancel()
        gate.set()
        assert await threads.run(lambda: 7) == 7

    run(test)


def test_thread_exits_cleanly_after_the_loop_is_closed() -> None:
    gate = threading.Event()
    workers: list[threading.Thread] = []

    async def test(threads: ThreadPool) -> None:
        workers.append(await threads.run(threading.current_thread))
        threads.run(lambda: gate.wait(LIMIT_S))

    run(test)
    (worker,) = workers
    assert worker.is_alive()
    gate.set()
    worker.join(LIMIT_S)
    assert not worker.is_alive()
