"""The links between simulated hosts: who can reach whom, how long it takes, and what is lost.

``Links`` knows packets and segments only. ``connection.py`` builds streams on it, ``network.py``
listeners and faults. A host is named by the node that runs on it. Times are virtual seconds, and
every random choice comes from one generator.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from jepsen_like.faults.partitions import Cut
from jepsen_like.simulation.env.scheduler import Scheduler

WINDOW: Final = 256 * 1024
"""About what the kernels of both ends buffer."""
RETRANSMISSION_S: Final = 0.2
"""Time until a lost segment is sent again for the first time."""
LONGEST_TRAVEL_S: Final = 10.0
"""No segment is lost again after this time, so that it arrives in the end."""


class Links:
    """The state of each direction between two hosts, and the packets that are on their way."""

    def __init__(
        self,
        scheduler: Scheduler,
        *,
        latency: float = 0.0003,
        jitter: float = 0.0002,
        tcp_timeout: float = 15.0,
        rto_max: float = 1.0,
    ) -> None:
        self.scheduler = scheduler
        self.random: random.Random = scheduler.generator("network")
        self._draw = self.random.random
        self.latency = latency
        self.jitter = jitter
        self.tcp_timeout = tcp_timeout
        """A connection with data on the way dies after this many seconds without progress."""
        self.rto_max = rto_max
        """Longest wait between two retransmissions, also of SYNs: after it at the latest a
        connection notices that the network is healed."""
        self.loss = 0.0
        """Probability that a segment is lost and arrives later; each retransmission draws again."""
        self.cut = 0.15
        """Probability that a piece of data is cut in two at an arbitrary byte."""
        self.bandwidth: float | None = None
        """Bytes per second in each direction of each connection; ``None``: no limit."""
        self.window = WINDOW
        """Bytes on their way and unread in each direction of a connection."""
        self.beat = 0.0
        """Data arrive only at multiples of this many seconds: so one turn of an event loop finds
        many readable sockets, as in a busy machine. 0: at any time."""
        self._blocked: dict[tuple[str, str], Cut] = {}
        self._down: dict[str, None] = {}
        """Hosts without power."""
        self._delays: dict[tuple[str, str], float] = {}
        self._packets: dict[int, tuple[float, Callable[[], object], Callable[[], object]]] = {}
        """Packets on their way: arrival, function that cancels it, function that delivers it."""
        self._packet = 0

    def travel(self, source: str, target: str) -> float:
        """Draw how many seconds a segment takes from ``source`` to ``target``, with all of its
        retransmissions."""
        draw = self._draw
        seconds = self.latency + self.jitter * draw()
        if self._delays:
            seconds += self._delays.get((source, target), 0.0) * (0.5 + draw())
        if self.loss:
            wait = RETRANSMISSION_S
            while draw() < self.loss and seconds < LONGEST_TRAVEL_S:
                seconds += wait
                wait = min(2 * wait, self.rto_max)
        return seconds

    def passes(self, source: str, target: str) -> bool:
        """Whether a segment from ``source`` that arrives at ``target`` now is let in."""
        if not self._blocked and not self._down:
            return True
        return (source, target) not in self._blocked and target not in self._down

    def later(
        self, source: str, target: str, function: Callable[..., object], *args: object
    ) -> None:
        """Call ``function`` when a packet that is sent now arrives."""
        self._send(self.travel(source, target), lambda: function(*args))

    def _send(self, seconds: float, arrive: Callable[[], object]) -> None:
        """Send a packet that is no part of a stream: a SYN, the answer to one, or a RST."""
        self._packet += 1
        number = self._packet

        def arrived() -> None:
            del self._packets[number]
            arrive()

        cancel = self.scheduler.call_later(seconds, arrived).cancel
        self._packets[number] = (self.scheduler.now + seconds, cancel, arrived)

    def _hasten_packets(self) -> None:
        """Let packets that were lost while the network was bad arrive with the next attempt."""
        for number, (when, cancel, arrived) in list(self._packets.items()):
            latest = self.scheduler.now + self.random.random() * self.rto_max
            if when > latest:
                cancel()
                cancel = self.scheduler.call_at(latest, arrived).cancel
                self._packets[number] = (latest, cancel, arrived)
