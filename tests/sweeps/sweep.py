"""Runs a request against a disturbance, once for each step of the request.

A split or a replica move takes far longer than a request, so the request is moved instead of the
disturbance. A dry run finds the instant at which the disturbance strikes. Case N then sends the
request N steps before that instant, until the reply arrives too early to be disturbed.

Each case runs in a forked copy of one cluster, and so does not depend on any other case.
"""

import asyncio
import gc
import math
import os
import pickle
import traceback
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from functools import cache, partial
from typing import Final

import pytest

from jepsen_like.simulation.cluster import trace_logs
from tests.sweeps.disturbances import DISTURBANCES, Script, leader_pause, sequencer_isolation
from tests.sweeps.world import STEP_S, World

FAILOVERS: Final = (sequencer_isolation, leader_pause)
"""One failover of each group, after which the former leader returns."""
MIN_STEPS: Final = 2
MAX_STEPS: Final = 150
BUSY_STRIDE: Final = 4
"""A busy sweep skips steps, because a hop across its slow link takes this many."""
SETUP_S: Final = 0.1
"""Time for the part of a request that precedes ``World.swept``."""
LIMIT_S: Final = 120.0


def sweep(
    *relevant: Script, busy: Sequence[Script] = ()
) -> Callable[[Script], Callable[..., None]]:
    """Turn a request into one test per disturbance.

    Only the ``FAILOVERS`` and the ``relevant`` disturbances run outside the nightly tier. A
    disturbance is relevant if the request has its own code to handle it. The disturbances in
    ``busy`` run again in the busy set-up, and those after the first do so in the nightly tier.
    """
    cases = [_case(x, busy=False, regular=x in (*FAILOVERS, *relevant)) for x in DISTURBANCES]
    cases += [_case(x, busy=True, regular=x is busy[0]) for x in busy]

    def as_test(request: Script) -> Callable[..., None]:
        @pytest.mark.parametrize(("disturbance", "busy"), cases)
        def test(forker: Executor, disturbance: Script, busy: bool) -> None:
            if failure := forker.submit(first_failure, request, disturbance, busy).result():
                pytest.fail(failure, pytrace=False)

        # The test takes the name of the request, so pickle needs another path to the request.
        test.request = request  # type: ignore[attr-defined]
        request.__qualname__ += ".request"
        return test

    return as_test


def _case(disturbance: Script, *, busy: bool, regular: bool) -> object:
    name = disturbance.__name__ + "-busy" * busy
    marks = () if regular else pytest.mark.nightly
    return pytest.param(disturbance, busy, id=name, marks=marks)


def first_failure(request: Script, disturbance: Script, busy: bool) -> str | None:
    """Run a sweep, and describe its first failure. Call this only through ``forker``."""
    try:
        _in_copy(partial(_run, _world(busy), request, disturbance))
    except CopyError as error:
        return str(error)
    return None


@cache
def _world(busy: bool) -> World:
    warnings.simplefilter("error")
    gc.disable()  # a collection would copy all shared pages
    trace_logs(None)
    return World(busy=busy)


def _run(world: World, request: Script, disturbance: Script) -> None:
    trace_logs(world.cluster)
    scheduler = world.stage.scheduler
    world.client = world.clients[DISTURBANCES[disturbance]]

    async def disturb() -> None:
        # Start between two deliveries, when the messages of a step are in flight.
        await asyncio.sleep(SETUP_S + (MAX_STEPS + 0.5) * STEP_S - world.now % STEP_S)
        await disturbance(world)
        world.healed.set()

    async def run_both() -> None:
        await asyncio.gather(request(world), disturb())

    def find_strike() -> float:
        world.stage.until(lambda: world.struck_at < math.inf or both.done(), LIMIT_S)
        if both.done():
            both.result()
        return world.struck_at

    def run_case(step: int) -> tuple[float, float]:
        scheduler.call_at(strike_at - step * STEP_S, world.may_send.set)
        try:
            scheduler.run_until(both.done, world.now + LIMIT_S)
            assert not scheduler.violations, str(scheduler.violations[0])
            assert both.done(), "the request or the disturbance has not ended"
            both.result()
            for load in world.loads:
                load.finish()
        except Exception as error:
            title = f"RAFTCACHE_STEP={step}: {error!r}"
            raise CopyError("\n".join([title, *world.history, traceback.format_exc()])) from None
        return world.struck_at, world.replied_at

    both = world.process.loop.create_task(run_both())
    strike_at = _in_copy(find_strike)
    scheduler.run(strike_at - MAX_STEPS * STEP_S)
    if replayed := os.environ.get("RAFTCACHE_STEP"):
        run_case(int(replayed))
        return
    disturbed = 0
    for step in range(0, MAX_STEPS, BUSY_STRIDE if world.loads else 1):
        struck_at, replied_at = _in_copy(partial(run_case, step))
        if replied_at < strike_at:
            break
        disturbed += strike_at - (step + 0.5) * STEP_S < struck_at <= replied_at
    else:
        raise AssertionError(f"the request has more than {MAX_STEPS} steps")
    assert disturbed >= MIN_STEPS, f"only {disturbed} of {step} steps were disturbed"


class CopyError(Exception):
    """A failure in a forked copy, as text."""


def _in_copy[T](function: Callable[[], T]) -> T:
    """Call ``function`` in a forked copy of this process, and return its result."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            with open(writer, "wb") as pipe:
                pickle.dump(_result_of(function), pipe)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        data = pipe.read()
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    result: T | CopyError = pickle.loads(data) if data else CopyError(f"exit status {status}")
    if isinstance(result, CopyError):
        raise result
    return result


def _result_of[T](function: Callable[[], T]) -> T | CopyError:
    try:
        return function()
    except CopyError as error:
        return error
    except Exception as error:
        return CopyError(f"{error!r}\n{traceback.format_exc()}")
