"""TCP relays on loopback, whose targets change on command.

They run in a process of their own, since the process of a test may stop in a debugger, fork, or
freeze its clock. Each line of standard input is a JSON object ``{"port": target, ...}``, and is
answered by an empty line once it holds. New connections to ``port`` go to the port ``target``.
While that is ``null`` nothing passes, not even the end of a connection, as across a cut cable.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Mapping
from typing import Final

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 256 * 1024


class Relays:
    """The process. It ends with this one, or by ``close``."""

    def __init__(self) -> None:
        # Imported here because the child runs this file in isolated mode, without the package.
        from raftcache.runtime.process import child_environment

        command = [sys.executable, "-I", __file__]
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=child_environment(),
            process_group=0,
        )

    def route(self, targets: Mapping[int, int | None]) -> None:
        """Set the targets of these ports. ``OSError``: one is taken."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps(targets).encode() + b"\n")
        self._process.stdin.flush()
        if not self._process.stdout.readline():
            raise OSError("the relays between the nodes have ended")

    def close(self) -> None:
        """End the process, and all connections through it."""
        self._process.kill()
        self._process.communicate()


class _Relay:
    """One port."""

    def __init__(self) -> None:
        self._target = 0
        self._open = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        """The event loop would forget those that wait for a paused node."""

    def route(self, target: int | None) -> None:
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
            far_reader, far_writer = await asyncio.open_connection(HOST, self._target)
        except OSError:
            writer.close()
            return
        await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))
        writer.close()
        far_writer.close()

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
