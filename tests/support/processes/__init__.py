"""Helpers for tests with real server processes."""
