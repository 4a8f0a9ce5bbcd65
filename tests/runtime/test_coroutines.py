"""Coroutines that are driven by callbacks."""

import asyncio

import pytest

from raftcache.runtime.coroutines import Reply, start, start_with_reply


async def collect(replies: list[Reply[int]], received: list[float]) -> None:
    for reply in replies:
        received.append(6 / await reply)


def test_reply_resumes_its_waiter_before_it_returns() -> None:
    first = Reply()
    second = Reply()
    third = Reply()
    received = []
    start(collect([first, second, third], received))
    second(2)
    assert received == []
    first(1)
    assert received == [6, 3]
    third(3)
    assert received == [6, 3, 2]


def test_exception_reaches_the_caller_of_the_reply() -> None:
    reply = Reply()
    start(collect([reply], []))
    with pytest.raises(ZeroDivisionError):
        reply(0)


def test_awaiting_the_event_loop_is_an_error() -> None:
    with pytest.raises(TypeError, match="has no task"):
        start(asyncio.sleep(0))


def test_start_with_reply_runs_a_coroutine_before_its_result_is_awaited() -> None:
    first = Reply()
    second = Reply()
    order = []
    received = []

    async def record(reply: Reply[int]) -> int:
        order.append(await reply)
        return order[-1]

    start(collect([start_with_reply(record(first)), start_with_reply(record(second))], received))
    second(2)
    first(1)
    assert (order, received) == ([2, 1], [6, 3])


def test_immediate_replies_do_not_deepen_the_stack() -> None:
    replies = [Reply() for _ in range(5000)]
    received = []
    start(collect(replies, received))
    for reply in reversed(replies):
        reply(1)
    assert len(received) == len(replies)
