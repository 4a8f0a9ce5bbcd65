"""Helpers for tests of the memcached protocol."""
