"""Faults that are triggered when a node reaches a coverage mark.

Rare states last only milliseconds, so randomly timed faults almost never coincide with them.
"""

import math
import random
from collections import Counter
from collections.abc import Sequence
from typing import Final

from jepsen_like.faults.partitions import bidirectional_links
from jepsen_like.simulation.faults.context import FaultAction, FaultContext
from jepsen_like.simulation.faults.network import reset
from jepsen_like.simulation.marks import all_marks

FAULT_KINDS: Final = ("crash", "crash", "crash other", "reset", "cut", "isolate", "pause", "disk")
MOVE_FAULT_KINDS: Final = (*FAULT_KINDS, "isolate", "isolate", "isolate")
"""Replica moves favor isolation, because it leaves the node with unreplicated log entries."""
DEPOSED_S: Final = (0.8, 1.5)
"""Durations of a ``depose`` fault, which exceed the election timeout."""
MAX_FOCUS_FAULTS: Final = 3
"""Maximum number of times that one ``triggered-focus`` entry of a fault schedule is triggered."""


def wipe(context: FaultContext, name: str, seconds: float) -> None:
    """Destroy the data of a node, if the cluster tolerates that, and start it after ``seconds``."""
    if name not in context.cluster.lost_nodes and context.lose_data(name):
        context.start_after(seconds, name)


def inject_fault(
    context: FaultContext,
    rng: random.Random,
    name: str,
    other: str,
    kinds: Sequence[str] = FAULT_KINDS,
) -> None:
    """Inject one of ``kinds`` into the currently running node ``name``, its peer or their link."""
    cluster = context.cluster
    kind = rng.choice(kinds)
    seconds = rng.choice((0.0, 0.05, 0.3, 1.0))
    context.log(f"triggered fault on {name} (peer {other}): {kind}")
    victim = other if kind == "crash other" else name
    process = cluster.process(victim)
    crash = context.crash_action(victim, rng.random() < 0.6, seconds)
    if process is None:
        return
    if kind == "depose":
        context.inject_writes(name, rng)
        kind = "isolate" if rng.random() < 0.6 else "pause"
        seconds = rng.choice(DEPOSED_S)
    if kind in ("crash", "crash other"):
        process.crash_after(rng.randint(1, rng.choice((3, 60))), crash)
    elif kind == "reset":
        context.after(0.0, lambda: reset(context, name, other))
    elif kind in ("cut", "isolate"):
        pairs = bidirectional_links([name], [other] if kind == "cut" else context.others(name))
        cluster.network.block_all(pairs)
        context.after(seconds, lambda: cluster.network.unblock(*pairs))
    elif kind == "wipe":
        context.after(0.0, lambda: wipe(context, rng.choice((name, other, other)), seconds))
    elif kind == "pause":
        process.pause()
        context.after(seconds, process.resume)
    elif rng.random() < 0.5:
        cluster.disks[name].errors["fdatasync"] += 1
    else:
        cluster.disks[name].crash_after(rng.randrange(6), crash)


def arm_trigger(
    context: FaultContext,
    rng: random.Random,
    seconds: float,
    only: Sequence[str] = (),
    kinds: Sequence[str] = FAULT_KINDS,
    limit: float = math.inf,
) -> None:
    """For ``seconds``, inject up to ``limit`` faults as nodes reach coverage marks.

    The marks in ``only`` are equally likely triggers. Without any, rarer marks are more likely.
    """
    cluster = context.cluster
    triggered = Counter[str]()

    def on_mark(mark: str) -> None:
        node = context.scheduler.current
        if context.ended or node is None or node.name not in cluster.names or triggered[mark]:
            return
        probability = (mark in only) / 3 if only else 1 / context.marks.counts[mark]
        if len(triggered) < limit and rng.random() < probability:
            triggered[mark] += 1
            cluster.counts["triggered faults"] += 1
            context.log(f"{node.name} reached mark {mark!r}")
            other = rng.choice(context.others(node.name) or [node.name])
            inject_fault(context, rng, node.name, other, kinds)

    context.marks.on_mark.append(on_mark)
    context.scheduler.call_later(seconds, context.marks.on_mark.remove, on_mark)


def _arm_focus(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Arm a random half of the marks in focus, so that the frequent ones do not always win."""
    only = [
        name for name in sorted(all_marks()) if context.marks.in_focus(name) and rng.random() < 0.5
    ]
    arm_trigger(context, rng, seconds, only, (*FAULT_KINDS, "depose"), MAX_FOCUS_FAULTS)


ACTIONS: Final[dict[str, FaultAction]] = {"triggered": arm_trigger, "triggered-focus": _arm_focus}
