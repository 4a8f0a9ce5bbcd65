"""Generation, replay and shrinking of scripts.

A *script* is a list of steps such as ``"deliver a b"``. Each names a method of ``SteppedCluster``
and its arguments.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from random import Random
from typing import Final

from jepsen_like.simulation.faults.disk import FAILING_CALLS
from jepsen_like.simulation.shrink import minimize
from raftcache.runtime.buggify import simulated
from tests.support.raft.fuzzer import progress
from tests.support.raft.fuzzer.steps import EVENTS, READS, SteppedCluster

MOVES: Final = 80
MAX_REPLAYS: Final = 600
"""Limits the shrinking of one script to about a minute."""
WEIGHTS: Final = {
    "deliver {link}": 6,
    "delay {link}": 1,
    "discard {link}": 1,
    "duplicate {link}": 1,
    "hold {link}": 2,
    "close {link}": 1,
    "unplug {node}": 1,
    "partition {node}": 2,
    "partition {nodes}": 2,
    "sync {node}": 3,
    "stall {node}": 2,
    "fail {nodes} {call}": 2,
    "write_neighbor {nodes}": 1,
    "timer": 2,
    "pause {node}": 0.5,
    "suspend {node} {event} {milliseconds}": 0.3,
    "time_out {node}": 3,
    "transfer {leader} {other}": 1,
    "propose {leaders} {padding}; propose {leaders} 0; propose {leaders} {padding}": 4,
    "read {all} {read}": 4,
    "read {other} {read}; proceed {count}": 4,
    "reconfigure {voters}": 2,
    "send_snapshot {leader} {other}": 1,
    "store_snapshot {nodes}": 2,
    "delete_removed {leader}": 1,
    "kill {node} {cause}": 0.5,
    "restart {node} {cause}": 2,
    "restart {nodes} {cause}": 0.5,
    "wipe {node}": 1,
    "diverge {node}": 0.3,
    "copy_disk": 1,
    "roll_back": 2,
    "repair {node}": 3,
    # Single steps rarely get far enough to strike in the middle of a protocol.
    "time_out {other}; wait leader 0": 3,
    "partition {minority}; time_out {other}; wait leader 0": 3,
    "reconfigure {voters}; wait voters 200": 2,
    "propose {leaders} {padding}; wait commit 50": 4,
    "time_out {node}; time_out {other}; proceed {count}": 1,
    "read {all} {read}; timer; proceed {count}; timer; read {all} {read}": 4,
    "read {all} {read}; transfer {leader} {other}; hold {leader} {other}; proceed {count}": 1,
    "read {all} {read}; reconfigure {voters}; proceed {count}; read {all} {read};"
    " reconfigure {voters}; proceed {count}": 2,
    # A read round and its retry each reach another minority.
    "partition {leader}{other}; read {leader} linearizable; proceed 10; partition {leader}{third};"
    " retry {leader}; proceed 10; timer; read {leader} linearizable; proceed 10; repair {all}": 3,
    # A write reaches some of the followers, and the old leader returns under a new one.
    "partition {minority}; propose {leader} 0; proceed {count}; partition {leader};"
    " unplug {leader}; time_out {other}; wait leader 400; read {all} {read}; proceed {count};"
    " repair {all}; discard {other} {leader}; send_snapshot {other} {leader}": 2,
    # An entry does not fit on some disks, and elections follow.
    "fail {nodes} space; propose {leader} 5000; proceed {count}; partition {leader};"
    " wait vote 700; proceed {count}; hold {link}; wait append 400; repair {all}": 1,
    # A node forgets a term or a configuration, and meets the old leader first.
    "copy_disk; partition {leader}; time_out {other}; wait commit 0; partition {leader}{outdated};"
    " roll_back; proceed 100": 1,
    "copy_disk; reconfigure {voters}; wait voters 400; wait voters 400; delete_removed {leader};"
    " partition {nodes}; roll_back; proceed 100": 1,
    # A bare majority commits a write, which one of its nodes then forgets.
    "copy_disk; partition {holders}{outdated}; propose {leader} 0; wait commit 50;"
    " restart {leader} {cause}; roll_back; repair {all}; proceed {count}; partition {holders};"
    " wait leader 500; time_out {other}; proceed 100": 1,
}
"""The *moves*, each of one or more steps. Every run scales their weights, and omits some."""
LEASE_WEIGHTS: Final = {
    "suspend {reader} {event} {milliseconds}": 2,
    "withhold_grants; wait {event} {milliseconds}; release_grants": 1,
    # Two changes of the voters overtake a lease or its grant.
    "repair {all}; rush {trio}; wait nothing 300; withhold_grants; wait nothing 50; rush {all};"
    " release_grants; proceed 100": 2,
}
"""The additional moves of a run with readers."""
STEADY_WEIGHTS: Final = {
    "proceed {count}": 14,
    "wait {event} {milliseconds}": 10,
    "propose {leaders} {padding}": 6,
    "repair {all}": 2,
}
"""The moves that every run needs."""
_CHOICES: Final[dict[str, Sequence[object]]] = {
    # A failed read of a log entry aborts the process by design.
    "call": [*sorted({*FAILING_CALLS} - {"read"}), "space", *["fdatasync"] * 6],
    "cause": ("power", "power", "signal"),
    "count": (1, 3, 10, 100, 100),
    "event": [*EVENTS],
    "milliseconds": (0, 30, 100, 400),
    "padding": (0, 0, 100, 900),
    "read": READS,
}


def _arguments(c: SteppedCluster, rng: Random) -> dict[str, object]:
    """Choose arguments, with a bias toward the nodes and links on which something is happening."""
    names = c.names
    leaders = "".join(x.name for x in c.replicas if x.is_leader) or rng.choice(names)
    leader = rng.choice(leaders)
    other, *rest = rng.sample([name for name in names if name != leader], len(names) - 1)
    links = [link for link, queue in c.queues.items() if queue] or [*c.queues]
    voters = "".join(rng.sample(names, min(len(names), rng.choice((2, 3, 3, 3, 4, 5)))))
    outdated = c.outdated_node or other
    reader = rng.choice(c.readers or names)
    holders = [name for name in (leader, *rest) if name != outdated][: len(names) // 2]
    return {name: rng.choice(values) for name, values in _CHOICES.items()} | {
        "all": "".join(names),
        "holders": "".join(holders),
        "leader": leader,
        "leaders": leaders,
        "link": " ".join(rng.choice(links)),
        "minority": leader + "".join(rest[: rng.randrange(len(rest))]),
        "node": rng.choice((leader, other, other, c.last_active)),
        "nodes": "".join(rng.sample(names, rng.randint(1, len(names)))),
        "other": other,
        "outdated": outdated,
        "reader": reader,
        "third": rest[0],
        "trio": "".join([*dict.fromkeys((leader, reader, other, *rest))][:3]),
        "voters": rng.choice((voters, c.target or voters)),
    }


def _generate(c: SteppedCluster, rng: Random) -> Iterator[str]:
    moves = WEIGHTS | LEASE_WEIGHTS if c.readers else WEIGHTS
    weights = {move: x * rng.choice((0, 0, 0.5, 1, 4)) for move, x in moves.items()}
    weights |= {move: x * rng.choice((1, 2)) for move, x in STEADY_WEIGHTS.items()}
    committed = 0
    stuck = 0
    patience = rng.choice((4, 8, 20))
    for move in rng.choices([*weights], [*weights.values()], k=MOVES):
        stuck = stuck + 1 if committed == len(c.checker.committed) else 1
        committed = len(c.checker.committed)
        if stuck % patience == 0:
            yield from ("repair " + "".join(c.names), "wait commit 600")
        steps = move.format_map(_arguments(c, rng)).split("; ")
        yield from (step for step in steps if rng.random() < 0.95)


def _run(seed: int, steps: Callable[[SteppedCluster], Iterable[str]], done: list[str]) -> None:
    c = SteppedCluster(seed)
    fault = c.rng.choice(("kill", "restart", "restart", "isolate"))
    disks = c.rng.choice(("fast", "hung", "hung", "slow"))
    progress.settle(c)
    c.copy_disk()
    with simulated(c.marks):
        for step in steps(c):
            done.append(step)
            name, *words = step.split()
            # Removing a step must not change the choices within the others.
            c.rng.seed(f"{seed} {step}")
            getattr(c, name)(*(int(word) if word.isdigit() else word for word in words))
            c.run_pending()
    if not c.majority_lost:
        c.rng.seed(f"{seed} end")
        if disks == "slow" and c.rng.random() < 0.5:
            progress.slow_down(c, 1.0)  # a learner that is slower than the quorum is not promoted
        progress.check_service(c)
        if disks == "fast":
            progress.check_write_delay(c)
        progress.check_failover(c, fault, disks)
    c.checker.check_outcomes()


def replay(seed: int, script: Sequence[str]) -> None:
    """Run ``script`` on the cluster of ``seed``, with all checks."""
    _run(seed, lambda _: script, [])


def _kind(error: Exception) -> str:
    return re.sub(r"\d", "", f"{type(error).__name__} {error}".partition("\n")[0])[:50]


def shrink(seed: int, script: Sequence[str], error: Exception) -> Sequence[str]:
    """Remove steps for as long as the script fails with the same kind of error."""

    replays = count()

    def fails(candidate: Sequence[str]) -> bool:
        if next(replays) >= MAX_REPLAYS:
            return False
        try:
            replay(seed, candidate)
        except Exception as found:
            return _kind(found) == _kind(error)
        return False

    return minimize(script, fails)


def fuzz(rng: Random) -> None:
    """Run one random script. A failure gets a note with the shrunk script."""
    seed = rng.getrandbits(32)
    script = list[str]()
    try:
        _run(seed, lambda c: _generate(c, rng), script)
    except Exception as error:
        error.add_note(f"Shortest script: replay({seed}, {shrink(seed, script, error)})")
        raise
