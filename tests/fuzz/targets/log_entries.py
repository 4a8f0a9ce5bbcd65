"""Fuzz target: applying any bytes as a log entry has the same effect in C and in Python."""

from tests.support.native.log_entries import assert_applied_identically

run = assert_applied_identically
