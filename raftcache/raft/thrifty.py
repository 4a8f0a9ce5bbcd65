"""``Thrifty``: send new entries first to only as many followers as a majority needs, the fastest
ones ("thrifty", as in Moraru et al., EPaxos, SOSP 2013, section 6.2).

The other followers get the entries with the next commit index, half a heartbeat later at most,
together with those that came meanwhile (``Replication.on_timer``): one message, one write to disk
and one answer instead of many. If the first followers do not answer in the time that it usually
takes, the others get the entries at once. This changes only when entries are sent, not what Raft
requires.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from raftcache.raft.progress import Followers, Progress
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Runtime

RACE_EVERY_S: Final = 0.1
"""How often all followers are sent entries at the same time, to see which one answers first."""
PATIENCE_S: Final = 0.005
"""The first followers have at least this long to answer. On a busy disk it takes longer; they have
twice the usual time then."""
MOST_PATIENCE_S: Final = 0.025
LARGE_BYTES: Final = 64 * 1024
"""With more bytes than this, entries are sent to all followers at once: the number of messages
hardly matters then."""


class AskOrder:
    """The other replicas, the fastest first. Groups with the same replicas share this order, so
    that their messages go to the same nodes and share frames."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.nodes = list(nodes)
        self._raced_at = -1e18
        self._usual_s = 0.0
        """How long the winner of a race usually takes to answer."""

    @property
    def patience_s(self) -> float:
        """How long the first nodes have to answer, or they count as slow."""
        return min(max(PATIENCE_S, 2 * self._usual_s), MOST_PATIENCE_S)

    def race(self, now: float) -> bool:
        """Whether it is time for a race, in which all are asked at the same time."""
        due = now - self._raced_at >= RACE_EVERY_S
        if due:
            self._raced_at = now
        return due

    def won(self, node: str) -> None:
        """``node`` was the first to answer in a race."""
        self.nodes.remove(node)
        self.nodes.insert(0, node)

    def took(self, seconds: float) -> None:
        """The winner of a race has answered after so many ``seconds``."""
        self._usual_s += (seconds - self._usual_s) / 4

    def slow(self, nodes: Collection[str]) -> None:
        """Move ``nodes``, which did not answer in time, to the end."""
        self.nodes.sort(key=nodes.__contains__)


class Thrifty:
    """Decides which voters of one group get new entries at once. ``send(follower)`` sends all
    entries that a follower lacks."""

    def __init__(
        self,
        followers: Followers,
        runtime: Runtime,
        send: Callable[[Progress], None],
    ) -> None:
        self.order = AskOrder(())
        self._followers = followers
        self._needed = 0
        self._runtime = runtime
        self._send = send
        self._race = 0
        """During a race: the entry that all followers were sent, and none has acknowledged yet.
        Otherwise 0."""
        self._raced_at = 0.0
        self._asked: Sequence[str] = ()
        """The followers that were sent the last entries at once."""
        self._last = 0
        """The last entry that was held back."""
        self._watching = False
        """Whether ``_on_time`` will be called."""

    def reconfigure(self, order: AskOrder) -> None:
        """The other voters are those in ``order`` from now on."""
        self.order, self._needed = order, (len(order.nodes) + 1) // 2

    def first(self, index: int, size: int) -> Sequence[str]:
        """The followers to which new entries up to ``index``, with ``size`` bytes of commands,
        should be sent at once."""
        nodes = self.order.nodes
        if buggify("nobody gets entries at once"):
            return ()
        if size > LARGE_BYTES or self._needed >= len(nodes):
            return nodes
        now = self._runtime.now()
        if self.order.race(now):
            self._race, self._raced_at = index, now
            return nodes
        able = [node for node in nodes if self._able(self._followers[node])]
        self._asked = able[: self._needed] if len(able) > self._needed else nodes
        return self._asked

    @staticmethod
    def _able(follower: Progress) -> bool:
        """Whether the follower is likely to acknowledge new entries soon."""
        return follower.replicates and follower.has_room

    def defer(self, follower: Progress, index: int) -> None:
        """Hold back the entries up to ``index`` from ``follower``."""
        follower.deferred, self._last = True, index
        if not self._watching:
            self._watch()

    def _watch(self) -> None:
        self._watching = True
        self._runtime.call_later(self.order.patience_s, self._on_time, self._last, self._asked)

    def _on_time(self, index: int, asked: Sequence[str]) -> None:
        self._watching = False
        slow = [each.node for each in self._followers.voters if each.match < index]
        slow = [node for node in slow if node in asked]
        if slow:
            self.order.slow(slow)
            self.flush()
        elif self._last > index:
            self._watch()

    def flush(self) -> None:
        """Send all entries that were held back."""
        for follower in self._followers.values():
            if follower.deferred:
                self._send(follower)

    def on_ack(self, node: str, index: int) -> None:
        """``node`` has acknowledged the log up to ``index``."""
        if 0 < self._race <= index and node in self.order.nodes:
            self._race = 0
            self.order.won(node)
            self.order.took(self._runtime.now() - self._raced_at)
