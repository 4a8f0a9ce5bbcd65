"""PySyncObj's transport interface, implemented without any I/O."""

from typing import Any

from pysyncobj.transport import Transport

Message = dict[str, Any]
"""A Raft message in PySyncObj's in-memory format. It is never sent in this form."""


class Outbox(Transport):  # type: ignore[misc]
    """Transport that collects PySyncObj's messages, so that the caller decides when to send them.

    The outbox also replaces PySyncObj's poller, which saves one system call per tick.
    """

    ready = True

    def __init__(self) -> None:
        super().__init__(None, None, None)
        self.messages: list[tuple[str, Message]] = []
        """Messages with their recipients. The caller removes them after each call to PySyncObj."""
        self.connected: set[str] = set()
        """The nodes that PySyncObj regards as connected, and for which it builds AppendEntries."""

    def send(self, node: str, message: Message) -> None:
        """Queue ``message`` and disconnect all nodes, so that PySyncObj builds no more."""
        self.messages.append((node, message))
        self.connected.clear()

    def poll(self, timeout: float) -> None:
        """Return immediately, because there are no sockets to poll."""
