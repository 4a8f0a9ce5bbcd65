"""Process and machine faults: crashes, restarts, pauses, suspends, slow CPUs and clock skew."""

import random
from functools import partial
from typing import Final

from jepsen_like.simulation.faults.context import FaultAction, FaultContext

LIMIT_RATES: Final = (0.93, 1.02)
"""Clock rates that differ by the lowest ``max_clock_drift`` of a simulated node."""


def _crash(
    context: FaultContext, rng: random.Random, seconds: float, victims: list[str], power: bool
) -> None:
    """Crash ``victims``, at once or after a random number of callbacks, and restart them."""
    for victim in victims:
        process = context.cluster.process(victim)
        if process is None:
            continue
        crash = context.crash_action(victim, power, seconds * rng.uniform(0.5, 1.0))
        if rng.random() < 0.5:
            process.crash_after(rng.randint(1, 300), crash)
        else:
            crash()


def _crash_some(context: FaultContext, rng: random.Random, seconds: float, *, power: bool) -> None:
    """Crash a single node in 80% of cases, otherwise a random subset."""
    names = context.cluster.names
    single = rng.random() < 0.8
    victims = [context.victim(rng)] if single else rng.sample(names, rng.randint(1, len(names)))
    _crash(context, rng, seconds, victims, power)


def _crash_loop(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Restart a node repeatedly, so that it receives messages for an earlier incarnation."""
    victim = context.victim(rng)
    at = 0.0
    gap = rng.choice((0.05, 0.2, 0.6))
    context.boost_buggify("read index reply delayed", 0.2, seconds)
    while at < seconds:
        context.after(at, context.crash_action(victim, False, rng.choice((0.0, 0.003, 0.03))))
        at += gap * rng.uniform(0.5, 1.5)


def _crash_all(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Crash all nodes, or a minority in in-memory mode, and slow some down after the restart."""
    if rng.random() < 0.3:
        for name in context.cluster.names:
            if rng.random() < 0.5:
                _slow(context, rng, 2.0 * seconds, name)
    _crash(context, rng, seconds, list(context.cluster.names), power=rng.random() < 0.7)


def _stop(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Shut down a node gracefully.

    Sometimes two diskless nodes stop together. They must then first move the replicas of each group
    in which they are a majority.
    """
    cluster = context.cluster
    victim = context.victim(rng)
    if not context.may_stop(victim):
        return
    victims = [victim]
    grace = rng.choice((0.1, 0.5, 2.0))
    if not cluster.durable_mode and rng.random() < 0.5 and context.may_drain(victim):
        victims.append(rng.choice([*cluster.nodes[victim].peers.other_members]))
        cluster.membership_changed = True
    for name in victims:
        cluster.stop(name, grace, partial(context.start_after, seconds))


def _pause(context: FaultContext, rng: random.Random, seconds: float) -> None:
    victim = context.victim(rng)
    process = context.cluster.process(victim)
    if process is not None:
        context.log(f"pause {victim}")
        process.pause()
        context.after(seconds, partial(process.resume, timers_last=rng.random() < 0.5))


def _suspend(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Suspend a machine, so that it wakes with a monotonic clock that has stopped meanwhile.

    That exceeds ``max_clock_drift``, which only the users of ``boottime`` must tolerate. The clock
    therefore catches up once the read leases have been checked.
    """
    victim = context.victim(rng)
    cluster = context.cluster
    if (process := cluster.process(victim)) is None:
        return

    def wake() -> None:
        if process.alive and victim in cluster.nodes:
            process.clock.discount(seconds)
            cluster.observer.on_woken(cluster.nodes[victim])
            process.clock.discount(-seconds)
        process.resume()

    context.log(f"suspend {victim}")
    process.pause()
    context.after(seconds, wake)


def _slow(context: FaultContext, rng: random.Random, seconds: float, victim: str = "") -> None:
    victim = victim or context.victim(rng)
    cost = rng.choice((0.0001, 0.0005, 0.002))
    tick_cost = rng.choice((0.0, 0.005, 0.03))
    context.log(
        f"slow {victim}: {cost} s per callback, plus {tick_cost} s per event-loop iteration that"
        " applies log entries"
    )
    context.cluster.slow(victim, cost, tick_cost / context.cluster.apply_entries)
    context.after(seconds, lambda: context.cluster.slow(victim, 0.0))


def _jump(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Step a node's wall clock. The offset persists across restarts."""
    del seconds
    context.cluster.step_clock(context.victim(rng), rng.choice((-3600.0, -1.0, 1.0, 3600.0)))


def _excursion(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Step all wall clocks and later correct them, as a bad NTP source does."""
    error_s = rng.choice((-3600.0, 3600.0, 3600.0))
    for name in context.cluster.names:
        context.cluster.step_clock(name, error_s)
        context.after(seconds, partial(context.cluster.step_clock, name, -error_s))


def _drift(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Change a node's clock rate until it exits, or put it and all others at opposite limits."""
    del seconds
    victim = context.victim(rng)
    rates = {victim: rng.uniform(*LIMIT_RATES)}
    if rng.random() < 0.5:
        own, opposite = rng.sample(LIMIT_RATES, 2)
        rates = {victim: own, **dict.fromkeys(context.others(victim), opposite)}
    for name, rate in rates.items():
        if (process := context.cluster.process(name)) is not None:
            process.clock.set_rate(rate)
            context.cluster.max_clock_rate = max(context.cluster.max_clock_rate, rate)
            context.log(f"clock of {name} runs at rate {rate:.4f}")


ACTIONS: Final[dict[str, FaultAction]] = {
    "crash-kill": partial(_crash_some, power=False),
    "crash-power": partial(_crash_some, power=True),
    "crash-all": _crash_all,
    "crash-outage": _crash_all,
    "crash-loop": _crash_loop,
    "stop": _stop,
    "pause": _pause,
    "suspend": _suspend,
    "slow": _slow,
    "clock-jump": _jump,
    "clock-excursion": _excursion,
    "clock-drift": _drift,
}
