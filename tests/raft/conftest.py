"""Discard log events in the Raft tests."""

from tests.support.logs import quiet

__all__ = ["quiet"]
