"""The exceptions of the client, which distinguish *not applied* from *outcome unknown*."""

from collections.abc import Callable, Mapping
from typing import Any
lazy import logging


class Error(Exception):
    """Base class of the client's exceptions.

    Attributes:
        problem: The last part of the problem type that a node returned, such as
            `value-too-large`. Empty if the error did not come from a node.
    """

    problem: str = ""


class NotApplied(Error):
    """The operation was not applied, and never will be."""


class Unavailable(NotApplied):
    """No node could serve the request in time, or there is an outage. It is safe to retry."""


class Unreachable(Unavailable):
    """The client could not connect to any node."""


class Conflict(NotApplied):
    """The key did not satisfy the condition of a write (HTTP 412).

    `update` and `transaction` raise it if they still conflict after the client's `timeout`.

    Attributes:
        version: The key's current version, or 0 if the key does not exist.
    """

    version: int = 0


class OutOfBounds(NotApplied):
    """An increment would take a counter below its `min` or above its `max` (HTTP 409).

    Attributes:
        value: The counter's value, or 0 if the key does not exist. In a transaction, it includes
            that transaction's earlier writes, although none was applied.
        ttl: The counter's remaining TTL in seconds, or None if it has none.
    """

    value: int = 0
    ttl: float | None = None


class Forbidden(NotApplied):
    """Authentication (HTTP 401) or TLS negotiation failed, or a permission is missing (403)."""


class OutOfMemory(NotApplied):
    """The key's group is full, and none of its keys can be evicted (HTTP 507)."""


class WrongType(NotApplied):
    """The key holds a collection, or the value of a counter is not a 64-bit integer."""


class TooLarge(NotApplied):
    """A key, a value or a transaction exceeds a limit of the cluster (HTTP 413, 414 or 431)."""


class InvalidRequest(NotApplied, ValueError):
    """An argument is invalid, or an increment would overflow."""


class OutcomeUnknown(Error):
    """The write may have been applied, or may still be applied later.

    Attributes:
        retryable: Whether `retry` can be called. False for operations without an idempotency key.
    """

    _retry: Callable[[], Any] | None = None

    @property
    def retryable(self) -> bool:
        return self._retry is not None

    def retry(self) -> Any:
        """Send the write again with the same idempotency key, and return the operation's result.

        The write is applied at most once, however late the call is. Its result is available for
        up to 10 minutes. The timeout starts again. With an `AsyncClient`, await the result.

        Raises:
            OutcomeUnknown: The outcome is still unknown, or the error is not `retryable`.
        """
        if self._retry is None:
            raise self
        return self._retry()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args, {"problem": self.problem}


def make_retryable(error: OutcomeUnknown, retry: Callable[[], Any]) -> None:
    error._retry = retry  # noqa: SLF001 - hidden from applications, not from this module


class PartiallyApplied(Error):
    """An operation on several keys was applied to only some of them.

    Attributes:
        errors: The error for each key to which the operation was not applied.
    """

    errors: Mapping[Any, NotApplied] = {}


class CommandFailed(Error):
    """A Redis command returned an error. As in Redis, a script keeps the writes made until then."""


class LockTimeout(Error):
    """Another client held the lock until the timeout."""


class LockLost(Error):
    """The lock expired or was removed, so another client may have acquired it."""


_BY_PROBLEM: Mapping[str, type[Error]] = {
    "wrong-type": WrongType,
    "not-an-integer": WrongType,
    "command-failed": CommandFailed,
    "out-of-bounds": OutOfBounds,
    "idempotency-time-superseded": OutcomeUnknown,
    "date-superseded": OutcomeUnknown,
}
_BY_STATUS: Mapping[int, type[Error]] = {
    401: Forbidden,
    403: Forbidden,
    407: Forbidden,
    412: Conflict,
    413: TooLarge,
    414: TooLarge,
    431: TooLarge,
    503: Unavailable,
    507: OutOfMemory,
}


def log_warning(message: str, *arguments: object, exc_info: Exception | None = None) -> None:
    logging.getLogger("raftcache.client").warning(message, *arguments, exc_info=exc_info)


def error_for(status: int, problem: str, message: str, fields: Mapping[str, Any] = {}) -> Error:
    """Return the exception for an HTTP status code and the last part of a problem type.

    ``fields`` is the problem document, or the result of an operation in a batch.
    """
    version = fields.get("version", 0)
    if problem == "precondition-failed":  # the node's message explains HTTP headers
        state = f"exists and has version {version}" if version else "does not exist"
        message = f"The condition is not met: the key {state}. Nothing was applied."
    elif problem == "unauthorized":  # the rest of the node's message explains HTTP headers
        message = message.partition(" Use Basic")[0] + " Check the client's user and password."
    elif problem == "wrong-type":
        message = message.replace("POST /v1/commands", "Redis commands")
    default = OutcomeUnknown if status >= 500 else InvalidRequest
    error = (_BY_PROBLEM.get(problem) or _BY_STATUS.get(status, default))(message)
    error.problem = problem
    if isinstance(error, Conflict):
        error.version = version
    elif isinstance(error, OutOfBounds):
        error.value = fields.get("counter", fields.get("value", 0))
        error.ttl = fields["ttl_ms"] / 1000 if "ttl_ms" in fields else None
    return error
