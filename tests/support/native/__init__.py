"""Helpers that compare the C extension with the Python rules and with small models."""
