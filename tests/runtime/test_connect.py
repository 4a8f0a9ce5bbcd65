"""Connections of real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from typing import Any

import pytest
import uvloop

from raftcache.runtime import effects
from raftcache.runtime.effects import AsyncioRuntime


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_host_that_does_not_answer_is_soon_tried_anew(
    run: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The system itself goes on for minutes, with ever longer pauses."""
    monkeypatch.setattr(effects, "CONNECT_TIMEOUT_S", 0.2, raising=False)

    async def connect() -> None:
        with (
            socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
            contextlib.ExitStack() as full,
        ):
            for _ in range(3):
                waiting = full.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex(silent.getsockname())
            began = time.monotonic()
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(2.0):
                    await AsyncioRuntime().connect(*silent.getsockname(), asyncio.Protocol)
            assert time.monotonic() - began < 1.0

    assert callable(run)
    run(connect())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_short_messages_leave_at_once(run: object) -> None:
    async def connect() -> None:
        runtime = AsyncioRuntime()
        listener = await runtime.listen("127.0.0.1", 0, asyncio.Protocol)
        transport = await runtime.connect("localhost", listener.port, asyncio.Protocol)
        opened = transport.get_extra_info("socket")
        assert opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        transport.abort()
        listener.close()

    assert callable(run)
    run(connect())


async def test_names_that_take_long_to_fail_hold_up_no_other_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As those of removed nodes, which stay in the setting ``members``."""
    gives_up, real = threading.Event(), socket.getaddrinfo

    def look_up(host: str, *more: Any, **named: Any) -> Any:
        if host != "gone":
            return real(host, *more, **named)
        gives_up.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "no name server answers")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    runtime = AsyncioRuntime()
    listener = await runtime.listen("127.0.0.1", 0, asyncio.Protocol)
    slow = [asyncio.ensure_future(runtime.connect("gone", 1, asyncio.Protocol)) for _ in range(40)]
    try:
        await asyncio.sleep(0)
        async with asyncio.timeout(20):
            (await runtime.connect("localhost", listener.port, asyncio.Protocol)).close()
    finally:
        gives_up.set()
        ends = await asyncio.gather(*slow, return_exceptions=True)
        listener.close()
        runtime.close()
    assert {str(end) for end in ends} == {f"[Errno {socket.EAI_AGAIN}] no name server answers"}
