"""Errors and exit statuses shared by all administration tools."""

from typing import Final

EXIT_FAILURE: Final = 1
"""Exit status for a failed operation, a missing key, or a precondition that was not met."""
EXIT_USAGE: Final = 2
EXIT_UNAVAILABLE: Final = 3
"""Exit status if no node accepted the request, so nothing was applied."""
EXIT_UNKNOWN: Final = 4
"""Exit status for a write that may or may not have been applied."""


class UsageError(Exception):
    """An argument, environment variable or configuration file is invalid."""


class CommandError(Exception):
    """A failure whose message the command line prints, before it exits with the status ``code``."""

    code = EXIT_FAILURE

    def __init__(self, reason: str, code: int = 0) -> None:
        super().__init__(reason)
        self.code = code or self.code


class BackupError(CommandError):
    """A backup or restore has failed."""
