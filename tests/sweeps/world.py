"""The simulated cluster in which a request meets a disturbance.

======  =======================  ==========
Group   Leader                   Followers
======  =======================  ==========
0       n1, also the sequencer   n3, n4
1       n2                       n3, n4
======  =======================  ==========

The nodes have disks and production timeouts. All messages of a *step* arrive at the same instant.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count, islice
from typing import Any, Final

from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.env.process import Process
from raftcache.cluster.slots import SlotMap
from tests.support.cluster.busy import Load
from tests.support.cluster.stage import TIMEOUT_S, Stage
from tests.sweeps.client import HANG_S, Client, Failure, failed

STEP_S: Final = 0.001
LOG_BYTES: Final = 1024 * 1024
_AFTER_SPLIT: Final = SlotMap(3)


def key_of(prefix: str, group: int, number: int = 0) -> str:
    """Return a key of ``group``. The keys of group 2 belong to group 0 until it splits."""
    names = (f"{prefix}{n}" for n in count())
    matching = (name for name in names if _AFTER_SPLIT.group_of(name.encode()) == group)
    return next(islice(matching, number, None))


A: Final = key_of("a", 2)
B: Final = key_of("b", 1)
INITIAL: Final = (1, 2)
"""The values of the counters ``A`` and ``B``. A missing counter counts as 0."""
KEYS: Final = [key_of("k:", group, number) for number in range(2) for group in range(3)]
"""Further keys, with the value 1."""

Effect = Callable[[int, int], tuple[Any, int, int]]
"""Maps the values of ``A`` and ``B`` to the reply of a transaction and their new values."""


class World:
    client: Client
    """The client whose request is swept."""

    def __init__(self, *, busy: bool) -> None:
        self.loads: list[Load] = []
        Stage.loads = self.loads if busy else None
        self.stage = Stage(
            size=4,
            replication=3,
            native=True,
            real_retention=True,
            secret=None,
            default_timeout=TIMEOUT_S,
            max_value_bytes=LOG_BYTES,
            leader_placement="spread",
            near_cache_prefixes=("near:", A, "k:") if busy else ("near:",),
        )
        self.cluster = self.stage.cluster
        self.network = self.stage.cluster.network
        self.network.quantum = STEP_S
        self.network.split_probability = 0.0
        self.network.rto_max = 0.02
        for disk in self.cluster.disks.values():
            disk.sync_seconds = STEP_S / 10, STEP_S / 10
        self.process = Process(self.stage.scheduler, CLIENTS)
        self.network.attach(self.process)
        self.history: list[str] = []
        self.may_send, self.replied, self.healed = (asyncio.Event() for _ in range(3))
        self.struck_at = self.replied_at = math.inf
        self.permitted: set[Failure] = set()
        """The failures that the disturbance may cause."""
        self.competitors: list[tuple[Any, Effect]] = []
        """The reply and effect of each transaction of the disturbance, in order."""
        self.clients = {name: Client(name, self.log) for name in self.cluster.names}
        self.observer, self.operator = Client("n4", self.log), Client("n4", self.log)
        """Further clients for the request and the disturbance. Their node is never crashed."""
        self.stage.result(self.process.loop.create_task(self._populate()))
        self.stage.wait(2.0)
        for group, leader in enumerate(("n1", "n2")):
            assert self.cluster.leader(group) == leader
            assert {*self.cluster.committed(group).voters} == {leader, "n3", "n4"}

    async def _populate(self) -> None:
        for client in (*self.clients.values(), self.observer, self.operator):
            await client.open()
        values = dict(zip((A, B), INITIAL, strict=True)) | dict.fromkeys(KEYS, 1)
        await self.observer.pipeline(*(f"SET {key} {value}" for key, value in values.items()))

    @property
    def now(self) -> float:
        return self.stage.scheduler.now

    def log(self, text: str) -> None:
        self.history.append(f"{self.now:8.4f} {text:.400}")

    # -- for disturbances

    def strike(self, *permitted: Failure) -> None:
        """Mark the instant that is swept, and name the failures that the client must accept."""
        self.log("the disturbance strikes")
        self.struck_at = self.now
        self.permitted = {*permitted}

    async def until(self, condition: Callable[[], object], interval_s: float = 0.02) -> None:
        deadline = self.now + HANG_S
        while not condition():
            assert self.now < deadline, "the condition was never met"
            await asyncio.sleep(interval_s)

    # -- for requests

    @asynccontextmanager
    async def swept(self, *, atomic: bool = True) -> AsyncIterator[Client]:
        """Run the block while the disturbance strikes, then wait for the disturbance to end.

        Args:
            atomic: If False, a rejected step can leave the request's outcome unknown.
        """
        await self.may_send.wait()
        yield self.client
        self.replied_at = self.now
        self.replied.set()
        await self.healed.wait()
        permitted = {*Failure} if self.permitted and not atomic else self.permitted
        unexpected = self.client.failures - permitted
        assert not unexpected, f"this disturbance must not cause {unexpected}"

    async def read(self, *commands: str) -> Any:
        """Return the observer's last reply to a pipeline, once the cluster has recovered."""
        return (await self._recovered([*commands]))[-1]

    async def _recovered(self, commands: list[str]) -> list[Any]:
        deadline = self.now + HANG_S
        while any(map(failed, replies := await self.observer.pipeline(*commands))):
            assert self.now < deadline, "the cluster has not recovered"
            await asyncio.sleep(0.1)
        return replies

    async def values(self, *keys: str) -> list[int]:
        """Return the final values of counters, and check that they are not left locked."""
        return await self._recovered([f"INCRBY {key} 0" for key in keys])

    async def transaction(self, commands: list[str], effect: Effect) -> None:
        """Sweep a Redis pipeline whose last command must atomically have ``effect``."""
        async with self.swept() as client:
            reply = await client.redis(*commands)
        await self.check_serializable(reply, effect)

    async def check_serializable(self, reply: Any, effect: Effect) -> None:
        """Check that a serial order explains all replies and the final ``A`` and ``B``."""
        others = self.competitors
        final = await self.values(A, B)
        orders = [others] if failed(reply) else []
        if reply is not Failure.NOT_APPLIED:
            positions = range(len(others) + 1)
            orders += [[*others[:n], (reply, effect), *others[n:]] for n in positions]
        assert final in map(_execute, orders), f"no serial order returns {reply} and leaves {final}"


def _execute(order: list[tuple[Any, Effect]]) -> list[int] | None:
    """Return the values that the transactions leave, or None if a reply differs."""
    a, b = INITIAL
    for reply, effect in order:
        expected, a, b = effect(a, b)
        if reply not in (expected, Failure.UNKNOWN):
            return None
    return [a, b]


def check_outcome(reply: object, found: object, *, before: object, after: object) -> None:
    """Check that the state ``found`` agrees with the outcome that ``reply`` reports."""
    if reply is Failure.UNKNOWN:
        assert found in (before, after), f"found {found}, which is neither {before} nor {after}"
    else:
        expected = before if failed(reply) else after
        assert found == expected, f"found {found} instead of {expected} after the reply {reply}"
