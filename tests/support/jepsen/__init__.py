"""Helpers for tests of ``jepsen_like``."""
