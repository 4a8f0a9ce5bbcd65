"""Whether a follower keeps up, which the leader knows without any message from it.

A follower's *lag* is the age of the oldest committed entry that it has not acknowledged. A number
of entries would say little, because an entry can have a few bytes or many megabytes.

``RaftGroup.lag`` is another quantity: the *apply lag*, or the entries that a replica has yet to
apply. A follower counts toward a majority however large that is.
"""

from collections import deque
from typing import Final

MAX_LAG_S: Final = 3.0
"""A follower with a longer lag *lags*: writes would stall if they needed it for a majority."""


class CommitHistory:
    """A leader's recent commit indexes.

    Args:
        inherited_index: The last entry of earlier terms. Their unknown age counts as old.
    """

    def __init__(self, inherited_index: int, slack_s: float) -> None:
        self._max_lag_s = MAX_LAG_S + slack_s
        self._recent: deque[tuple[float, int]] = deque()
        self._due_index = inherited_index

    def record(self, now: float, commit_index: int) -> None:
        self.due_index(now)
        self._recent.append((now, commit_index))

    def due_index(self, now: float) -> int:
        """Return the index that a follower must have acknowledged in order not to lag."""
        while self._recent and now - self._recent[0][0] > self._max_lag_s:
            self._due_index = max(self._due_index, self._recent.popleft()[1])
        return self._due_index
