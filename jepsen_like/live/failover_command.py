"""``python -m jepsen_like failover``: check that clients of surviving nodes notice no failover.

Four nodes have three replicas of each of four groups, so every node lacks one group. A leader is
killed, paused or isolated while each other node has a busy client for each of ``REQUESTS``.
"""

import argparse
import asyncio
import random
import shutil
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

import uvloop

from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.faults.partitions import CutMode, isolated
from jepsen_like.live.command import report_error
from jepsen_like.live.system import HEALTHY, Link, StartError, SystemOptions
from jepsen_like.live.systems.raftcache_processes import local
from jepsen_like.workloads.counters import REQUESTS, CounterClient, WrongReplyError
from raftcache.cluster.slots import SlotMap
from raftcache.config.settings import Settings

NODES: Final = 4
FAULTS: Final = ("kill", "pause", "partition")
FAILURES: Final = ("unknown outcomes", "errors", "wrong replies")
TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.02


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--faults", type=int, default=100, help="number of faults (default: 100)")
    parser.add_argument("--memory", action="store_true", help="keep data in memory only")
    parser.add_argument("--seed", type=int, default=0, help="seed for the choice of leaders")
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Return 0 if every request succeeded, 1 if not, and 2 on a usage or start error."""
    if arguments.faults < 1:
        return report_error("failover", "--faults must be positive")
    directory = Path(tempfile.mkdtemp(prefix="raftcache-failover-"))
    run = FailoverRun(arguments.seed, durable=not arguments.memory)
    try:
        uvloop.run(run.execute(arguments.faults, directory))
    except StartError as error:
        return report_error("failover", str(error))
    totals = ", ".join(f"{run.counts[name]} {name}" for name in ("faults", "requests", *FAILURES))
    print(f"{totals}; slowest request {run.slowest_s:.2f} s")
    if any(run.counts[name] for name in FAILURES):
        print(f"node logs: {directory}")
        return 1
    shutil.rmtree(directory)
    return 0


class FailoverRun:
    def __init__(self, seed: int, *, durable: bool) -> None:
        # The harness otherwise shortens the timeout.
        settings = {"default_timeout": f"{Settings.model_fields['default_timeout'].default:g}s"}
        self._system = local(SystemOptions(NODES, NODES, durable, seed, settings=settings))
        self._rng = random.Random(seed)
        self._completed: dict[CounterClient, int] = {}
        """Number of requests of each active client. A client stops when it is removed."""
        self.counts: Counter[str] = Counter()
        self.slowest_s = 0.0

    async def execute(self, faults: int, directory: Path) -> None:
        try:
            await self._system.start(directory)
            for number in range(faults):
                await self._fail_over(number, FAULTS[number % len(FAULTS)])
        finally:
            await self._system.stop()

    async def _fail_over(self, number: int, fault: str) -> None:
        system = self._system
        group = self._rng.randrange(NODES)
        victim = await self._leader(group)
        slots = SlotMap(NODES)
        print(f"{time.strftime('%X')} {fault} {victim}, the leader of group {group}", flush=True)
        groups = (group, (group + self._rng.randrange(1, NODES)) % NODES)
        clients = [
            CounterClient(kind, node, system.address, slots, groups, f"failover{number}")
            for node in system.nodes
            if node != victim
            for kind in REQUESTS
        ]
        self._completed = dict.fromkeys(clients, 0)
        tasks = [asyncio.create_task(self._keep_busy(client)) for client in clients]
        await self._await_progress()
        self.counts["faults"] += 1
        if fault == "partition":
            await self._shape_links(victim, Link(CutMode.STALL))
        else:
            await (system.kill if fault == "kill" else system.pause)(victim)
        await self._await_progress()
        await self._shape_links(victim, HEALTHY)
        await system.resume(victim)
        await system.launch(victim)
        await self._await_progress()
        self._completed = {}
        await asyncio.gather(*tasks)
        await system.wait_until_ready()
        # The old leader must not have applied a write again.
        await asyncio.gather(*map(self._request, clients))
        for client in clients:
            client.connection.abort()

    async def _leader(self, group: int) -> str:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                status = await self._system.status()
                if status is not None and (leader := status["placement"][group]["leader"]):
                    return str(leader)
                await asyncio.sleep(POLL_S)

    async def _shape_links(self, node: str, link: Link) -> None:
        for source, target in isolated(node, self._system.nodes).pairs:
            await self._system.network.shape(source, target, link)

    async def _await_progress(self) -> None:
        """Wait until every client has completed a request that it sent after this call."""
        for client, before in [*self._completed.items()]:
            while self._completed[client] < before + 2:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    async def _keep_busy(self, client: CounterClient) -> None:
        completed = self._completed
        while client in self._completed:
            await self._request(client)
            completed[client] += 1

    async def _request(self, client: CounterClient) -> None:
        started = time.monotonic()
        try:
            await client.request(TIMEOUT_S)
        except OutcomeUnknown as error:
            self._report("unknown outcomes", client, error)
        except Rejected as error:
            self._report("errors", client, error)
        except (WrongReplyError, ValueError) as error:
            self._report("wrong replies", client, error)
        self.counts["requests"] += 1
        self.slowest_s = max(self.slowest_s, time.monotonic() - started)

    def _report(self, failure: str, client: CounterClient, error: Exception) -> None:
        self.counts[failure] += 1
        print(f"  {client.kind} on {client.node}: {error!r}")
