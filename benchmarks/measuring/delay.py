"""TCP relays that delay the traffic between nodes."""

import asyncio
import contextlib
import functools
import selectors
import threading

from raftcache.testing.ports import HOST


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    # With epoll, each delay would be rounded up to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


@functools.cache
def delayed(port: int, round_trip_ms: float) -> int:
    """Return a port that leads to ``port`` with the given delay, until this process exits."""
    if not round_trip_ms:
        return port
    later = functools.partial(_loop().call_later, round_trip_ms / 2000)

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(2**16):
                later(lambda data: writer.is_closing() or writer.write(data), data)
        later(writer.close)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            replies, requests = await asyncio.open_connection(HOST, port)
        except OSError:
            writer.close()
        else:
            await asyncio.gather(copy(reader, requests), copy(replies, writer))

    server = asyncio.run_coroutine_threadsafe(asyncio.start_server(relay, HOST, 0), _loop())
    return server.result().sockets[0].getsockname()[1]
