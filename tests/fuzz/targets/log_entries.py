"""Log entries: any bytes mean the same to the parts in C as to Python, and leave the same state."""

from __future__ import annotations

from tests.support.native.log_entries import assert_applied_identically

run = assert_applied_identically
