"""A scriptable TCP server for testing the requests and response handling of clients."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager


@asynccontextmanager
async def stub_server(respond: Callable[[bytes], bytes]) -> AsyncIterator[tuple[str, int]]:
    """Run a server that replies to each received chunk with ``respond(chunk)``; yield its address.

    Clients are expected to send each request in a single chunk.
    """

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while chunk := await reader.read(65536):
            writer.write(respond(chunk))
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        host, port = server.sockets[0].getsockname()
        yield host, port
    finally:
        server.close()
