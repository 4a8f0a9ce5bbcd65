"""Detection of a *slow* node, whose round trips are much longer than those between its peers.

The cause can be delay, packet loss, pauses or mere distance, so being slow is not a fault. Raft's
messages cannot show it, because followers exchange none with each other.

Each load report carries a ``Probe``, which needs no reply. Its *lag* is the receiver's clock minus
the sender's. The lags of both directions add up to a round trip, because the offset between the
clocks cancels (RFC 5905, section 8). Packet loss needs more samples, so all nodes also send probes
with their heartbeats while any node has a *suspicion*: a recent round trip above ``SUSPICIOUS_S``.

A node's round trip is that to its median peer, which completes a majority. To keep chance from
singling out one of several equal nodes, a node compares a low estimate of its own round trip with
high estimates of its peers'. There are two such pairs, based on each interval's longest round trip:

- *Frequent*: reached in ``BAD_INTERVALS`` of the window. Packet loss on all links often produces
  that on only some, so the peers' estimates also cover ``HISTORY_INTERVALS``.
- *Steady*: reached in each of the last ``STEADY_INTERVALS``. The peers' estimates cover only the
  window, so that an earlier fault or overload does not hide a slow node.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain
from math import inf
from statistics import median_high, median_low
from typing import Final

from raftcache.cluster.dispatch import NodeEvent, handles, next_multiple
from raftcache.cluster.messages import Probe, broadcast
from raftcache.raft.transport.peers import Peers

PROBE_INTERVAL_S: Final = 0.1
PROBES_PER_S: Final = 40
"""A node with many peers lengthens the interval to stay at this rate."""
SLOW_ROUND_TRIP_S: Final = 0.075
SLOW_FACTOR: Final = 3
SUSPICIOUS_S: Final = SLOW_ROUND_TRIP_S / SLOW_FACTOR
WINDOW_INTERVALS: Final = 6
BAD_INTERVALS: Final = 3
"""Balancing intervals within the window that make a node slow or degraded. A pause counts once."""
STEADY_INTERVALS: Final = 5
HISTORY_INTERVALS: Final = 60


class RoundTrips:
    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._now = peers.runtime.now
        self._lows = (0.0, 0.0)
        self.highs = (inf, inf)
        self.suspecting: set[str] = set()
        """The nodes that have a suspicion."""
        self.slow_links: set[str] = set()
        """The peers whose round trips are much longer than that to the median peer."""
        self._probe_at = 0.0
        self._lags: dict[str, float] = {}
        """The highest lag of each peer's probes since this node sent its own."""
        self._longest: dict[str, float] = {}
        self._histories: dict[str, list[float]] = {}
        self._busy: deque[float] = deque(maxlen=WINDOW_INTERVALS)

    @property
    def steady_s(self) -> float:
        """The round trip to the median peer that every recent interval has reached."""
        return self._lows[1]

    def next_probe(self) -> Probe:
        lags, self._lags = self._lags, {}
        return Probe(self._now(), lags, self._peers.node in self.suspecting)

    def probe_if_due(self) -> None:
        if (now := self._now()) >= self._probe_at:
            interval_s = max(PROBE_INTERVAL_S, len(self._peers.connected_nodes) / PROBES_PER_S)
            self._probe_at = next_multiple(now, interval_s)
            broadcast(self._peers, self.next_probe())

    @handles(Probe)
    def on_probe(self, node: str, probe: Probe) -> None:
        own = self._peers.node
        lag_s = self._now() - probe.sent_at
        self._lags[node] = max(lag_s, self._lags.get(node, -inf))
        self._set_suspicion(node, probe.suspects)
        if own in probe.lags:
            self._longest[node] = max(lag_s + probe.lags[own], self._longest.get(node, 0.0))
            if self._longest[node] > SUSPICIOUS_S:
                self.suspecting.add(own)

    def _set_suspicion(self, node: str, suspects: bool) -> None:
        (self.suspecting.add if suspects else self.suspecting.discard)(node)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self.suspecting.discard(node)
        for each in self._lags, self._longest, self._histories:
            each.pop(node, None)

    def on_interval(self, late_s: float, busy_s: float) -> None:
        """Update the estimates, given the longest delay of a timer and the CPU time before it."""
        self._busy.append(busy_s)
        for node in self._peers.connected_nodes:
            history = self._histories.setdefault(node, [])
            if node in self._longest:
                history.append(max(late_s, self._longest.pop(node)))
                del history[:-HISTORY_INTERVALS]
        links = [*self._histories.values()] or [[]]
        self._lows = _medians(map(_lows, links))
        self.highs = _medians(map(_highs, links))
        limit_s = max(SLOW_ROUND_TRIP_S, SLOW_FACTOR * self._lows[0])
        self.slow_links = {x for x, each in self._histories.items() if _lows(each)[0] > limit_s}
        self._set_suspicion(self._peers.node, max(chain(*links), default=0) > SUSPICIOUS_S)

    def is_slow(self, peer_highs: Sequence[tuple[float, float]], *, was_slow: bool) -> bool:
        if was_slow and len(peer_highs) < len(self._peers.other_members):
            peer_highs = [(0.0, 0.0)]  # the peers may now need this node for a majority
        # This node's own work can delay both directions, and would move with its groups.
        work_s = 2 * median_high(self._busy)
        margin = 2 if was_slow else 1
        return any(
            margin * (own_s - work_s) > max(SLOW_ROUND_TRIP_S, SLOW_FACTOR * median_high(others))
            for own_s, *others in zip(self._lows, *peer_highs, strict=True)
            if others
        )


def _lows(history: list[float]) -> tuple[float, float]:
    window = ([0.0] * WINDOW_INTERVALS + history)[-WINDOW_INTERVALS:]
    return sorted(window)[-BAD_INTERVALS], min(window[-STEADY_INTERVALS:])


def _highs(history: list[float]) -> tuple[float, float]:
    if len(history) < BAD_INTERVALS:
        return inf, inf
    recent_s = max(history[-WINDOW_INTERVALS:])
    return max(recent_s, sorted(history)[-BAD_INTERVALS]), recent_s


def _medians(pairs: Iterable[tuple[float, float]]) -> tuple[float, float]:
    frequent, steady = zip(*pairs, strict=True)
    return median_low(frequent), median_low(steady)
