"""A TCP proxy that loses responses, after the node has processed their requests."""

from __future__ import annotations

import contextlib
import select
import socket
import socketserver
import threading
from urllib.parse import urlsplit


class LossyProxy(socketserver.ThreadingTCPServer):
    """A proxy for the node at the base URL ``target``, and a context manager.

    Attributes:
        url: The proxy's base URL.
        lost: The number of responses that were lost.
    """

    daemon_threads = True

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url, self.lost = f"http://127.0.0.1:{self.server_address[1]}", 0
        self._target = ("127.0.0.1", urlsplit(target).port)
        self._marker, self._remaining = b"", 0
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def lose(self, marker: bytes, count: int = 1) -> None:
        """Disconnect instead of responding to the next ``count`` requests that have ``marker``."""
        self._marker, self._remaining = marker, count

    def finish_request(self, request: socket.socket, _: object) -> None:  # type: ignore[override]
        with contextlib.suppress(OSError), socket.create_connection(self._target) as node:
            is_marked = False
            while True:
                source = select.select([request, node], [], [])[0][0]
                if not (data := source.recv(65_536)):
                    return
                if source is request:
                    is_marked = self._remaining > 0 and self._marker in data
                    node.sendall(data)
                elif is_marked:
                    self._remaining, self.lost = self._remaining - 1, self.lost + 1
                    return
                else:
                    request.sendall(data)

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()
