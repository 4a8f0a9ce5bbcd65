"""Faults that wait for a bad moment: a node is struck just when something rare happens in it.

What is rare lasts for milliseconds, so that faults at random times hardly ever meet it. The code
itself says when it is there (``raftcache.runtime.buggify.mark``): a new mark is a new ambush.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from typing import Final

from jepsen_like.faults.partitions import both_ways
from jepsen_like.simulation.faults.context import Action, FaultContext
from jepsen_like.simulation.faults.network import reset

STRIKES: Final = ("crash", "crash", "crash other", "reset", "cut", "isolate", "pause", "disk")
AT_STEPS: Final = (*STRIKES, "isolate", "isolate", "isolate")
"""Whoever is cut off while it takes a step of a move has a log that nobody else has."""


def strike(
    context: FaultContext,
    draw: random.Random,
    name: str,
    other: str,
    kinds: Sequence[str] = STRIKES,
) -> None:
    """Let something happen to a node that is in a callback now, or between it and an ``other``
    one."""
    cluster, kind = context.cluster, draw.choice(kinds)
    seconds = draw.choice((0.0, 0.05, 0.3, 1.0))
    context.log(f"{name} is struck, beside {other}: {kind}")
    victim = other if kind == "crash other" else name
    process = cluster.process(victim)
    crash = context.crash_of(victim, draw.random() < 0.6, seconds)
    if process is None:
        return
    if kind in ("crash", "crash other"):
        process.crash_after(draw.randint(1, draw.choice((3, 60))), crash)
    elif kind == "reset":
        context.after(0.0, lambda: reset(context, name, other))
    elif kind in ("cut", "isolate"):
        pairs = both_ways([name], [other] if kind == "cut" else context.others(name))
        cluster.network.block_all(pairs)
        context.after(seconds, lambda: cluster.network.unblock(*pairs))
    elif kind == "pause":
        process.pause()
        context.after(seconds, process.resume)
    elif draw.random() < 0.5:
        cluster.disks[name].errors["fdatasync"] += 1
    else:
        cluster.disks[name].crash_after(draw.randrange(6), crash)


def lie_in_wait(
    context: FaultContext, draw: random.Random, seconds: float, only: Sequence[str] = ()
) -> None:
    """Strike nodes that reach a mark, or one of ``only``: the less often it was reached in this
    run, the likelier."""
    cluster, struck = context.cluster, Counter[str]()

    def on_mark(mark: str) -> None:
        node = context.scheduler.current
        if context.over or node is None or node.name not in cluster.names or struck[mark]:
            return
        chance = (mark in only) / 3 if only else 1 / context.marks.counts[mark]
        if draw.random() < chance:
            struck[mark] += 1
            cluster.counts["ambushes"] += 1
            context.log(f"{node.name} has reached {mark!r}")
            other = draw.choice(context.others(node.name) or [node.name])
            strike(context, draw, node.name, other, AT_STEPS if only else STRIKES)

    context.marks.on_mark = on_mark
    context.after(seconds, lambda: setattr(context.marks, "on_mark", None))


ACTIONS: Final[dict[str, Action]] = {"ambush": lie_in_wait}
