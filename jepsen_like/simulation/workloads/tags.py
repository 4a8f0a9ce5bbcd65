"""A shop whose nested cached functions read a model database, and whose writers invalidate tags.

Each row of the database is a version number, and has the tag of the same name. A result lists the
versions that its computation has read. None may be older than a version whose invalidation had
returned before the call began. Inner calls are checked like outer ones.

The callers run in several processes, some with near caches, and are canceled at random. Their
results and tags span groups, and a flood of other values keeps evicting them.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

import raftcache
from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.simulation.workloads import near
from jepsen_like.simulation.workloads.writes import NEAR_PREFIX
from raftcache import AsyncClient
from raftcache.client.api.tags import TAG_PREFIX

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

type Reads = list[tuple[str, int]]
"""Rows, each with the version that a computation has read."""

PREFIX: Final = "storefront:"
SETTINGS: Final = {
    **near.SETTINGS,
    "policy": ("cache-lru", "allkeys-lru", "cache-s3fifo"),  # S3-FIFO rarely evicts a tag
    "near_cache_prefixes": (
        (NEAR_PREFIX, PREFIX),
        *2 * [(NEAR_PREFIX, TAG_PREFIX.decode(), PREFIX)],
    ),
}
"""Possible values of the node settings for a run with this workload. Nodes sort the prefixes."""
SHOPS: Final = 2
PRODUCTS: Final = 8
CALLERS_PER_PROCESS: Final = 2
TTLS_S: Final = (1.0, 60.0, 60.0)
REFRESH_S: Final = 0.7
LEASE_S: Final = 1.0
QUERY_S: Final = (0.0, 0.0, 0.02, 0.3)
"""Possible times between reading a row and returning, during which the row can change."""
CANCEL_AFTER_S: Final = (0.01, 0.2, *[3.0] * 10)
FAILURE_PROBABILITY: Final = 0.1
CALL_INTERVAL_S: Final = 0.1
WRITE_INTERVAL_S: Final = 0.4
FLOOD_INTERVAL_S: Final = 0.1
FLOOD_BYTES: Final = 60_000


class QueryFailedError(Exception):
    """A computation has failed after its ``reads``, which the caller may still use."""

    def __init__(self, reads: Reads) -> None:
        self.reads = reads


class TagWorkload:
    def __init__(self, run: SimRun) -> None:
        self._run = run
        self._target = run.target
        self._rng = rng = run.target.make_rng("tags")
        self._near = near.NearWorkload(run)
        self._salt = rng.randrange(1000)  # so that each run has its own placement
        self._ttls_s = [rng.choice(TTLS_S) for _ in range(3)]
        self._database = Counter[str]()
        self._invalidated = Counter[str]()
        """For each row, the latest version after whose commit an invalidation has returned."""
        self._racing: str | None = None
        """The row of the latest slow query, whose computation may still be running."""
        self._deadlines: dict[bytes, int] = {}
        self._computations = 0
        self._stopped = False
        run.invariants.state_checker.entry_listeners.append(self._on_entry)

    def start(self) -> None:
        target = self._target
        self._near.listen()
        for number, holder in enumerate([*self._near.holders, None]):
            process = Process(self._run.scheduler, f"{CLIENTS}-shop{number}")
            self._run.cluster.network.attach(process)
            target.process.closers.append(process.crash)
            configure = holder.attach if holder else lambda _: None
            client = target.python_client(target.nodes, process, configure, timeout=1.0)
            for _ in range(CALLERS_PER_PROCESS):
                target.spawn(self._keep_calling(client), process=process)
        for _ in range(2):
            nodes = [self._rng.choice(target.nodes)]
            target.spawn(self._keep_writing(target.python_client(nodes, target.process, timeout=1)))
        if self._run.cluster.small_memory:
            target.spawn(self._flood(target.python_client(target.nodes, target.process, timeout=1)))

    def stop(self) -> None:
        self._stopped = True
        self._near.stop()

    def _on_entry(self, applied: AppliedEntry) -> None:
        """Count the tags that were removed before their TTL ended, but not by an invalidation."""
        deleted = {getattr(getattr(x.op, "op", x.op), "key", None) for x in applied.operations}
        for key, entry in applied.change.items():
            if key.startswith(TAG_PREFIX):
                deadline = self._deadlines.pop(key, 0)
                if entry is not None:
                    self._deadlines[key] = entry.deadline
                elif key not in deleted and deadline > applied.machine.cache.table.time_ms:
                    self._target.counts["tags evicted"] += 1

    async def _flood(self, client: AsyncClient) -> None:
        """Write enough to the full groups to evict tags and results, until the faults end."""
        keys = (key for n in count() if self._target.evicts(key := f"flood{n}"))
        while self._target.time_s < self._run.options.seconds and not self._stopped:
            writes = (client.command("EVAL", near.FILL, 1, x, FLOOD_BYTES) for x in islice(keys, 4))
            await asyncio.gather(*writes, return_exceptions=True)
            await self._target.think(self._rng.uniform(0.0, 2 * FLOOD_INTERVAL_S))

    # -- the database

    def _row(self, table: str, number: int) -> str:
        return f"{table}{self._salt}:{number}"

    async def _query(self, row: str) -> Reads:
        reads = [(row, self._database[row])]
        self._computations += 1
        if duration_s := self._rng.choice(QUERY_S):
            self._racing = row
            await asyncio.sleep(duration_s)
        return reads

    async def _keep_writing(self, client: AsyncClient) -> None:
        rng = self._rng
        rows = [self._row("product", n) for n in range(PRODUCTS)]
        rows += [self._row("shop", n) for n in range(SHOPS)]
        while not self._stopped:
            changed = rng.sample(rows, rng.choice((1, 1, 2)))
            if self._racing and rng.random() < 0.5:
                changed = [self._racing]
            self._database.update(changed)
            versions = Counter({row: self._database[row] for row in changed})
            self._target.log(f"invalidating {versions}")
            with suppress(raftcache.Error):
                try:
                    await client.invalidate_tags(*changed)
                except raftcache.OutcomeUnknown as error:
                    await error.retry()
                self._invalidated |= versions
                self._target.log(f"invalidated {versions}")
                self._target.counts["tags invalidated"] += len(changed)
            await self._target.think(rng.uniform(0.0, 2 * WRITE_INTERVAL_S))

    # -- the callers

    async def _checked(self, function: Callable[..., Awaitable[Reads]], *args: int) -> Reads:
        """Call a cached function. If it fails, continue with what it has read."""
        required = self._invalidated.copy()
        computations = self._computations
        try:
            reads = await function(*args)
        except QueryFailedError as error:
            reads = error.reads
        self._target.counts["tagged calls"] += 1
        self._target.counts["tagged hits"] += computations == self._computations
        for row, version in reads:
            if version < required[row]:
                call = f"{function.__name__}{args}"
                details = f"{call} has version {version} of {row}, and not {required[row]}"
                self._target.violation("result survived the invalidation of its tag", details)
        return reads

    def _end(self, *parts: Reads) -> list[list[str | int]]:
        reads = [each for part in parts for each in part]
        if self._rng.random() < FAILURE_PROBABILITY:
            raise QueryFailedError(reads)
        return [[*each] for each in reads]  # as JSON restores them

    def _functions(self, client: AsyncClient) -> list[tuple[Callable[..., Any], int]]:
        """Return each cached function, and the number of values of its argument."""
        cache = client.namespace(f"{PREFIX}{self._salt}:", codec=json)
        inner, middle, outer = (
            partial(cache.cached, ttl=ttl_s, refresh=REFRESH_S, lease=LEASE_S)
            for ttl_s in self._ttls_s
        )

        @inner("product:{number}", tags=[f"product{self._salt}:{{number}}"])
        async def product(number: int) -> Any:
            return self._end(await self._query(self._row("product", number)))

        @inner("offer:{number}")
        async def offer(number: int) -> Any:
            row = self._row("product", self._rng.randrange(PRODUCTS))
            await cache.add_tags(row)
            return self._end(await self._query(row))

        @middle("page:{number}", tags=lambda number: [self._row("shop", number)])
        async def page(number: int) -> Any:
            own = await self._query(self._row("shop", number))
            calls = (product, number), (product, number + 1), (offer, number)
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._checked(*each)) for each in calls]
            return self._end(own, *(task.result() for task in tasks))

        @outer("front:{number}")
        async def front(number: int) -> Any:
            first = await self._checked(product, number)
            return self._end(first, await self._checked(page, number))

        return [(product, PRODUCTS), (offer, SHOPS), (page, SHOPS), (front, SHOPS)]

    async def _keep_calling(self, client: AsyncClient) -> None:
        rng = self._rng
        while not self._stopped:
            # A holder replaces its near cache when it restarts.
            function, choices = rng.choice(self._functions(client))
            number = rng.randrange(choices)
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.choice(CANCEL_AFTER_S)):
                    for _ in range(rng.choice((1, 3))):
                        before = client.stats.near_hits
                        await self._checked(function, number)
                        self._target.counts["tagged near hits"] += client.stats.near_hits > before
            await self._target.think(rng.uniform(0.0, 2 * CALL_INTERVAL_S))
