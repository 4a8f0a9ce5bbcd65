"""``UserStore``: the users of the cluster, as one value that ``server.acl`` gives a meaning.

Group 0 keeps it beside its entries, so it is as safe as any write, and neither evicted nor flushed.
Each node has a copy, by which it judges its clients without asking anybody:

- Who has changed the value tells all nodes, and waits until they have read it.
- The leader of group 0 says in each of its ``reports`` which value it has. A node with another one
  reads it.
- A copy is ``current`` for ``users_lease`` after it was confirmed so. A node that has just started
  has none that is; the one in its data directory only says who may administer it meanwhile.

While there have never been users, a copy stays current, and any node that has one may confirm it.
So a cluster without users does not depend on group 0.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftcache.cache.ops import DIGEST_BYTES, ReadUsers, Result, Status, WriteUsers
from raftcache.cluster.hint_file import SideFile
from raftcache.cluster.messages import Report, UsersChanged, UsersRead, payload
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.routing.router import Router
from raftcache.config import Settings
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.callbacks import for_each, set_result_if_pending
from raftcache.runtime.effects import Runtime

GROUP: Final = 0
MAX_BYTES: Final = 512 * 1024
"""All users together: about 2,000."""
UNKNOWN: Final = -1
"""``Report.users`` of a node whose copy is not current."""
STARTING_S: Final = 2.0
"""Time after its start for which a node answers nobody until it has heard who the users are. Other
nodes may take a second to connect again."""
ACKNOWLEDGED_S: Final = 1.0
"""Longest wait for the other nodes after a change."""


def stamp_of(stored: bytes) -> int:
    """The number by which reports tell one value from another; 0: there are no users."""
    return int.from_bytes(stored[:7])


class Parts(NamedTuple):
    """The parts of a node that its ``UserStore`` works with."""

    runtime: Runtime
    peers: Peers
    router: Router
    replicas: Mapping[int, Replica]


class UserStore:
    """The copy of one node. Without a ``file`` it is only in memory."""

    def __init__(self, parts: Parts, settings: Settings, file: SideFile | None) -> None:
        self._runtime, self._peers, self._router, self._replicas = parts
        self._lease_s, self._file = settings.users_lease, file
        self._stored = b"".join(file.read()) if file is not None else b""
        """The value behind its digest, as ``Cache.users``."""
        if self._stored != _with_digest(self.value):
            self._stored = b""
        self.current = False
        self.starting_until = self._runtime.now() + STARTING_S
        self.on_change: Callable[[], None] = lambda: None
        """Called when ``value`` or ``current`` has changed."""
        self._confirmed_at: float | None = None
        self._expires = bool(self._stored)
        """There are users, or some node has said so."""
        self._readers: list[Callable[[Result], None]] | None = None
        """Those who wait for the next read; ``None``: none is under way."""
        self._waiting: list[tuple[float, Callable[[], None]]] = []
        self._changing = asyncio.Lock()
        self._round = 0
        self._unacknowledged: dict[str, asyncio.Future[None]] = {}
        """Nodes that were told of the change of this round."""

    @property
    def value(self) -> bytes:
        """The copy; empty while there are no users."""
        return self._stored[DIGEST_BYTES:]

    @property
    def was_current(self) -> bool:
        """Whether the copy was confirmed since the node has started."""
        return self._confirmed_at is not None

    def when_current(self, deadline: float, then: Callable[[], None]) -> bool:
        """Call ``then`` when the copy is current, or waiting for that has become useless. False: it
        is so now, and ``then`` is not called."""
        if self._waited_enough(deadline):
            return False
        self._waiting.append((deadline, then))
        return True

    def _waited_enough(self, deadline: float) -> bool:
        now = self._runtime.now()
        hopeless = now >= self.starting_until and self._router.leaders.hopeless(GROUP)
        return self.current or now >= deadline or hopeless

    # -- confirming

    def stamp(self) -> int:
        """``Report.users``."""
        replica = self._replicas.get(GROUP)
        if replica is not None and replica.raft.leader_ready:
            return stamp_of(replica.machine.cache.users)
        return stamp_of(self._stored) if self.current else UNKNOWN

    def on_report(self, report: Report) -> None:
        """Some node has reported, perhaps this one."""
        leads = any(led.id == GROUP for led in report.led)
        if report.users != stamp_of(self._stored):
            self._expires = self._expires or report.users > 0
            if leads:
                self._read(lambda result: None)
        elif leads or not (self._expires or self.was_current):
            self._confirm(self._stored, self._runtime.now())

    def _confirm(self, stored: bytes, at: float) -> None:
        changed, self._stored, self._expires = stored != self._stored, stored, bool(stored)
        self._confirmed_at = max(at, self._confirmed_at or at)
        if changed and self._file is not None:
            self._file.write([stored])
        self.on_timer(changed)

    def on_timer(self, changed: bool = False) -> None:
        """Called every half heartbeat."""
        since = self._confirmed_at
        current = since is not None and not (
            self._expires and self._runtime.now() - since >= self._lease_s
        )
        if changed or current != self.current:
            self.current = current
            self.on_change()
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            for_each(waiting, lambda each: self.when_current(*each) or each[1]())

    def _read(self, done: Callable[[Result], None]) -> None:
        """Bring the copy up to date. One read at a time, so that it never goes back."""
        if self._readers is None:
            self._begin_read([done])
        else:
            self._readers.append(done)

    def _begin_read(self, readers: list[Callable[[Result], None]]) -> None:
        self._readers, now = [], self._runtime.now()
        ended = partial(self._end_read, readers, now)
        asked = ReadUsers(self._stored[:DIGEST_BYTES])
        self._router.submit((asked,), now + self._lease_s, ended, GROUP)

    def _end_read(
        self, readers: list[Callable[[Result], None]], begun: float, results: Sequence[Result]
    ) -> None:
        (result,) = results
        if result.status is Status.OK:
            self._confirm(self._stored if result.value is None else result.value, begun)
            result = Result(Status.OK, value=self.value)
        later, self._readers = self._readers, None
        if later:
            self._begin_read(later)
        for_each(readers, lambda done: done(result))

    # -- reading and changing

    async def read(self, deadline: float) -> Result:
        """The present ``value``, unless the result is an error."""
        future: asyncio.Future[Result] = self._runtime.future()
        self._read(partial(set_result_if_pending, future))
        try:
            return await asyncio.wait_for(future, deadline - self._runtime.now())
        except TimeoutError:
            return Result(Status.UNAVAILABLE)

    async def change(self, new: Callable[[bytes], Awaitable[bytes]], deadline: float) -> Result:
        """Replace the value by what ``new`` makes of it, which is called again when another node
        was quicker. Returns when all connected nodes go by it."""
        async with self._changing:
            result = Result(Status.PRECONDITION_FAILED)
            while result.status is Status.PRECONDITION_FAILED:
                result = await self._attempt(new, deadline)
            if result.status is Status.OK:
                await self._tell_all()
            return result

    async def _attempt(self, new: Callable[[bytes], Awaitable[bytes]], deadline: float) -> Result:
        read = await self.read(deadline)
        if read.status is not Status.OK:
            return read
        before = read.value or b""
        after = await new(before)
        if len(after) > MAX_BYTES:
            return Result(Status.TOO_LARGE)
        if after == before:
            return read
        op = WriteUsers(_with_digest(before)[:DIGEST_BYTES], _with_digest(after))
        future: asyncio.Future[Result] = self._runtime.future()
        self._router.submit(
            (op,), deadline, lambda results: set_result_if_pending(future, results[0]), GROUP
        )
        return await future

    async def _tell_all(self) -> None:
        self._round += 1
        peers, deadline = self._peers, self._runtime.now() + ACKNOWLEDGED_S
        nodes = [*filter(peers.connected, peers.nodes)]
        self._unacknowledged = {node: self._runtime.future() for node in nodes}
        for node in nodes:
            peers.send(node, payload(UsersChanged(self._round)))
        await self.read(self._runtime.now() + self._lease_s)
        for future in self._unacknowledged.values():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(future, deadline - self._runtime.now())

    def on_changed(self, node: str, told: UsersChanged) -> None:
        """Another node has changed the users."""
        self._expires = True

        def acknowledge(result: Result) -> None:
            if result.status is Status.OK:
                self._peers.send(node, payload(UsersRead(told.round)))

        self._read(acknowledge)

    def on_read(self, node: str, told: UsersRead) -> None:
        """Another node goes by a change of this one."""
        if told.round == self._round and node in self._unacknowledged:
            set_result_if_pending(self._unacknowledged[node], None)


def _with_digest(value: bytes) -> bytes:
    return value and hashlib.sha256(value).digest()[:DIGEST_BYTES] + value
