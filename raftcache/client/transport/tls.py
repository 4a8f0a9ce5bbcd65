"""TLS on a non-blocking socket.

``ssl.SSLSocket`` fails if gevent or eventlet patches ``ssl`` after the context was created, as in a
preloaded Gunicorn worker. They do not change ``ssl.SSLObject``.
"""

import contextlib
import socket
import ssl
from typing import Final

_READ_BYTES: Final = 65_536


class TlsSocket:
    """A socket whose methods must be called again, unchanged, after a ``BlockingIOError``."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, host: str) -> None:
        self._socket = sock
        self.fileno = sock.fileno
        self.close = sock.close
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self.unsent = b""
        """Encrypted data that waits for the socket to become writable."""
        self._written = 0
        """Number of plaintext bytes that the current ``send`` has encrypted."""

    def do_handshake(self) -> None:
        while True:
            try:
                self._session.do_handshake()
                return self._flush()
            except ssl.SSLWantReadError:
                self._flush()
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    self._flush()  # the alert, from which the node logs the cause
                raise
            if not self._incoming.write(self._socket.recv(_READ_BYTES)):
                self._incoming.write_eof()

    def send(self, data: bytes | memoryview) -> int:
        if not self.unsent:
            self._written = self._session.write(data)
        self._flush()
        return self._written

    def recv(self, _: int) -> bytes:
        """Return all decrypted data, because a remainder would not make the socket readable."""
        self._incoming.write(self._socket.recv(_READ_BYTES))
        data = b""
        try:
            while self._incoming.pending and (record := self._session.read(_READ_BYTES)):
                data += record
        except ssl.SSLWantReadError:
            if not data:
                raise BlockingIOError from None
        return data

    def _flush(self) -> None:
        self.unsent += self._outgoing.read()
        while self.unsent:
            self.unsent = self.unsent[self._socket.send(self.unsent) :]
