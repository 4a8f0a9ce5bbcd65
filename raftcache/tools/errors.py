"""Errors that all administration tools share."""


class UsageError(Exception):
    """An argument, environment variable or configuration file is invalid."""
