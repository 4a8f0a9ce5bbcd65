"""Tests that each event produces one log line, from structlog or from a library."""

import json
import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import structlog

from raftcache.runtime import logs as log


@pytest.fixture
def stderr(capsys: pytest.CaptureFixture[str]) -> Iterator[Callable[[], str]]:
    """Return a function that reads the captured standard error, and reset logging afterward."""
    root = logging.getLogger()
    before = root.handlers[:], root.level
    yield lambda: capsys.readouterr().err
    structlog.reset_defaults()
    root.handlers[:], root.level = before


def lines(stderr: Callable[[], str]) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stderr().splitlines()]


def test_logs_default_to_json_with_node_level_and_time(
    stderr: Callable[[], str],
) -> None:
    log.configure("n1")
    structlog.get_logger().warning("disk is slow", seconds=1.5)
    (line,) = lines(stderr)
    assert line.pop("timestamp").endswith("Z")
    assert line == {"event": "disk is slow", "level": "warning", "node": "n1", "seconds": 1.5}


def test_console_log_escapes_control_characters(stderr: Callable[[], str]) -> None:
    log.configure("n1", form="console")
    structlog.get_logger().error("failed", user="\x1bc", exc_info=ValueError("\x1bc"))
    logging.getLogger("some.library").error("\x1bc")
    assert stderr().count(r"\x1bc") == 3


def test_library_logs_use_the_same_format(stderr: Callable[[], str]) -> None:
    log.configure("n1")
    logging.getLogger("some.library").error("no %s", "luck")
    (line,) = lines(stderr)
    assert (line["event"], line["level"], line["node"]) == ("no luck", "error", "n1")
    assert line["logger"] == "some.library"


def test_traceback_stays_on_one_line(stderr: Callable[[], str]) -> None:
    log.configure("n1")
    try:
        raise ValueError("broken")
    except ValueError:
        structlog.get_logger().exception("failed")
        logging.getLogger("library").exception("failed too")
    for line in lines(stderr):
        assert "ValueError: broken" in line["exception"]


def test_events_below_log_level_are_dropped(stderr: Callable[[], str]) -> None:
    log.configure("n1", "warning")
    structlog.get_logger().info("quiet")
    logging.getLogger("library").info("quiet")
    assert lines(stderr) == []


def test_console_format_is_not_json(stderr: Callable[[], str]) -> None:
    log.configure("n1", form="console")
    structlog.get_logger().info("serving", http="127.0.0.1:8001")
    output = stderr()
    assert "serving" in output
    assert not output.startswith("{")


def test_log_flood_is_rate_limited_per_event(
    stderr: Callable[[], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each source logs 2,000 lines at once, then 10 per second for 1 minute."""
    now = 0.0
    monkeypatch.setattr(log.time, "monotonic", lambda: now)
    log.configure("n1")
    sources = [
        lambda number: structlog.get_logger().info("script log message", text=f"{number}"),
        lambda number: logging.getLogger("library").error("fault %d", number),
    ]
    for emit in sources:
        for number in range(2000):
            emit(number)
        for number in range(600):
            now += 0.1
            emit(number)
        output = lines(stderr)
        assert log.BURST + 59 <= len(output) <= log.BURST + 61
        structlog.get_logger().info("another")
        assert [line["event"] for line in lines(stderr)] == ["another"]
        now += 10.0
        emit(0)
        output += lines(stderr)
        assert len(output) + sum(line.get("suppressed", 0) for line in output) == 2601
