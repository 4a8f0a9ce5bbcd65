"""RESP clients for simulated nodes, in virtual time."""

import asyncio
from typing import Any

from jepsen_like.simulation.cluster import RESP_PORT
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

OK = b"+OK\r\n"
NO_KEY = b"-NOPERM No permissions to access a key\r\n"
WRONGPASS = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"


def split_args(line: str) -> list[str]:
    """Split a command line. In an argument that starts with a quote, ``_`` stands for a space."""
    return [x[1:].replace("_", " ") if x.startswith("'") else x for x in line.split(" ")]


class Client(Transport):
    """A connection to ``node``, authenticated as ``user`` if one is given."""

    def __init__(
        self,
        stage: Stage,
        node: str = "n1",
        user: str = "",
        host: str = "10.0.0.1",
        port: int = RESP_PORT,
    ):
        super().__init__()
        self._stage = stage
        self._host = host
        self.port = port
        self._process = stage.node(node).process
        self.connection: Any = None
        self._process.call_soon(self.connect, stage.cluster.network.listeners(node)[port])
        stage.until(lambda: self.connection is not None)
        if user:
            assert self.call(f"AUTH {user} secret") == OK

    def connect(self, listener: Any) -> None:
        self.connection = listener.factory()
        self.connection.connection_made(self)

    def get_extra_info(self, name: str) -> Any:
        return (self._host, 50_000) if name == "peername" else None

    def send(self, *lines: str) -> None:
        """Send ``lines`` as one pipeline."""
        data = b"".join(command(*split_args(line)) for line in lines)
        self._process.call_soon(self.connection.data_received, data)

    def reply(self) -> bytes:
        """Return the next reply, or empty bytes if the connection closes first."""
        self._stage.until(lambda: self.closed or end_of_reply(self.data) is not None, 60.0)
        end = end_of_reply(self.data) or 0
        reply = self.data[:end]
        self.data = self.data[end:]
        return reply

    def call(self, line: str) -> bytes:
        self.send(line)
        return self.reply()

    def pipeline(self, *lines: str) -> list[bytes]:
        self.send(*lines)
        return [self.reply() for _ in lines]

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = write_eof = close


def set_user(stage: Stage, name: str, rules: str, via: str = "n1") -> None:
    """Create or reset a user with the password ``secret``."""
    digest = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b"
    assert Client(stage, via).call(f"ACL SETUSER {name} reset on #{digest} {rules}") == OK
