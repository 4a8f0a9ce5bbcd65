"""Fixtures: an in-process node with a RESP port on loopback, and a real Redis if installed."""

import asyncio
import socket
import subprocess
from collections.abc import Callable, Iterator

import pytest
import uvloop

from tests.support.programs import program
from tests.support.resp.server import free_port, served

__all__ = ["served"]


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Select the event loops: asyncio's, plus uvloop for the end-of-input tests."""
    factories = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return (
        factories if item.path.name == "test_end_of_input.py" else {"asyncio": factories["asyncio"]}
    )


@pytest.fixture(scope="module")
def redis_port() -> Iterator[int]:
    """Start a real Redis server for comparison and yield its port.

    Each test module gets a fresh server, because the order of modules depends on the workers.
    """
    server = program("redis-server", "redis-server")
    port = free_port()
    arguments = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
    process = subprocess.Popen([server, *arguments], stdout=subprocess.DEVNULL)
    try:
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            assert process.poll() is None, "redis-server exited during startup"
        yield port
    finally:
        process.kill()
        process.wait()
