"""Thrifty replication: new entries go first to the fastest followers that form a quorum.

See Moraru et al., EPaxos, SOSP 2013, section 6.2. The remaining followers receive the accumulated
entries with the next commit index, at most half a heartbeat interval later
(``Replication.on_timer``). This costs them one message, one disk write and one reply instead of
many. If the fastest (*preferred*) followers do not reply within the usual time, the remaining
followers receive the entries immediately. Only the timing of messages changes, so Raft's guarantees
are unaffected.

To find the fastest followers, the leader periodically sends to all of them at once (a *race*).

Without thrifty replication, peer rankings and hedged read rounds, a request takes 1.3 to 1.5 times
the server CPU with 1 client, and up to 1.16 times with 48.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final

from raftcache.raft.replication.progress import Followers, Progress
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Runtime

RACE_INTERVAL_S: Final = 0.1
MIN_REPLY_TIMEOUT_S: Final = 0.005
MAX_REPLY_TIMEOUT_S: Final = 0.025
MAX_LINK_DELAY_S: Final = 0.01
"""Across slower links, nothing is deferred, because even the fastest follower could time out."""
LARGE_BYTES: Final = 64 * 1024
"""Larger appends go to all followers immediately, because deferring them saves little."""


class PeerRanking:
    """A group's other replicas, fastest first. Groups share a ranking to share frames."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.nodes = list(nodes)
        self._raced_at = -1e18
        self._latency_s = 0.0
        """Moving average of the fastest follower's reply latency, in seconds."""

    @property
    def reply_timeout_s(self) -> float:
        """Time for the preferred followers to reply before the others are sent the entries."""
        return min(max(MIN_REPLY_TIMEOUT_S, 2 * self._latency_s), MAX_REPLY_TIMEOUT_S)

    def start_race_if_due(self, now: float) -> bool:
        """Return whether the caller should send its next message to all followers."""
        due = now - self._raced_at >= RACE_INTERVAL_S
        if due:
            self._raced_at = now
        return due

    def promote(self, node: str) -> None:
        self.nodes.remove(node)
        self.nodes.insert(0, node)

    def record_latency(self, seconds: float) -> None:
        self._latency_s += (seconds - self._latency_s) / 4

    def demote(self, nodes: Collection[str]) -> None:
        self.nodes.sort(key=nodes.__contains__)


class Thrifty:
    """Thrifty replication for one group. ``send`` sends a follower all that it lacks."""

    def __init__(
        self,
        followers: Followers,
        runtime: Runtime,
        send: Callable[[Progress], None],
    ) -> None:
        self.ranking = PeerRanking(())
        self._followers = followers
        self._needed = 0
        self._runtime = runtime
        self._send = send
        self._race_index = 0
        """Index of the entry of the race in progress, or 0."""
        self._raced_at = 0.0
        self._preferred: Sequence[str] = ()
        self._deferred_index = 0
        self._timer_armed = False

    def reconfigure(self, ranking: PeerRanking) -> None:
        self.ranking = ranking
        self._needed = (len(ranking.nodes) + 1) // 2

    def select_preferred(self, index: int, size: int, link_delay_s: float) -> Sequence[str]:
        """Return the followers to which ``size`` bytes of entries up to ``index`` go now."""
        nodes = self.ranking.nodes
        if buggify("entries deferred for all followers"):
            return ()
        if size > LARGE_BYTES or link_delay_s > MAX_LINK_DELAY_S or self._needed >= len(nodes):
            return nodes
        now = self._runtime.now()
        if self.ranking.start_race_if_due(now):
            self._race_index = index
            self._raced_at = now
            return nodes
        ready = []  # the followers that are likely to acknowledge promptly
        for node in nodes:
            follower = self._followers[node]
            if follower.can_pipeline and follower.disk_writable:
                ready.append(node)
        self._preferred = ready[: self._needed] if len(ready) > self._needed else nodes
        return self._preferred

    def defer(self, follower: Progress, index: int) -> None:
        """Hold back entries up to ``index`` until the next heartbeat or the reply timeout."""
        follower.deferred = True
        self._deferred_index = index
        if not self._timer_armed:
            self._arm_timer()

    def _arm_timer(self) -> None:
        self._timer_armed = True
        self._runtime.call_later(
            self.ranking.reply_timeout_s, self._on_timeout, self._deferred_index, self._preferred
        )

    def _on_timeout(self, index: int, preferred: Sequence[str]) -> None:
        self._timer_armed = False
        slow = [each.node for each in self._followers.voters if each.match < index]
        slow = [node for node in slow if node in preferred]
        if slow:
            self.ranking.demote(slow)
            self.flush()
        elif self._deferred_index > index:
            self._arm_timer()

    def flush(self) -> None:
        """Send all deferred entries."""
        for follower in self._followers.values():
            if follower.deferred:
                self._send(follower)

    def on_ack(self, node: str, index: int) -> None:
        """Promote ``node`` if its acknowledgment wins the race."""
        if 0 < self._race_index <= index and node in self.ranking.nodes:
            self._race_index = 0
            self.ranking.promote(node)
            self.ranking.record_latency(self._runtime.now() - self._raced_at)
