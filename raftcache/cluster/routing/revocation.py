"""Cancellation of the requests whose authorization has ended.

A front end sets ``Caller.revoked`` and calls ``Revocations.begin``. The router then rejects that
caller's new operations, and removes its other operations from the outstanding batches:

- A batch that cannot have taken effect is replaced by one with only the other callers' operations.
- A write in flight is *recalled*: its leader or sequencer starts no further operation, and returns
  the results so far. The rest of the batch is then replaced in the same way.
- A batch with an unknown outcome is resolved first.

An ACL change or ``CLIENT KILL`` returns only once the node is *drained*, that is, when no revoked
operation is outstanding. A queue that ignores a recall therefore only delays that reply.
"""

from collections.abc import Callable, Sequence
from typing import Final

from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.request_context import Caller
from raftcache.config.limits import Limits
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime

POLL_INTERVAL_S: Final = 0.01


class Revocations:
    """The revoked requests of one node. ``cancel`` is ``Router._cancel_revoked``."""

    def __init__(self, runtime: Runtime, limits: Limits, cancel: Callable[[bool], bool]) -> None:
        self._runtime = runtime
        self._cancel = cancel
        self.timeout_s = limits.default_timeout + limits.max_command_time
        """Time from the latest ``begin`` until the remaining operations get an unknown outcome."""
        self._deadline = 0.0
        self.draining = False
        self._just_begun = False
        """Whether ``begin`` ran since the last poll. The fast path may not have submitted yet."""
        self._tracked: dict[object, tuple[Caller, FinishCallback, int]] = {}
        self._conditions: list[Callable[[], bool]] = []
        self._waiting: list[Callable[[], None]] = []

    def begin(self, is_done: Callable[[], bool] | None = None) -> None:
        """Drain the revoked callers. ``is_done`` covers a caller's work outside the router."""
        if is_done is not None:
            self._conditions.append(is_done)
        self._just_begun = True
        self._deadline = self._runtime.now() + self.timeout_s
        if not self.draining:
            self.draining = True
            self._runtime.call_soon(self._poll)

    def when_drained(self, callback: Callable[[], None]) -> None:
        if self.draining:
            self._waiting.append(callback)
        else:
            callback()

    def track(self, caller: Caller, finish: FinishCallback, count: int = 1) -> FinishCallback:
        """Wrap the callback of ``count`` operations outside the router, to drain them too."""
        token = object()
        self._tracked[token] = caller, finish, count
        return lambda results: self._end_tracked(token, results)

    def _end_tracked(self, token: object, results: Sequence[Result] = ()) -> None:
        if token in self._tracked:
            _, finish, count = self._tracked.pop(token)
            finish(results or [Result(Status.UNKNOWN)] * count)

    def _poll(self) -> None:
        overdue = self._runtime.now() >= self._deadline
        has_batches = self._cancel(overdue)
        tokens = [token for token, (caller, _, _) in self._tracked.items() if caller.revoked]
        self._conditions = [is_done for is_done in self._conditions if not is_done()]
        if self._just_begun or ((has_batches or tokens or self._conditions) and not overdue):
            self._just_begun = False
            self._runtime.call_later(POLL_INTERVAL_S, self._poll)
            return
        waiting = self._waiting
        self._waiting = []
        self._conditions = []
        self.draining = False
        for_each(tokens, self._end_tracked)
        for_each(waiting, lambda callback: callback())
