"""The error for a declaration that the reference cannot describe."""

from __future__ import annotations

from typing import TypeVar

_T = TypeVar("_T")


class UndocumentedError(Exception):
    """A section or description is missing. The message names the declaration and the remedy."""


def require(value: _T | None, problem: str, remedy: str) -> _T:
    """Return ``value``, or raise ``UndocumentedError`` if it is empty or false."""
    if not value:
        raise UndocumentedError(f"{problem}. {remedy}.")
    return value
