"""Tests that the load generator reports what its clients observe."""

import asyncio
import contextlib
import json
import socketserver
import threading
from collections.abc import Callable, Iterator

import hiredis
import pytest

from raftcache.tools.loadgen import load
from raftcache.tools.loadgen.load import BenchError, fill, measure
from raftcache.tools.loadgen.protocols import DIALECTS
from raftcache.tools.loadgen.report import LoadResult
from raftcache.tools.loadgen.workload import Workload
from tests.support.cli.runner import raftcache

Responder = Callable[[list[bytes]], bytes]


class RespServer:
    """A RESP server that calls ``respond`` to produce the reply to each command."""

    def __init__(self, respond: Responder) -> None:
        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                reader = hiredis.Reader()
                while data := self.request.recv(65536):
                    reader.feed(data)
                    replies = []
                    while (command := reader.gets()) is not False:
                        replies.append(respond(command))
                    self.request.sendall(b"".join(replies))

        class Server(socketserver.ThreadingTCPServer):
            daemon_threads = True
            request_queue_size = 128

            def handle_error(self, request: object, client_address: object) -> None:
                """Ignore errors. The load generator disconnects in the middle of replies."""

        self._server = Server(("127.0.0.1", 0), Handler)
        self.port: int = self._server.server_address[1]
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class Store:
    """A minimal Redis stand-in that supports ``GET`` and ``SET``."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def __call__(self, command: list[bytes]) -> bytes:
        name, *rest = command
        if name == b"SET":
            self.values[rest[0]] = rest[1]
            return b"+OK\r\n"
        if name == b"GET":
            found = self.values.get(rest[0])
            return b"$-1\r\n" if found is None else b"$%d\r\n%b\r\n" % (len(found), found)
        return b"-ERR unknown command\r\n"


ServerFactory = Callable[[Responder], RespServer]


@pytest.fixture
def resp_server() -> Iterator[ServerFactory]:
    """A factory for RESP servers, which are closed after the test."""
    servers: list[RespServer] = []

    def make(respond: Responder) -> RespServer:
        servers.append(RespServer(respond))
        return servers[-1]

    yield make
    for each in servers:
        each.close()


def run(
    server: RespServer, workload: Workload, dialect: str = "resp", *, fill_first: bool = True
) -> LoadResult:
    addresses = [("127.0.0.1", server.port)]
    return asyncio.run(
        measure(DIALECTS[dialect], addresses, workload, 4, 0.3, 0.05, fill_first=fill_first)
    )


def test_read_workload_populates_all_keys_first(resp_server: ServerFactory) -> None:
    store = Store()
    report = run(resp_server(store), Workload("get", keys=700, pipeline=8))
    assert len(store.values) == 700
    assert report.latencies.count > 0
    assert report.latencies.count % 8 == 0
    assert (report.misses, report.errors) == (0, 0)
    assert report.client_cpu_s > 0


def test_missing_keys_count_as_misses(resp_server: ServerFactory) -> None:
    report = run(resp_server(Store()), Workload("get", keys=10), fill_first=False)
    assert report.misses >= report.latencies.count > 0


def test_errors_are_counted_and_first_is_kept(resp_server: ServerFactory) -> None:
    report = run(resp_server(lambda command: b"-ERR no\r\n"), Workload("set"))
    assert report.errors >= report.latencies.count > 0
    assert report.first_error == "ERR no"


def test_fill_fails_on_error_reply(resp_server: ServerFactory) -> None:
    server = resp_server(lambda command: b"-ERR full\r\n")
    with pytest.raises(BenchError, match="ERR full"):
        asyncio.run(fill(DIALECTS["resp"], [("127.0.0.1", server.port)], Workload("get", 10)))


def test_fill_times_out_without_reply(
    resp_server: ServerFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(load, "RESPONSE_TIMEOUT_S", 0.2)
    server = resp_server(lambda command: b"")
    with pytest.raises(BenchError, match="no response"):
        asyncio.run(fill(DIALECTS["resp"], [("127.0.0.1", server.port)], Workload("get", 10)))


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n", "without Content-Length"),
        (b"HTTP/1.1 503 Unavailable\r\nContent-Length: 4\r\n\r\nbusy", "busy"),
        (b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", "missed"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nvalue", "found"),
    ],
)
def test_http_responses_are_classified(response: bytes, expected: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(response)
        writer.close()

    async def run_benchmark() -> LoadResult:
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        addresses = [server.sockets[0].getsockname()[:2]]
        report = await measure(
            DIALECTS["http"], addresses, Workload("get"), 2, 0.2, 0.0, fill_first=False
        )
        server.close()
        return report

    report = asyncio.run(run_benchmark())
    if expected in ("missed", "found"):
        assert report.latencies.count > 0
        assert report.errors == 0
        assert (report.misses > 0) == (expected == "missed")
    else:
        assert report.errors > 0
        assert expected in report.first_error


def test_bench_prints_results_as_json(resp_server: ServerFactory) -> None:
    store = Store()
    address = f"127.0.0.1:{resp_server(store).port}"
    flags = ("-s", "0.3", "--warm-up", "0", "--keys", "50", "-P", "4", "-c", "4", "--json")
    result = raftcache("bench", "-a", address, "--workload", "set,mixed", *flags)
    found = json.loads(result.stdout)
    assert result.returncode == 0
    assert list(found) == ["set", "mixed"]
    assert all(each["operations"] > 0 and each["errors"] == 0 for each in found.values())
    assert len(store.values) == 50
