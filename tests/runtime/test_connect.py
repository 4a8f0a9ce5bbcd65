"""Tests of ``AsyncioRuntime.connect`` with real sockets."""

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
def test_connect_to_unresponsive_host_times_out_quickly(
    run: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel alone would keep retrying for minutes, with exponential backoff."""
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
            start = time.monotonic()
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(2.0):
                    await AsyncioRuntime().connect(*silent.getsockname(), asyncio.Protocol)
            assert time.monotonic() - start < 1.0

    assert callable(run)
    run(connect())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_connect_sets_tcp_nodelay(run: object) -> None:
    async def connect() -> None:
        runtime = AsyncioRuntime()
        listener = await runtime.listen("127.0.0.1", 0, asyncio.Protocol)
        transport = await runtime.connect("localhost", listener.port, asyncio.Protocol)
        sock = transport.get_extra_info("socket")
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        transport.abort()
        listener.close()

    assert callable(run)
    run(connect())


async def test_slow_dns_failures_do_not_block_other_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens with the names of removed nodes that remain in the ``members`` setting."""
    lookup_fails = threading.Event()
    real = socket.getaddrinfo

    def look_up(host: str, *args: Any, **kwargs: Any) -> Any:
        if host != "gone":
            return real(host, *args, **kwargs)
        lookup_fails.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "no DNS response")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    runtime = AsyncioRuntime()
    listener = await runtime.listen("127.0.0.1", 0, asyncio.Protocol)
    slow = [asyncio.ensure_future(runtime.connect("gone", 1, asyncio.Protocol)) for _ in range(40)]
    try:
        await asyncio.sleep(0)
        async with asyncio.timeout(20):
            (await runtime.connect("localhost", listener.port, asyncio.Protocol)).close()
    finally:
        lookup_fails.set()
        errors = await asyncio.gather(*slow, return_exceptions=True)
        listener.close()
        runtime.close()
    assert {str(error) for error in errors} == {f"[Errno {socket.EAI_AGAIN}] no DNS response"}


async def test_connect_skips_unsupported_address_family(monkeypatch: pytest.MonkeyPatch) -> None:
    """A name may resolve to an IPv6 address on a host whose kernel lacks IPv6."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        found = [
            (family, socket.SOCK_STREAM, 0, "", server.getsockname())
            for family in (socket.AF_UNSPEC, socket.AF_INET)
        ]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
        transport = await AsyncioRuntime().connect("node", 1, asyncio.Protocol)
        assert transport.get_extra_info("peername") == server.getsockname()
        transport.close()
