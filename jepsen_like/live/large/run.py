"""The steps of the large test. The workers of a ``LiveRun`` record the history meanwhile."""

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

from jepsen_like.live.large.cluster import GROUPS, Figures, LargeCluster
from jepsen_like.live.large.load import Load, Values, value_sizes
from jepsen_like.live.lasting_command import RESUME_LIMIT_S, TIMEOUT_S, WORKLOADS
from jepsen_like.live.run import LiveRun
from jepsen_like.live.systems.raftcache_processes import format_address
from jepsen_like.live.verdict.outcome import RunPlan
from jepsen_like.report.progress import ProgressLine
from raftcache.testing.local_cluster import PYTHON

MB = 2**20
GB = 2**30
STEPS: Final = ("restart", "downtime", "failover", "wipe", "shrink", "backup", "join")
"""The optional steps, which follow the fill."""
STEP_TIMEOUT_S = 180.0
STEP_TIMEOUT_S_PER_GB = 600.0
POLL_S: Final = 0.2
LINGER_S: Final = 2.0
"""Extends each step, so that it includes late effects such as the return of leadership."""
DEFRAGMENT_S_PER_GB: Final = 10.0
MAX_SHRUNK_KEYS_PER_GB: Final = 500_000
MIN_SHARE: Final = 0.9
"""The share of the keys that each step must keep, and of the rate that a restart must sustain."""
REPORTED_STALL_S: Final = 0.05
DISK_FACTOR: Final = 4
"""The disk size that ``docs/operate/sizing.md`` recommends, as a multiple of ``max_memory``."""
_ROW: Final = "{:<11}{:>8}{:>10}{:>10}{:>8}{:>9}{:>12}{:>9}{:>12}"
_COLUMNS: Final = "step,time s,outage s,stall ms,RSS MB,disk MB,write MB/s,copies,keys"


@dataclass(frozen=True, slots=True)
class Scenario:
    size: int
    values: str
    rate: int
    keys: int | None
    """None fills the nodes until every group evicts."""
    missed: int | None
    """Payload that a follower misses in the step ``downtime``. None is as much as the fill."""
    steps: Sequence[str]
    """The steps after the fill, in order."""
    uses: Sequence[str] = ()
    small_limits: bool = False


class _StepError(Exception):
    """The step cannot complete, so the remaining ones are skipped."""


class LargeRun(LiveRun):
    system: LargeCluster
    header = _ROW.format(*_COLUMNS.split(","))
    linger_s = LINGER_S

    def __init__(self, scenario: Scenario, directory: Path, system: LargeCluster) -> None:
        plan = RunPlan(
            seconds=0.0,
            seed=0,
            durable=True,
            workloads=WORKLOADS,
            faults=(),
            rate=30.0,
            operation_timeout_s=TIMEOUT_S,
            attempt_timeout_s=TIMEOUT_S / 2,
            fault_free_s=0.0,
        )
        super().__init__(system, plan, directory)
        self._scenario = scenario
        self._values = Values(value_sizes(scenario.values))
        self._bulk = Load(self.system.nodes[0], self.system.address)
        self._progress = ProgressLine()
        self._filled_keys = self._stored_keys = 0
        self._notes: list[str] = []
        self._awaited = ""

    async def _inject(self) -> None:
        self._print(self.header)
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self._background = [self._tasks.create_task(self._monitor())]
                await self._run_steps()
                for task in self._background:
                    task.cancel()
        except* _StepError as errors:
            self._fail("step incomplete", str(errors.exceptions[0]))
        self._progress.clear()

    def _steps(self) -> dict[str, Callable[[], Awaitable[None]]]:
        system = self.system
        return {
            "fill": self._fill,
            **{f"restart {node}": partial(self._restart, node) for node in system.nodes},
            "downtime": self._miss_writes,
            "failover": self._fail_over,
            "wipe": self._wipe,
            "shrink": self._shrink,
            "backup": self._back_up,
            "join": self._join,
        }

    async def _run_steps(self) -> None:
        for step in ("fill", *self._scenario.steps):
            for name, action in self._steps().items():
                if name.split()[0] == step:
                    async with self.faults.fault(name, "started"):
                        await self._step(name, action)

    async def _step(self, name: str, action: Callable[[], Awaitable[None]]) -> None:
        self.phase = name
        self._notes = []
        self._awaited = ""
        self.system.figures = Figures()
        self._bulk.reset()
        started_s = self.clock()
        keys = self._stored_keys
        timeout_s = STEP_TIMEOUT_S + STEP_TIMEOUT_S_PER_GB * self._scenario.size / GB
        try:
            async with asyncio.timeout(timeout_s):
                self._bulk.node, *_ = await self._leader_first()
                await action()
                await asyncio.sleep(self.linger_s)
                await self._catch_up(*self.system.nodes)
                self._stored_keys = sum(await self._per_group("entries"))
        except TimeoutError:
            raise _StepError(f"timed out{self._awaited}") from None
        finally:
            self.system.collect()
            self._check(self.clock() - started_s, keys)
            self._report(self.clock() - started_s)

    # -- steps

    async def _fill(self) -> None:
        scenario = self._scenario
        values = self._values
        keys = count()
        capacity = self.system.capacity
        if scenario.keys:
            await self._bulk.write(islice(keys, scenario.keys), values)
        else:
            while not all(await self._per_group("evictions")):
                await self._bulk.write(islice(keys, 32 * values.pipeline_keys), values)
        self._filled_keys = self._bulk.written_keys
        # New keys keep a full cache evicting.
        steady_keys = range(scenario.keys or self._filled_keys * 5 // 4)
        steady = self._bulk.sustain(steady_keys, values, scenario.rate)
        self._background.append(self._tasks.create_task(steady))
        await self._catch_up(*self.system.nodes)
        stored, used = [sum(await self._per_group(name)) for name in ("entries", "bytes")]
        if stored < (scenario.keys or 0):
            raise _StepError(f"only {stored:,} keys fit; lower --keys")
        payload = stored * values.mean_payload
        limit = scenario.size
        self._notes.append(
            f"{used / capacity:.0%} full; payload {payload / MB:,.0f} MB, which is"
            f" {payload / limit:.0%} of {limit / MB:,.0f} MB"
        )

    async def _restart(self, node: str) -> None:
        system = self.system
        bulk = self._bulk
        bulk.node = next(each for each in await self._leader_first() if each != node)
        started_s = self.clock()
        async with self._stopped(node):
            exited_s = self.clock() - started_s
        await self._until(f"{node} to listen", partial(system.status_of, node))
        listened_s = self.clock() - started_s
        await self._catch_up(node)
        self._notes.append(
            f"exited after {exited_s:.1f} s, listened after {listened_s:.1f} s, caught up after"
            f" {self.clock() - started_s:.1f} s"
        )

    async def _miss_writes(self) -> None:
        """Keep a follower down for more writes than the memory reserve could hold."""
        missed = self._scenario.missed
        values = self._values
        keys = int(missed / values.mean_payload) if missed else self._filled_keys
        *_, node = await self._leader_first()
        async with self._stopped(node):
            await self._bulk.write((n % self._filled_keys for n in range(keys)), values)
            missed_mb = self._bulk.written_bytes / MB
        started_s = self.clock()
        await self._catch_up(node)
        elapsed_s = self.clock() - started_s
        self._notes.append(f"{node} missed {missed_mb:,.0f} MB, and caught up in {elapsed_s:.1f} s")

    async def _fail_over(self) -> None:
        """Pause the leader while a restarted follower catches up.

        Unlike a crash, a pause closes no connection, so either follower may campaign first.
        """
        system = self.system
        *_, node = await self._leader_first()
        async with self._stopped(node):
            system.collect()
            del system.latest[node]

        async def votes() -> bool:
            return node in system.latest and system.latest[node].votes

        async def is_replaced() -> bool:
            groups = await self._groups_of(node)
            return bool(groups) and all(each["leader"] not in (None, leader) for each in groups)

        # An earlier failure stops the groups for ``restart_wait``, whatever their size.
        await self._until(f"{node} to vote", votes, POLL_S / 10)
        leader, self._bulk.node = [x for x in await self._leader_first() if x != node]
        written = self._bulk.written_keys

        async def has_written() -> bool:
            return self._bulk.written_keys > written

        await self._until(f"a connection to leave {leader}", has_written, POLL_S / 10)
        groups = await self._until("a status", partial(self._groups_of, node))
        lag = sum(each["last_index"] - each["applied_index"] for each in groups)
        self._notes.append(f"paused {leader} while {node} had {lag:,} entries to apply")
        async with self.faults.paused([leader]):
            paused_s = self.clock()
            await self._until("a new leader", is_replaced)
            await self._catch_up(node)
        self._notes.append(f"{node} caught up {self.clock() - paused_s:.1f} s later")

    async def _wipe(self) -> None:
        """Change the leader just after a wiped follower has received its copies.

        This is a transfer, because a second failure would leave no majority that can vote.
        """
        system = self.system
        started_s = self.clock()
        *_, node = await self._leader_first()
        async with self._stopped(node):
            await asyncio.to_thread(shutil.rmtree, system.data_dir(node))

        async def is_copied() -> bool:
            return len(system.figures.copies) >= GROUPS

        async def change_leader(old: dict[str, Any]) -> bool:
            target = next(x for x in system.nodes if x not in (node, old["leader"]))
            await system.transfer(old["id"], target)
            groups = await self._groups_of(target)
            return any(x["id"] == old["id"] and x["term"] > old["term"] for x in groups)

        await self._until(f"{node} to receive its copies", is_copied, POLL_S / 10)
        self._notes.append(f"{node} had its copies after {self.clock() - started_s:.1f} s")
        for group in await self._until("a status", partial(self._groups_of, self._bulk.node)):
            await self._until("a new leader", partial(change_leader, group))

    async def _shrink(self) -> None:
        """Shrink scattered values, which leaves holes in all of the memory."""
        gigabytes = self._scenario.size / GB
        stride = max(2, int(self._filled_keys / gigabytes / MAX_SHRUNK_KEYS_PER_GB))
        smaller = Values([size * 3 // 10 for size in self._values.sizes])
        await self._bulk.write(iter(range(0, self._filled_keys, stride)), smaller)
        await asyncio.sleep(DEFRAGMENT_S_PER_GB * gigabytes)

    async def _back_up(self) -> None:
        system = self.system
        node = self._bulk.node
        path = system.data_dir("backup")
        url = format_address(system.address(node, "http"))
        process = await asyncio.create_subprocess_exec(
            *(*PYTHON, "-m", "raftcache", "backup", "--quiet", f"--url=http://{url}", str(path)),
            env={**os.environ, **system.environment(node)},
        )
        try:
            status = await process.wait()
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        if status:
            self._fail("backup failed", f"exit status {status}")
        else:
            self._notes.append(f"the file has {path.stat().st_size / MB:,.0f} MB")
            await asyncio.to_thread(path.unlink)

    async def _join(self) -> None:
        system = self.system
        (node,) = await self.faults.spares()
        await self._launch(node)

        async def is_balanced() -> bool:
            settled = [view for view in await system.views() if not view.unfinished]
            return len(settled) == len(system.nodes) and any(node in x for x in system.replicas)

        await self._until(f"replicas to move to {node}", is_balanced, 5 * POLL_S)

    # -- operating the cluster

    @contextlib.asynccontextmanager
    async def _stopped(self, node: str) -> AsyncIterator[None]:
        """Unlike ``FaultContext.down``, this does not wait until the node is ready again."""
        await self.faults.retire(node, graceful=True)
        yield
        await self._launch(node)

    async def _launch(self, node: str) -> None:
        await self.system.launch(node)
        self.system.nodes += (node,)

    async def _until(
        self, awaited: str, condition: Callable[[], Awaitable[Any]], poll_s: float = POLL_S
    ) -> Any:
        self._awaited = f", waiting for {awaited}"
        while not (result := await condition()):
            await asyncio.sleep(poll_s)
            self.system.collect()
        self._awaited = ""
        return result

    async def _groups_of(self, node: str) -> list[dict[str, Any]]:
        status = await self.system.status_of(node)
        return status["groups"] if status else []

    async def _per_group(self, name: str) -> list[int]:
        """Return the lowest value of a status field among the replicas of each group."""
        found: dict[int, int] = {}
        for node in self.system.nodes:
            status = await self._until(f"{node} to respond", partial(self.system.status_of, node))
            for group in status["groups"]:
                found[group["id"]] = min(group[name], found.get(group["id"], group[name]))
        return [*found.values()]

    async def _leader_first(self) -> list[str]:
        leader, *_ = await self._until("a leader", self.system.leaders)
        return sorted(self.system.nodes, key=lambda node: node != leader)

    async def _catch_up(self, *nodes: str) -> None:
        """Wait until ``nodes`` are ready, and have applied what was committed by then."""

        async def has_applied(node: str, indexes: dict[int, int]) -> bool:
            groups = await self._groups_of(node)
            applied = (each["applied_index"] >= indexes.get(each["id"], 0) for each in groups)
            return bool(groups) and all(applied)

        for node in nodes:
            await self._until(f"{node} to be ready", partial(self.system.ready, node))
            await self.faults.wait_until_ready(node)  # records that it is available
            groups = await self._until("a status", partial(self._groups_of, self._bulk.node))
            indexes = {each["id"]: each["commit_index"] for each in groups}
            await self._until(f"{node} to catch up", partial(has_applied, node, indexes))

    # -- results

    async def _monitor(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            if exited := [x for x in self.system.nodes if not self.system.running(x)]:
                raise _StepError(f"{exited[0]} exited")
            figures = self.system.figures
            for node in self.system.nodes:
                if usage := await self.system.usage(node):
                    figures.disk_bytes = max(figures.disk_bytes, usage.disk_bytes)
            self._progress.show(
                f"  [{self.clock():.0f} s] {self.phase}: wrote {self._bulk.written_keys:,} keys"
                f" ({self._bulk.written_bytes / MB:,.0f} MB){self._awaited}"
            )

    def _check(self, seconds: float, keys_before: int) -> None:
        figures = self.system.figures
        bulk = self._bulk
        bound = self.system.resident_bound
        allowed = int(self.phase in ("wipe", "join"))
        for (node, group), copies in figures.copies.items():
            if copies > allowed:
                self._fail("needless full copy", f"{node} installed {copies} of group {group}")
        if figures.resident_bytes > bound:
            self._fail("memory above the bound", f"more than {bound / MB:,.0f} MB")
        if figures.disk_bytes > (max_disk := max(GB, DISK_FACTOR * self._scenario.size)):
            self._fail("disk above the recommended size", f"more than {max_disk / MB:,.0f} MB")
        if bulk.outage_s > RESUME_LIMIT_S:
            self._fail("write outage", f"{bulk.outage_s:.1f} s")
        if self._stored_keys < MIN_SHARE * keys_before:
            self._fail("keys lost", f"{self._stored_keys:,} of {keys_before:,} remain")
        share = bulk.written_bytes / (self._scenario.rate * seconds)
        if self.phase.startswith("restart") and share < MIN_SHARE:
            self._fail("write rate not sustained", f"{share:.0%} of --rate")

    def _fail(self, kind: str, description: str) -> None:
        self.violation(kind, f"{self.phase}: {description}")
        self._notes.append(f"{kind.upper()}: {description}")

    def _report(self, seconds: float) -> None:
        figures = self.system.figures
        bulk = self._bulk
        stall_s, location = figures.stall
        if stall_s > REPORTED_STALL_S:
            self._notes.append(f"stall on {location}")
        for label, texts in (("logged", figures.warnings), ("retried", bulk.errors)):
            self._notes += [f"{label} ({times:,}): {text}" for text, times in texts.most_common(3)]
        self._print("\n    ".join([self._row(seconds), *self._notes]))

    def _row(self, seconds: float) -> str:
        figures = self.system.figures
        bulk = self._bulk
        stall_s, _ = figures.stall
        return _ROW.format(
            self.phase,
            f"{seconds:.1f}",
            f"{bulk.outage_s:.2f}",
            f"{stall_s * 1000:.0f}",
            f"{figures.resident_bytes / MB:,.0f}",
            f"{figures.disk_bytes / MB:,.0f}",
            f"{bulk.written_bytes / seconds / MB:.2f}",
            f"{figures.copies.total()} of {figures.transfers}",
            f"{self._stored_keys:,}",
        )

    def _print(self, text: str) -> None:
        self._log(text)
        self._progress.clear()
        print(text, flush=True)
