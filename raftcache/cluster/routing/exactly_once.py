"""Writes that the node retries until their result is known.

This is for commands that clients cannot safely retry themselves. For example, if the reply to a pop
is lost, so is the popped element. The node wraps each write in an ``Idempotent`` with one of its
own idempotency sessions (see ``cache.engine.sessions``), so a retry returns the original result. A
session has at most one write in flight, and is reused afterward.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftcache.cache.engine.sessions import NODE_PREFIX
from raftcache.cache.ops import NOT_APPLIED, Atomic, Idempotent, Result, Simple, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime

RETRY_TIMEOUT_S: Final = 30.0
RETRY_INTERVAL_S: Final = 0.05
MAX_RETRY_INTERVAL_S: Final = 0.4
"""Maximum delay between retries. The delay starts at ``RETRY_INTERVAL_S`` and doubles each time."""
MAX_IDLE_SESSIONS: Final = 1024


class ExactlyOnce:
    """A node's pool of sessions. ``attempt`` submits an operation with the default timeout."""

    def __init__(
        self,
        runtime: Runtime,
        now_us: Callable[[], int],
        attempt: Callable[[Idempotent, FinishCallback], None],
    ) -> None:
        self._runtime = runtime
        self._now_us = now_us
        self._attempt = attempt
        self._idle: list[tuple[bytes, int]] = []
        """Free sessions, as (session ID, last sequence number)."""

    def wrap(self, op: Simple | Atomic) -> Idempotent:
        """Return ``op`` with an idempotency session that no other write is using."""
        session, seq = (
            self._idle.pop()
            if self._idle
            else (NODE_PREFIX + self._runtime.random.randbytes(16), 0)
        )
        return Idempotent(session, max(self._now_us(), seq + 1), op)

    def release(self, op: Idempotent) -> None:
        """Make the session of ``op`` available for reuse. ``op`` must no longer be in flight."""
        if len(self._idle) < MAX_IDLE_SESSIONS:
            self._idle.append((op.session, op.seq))

    def write(
        self, op: Simple | Atomic, is_needed: Callable[[], bool], finish: FinishCallback
    ) -> FinishCallback:
        """Apply ``op`` at most once, retrying while its outcome is unknown.

        Args:
            is_needed: Checked before each attempt; returns whether the client still needs the
                result.

        Returns:
            The callback to pass to ``Service.note_disconnect`` if the client disconnects.
        """
        wrapped = self.wrap(op)

        def on_end(results: Sequence[Result]) -> None:
            if results[0].status is not Status.UNKNOWN:
                self.release(wrapped)
            finish(results)

        def on_rejected(rejection: Sequence[Result]) -> None:
            # Not every rejection is stored in the session, so a delayed attempt could still commit.
            self.resolve(
                wrapped, op.key or b"", is_needed, lambda found: on_end(found or rejection)
            )

        write = _Write(self, wrapped, is_needed, on_end, on_rejected, maybe_applied=False)
        write.attempt()
        return write.on_result

    def resolve(
        self, op: Idempotent, key: bytes, is_needed: Callable[[], bool], finish: FinishCallback
    ) -> None:
        """Determine whether another node has applied ``op``, and prevent it from doing so later.

        An empty write takes the sequence number of ``op``. That write is rejected if ``op`` has
        already used the number, and a retry of ``op`` then returns the stored result.

        Args:
            key: Any key in the group of ``op``.
            is_needed: Checked before each attempt; returns whether the client still needs the
                result.
            finish: Receives the result of ``op``, no result if ``op`` was not applied, or
                ``UNKNOWN`` if the group remains unavailable.
        """

        def on_fenced(results: Sequence[Result]) -> None:
            status = results[0].status
            if status is Status.SESSION_MISMATCH:
                mark("result of a blocking command recovered from its idempotency session")
                _Write(self, op, is_needed, finish, maybe_applied=True).attempt()
            elif status in (Status.OK, Status.PRECONDITION_FAILED):
                finish(())
            else:
                finish((Result(Status.UNKNOWN),))

        fence = Idempotent(op.session, op.seq, Atomic((), watched=((key, 0),)))
        _Write(self, fence, is_needed, on_fenced, maybe_applied=True).attempt()


class _Write:
    def __init__(
        self,
        owner: ExactlyOnce,
        idempotent_op: Idempotent,
        is_needed: Callable[[], bool],
        finish: FinishCallback,
        on_rejected: FinishCallback | None = None,
        *,
        maybe_applied: bool,
    ) -> None:
        self._owner, self._op = owner, idempotent_op
        self._deadline = owner._runtime.now() + RETRY_TIMEOUT_S
        self._interval_s = RETRY_INTERVAL_S
        self._is_needed, self._finish = is_needed, finish
        self._on_rejected = on_rejected or finish
        """Called instead of ``finish`` for a rejection that follows an unknown outcome."""
        self._maybe_applied = maybe_applied
        """Whether an earlier attempt may have been applied."""

    def attempt(self) -> None:
        """Submit the write, or fail it if the client is gone or the retry timeout has passed."""
        owner = self._owner
        if self._is_needed() and owner._runtime.now() < self._deadline:
            owner._attempt(self._op, self.on_result)
        else:
            self._finish((Result(Status.UNKNOWN if self._maybe_applied else Status.UNAVAILABLE),))

    def on_result(self, results: Sequence[Result]) -> None:
        """Deliver the result of an attempt, or schedule a retry if the outcome is unknown."""
        owner, status = self._owner, results[0].status
        if status is Status.RESULT_DISCARDED:
            self._finish((Result(Status.UNKNOWN),))
        elif status is Status.DATE_REJECTED and not self._maybe_applied:
            self._finish((Result(Status.UNAVAILABLE),))
        elif status is Status.UNKNOWN or (self._maybe_applied and status in NOT_APPLIED):
            mark("blocking pop retried after unknown outcome")
            self._maybe_applied = True
            owner._runtime.call_later(self._interval_s, self.attempt)
            self._interval_s = min(2 * self._interval_s, MAX_RETRY_INTERVAL_S)
        elif self._maybe_applied and status > Status.CREATED:
            self._on_rejected(results)
        else:
            self._finish(results)
