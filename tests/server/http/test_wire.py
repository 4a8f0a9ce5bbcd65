"""Tests for input that no client library sends: unusual framing, pipelines and garbage."""

import gzip

import pytest

from raftcache.cache.ops import Set, Status
from raftcache.config.limits import Limits
from raftcache.runtime import tick
from raftcache.server.http.transport.protocol import SingleRequestHandler
from tests.support.http.echo import EchoServer
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RunningServer, http_server, listening
from tests.support.http.wire import request

LIMIT = SMALL.max_value_bytes
CHUNKED = b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"


async def test_value_of_maximum_size_is_accepted(http: RunningServer) -> None:
    assert (await http.send("PUT", "/v1/keys/k", b"v" * LIMIT)).code == 201


async def test_oversized_content_length_is_rejected_before_body(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", None, {"Content-Length": str(LIMIT + 1)}))
    response = await wire.read_response()
    assert "max_value_bytes" in response.json()["detail"]
    assert (response.code, response.problem) == (413, "value-too-large")
    assert response.headers["connection"] == "close"
    wire.close()


async def test_terabyte_content_length_is_rejected_before_body(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", None, {"Content-Length": str(2**40)}))
    assert (await wire.read_response()).code == 413
    wire.close()


@pytest.mark.parametrize("length", [str(2**64 - 1), "0" * 5000 + "1"], ids=["maximum", "zeros"])
async def test_content_length_with_too_many_digits_is_400(http: RunningServer, length: str) -> None:
    """aiohttp ignores the maximum length, and would take the body for the next request."""
    http.service.apply(Set(b"a", b"v"))
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {"Content-Length": length}))
    wire.send(request("DELETE", "/v1/keys/a", None, {}))
    assert (await wire.read_response()).problem == "bad-request"
    assert await wire.wait_closed()
    assert http.service.stored(b"a") == b"v"
    wire.close()


@pytest.mark.parametrize(("method", "code"), [(b"PUT", 431), (b"PATCH", 405)])
async def test_oversized_trailers_close_connection(
    http: RunningServer, method: bytes, code: int
) -> None:
    """The body of the ``PATCH`` request is discarded after the response."""
    wire = await http.connect()
    trailers = b"X: %b\r\n" % (b"x" * 1000) * 70
    wire.send(CHUNKED.replace(b"PUT", method) + b"1\r\nv\r\n0\r\n" + trailers)
    assert (await wire.read_response()).code == code
    assert await wire.wait_closed()
    wire.close()


async def test_chunked_value_is_stored(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", None, {"Transfer-Encoding": "chunked"}))
    wire.send(b"3\r\nabc\r\n4;x=y\r\ndefg\r\n0\r\n\r\n")
    assert (await wire.read_response()).code == 201
    assert http.service.stored(b"k") == b"abcdefg"
    wire.close()


async def test_long_chunked_value_is_read_completely(
    service: FakeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With very short ticks, the input exceeds the backlog limit and reading must resume."""
    monkeypatch.setattr(tick, "TICK_BUDGET_S", 1e-6)
    value = bytes(range(256)) * 30_000
    async with listening(http_server(service, Limits())) as port:
        wire = await RunningServer(service, port).connect()
        wire.send(request("PUT", "/v1/keys/k", None, {"Transfer-Encoding": "chunked"}))
        wire.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(value), value))
        assert (await wire.read_response()).code == 201
        assert service.stored(b"k") == value
        wire.close()


async def test_chunked_value_is_rejected_once_it_exceeds_limit(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", None, {"Transfer-Encoding": "chunked"}))
    wire.send(b"1001\r\n" + b"v" * 0x1001 + b"\r\n")  # no terminating chunk
    response = await wire.read_response()
    assert (response.code, response.problem) == (413, "value-too-large")
    wire.close()


async def test_malformed_chunk_is_400(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", None, {"Transfer-Encoding": "chunked"}))
    wire.send(b"zz\r\n")
    assert (await wire.read_response()).problem == "bad-request"
    assert http.service.writes == []
    wire.close()


async def test_expect_100_continue_gets_interim_response(http: RunningServer) -> None:
    wire = await http.connect()
    headers = {"Expect": "100-continue", "Content-Length": "3"}
    wire.send(request("PUT", "/v1/keys/k", None, headers))
    assert (await wire.read_response()).code == 100
    wire.send(b"abc")
    assert (await wire.read_response()).code == 201
    assert http.service.stored(b"k") == b"abc"
    wire.close()


async def test_expect_100_continue_gets_413_without_interim_response(http: RunningServer) -> None:
    wire = await http.connect()
    headers = {"Expect": "100-continue", "Content-Length": str(LIMIT + 1)}
    wire.send(request("PUT", "/v1/keys/k", None, headers))
    assert (await wire.read_response()).code == 413
    wire.close()


async def test_expect_100_continue_gets_400_without_interim_response(http: RunningServer) -> None:
    wire = await http.connect()
    headers = {"Expect": "100-continue", "Content-Length": "3"}
    wire.send(request("PUT", "/v1/keys/k?ttl=never", None, headers))
    assert (await wire.read_response()).code == 400
    wire.close()


async def test_unknown_expectation_is_417(http: RunningServer) -> None:
    response = await http.send("PUT", "/v1/keys/k", b"abc", Expect="the-unexpected")
    assert (response.code, response.problem) == (417, "expectation-failed")


async def test_missing_body_is_408(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k?timeout=1ms", None, {"Content-Length": "3"}))
    response = await wire.read_response()
    assert (response.code, response.problem) == (408, "request-timeout")
    assert http.service.writes == []
    wire.close()


@pytest.mark.parametrize("coding", ["gzip", "deflate", "br", "zstd", "GZIP", "gzip, identity"])
async def test_content_encoding_is_rejected(http: RunningServer, coding: str) -> None:
    body = gzip.compress(b"value")
    response = await http.send("PUT", "/v1/keys/k", body, Content_Encoding=coding)
    assert (response.code, response.problem) == (415, "unsupported-media-type")
    assert response.headers["accept-encoding"] == "identity"


async def test_compressed_bytes_without_header_are_stored_unchanged(http: RunningServer) -> None:
    body = gzip.compress(b"value")
    await http.send("PUT", "/v1/keys/k", body)
    assert (await http.send("GET", "/v1/keys/k", Accept_Encoding="gzip")).body == body


async def test_content_range_is_rejected(http: RunningServer) -> None:
    response = await http.send("PUT", "/v1/keys/k", b"abc", Content_Range="bytes 0-2/9")
    assert response.problem == "bad-request"


async def test_pipelined_responses_are_in_order(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(
        b"".join(request("PUT", f"/v1/keys/{i}", b"%d" % i, {}) for i in range(100))
        + b"".join(request("GET", f"/v1/keys/{i}", None, {}) for i in range(100))
    )
    assert [(await wire.read_response()).code for _ in range(100)] == [201] * 100
    assert [(await wire.read_response()).body for _ in range(100)] == [
        b"%d" % i for i in range(100)
    ]
    wire.close()


async def test_request_may_arrive_byte_by_byte(http: RunningServer) -> None:
    wire = await http.connect()
    for byte in request("PUT", "/v1/keys/a%2Fb", b"xyz", {}):
        wire.send(bytes([byte]))
        await wire.writer.drain()
    assert (await wire.read_response()).code == 201
    assert http.service.stored(b"a/b") == b"xyz"
    wire.close()


async def test_empty_lines_before_request_may_be_split(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(b"\r")
    assert (await http.send("GET", "/healthz")).code == 200, "the server has read the partial line"
    wire.send(b"\n\r\n" + request("PUT", "/v1/keys/a", b"x", {}))
    assert (await wire.read_response()).code == 201
    wire.close()


async def test_http_1_0_closes_after_response(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert (await wire.read_response()).code == 200
    assert await wire.wait_closed()


async def test_http_1_0_supports_keep_alive(http: RunningServer) -> None:
    wire = await http.connect()
    for _ in range(2):
        wire.send(b"GET /healthz HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert (await wire.read_response()).headers["connection"] == "keep-alive"
    wire.close()


async def test_connection_close_is_honored(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {"Connection": "close"}))
    assert (await wire.read_response()).headers["connection"] == "close"
    assert await wire.wait_closed()


async def test_get_with_body_does_not_affect_next_request(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/v1/keys/k", b"GET /x HTTP/1.1\r\n\r\n", {}))
    wire.send(request("GET", "/healthz", None, {}))
    assert [(await wire.read_response()).code for _ in range(2)] == [400, 200]
    wire.close()


async def test_upgrade_header_is_ignored(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {"Upgrade": "websocket", "Connection": "Upgrade"}))
    wire.send(request("GET", "/healthz", None, {}))
    assert [(await wire.read_response()).code for _ in range(2)] == [200, 200]
    wire.close()


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"*1\r\n$4\r\nPING\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /healthz\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\nHost: a\r\nbroken header\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nx",
        b"GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999999999999999\r\n\r\n",
        b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ],
)
async def test_non_http_input_is_400(http: RunningServer, garbage: bytes) -> None:
    wire = await http.connect()
    wire.send(garbage)
    response = await wire.read_response()
    assert (response.code, response.problem) == (400, "bad-request")
    assert await wire.wait_closed()


@pytest.mark.parametrize(
    "fields",
    [
        "Host: a b",
        "Host: a/b",
        "Host: a@b",
        "Host: a:b",
        "Host: a\r\nHost: a",
        "Host: a\r\n folded",
        "Host: a\nX: y",
        "Host : a",
        "Host: a\r\nX: \x00",
        "Host: a\r\nContent-Length: 1\r\nContent-Length: 1",
        "Host: a\r\nContent-Length: 1, 1",
        "Host: a\r\nContent-Length: +1",
        "Host: a\r\nTransfer-Encoding:",
        "Host: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 5",
    ],
)
@pytest.mark.parametrize("target", ["/v1/keys/k", "/healthz"])
async def test_ambiguous_headers_are_rejected(
    http: RunningServer, target: str, fields: str
) -> None:
    wire = await http.connect()
    wire.send(f"PUT {target} HTTP/1.1\r\n{fields}\r\n\r\n0\r\n\r\n".encode())
    response = await wire.read_response()
    assert (response.code, response.problem) == (400, "bad-request")
    assert await wire.wait_closed()
    wire.close()
    assert http.service.writes == []


@pytest.mark.parametrize("coding", ["gzip, chunked", "gzip", "identity", "chunked, chunked", "x"])
async def test_unknown_transfer_coding_is_501(http: RunningServer, coding: str) -> None:
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", b"1\r\na\r\n0\r\n\r\n", {"Transfer-Encoding": coding}))
    response = await wire.read_response()
    assert (response.code, response.problem) == (501, "unknown-transfer-coding")
    assert await wire.wait_closed()
    assert http.service.writes == []
    wire.close()


async def test_http_1_0_rejects_chunked_encoding(http: RunningServer) -> None:
    wire = await http.connect()
    fields = b"Connection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n"
    wire.send(b"PUT /v1/keys/k HTTP/1.0\r\n" + fields + b"1\r\na\r\n0\r\n\r\n")
    assert (await wire.read_response()).code == 400
    assert await wire.wait_closed()
    wire.close()


@pytest.mark.parametrize("method", ["PATCH", "OPTIONS", "TRACE"])
async def test_unsupported_method_lists_allowed_methods(http: RunningServer, method: str) -> None:
    response = await http.send(method, "/v1/keys/k")
    assert (response.code, response.headers["allow"]) == (405, "GET, HEAD, PUT, DELETE")


@pytest.mark.parametrize("method", ["get", "BREW"])
async def test_unknown_method_is_501(http: RunningServer, method: str) -> None:
    response = await http.send(method, "/v1/keys/k")
    assert (response.code, response.problem) == (501, "unknown-method")


@pytest.mark.parametrize("size", [1, 10, 4096])
async def test_body_may_use_any_chunk_size(http: RunningServer, size: int) -> None:
    value = bytes(range(256)) * 16
    parts = [value[offset : offset + size] for offset in range(0, len(value), size)]
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts)
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", None, {"Transfer-Encoding": "chunked"}))
    wire.send(chunks + b"0\r\n\r\n" + request("GET", "/v1/keys/k", None, {}))
    assert (await wire.read_response()).code == 201
    assert (await wire.read_response()).body == value
    wire.close()


async def test_too_many_headers_are_431(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {f"X-{i}": "y" for i in range(500)}))
    response = await wire.read_response()
    assert (response.code, response.problem) == (431, "headers-too-large")
    wire.close()


async def test_oversized_header_is_431(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {"X": "y" * 100_000}))
    response = await wire.read_response()
    assert (response.code, response.problem) == (431, "headers-too-large")
    wire.close()


async def test_disconnect_does_not_affect_other_clients(http: RunningServer) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", b"1", {}))
    other = await http.connect()
    other.send(request("PUT", "/v1/keys/k", None, {"Content-Length": "9"}) + b"half")
    await http.until(lambda: len(http.service.writes) == 1)
    wire.close()
    other.close()
    http.service.release()
    assert (await http.send("GET", "/v1/keys/k")).body == b"1"


async def test_slow_reader_gets_whole_value(http: RunningServer) -> None:
    http.service.apply(Set(b"big", b"v" * 5_000_000))
    wire = await http.connect()
    wire.send(request("GET", "/v1/keys/big", None, {}) * 3)
    for _ in range(3):
        assert (await wire.read_response()).body == b"v" * 5_000_000
    wire.close()


async def test_error_response_keeps_connection_open(http: RunningServer) -> None:
    wire = await http.connect()
    http.service.fail_with = Status.UNAVAILABLE
    wire.send(request("PUT", "/v1/keys/k", b"1", {}))
    assert (await wire.read_response()).code == 503
    http.service.fail_with = None
    wire.send(request("PUT", "/v1/keys/k", b"1", {}))
    assert (await wire.read_response()).code == 201
    wire.close()


async def test_connect_is_rejected(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(b"CONNECT example.org:443 HTTP/1.1\r\nHost: example.org\r\n\r\n")
    assert (await wire.read_response()).code in (400, 404, 405)
    wire.close()


async def test_connect_body_is_not_parsed_as_request(http: RunningServer) -> None:
    """A proxy may treat these bytes as the body."""
    wire = await http.connect()
    inner = request("DELETE", "/v1/keys/k", None, {})
    head = b"CONNECT /a HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(inner)
    wire.send(head + inner)
    assert (await wire.read_response()).code == 400
    assert await wire.wait_closed()
    wire.close()


async def test_chunk_of_empty_lines_parses_as_fast_as_other_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Cost is measured in ``feed`` calls, each of which copies the remaining input."""
    calls = []
    feed = SingleRequestHandler.feed

    def counted(handler: SingleRequestHandler, data: bytes) -> bytes:
        calls.append(len(data))
        return feed(handler, data)

    async def count_calls(data: bytes) -> int:
        calls.clear()
        chunk = b"%x\r\n%b\r\n0\r\n\r\n" % (len(data), data)
        (parsed,), _ = await EchoServer().parse([CHUNKED + chunk])
        assert parsed.body == data
        return len(calls)

    monkeypatch.setattr(SingleRequestHandler, "feed", counted)
    size = 200_000
    assert await count_calls(b"\r\n" * (size // 2)) <= await count_calls(b"x" * size) + 1
