"""Loopback TCP relays whose targets can be changed at run time.

The relays run in a separate process, because a test process may stop in a debugger, fork, or freeze
its clock. Each line of standard input is a JSON object ``{"port": target, ...}``, which is
acknowledged with an empty line once it is in effect. New connections to ``port`` are forwarded to
the port ``target``. While ``target`` is ``null``, nothing is forwarded, not even a connection
close, which simulates an unplugged cable.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import Mapping
from typing import Final

# The child runs this file in isolated mode, without the package.
lazy from raftcache.runtime.process import child_environment

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 256 * 1024


class RelayProcess:
    """A handle to the relay process, which runs until ``close`` is called or this process exits."""

    def __init__(self) -> None:
        command = [sys.executable, "-I", __file__]
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=child_environment(),
            process_group=0,
        )

    def route(self, targets: Mapping[int, int | None]) -> None:
        """Set the target of each listening port in ``targets``. None blocks all traffic.

        Raises:
            OSError: The relay process has exited, for example because a port is in use.
        """
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps(targets).encode() + b"\n")
        self._process.stdin.flush()
        if not self._process.stdout.readline():
            raise OSError("the relay process exited unexpectedly")

    def close(self) -> None:
        """Kill the relay process, which closes all relayed connections."""
        self._process.kill()
        self._process.communicate()


class _Relay:
    """The relay for one listening port."""

    def __init__(self) -> None:
        self._target = 0
        self._open = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        """Strong references, so that tasks waiting for a paused node are not garbage collected."""

    def route(self, target: int | None) -> None:
        """Forward new connections to the port ``target``, or block all traffic if it is None."""
        if target is None:
            self._open.clear()
        else:
            self._target = target
            self._open.set()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._open.wait()
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection(HOST, self._target)
        except OSError:
            writer.close()
            return
        await asyncio.gather(
            self._copy(reader, upstream_writer), self._copy(upstream_reader, writer)
        )
        writer.close()
        upstream_writer.close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(CHUNK_BYTES):
                await self._open.wait()
                writer.write(data)
                await writer.drain()
            await self._open.wait()
            writer.write_eof()
        except OSError:
            await self._open.wait()
            writer.transport.abort()


async def _serve() -> None:
    relays: dict[str, _Relay] = {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        for port, target in json.loads(line).items():
            if port not in relays:
                relays[port] = _Relay()
                await asyncio.start_server(relays[port].accept, HOST, int(port), backlog=1024)
            relays[port].route(target)
        print(flush=True)


if __name__ == "__main__":
    asyncio.run(_serve())
