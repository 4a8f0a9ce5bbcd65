"""Client workloads for runs that exceed the cluster's fault tolerance.

The clients check only the guarantees that still hold after a Raft group loses acknowledged writes.
"""

import math
import random
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Final

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.host import HANG_S
from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.resp_client import Command
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.waivers import waive
from raftcache.cluster.slots import SlotMap
from raftcache.config.limits import MAX_GROUPS

THINK_S: Final = 0.15
"""Mean delay between the requests of a client."""
BURST_S: Final = 0.5
"""Duration of a burst, in which cross-group requests run at 15 times the normal rate."""

Step = Callable[[str], Awaitable[bool]]
"""Sends one request to a node, checks the reply and returns whether it succeeded."""


@dataclass(slots=True)
class LossWindow:
    """A period, in simulated seconds, during which ``groups`` may lose acknowledged writes."""

    groups: Collection[int]
    start: float
    end: float


@dataclass(slots=True)
class RegisterWrite:
    """The timing of one write. ``acknowledged_at`` is infinite while its outcome is unknown."""

    began_at: float
    acknowledged_at: float = math.inf


@dataclass(slots=True)
class CounterRegister:
    """Keys that act as one register. A single client sets all of them to the next integer."""

    keys: list[str]
    groups: set[int]
    writes: list[RegisterWrite] = field(default_factory=list)
    """All writes to the keys, in order. The write at index N stores the number N."""
    versions: dict[int, int] = field(default_factory=dict)
    """The value that clients observed for each version (``ETag``) of the key."""
    reads: list[tuple[float, float, int]] = field(default_factory=list)
    """The start time, end time and result of each read that is unaffected by data loss."""


class DisasterWorkloads:
    """Clients that write increasing numbers to one key per group, and to keys across all groups.

    Before it destroys data, a scenario must add to ``losses`` the period in which acknowledged
    writes may be lost.
    """

    must_succeed_from = None

    def __init__(self, cluster: Cluster, target: SimTarget, splits: int) -> None:
        self._cluster = cluster
        self._target = target
        self._scheduler = cluster.scheduler
        self.losses: list[LossWindow] = []
        groups = range(cluster.groups + splits)
        self._registers = [CounterRegister([self._key("register", x)], {x}) for x in groups]
        self._spanning = CounterRegister([self._key("spanning", x) for x in groups], {*groups})
        self._burst_until = 0.0
        self._stopped = False

    def _key(self, prefix: str, group: int) -> str:
        """Return a key that belongs to ``group`` from its creation on."""
        slots = SlotMap(MAX_GROUPS)
        keys = (f"{prefix}-{n}" for n in count())
        return next(key for key in keys if slots.group_of(key.encode()) == group)

    def _steps(self) -> list[Step]:
        steps: list[Step] = [self._mset, self._mget, self._mget]
        return steps + [partial(f, x) for x in self._registers for f in (self._get, self._put)]

    def start(self) -> None:
        for number, step in enumerate(self._steps()):
            rng = self._scheduler.make_rng(f"disaster client/{number}")
            self._target.spawn(self._repeat(step, rng, bursts=number < 3))

    def stop(self) -> None:
        self._stopped = True

    def burst(self) -> None:
        """Raise the request rate, so that cross-group reads overlap with transactions."""
        self._burst_until = self._scheduler.now + BURST_S

    async def _repeat(self, step: Step, rng: random.Random, *, bursts: bool) -> None:
        while not self._stopped:
            self._cluster.counts["operations"] += 1
            with suppress(Rejected, OutcomeUnknown):
                succeeded = await step(rng.choice(self._cluster.names))
                self._cluster.counts["succeeded"] += succeeded
                self._cluster.counts["checked operations"] += succeeded
            bursting = bursts and self._scheduler.now < self._burst_until
            await self._target.think(rng.uniform(0.0, 2 * THINK_S) / (15 if bursting else 1))

    async def verify(self) -> None:
        """Write and read all test keys through every node. Every request must succeed."""
        for node in self._cluster.names:
            for step in self._steps():
                with suppress(Rejected, OutcomeUnknown):
                    if await step(node):
                        continue
                self._scheduler.violation(
                    "no recovery after faults ended", f"a request to {node} failed after recovery"
                )
                return

    def history(self) -> list[Operation]:
        """Return the writes, and the reads that must be linearizable, in invocation order.

        A write with an unknown outcome is omitted unless a read returned its value.
        """
        calls: list[tuple[float, float, str, str, int]] = []
        for register in (*self._registers, self._spanning):
            key = register.keys[0]
            observed = {number for _, _, number in register.reads}
            calls += [(start, end, "get", key, number) for start, end, number in register.reads]
            calls += [
                (write.began_at, write.acknowledged_at, "set", key, number)
                for number, write in enumerate(register.writes)
                if write.acknowledged_at < math.inf or number in observed
            ]
        history = []
        for index, (start, end, op, key, number) in enumerate(sorted(calls)):
            args, result = ((), str(number)) if op == "get" else ((str(number),), None)
            # The added nanosecond makes operations that meet at one instant concurrent.
            end_ns, ok = (int(end * 1e9) + 1, True) if end < math.inf else (None, None)
            operation = Operation(index, op, key, args, result, int(start * 1e9), end_ns, ok)
            history.append(replace(operation, index=index))
        return history

    # -- single-key registers over HTTP

    async def _http(self, node: str, method: str, key: str, body: bytes = b"") -> Response:
        response = await self._target.http(node, method, f"/v1/keys/{key}", body)
        etag = response.headers.get(b"etag")
        self._target.log(f"{node} {method} {key} {body!r}: {response.status} {etag!r}")
        return response

    async def _put(self, register: CounterRegister, node: str) -> bool:
        number = len(register.writes)
        highest = max(register.versions, default=0)
        register.writes.append(write := RegisterWrite(self._scheduler.now))
        response = await self._http(node, "PUT", register.keys[0], b"%d" % number)
        if response.status not in (200, 201, 204):
            return False
        write.acknowledged_at = self._scheduler.now
        if (version := self._record_version(register, response, number)) <= highest:
            details = (
                f"a write to {register.keys[0]} received version {version}, expected a version"
                f" above {highest}"
            )
            self._scheduler.violation("key version did not increase", details)
        return True

    async def _get(self, register: CounterRegister, node: str) -> bool:
        began_at = self._scheduler.now
        number = -1
        response = await self._http(node, "GET", register.keys[0])
        if response.status not in (200, 404):
            return False
        if response.status == 200:
            self._record_version(register, response, number := int(response.body))
        self._check_read(register, node, began_at, [number])
        return True

    def _record_version(self, register: CounterRegister, response: Response, number: int) -> int:
        version = int(response.headers[b"etag"].strip(b'"'))
        if (earlier := register.versions.setdefault(version, number)) != number:
            details = (
                f"version {version} of {register.keys[0]} has two values: first {earlier}, now"
                f" {number}"
            )
            self._scheduler.violation("key version reused for different value", details)
        return version

    # -- cross-group register over RESP

    async def _resp(self, node: str, command: Command) -> object:
        client = self._target.resp(node)
        try:
            (reply,) = await client.send([command], HANG_S)
        finally:
            await client.close()
        self._target.log(f"{node} {command}: {reply!r}")
        return reply

    async def _mset(self, node: str) -> bool:
        register = self._spanning
        number = len(self._spanning.writes)
        register.writes.append(write := RegisterWrite(self._scheduler.now))
        pairs = [argument for key in register.keys for argument in (key, str(number))]
        if await self._resp(node, ("MSET", *pairs)) != "OK":
            return False
        write.acknowledged_at = self._scheduler.now
        return True

    async def _mget(self, node: str) -> bool:
        began_at = self._scheduler.now
        reply = await self._resp(node, ("MGET", *self._spanning.keys))
        if not isinstance(reply, list):
            return False
        self._check_read(self._spanning, node, began_at, [int(each or -1) for each in reply])
        return True

    def _check_read(
        self, register: CounterRegister, node: str, began_at: float, numbers: list[int]
    ) -> None:
        """Check that a read was atomic and observed the latest acknowledged write.

        In ``numbers``, -1 is a missing key.
        """
        writes = register.writes
        counts = self._cluster.counts
        acknowledged = (
            n for n in reversed(range(len(writes))) if writes[n].acknowledged_at < began_at
        )
        latest = next(acknowledged, -1)
        since = writes[latest].began_at if latest >= 0 else 0.0
        lost = any(x.end >= since and not register.groups.isdisjoint(x.groups) for x in self.losses)
        details = (
            f"{node} returned {numbers} for {register.keys}, expected one value for all keys, no"
            f" older than the acknowledged write {latest}"
        )
        number = numbers[0]
        if len(set(numbers)) > 1:
            if not waive(counts, "transaction torn in a disaster", lost):
                self._scheduler.violation("cross-group read saw partial transaction", details)
        # An earlier write with an unknown outcome may be applied late.
        elif number < latest and (number < 0 or writes[number].acknowledged_at < math.inf):
            if not waive(counts, "write lost in a disaster", lost):
                self._scheduler.violation("acknowledged write lost", details)
        elif latest >= 0 and not lost:
            register.reads.append((began_at, self._scheduler.now, number))
