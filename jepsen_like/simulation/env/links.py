"""Reachability, latency and packet loss between simulated hosts.

``Links`` deals only with packets and segments. ``connection.py`` builds streams on top of it, and
``network.py`` adds listeners and faults. A host has the name of the node that runs on it. Times are
in simulated seconds, and all random choices come from one generator.
"""

import random
from collections.abc import Callable
from typing import Final

from jepsen_like.faults.partitions import CutMode
from jepsen_like.simulation.env.scheduler import Scheduler

WINDOW: Final = 256 * 1024
"""Default TCP window in bytes, which approximates both socket buffers combined."""
RETRANSMISSION_S: Final = 0.2
"""Initial retransmission timeout."""
MAX_TRANSIT_S: Final = 10.0
"""A segment that packet loss has delayed this long is not dropped again."""


class Links:
    """The state of each directed link between hosts, and the packets in flight."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.random: random.Random = scheduler.make_rng("network")
        self._uniform = self.random.random
        self.latency = 0.0003
        self.jitter = 0.0002
        self.delay_spread = 1.0
        """Range over which an injected delay varies, as a fraction of its mean."""
        self.tcp_timeout = 15.0
        """Seconds without progress after which a connection with in-flight data times out."""
        self.rto_max = 1.0
        """Maximum retransmission timeout, which bounds the time to resume after healing."""
        self.loss = 0.0
        """Probability that each transmission of a segment is dropped and must be retransmitted."""
        self.split_probability = 0.15
        """Probability that a chunk of data is split at a random byte."""
        self.bandwidth: float | None = None
        """Bytes per second per connection and direction, or None for no limit."""
        self.narrow: dict[tuple[str, str], float] = {}
        """The links that have a ``bandwidth`` of their own."""
        self.window = WINDOW
        """Maximum number of in-flight and unread bytes per connection and direction."""
        self.quantum = 0.0
        """Delivery interval in seconds, or 0. With one, a tick finds many readable sockets."""
        self._blocked: dict[tuple[str, str], CutMode] = {}
        self._down: dict[str, None] = {}
        """Hosts that are powered off."""
        self._delays: dict[tuple[str, str], float] = {}
        self._packets: dict[int, tuple[float, Callable[[], object], Callable[[], object]]] = {}
        """SYN, SYN-ACK and RST packets in flight, as (arrival time, cancel, deliver)."""
        self._last_packet_id = 0

    def transit_time(self, source: str, target: str) -> float:
        """Return a random transit time, including retransmissions."""
        uniform = self._uniform
        seconds = self.latency + self.jitter * uniform()
        if self._delays:
            factor = 1.0 - self.delay_spread / 2 + self.delay_spread * uniform()
            seconds += self._delays.get((source, target), 0.0) * factor
        if self.loss:
            wait = RETRANSMISSION_S
            while uniform() < self.loss and seconds < MAX_TRANSIT_S:
                seconds += wait
                wait = min(2 * wait, self.rto_max)
        return seconds

    def is_reachable(self, source: str, target: str) -> bool:
        """Return whether the link is unblocked and ``target`` is powered on."""
        if not self._blocked and not self._down:
            return True
        return (source, target) not in self._blocked and target not in self._down

    def after_transit(
        self, source: str, target: str, function: Callable[..., object], *args: object
    ) -> None:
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
        """Make delayed packets arrive within one retransmission timeout."""
        for number, (when, cancel, deliver) in list(self._packets.items()):
            latest = self.scheduler.now + self.random.random() * self.rto_max
            if when > latest:
                cancel()
                cancel = self.scheduler.call_at(latest, deliver).cancel
                self._packets[number] = (latest, cancel, deliver)
