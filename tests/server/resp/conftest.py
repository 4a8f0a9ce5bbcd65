"""A whole node in this process, its Redis port on loopback, and where there is one a real Redis."""

from __future__ import annotations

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
    """Nodes run on uvloop where there is one, else on asyncio's own loop."""
    both = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return both if item.path.name == "test_end_of_input.py" else {"asyncio": both["asyncio"]}


@pytest.fixture(scope="module")
def redis_port() -> Iterator[int]:
    """A real Redis server to compare with, new for each file: which one comes before
    another depends on the workers."""
    server = program("redis-server", "redis-server")
    port = free_port()
    arguments = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
    process = subprocess.Popen([server, *arguments], stdout=subprocess.DEVNULL)
    try:
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            assert process.poll() is None, "redis-server ended"
        yield port
    finally:
        process.kill()
        process.wait()
