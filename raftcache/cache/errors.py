"""Errors raised by command implementations."""

from typing import Final

NO_MEMORY: Final = "OOM"
NO_CLIENT_SLOT: Final = "MAXCLIENTS"
"""Values of ``RedisError.kind``."""


class RedisError(Exception):
    """An error reply to a command. The message starts with a code, such as ``ERR``."""

    def __init__(self, text: str, kind: str = "") -> None:
        super().__init__(text)
        self.kind = kind or text.partition(" ")[0]
        """The code or, where Redis's code does not reveal the cause, a more specific one."""


class ArityError(RedisError):
    """A command or subcommand has the wrong number of arguments."""

    def __init__(self, name: str) -> None:
        super().__init__(f"ERR wrong number of arguments for '{name}' command")


class LimitError(RedisError):
    """A command exceeds a limit that Redis does not have.

    Unlike other errors, this one depends on the volume of data, so applications do not expect it.
    It aborts the enclosing transaction or script, and nothing is applied.
    """


class TooLargeError(LimitError):
    """The result of a write exceeds the memory budget of its group (``Status.TOO_LARGE``)."""


class KeyLockedError(Exception):
    """A key is locked or not yet available, so the operation must be evaluated again later."""

    def __init__(self, key: bytes | str) -> None:
        super().__init__(key)
        self.key = key
        """The locked key, or the name of the locked idempotency session."""


class TrialExpiredError(KeyLockedError):
    """An operation is too slow for a trial, or yields (see ``allowance``). ``key`` is empty."""


class CrossGroupError(Exception):
    """A command or script running in one group accessed a key of another group."""

    def __init__(self, key: bytes) -> None:
        super().__init__(key)
        self.key = key
