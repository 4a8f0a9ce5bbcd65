"""The lifetime of a request: its deadline, its caller and its cancellation.

A connection creates one ``RequestContext`` per request or batch of pipelined commands
(``ClientConnection.begin_request``), and submits its operations with it. Both sides update it in
place, so neither has to search for the other. The C fast path creates one per batch of all its
clients (see ``batches.SharedRequest``).

A request can end early in three ways:

- **Timeout.** The router fails its operations at the deadline (``Router.on_timer``).
- **Disconnect.** The connection marks it as *abandoned* (``ClientConnection.on_client_eof``). Its
  operations are then dropped instead of being retried at a new leader or sequencer, because the
  client may have retried elsewhere (``Batch.abandoned_flags``). An attempt in progress runs to its
  end. So does a write with several steps, which continues with a ``shielded`` context.

  A half-close counts as a disconnect, because a node cannot distinguish it from a close. If the
  connection is reset, the front end may also stop between two submissions. In particular, aiohttp
  cancels the handler (``SingleRequestHandler.abort``).
- **Revocation.** Its caller loses its authorization (see ``routing.revocation``). A Redis client
  that has timed out is treated in the same way (see ``compat.redis.server.slow_requests``).
"""

import math
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

from raftcache.cache.ops import POOL_FULL, Result, Status

DEADLINE_TOLERANCE_S: Final = 0.005
"""Maximum difference between the deadlines in a batch. The first request's applies to all."""
EXPIRY_MARGIN_S: Final = 0.1
"""A waiting write fails this early, so that it is reported as not applied instead of unknown."""
TIMEOUTS: Final = (Status.UNAVAILABLE, Status.UNKNOWN)
"""The statuses with which an operation can time out."""


def expiry_margin_s(timeout_s: float) -> float:
    """Return ``EXPIRY_MARGIN_S``, or less for a short timeout."""
    return min(EXPIRY_MARGIN_S, timeout_s / 4)


def is_near_deadline(remaining_s: float, timeout_s: float) -> bool:
    """Return whether a failure with ``remaining_s`` left counts as a timeout."""
    return remaining_s <= DEADLINE_TOLERANCE_S + expiry_margin_s(timeout_s)


class Caller(Protocol):
    """The client on whose behalf an operation is submitted."""

    disconnected: bool
    revoked: bool
    """Whether its requests in progress have lost their authorization."""

    @property
    def shielded(self) -> bool:
        """Whether its operations on the fast path continue after a disconnect."""
        ...


class RequestContext(msgspec.Struct, eq=False):
    """The state that all steps of one request share. It must not reference a batch."""

    deadline: float
    """In seconds on the monotonic clock."""
    extensible: bool = False
    """Whether slow work extends the deadline. False for a client's own timeout and for votes."""
    timeout_s: float = math.inf
    """The timeout from which a front end has computed the deadline."""
    caller: Caller | None = None
    """None for the node's own requests, which no revocation cancels."""
    abandoned: bool = False
    """Whether the client has disconnected during the request."""
    pipeline_full: bool = False
    """Whether an operation has ended as ``PIPELINE_FULL``, and so may need to be resubmitted."""
    traceparent: str = ""
    """The request's span on this node (W3C Trace Context), if it is sampled."""
    waited_for_pool: bool = False
    """Whether a wait for the pool has used up a part of the timeout."""
    resubmits: bool = False
    """Whether the front end resubmits ``PIPELINE_FULL`` operations, instead of failing them."""

    @property
    def expired_result(self) -> Result:
        """The result of an operation whose deadline has passed before it was submitted."""
        return POOL_FULL if self.waited_for_pool else Result(Status.UNAVAILABLE)

    def extend(self, deadline: float) -> None:
        """Move an extensible deadline to ``deadline``, if that is later."""
        if self.extensible and deadline > self.deadline:
            self.deadline = deadline

    def restart(self, now: float) -> None:
        """Set an extensible deadline to one timeout from ``now``, for the next step."""
        if self.extensible:
            self.deadline = now + self.timeout_s

    def shielded(self) -> RequestContext:
        """Return a copy that a disconnect does not cancel. A revocation still does.

        The deadlines of the two contexts move independently.
        """
        return RequestContext(
            self.deadline,
            self.extensible,
            self.timeout_s,
            self.caller,
            traceparent=self.traceparent,
        )

    def reached_deadline(self, now: float, results: Sequence[Result]) -> bool:
        """Return whether a request that ends with ``results`` has used up its timeout."""
        remaining_s = self.deadline - now
        if remaining_s > DEADLINE_TOLERANCE_S + EXPIRY_MARGIN_S:
            return False
        if remaining_s <= DEADLINE_TOLERANCE_S:
            return True
        if not is_near_deadline(remaining_s, self.timeout_s):
            return False
        return any(result.status in TIMEOUTS for result in results)
