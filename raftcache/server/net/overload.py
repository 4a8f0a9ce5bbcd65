"""The limits at which a node refuses or delays clients, for its list of problems."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import structlog

REFUSED: Final = "clients-refused"
DELAYED: Final = "clients-delayed"
_LASTING_S: Final = {REFUSED: 5.0, DELAYED: 10.0}
"""Time for which clients must have met a limit before that is a problem."""
_MAX_GAP_S: Final = {REFUSED: 10.0, DELAYED: 1.0}
"""Time without such a client after which an episode ends. Delays are sampled twice as often."""
_log: Final[Any] = structlog.get_logger("raftcache.server")


@dataclass(slots=True)
class _Episode:
    began_at: float
    latest_at: float


class Overload:
    """The current episode of each limit. Times are on the clock of ``advance``."""

    def __init__(self) -> None:
        self.failures = Counter[str]()
        """The refusals that no protocol counts as a failed request itself, by protocol."""
        self._now = 0.0
        self._episodes: dict[tuple[str, str], _Episode] = {}

    def record(self, code: str, limit: str) -> None:
        """Record that ``limit`` has refused a client, or is delaying one."""
        if code == REFUSED and (code, limit) not in self._episodes:
            _log.warning("clients refused", limit=limit)
        episode = self._episodes.setdefault((code, limit), _Episode(self._now, self._now))
        episode.latest_at = self._now

    def prolong(self, code: str, limit: str) -> None:
        """Continue an episode, if there is one, because the next client would be refused too."""
        if (code, limit) in self._episodes:
            self.record(code, limit)

    def advance(self, seconds: float) -> None:
        self._now += seconds
        for (code, limit), episode in [*self._episodes.items()]:
            if self._now - episode.latest_at > _MAX_GAP_S[code]:
                del self._episodes[code, limit]

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the code of each problem, and a message that continues the node's name."""
        for code, verb in (REFUSED, "refuses"), (DELAYED, "delays"):
            limits = [
                limit
                for (each, limit), episode in self._episodes.items()
                if each == code and episode.latest_at - episode.began_at >= _LASTING_S[code]
            ]
            if limits:
                yield code, f"{verb} clients: it has reached {' and '.join(sorted(limits))}"
