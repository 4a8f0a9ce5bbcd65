"""Errors that a Redis server returns to a program, whatever the program makes of them."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading

import hiredis


class Errors:
    """Passes clients on to a server, on a port of its own, and keeps the errors in its replies."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.server = host, int(port)
        self.seen: list[str] = []
        self._listener = _Listener(("127.0.0.1", 0), _Client)
        self._listener.errors = self
        self.port: int = self._listener.server_address[1]

    def __enter__(self) -> Errors:
        threading.Thread(target=self._listener.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self._listener.shutdown()
        self._listener.server_close()

    def note(self, reply: object) -> None:
        """Keep the errors of a reply, which may be within lists."""
        if isinstance(reply, hiredis.ReplyError):
            self.seen.append(str(reply))
        elif isinstance(reply, list):
            for each in reply:
                self.note(each)


class _Listener(socketserver.ThreadingTCPServer):
    daemon_threads = True
    errors: Errors


class _Client(socketserver.BaseRequestHandler):
    server: _Listener

    def handle(self) -> None:
        errors, replies = self.server.errors, hiredis.Reader()
        with contextlib.suppress(OSError), socket.create_connection(errors.server) as node:
            threading.Thread(target=_copy, args=(self.request, node), daemon=True).start()
            while data := node.recv(65536):
                self.request.sendall(data)
                replies.feed(data)
                while (reply := replies.gets()) is not False:
                    errors.note(reply)


def _copy(client: socket.socket, node: socket.socket) -> None:
    """Pass on what the client sends, until it has gone."""
    with contextlib.suppress(OSError):
        while data := client.recv(65536):
            node.sendall(data)
        node.shutdown(socket.SHUT_WR)
