"""Fixtures that discard or capture log events."""

from collections.abc import Iterator
from typing import Any

import pytest
import structlog


def _drop(_logger: object, _method: str, _event: object) -> str:
    raise structlog.DropEvent


@pytest.fixture(autouse=True)
def discard_logs() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(processors=[_drop], cache_logger_on_first_use=False)
    yield
    structlog.configure(**before)


@pytest.fixture
def logs() -> list[dict[str, Any]]:
    """Capture log events instead of discarding them."""
    captured: list[dict[str, Any]] = []

    def capture(_logger: object, _method: str, event: Any) -> str:
        captured.append(dict(event))
        raise structlog.DropEvent

    structlog.configure(processors=[capture], cache_logger_on_first_use=False)
    return captured


def reasons(logs: list[dict[str, Any]]) -> str:
    return "\n".join(str(entry.get("reason", "")) for entry in logs)
