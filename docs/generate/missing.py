"""The error for a declaration that the reference cannot describe."""


class UndocumentedError(Exception):
    """A section or description is missing. The message names the declaration and the remedy."""


def require[T](value: T | None, problem: str, remedy: str) -> T:
    """Return ``value``, or raise ``UndocumentedError`` if it is empty or false."""
    if not value:
        raise UndocumentedError(f"{problem}. {remedy}.")
    return value
