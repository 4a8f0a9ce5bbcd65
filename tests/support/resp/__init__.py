"""Helpers for tests of the Redis protocol."""
