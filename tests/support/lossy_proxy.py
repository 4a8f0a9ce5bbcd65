"""A TCP proxy that loses responses, after the node has processed their requests."""

import contextlib
import select
import socket
import socketserver
import ssl
import threading
from urllib.parse import urlsplit

from raftcache.tools.http_client import ssl_context


class LossyProxy(socketserver.ThreadingTCPServer):
    """A proxy for the node at the base URL ``target``, and a context manager.

    It terminates TLS, with the files that the environment specifies.

    Attributes:
        url: The proxy's base URL.
        lost: The number of responses that were lost.
        received: Everything that the clients have sent.
    """

    daemon_threads = True

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.lost = 0
        self.received = b""
        self._target = ("127.0.0.1", urlsplit(target).port)
        self._tls = ssl_context() if target.startswith("https:") else None
        self._marker = b""
        self._remaining = 0
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def lose(self, marker: bytes, count: int = 1) -> None:
        """Disconnect instead of responding to the next ``count`` requests that have ``marker``."""
        self._marker = marker
        self._remaining = count

    def _connect(self) -> socket.socket:
        node = socket.create_connection(self._target)
        return self._tls.wrap_socket(node, server_hostname="127.0.0.1") if self._tls else node

    def finish_request(self, request: socket.socket, _: object) -> None:  # type: ignore[override]
        with contextlib.suppress(OSError), self._connect() as node:
            is_marked = False
            while True:
                source = select.select([request, node], [], [])[0][0]
                source.setblocking(False)
                try:
                    data = source.recv(65_536)
                except ssl.SSLWantReadError:  # a session ticket
                    continue
                finally:
                    source.setblocking(True)
                if not data:
                    return
                if source is request:
                    self.received += data
                    is_marked = self._remaining > 0 and self._marker in data
                    node.sendall(data)
                elif is_marked:
                    self._remaining -= 1
                    self.lost += 1
                    return
                else:
                    request.sendall(data)

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()
