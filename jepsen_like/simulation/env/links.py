"""Reachability, latency and packet loss between simulated hosts.

``Links`` deals only with packets and segments. ``connection.py`` builds streams on top of it, and
``network.py`` adds listeners and faults. A host has the name of the node that runs on it. Times are
in simulated seconds, and all random choices come from one generator.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from jepsen_like.faults.partitions import CutMode
from jepsen_like.simulation.env.scheduler import Scheduler

WINDOW: Final = 256 * 1024
"""Default TCP window in bytes, which approximates the sender's and the receiver's socket buffers
combined.
"""
RETRANSMISSION_S: Final = 0.2
"""Initial retransmission timeout."""
MAX_TRANSIT_S: Final = 10.0
"""Limit, in seconds, on how long simulated packet loss can delay a TCP segment.

Once a segment has been delayed this long, it is not dropped again, so it eventually arrives.
"""


class Links:
    """The state of each directed link between hosts, and the packets in flight."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.random: random.Random = scheduler.make_rng("network")
        self._uniform = self.random.random
        self.latency = 0.0003
        self.jitter = 0.0002
        self.tcp_timeout = 15.0
        """Seconds without progress after which a connection with in-flight data times out."""
        self.rto_max = 1.0
        """Maximum retransmission timeout, also for SYNs. It bounds how long a connection takes to
        resume after the network heals.
        """
        self.loss = 0.0
        """Probability that each transmission of a segment is dropped and must be retransmitted."""
        self.split_probability = 0.15
        """Probability that a chunk of data is split at a random byte."""
        self.bandwidth: float | None = None
        """Bytes per second per connection and direction, or None for no limit."""
        self.window = WINDOW
        """Maximum number of in-flight and unread bytes per connection and direction."""
        self.quantum = 0.0
        """Interval, in seconds, at which data is delivered, or 0 to deliver data as soon as it
        arrives.

        With a positive interval, one event-loop iteration finds many readable sockets, as on a busy
        machine.
        """
        self._blocked: dict[tuple[str, str], CutMode] = {}
        self._down: dict[str, None] = {}
        """Hosts that are powered off."""
        self._delays: dict[tuple[str, str], float] = {}
        self._packets: dict[int, tuple[float, Callable[[], object], Callable[[], object]]] = {}
        """The TCP control packets (SYN, SYN-ACK and RST) in flight, by packet number.

        Each value holds the arrival time, a function that cancels the delivery, and a function that
        delivers the packet.
        """
        self._last_packet_id = 0

    def transit_time(self, source: str, target: str) -> float:
        """Return a random transit time in seconds from ``source`` to ``target``, including
        retransmissions.
        """
        uniform = self._uniform
        seconds = self.latency + self.jitter * uniform()
        if self._delays:
            seconds += self._delays.get((source, target), 0.0) * (0.5 + uniform())
        if self.loss:
            wait = RETRANSMISSION_S
            while uniform() < self.loss and seconds < MAX_TRANSIT_S:
                seconds += wait
                wait = min(2 * wait, self.rto_max)
        return seconds

    def is_reachable(self, source: str, target: str) -> bool:
        """Return whether the link from ``source`` to ``target`` is unblocked and ``target`` is
        powered on.
        """
        if not self._blocked and not self._down:
            return True
        return (source, target) not in self._blocked and target not in self._down

    def after_transit(
        self, source: str, target: str, function: Callable[..., object], *args: object
    ) -> None:
        """Call ``function`` after the transit time of a packet from ``source`` to ``target``."""
        self._send(self.transit_time(source, target), lambda: function(*args))

    def _send(self, seconds: float, arrive: Callable[[], object]) -> None:
        """Send a control packet: a SYN, a SYN-ACK or a RST."""
        self._last_packet_id += 1
        number = self._last_packet_id

        def deliver() -> None:
            del self._packets[number]
            arrive()

        cancel = self.scheduler.call_later(seconds, deliver).cancel
        self._packets[number] = (self.scheduler.now + seconds, cancel, deliver)

    def _expedite_packets(self) -> None:
        """Reschedule delayed packets so that they arrive at most one retransmission timeout from
        now.

        This is called when network faults end.
        """
        for number, (when, cancel, deliver) in list(self._packets.items()):
            latest = self.scheduler.now + self.random.random() * self.rto_max
            if when > latest:
                cancel()
                cancel = self.scheduler.call_at(latest, deliver).cancel
                self._packets[number] = (latest, cancel, deliver)
