"""The rules in which cluster version 9 and earlier ones differ from the current version."""

from typing import Final

ENTRY_BYTES: Final = 108
"""Replaces ``store.ENTRY_BYTES``."""
