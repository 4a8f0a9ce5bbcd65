"""Errors raised by backup and restore."""

from __future__ import annotations

from raftcache.cli import client


class BackupError(Exception):
    """A backup or restore operation failed. ``code`` is the exit status of the command."""

    def __init__(self, reason: str, code: int = client.EXIT_NO) -> None:
        super().__init__(reason)
        self.code = code
