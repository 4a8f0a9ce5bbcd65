"""An HTTP stub that replaces a node in command-line tests."""

import contextlib
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

_TIME_RESPONSE = b"HTTP/1.0 200 OK\r\nRaftcache-Time: %d\r\nContent-Length: 0\r\n\r\n"


class RecordedRequest(NamedTuple):
    """A request received by the stub."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class Stub:
    """An HTTP server that records requests and returns the same response to each.

    With status 0, it closes the connection without responding. ``before_response`` may delay a
    response. ``status`` and ``body`` may be changed. A request for the time always succeeds, and
    is not recorded.
    """

    def __init__(self, status: int = 200, body: bytes = b"", **headers: str) -> None:
        self.requests: list[RecordedRequest] = []
        self.status = status
        self.body = body
        self.before_response: Callable[[str], object] = lambda target: None
        stub = self

        class Handler(BaseHTTPRequestHandler):
            def handle(self) -> None:
                with contextlib.suppress(ConnectionError):  # the client may have stopped waiting
                    super().handle()

            def respond(self) -> None:
                if self.path.endswith("/healthz") and "Cache-Control" in self.headers:
                    self.wfile.write(_TIME_RESPONSE % (time.time_ns() // 1000))
                    return
                content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                stub.requests.append(
                    RecordedRequest(self.command, self.path, dict(self.headers), content)
                )
                stub.before_response(self.path)
                status = stub.status
                body = stub.body
                if status == 0:
                    self.close_connection = True
                    return
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                if self.command != "HEAD":
                    self.wfile.write(body)

            do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond  # noqa: N815

            def log_message(self, format: str, *args: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        self._thread = threading.Thread(target=self.server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
        self._thread.join()


StubFactory = Callable[..., Stub]
