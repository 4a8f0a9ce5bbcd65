"""Errors raised by command implementations."""


class RedisError(Exception):
    """Ends a command with an error reply. The message starts with the code, such as ``ERR``."""
