"""A single failure of a busy leader in a healthy cluster, for ``invariants.outcomes``.

Scheduled faults overlap, and rarely find many requests in flight. Here, all clients send at once.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from unittest.mock import patch

from jepsen_like.clients.connection import REPLY_TIMEOUT_S, REQUEST_TIMEOUT_S
from jepsen_like.clients.keys import KeyKind
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.faults.partitions import CutMode, isolated
from jepsen_like.workloads.counters import REQUESTS, CounterClient, WrongReplyError
from raftcache.cluster.txn import coordinator

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

KINDS: Final = ("kill", "power", "pause", "stall", "refuse", "transfer")
GATHER_S: Final = 0.2
"""Time for which the testers are held back, so that they send their next requests together."""
SPREAD_LATENCIES: Final = 20
"""Network latencies within which the clients start and the leader fails."""
FAULT_S: Final = (0.4, 1.2, 1.2)
"""Possible durations. The old leader returns during the election, or after all timeouts."""
REQUESTS_PER_CLIENT: Final = 3
BUDGET_WAIT_S: Final = 0.1
"""As in production, an election and a wait for a larger memory budget fit in one timeout."""
RECOVER_MS: Final = 200
"""As in production, a failed coordinator's keys stay locked for 20% of the timeout."""


@patch.multiple(coordinator, RECOVER_MS=RECOVER_MS, RECOVER_SLICE_MS=RECOVER_MS // 10)
@patch("raftcache.cluster.replica.demand.MAX_WAIT_S", BUDGET_WAIT_S)
def fail_over(run: SimRun, number: int) -> bool:
    """Inject one fault and heal it. Return False if the cluster would not tolerate it."""
    cluster, scheduler, target = run.cluster, run.scheduler, run.target
    rng = scheduler.make_rng(f"failover/{number}")
    kind, group = rng.choice(KINDS), rng.choice((0, rng.randrange(cluster.slots.groups)))
    victim, voters = cluster.leader(group), cluster.committed(group).voters
    if victim is None or cluster.min_replicas < 3 or not cluster.may_lose_data(victim):
        return False
    survivors = [x for x in cluster.member_list() if x != victim or kind == "transfer"]
    run.outcomes.cover(survivors)
    target.paused_until = scheduler.now + GATHER_S
    scheduler.run(target.paused_until)
    spread_s = SPREAD_LATENCIES * (cluster.network.latency + cluster.network.quantum)
    if run.options.clients:  # otherwise, the testers flush and count all keys
        run.clients.send_at_once(spread_s)
        slots = cluster.slots
        for request in REQUESTS:
            groups = (group, (group + rng.choice((1, -1))) % cluster.slots.groups)
            prefix = f"{KeyKind.PROTECTED.prefix}-failover{number}"
            node = rng.choice(survivors)
            client = CounterClient(request, node, target.address, slots, groups, prefix)
            cluster.counts["failover clients without a replica"] += node not in voters
            target.spawn(_count(run, client, rng.uniform(0.0, spread_s / 4)))
    scheduler.run(scheduler.now + rng.uniform(spread_s / 5, spread_s))

    scheduler.log("fault", f"failover: {kind} {victim}")
    cluster.counts["failovers"] += 1
    process = cluster.nodes[victim].process
    run.outcomes.failed = None if kind == "transfer" else victim
    if kind == "transfer":
        for replica in cluster.nodes[victim].replicas.values():
            process.call_soon(replica.raft.transfers.begin, None)
    elif kind == "pause":
        process.pause()
    elif kind in ("kill", "power"):
        cluster.crash(victim, power=kind == "power")
    else:
        cluster.network.block_all(isolated(victim, cluster.names).pairs, CutMode[kind.upper()])
    cluster.note_fault(seconds := rng.choice(FAULT_S))
    cluster.failover_until = scheduler.now + seconds + REQUEST_TIMEOUT_S
    scheduler.run(scheduler.now + seconds)
    cluster.network.heal()
    process.resume()
    cluster.start(victim)
    return True


async def _count(run: SimRun, client: CounterClient, delay_s: float) -> None:
    await asyncio.sleep(delay_s)
    try:
        for _ in range(REQUESTS_PER_CLIENT):
            await client.request(REPLY_TIMEOUT_S)
    except WrongReplyError as error:
        run.scheduler.violation("wrong reply in a failover", str(error))
    except (Rejected, OutcomeUnknown) as error:
        run.target.log(f"{client.node} {client.kind}: {error!r}")
        if not client.connection.connected:  # otherwise, ``OutcomeChecker`` has seen the reply
            details = f"{client.kind} on {client.node}: {error}"
            run.scheduler.violation("no reply in a failover", details)
    client.connection.abort()
