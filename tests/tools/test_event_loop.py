"""Signals that arrive inside a callback of the event loop."""

import asyncio
import signal
from collections.abc import Callable, Iterator

import pytest
import uvloop

from raftcache.tools.event_loop import run_interruptible


@pytest.fixture(autouse=True)
def interrupting_sigterm() -> Iterator[None]:
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    yield
    assert signal.signal(signal.SIGTERM, previous) is signal.default_int_handler


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("remaining_s", [0, 60], ids=["finishing", "waiting"])
def test_signal_in_callback_interrupts_only_after_the_loop(
    loop_factory: Callable[[], asyncio.AbstractEventLoop], remaining_s: int
) -> None:
    events = []

    def callback() -> None:
        signal.raise_signal(signal.SIGTERM)
        events.append("callback returned")

    async def main() -> None:
        asyncio.get_running_loop().call_soon(callback)
        await asyncio.sleep(remaining_s)
        events.append("main returned")

    with pytest.raises(KeyboardInterrupt):
        run_interruptible(main(), loop_factory)
    assert events[0] == "callback returned"
    assert ("main returned" in events) == (remaining_s == 0)
