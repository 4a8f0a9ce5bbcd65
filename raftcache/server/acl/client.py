"""The attributes of a client connection that are needed for authentication and auditing."""

import asyncio
from typing import Protocol


class ClientInfo(Protocol):
    """A client connection of any protocol."""

    @property
    def transport(self) -> asyncio.Transport | None:
        """The transport, or ``None`` after the client has disconnected."""
        ...

    @property
    def host(self) -> str:
        """The client's host, without the port."""
        ...

    @property
    def address(self) -> str: ...

    @property
    def local_address(self) -> str: ...

    @property
    def front_end(self) -> str: ...
