"""Helpers that compare the C extension with the pure-Python implementation."""
