"""Proxy that captures a Redis server's error replies, even those that a library hides."""

import contextlib
import socket
import socketserver
import threading

import hiredis


class ErrorRecordingProxy:
    """TCP proxy on an ephemeral port that records the errors in the server's replies."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.server = host, int(port)
        self.seen: list[str] = []
        self._listener = _Listener(("127.0.0.1", 0), _ProxyHandler)
        self._listener.errors = self
        self.port: int = self._listener.server_address[1]

    def __enter__(self) -> ErrorRecordingProxy:
        threading.Thread(target=self._listener.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self._listener.shutdown()
        self._listener.server_close()

    def record_errors(self, reply: object) -> None:
        """Record the errors in a reply, including those nested in arrays."""
        if isinstance(reply, hiredis.ReplyError):
            self.seen.append(str(reply))
        elif isinstance(reply, list):
            for each in reply:
                self.record_errors(each)


class _Listener(socketserver.ThreadingTCPServer):
    daemon_threads = True
    errors: ErrorRecordingProxy


class _ProxyHandler(socketserver.BaseRequestHandler):
    server: _Listener

    def handle(self) -> None:
        errors = self.server.errors
        replies = hiredis.Reader()
        with contextlib.suppress(OSError), socket.create_connection(errors.server) as node:
            threading.Thread(target=_copy, args=(self.request, node), daemon=True).start()
            while data := node.recv(65536):
                self.request.sendall(data)
                replies.feed(data)
                while (reply := replies.gets()) is not False:
                    errors.record_errors(reply)


def _copy(client: socket.socket, node: socket.socket) -> None:
    """Forward the client's data to the node until the client disconnects."""
    with contextlib.suppress(OSError):
        while data := client.recv(65536):
            node.sendall(data)
        node.shutdown(socket.SHUT_WR)
