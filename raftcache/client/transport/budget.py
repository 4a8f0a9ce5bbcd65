"""The token bucket that limits a client's retries and its new connections to each node."""

from collections.abc import Callable


class Budget:
    """It needs no lock: time repairs an update that a race or an interruption has lost."""

    def __init__(self, clock: Callable[[], float], per_s: float, burst: float) -> None:
        self._clock = clock
        self._per_s = per_s
        self._burst = burst
        self._state = burst, clock()

    @property
    def tokens(self) -> float:
        tokens, counted_at = self._state
        return min(self._burst, tokens + (self._clock() - counted_at) * self._per_s)

    def add(self, count: float) -> None:
        """Add or remove tokens, without going into debt."""
        self._state = max(0, self.tokens + count), self._clock()
