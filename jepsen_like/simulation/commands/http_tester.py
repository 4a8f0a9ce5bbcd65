"""``HttpTester``: random requests to the HTTP API, each answer compared with ``http_model``."""

from __future__ import annotations

import json
from collections import deque
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, Final
from urllib.parse import quote

from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.request_connection import RequestConnection
from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.simulation.cluster import HTTP_PORT, REQUEST_S, Cluster
from jepsen_like.simulation.commands.http_model import LIST, Request, right
from jepsen_like.simulation.commands.redis_world import UndecidedError, World
from jepsen_like.simulation.commands.tester import Tester
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.server.http.endpoint import ENDPOINTS

PATIENCE_S: Final = REQUEST_S + 1.0
KEYS: Final = ("a", "b/c", "ä +%")
ATTEMPTS: Final = 4
"""Attempts at a write with an ``Idempotency-Key`` while its outcome is unknown."""
MAX_FLAGS: Final = 2**32 - 2**16 - 1
ODD_HEADERS: Final = ("Accept: */*", "X-Odd: \t a  b ", "cookie: a=b; c=d", "Accept-Encoding: gzip")
"""Legal header fields that change nothing."""


Encoded = tuple[str, str, bytes, list[str]]
"""Method, target, body and header lines."""


class HttpTester(Tester):
    """A client with keys of its own, all in one group."""

    protocol = "http"
    haste = 5.0  # others send whole pipelines

    def __init__(
        self, number: int, cluster: Cluster, target: SimTarget, think_s: float | None = None
    ) -> None:
        super().__init__(f"http{number}", cluster, target, think_s)
        self._connections: dict[tuple[str, bool], RequestConnection] = {}
        self._tags = (f"{{{self._name}-{tag}}}" for tag in count(1))
        """Only hash tags, so that a key is evicted only if its tag would be."""
        self._serial = count(1)
        self._hurried = False
        """Whether the last request had so little time that it may fail at any time."""
        self._done: deque[tuple[Encoded, Response]] = deque(maxlen=5)
        """Requests with an ``Idempotency-Key``, and their answers."""
        self._late_retries = 0
        """Number of the cluster's that were looked at."""
        self._renew()

    def _renew(self) -> None:
        tag = next(self._lasting((b"",))).decode()
        self._keys = [tag + name for name in KEYS]
        self._worlds = [World()]

    def _hang_up(self) -> None:
        for connection in self._connections.values():
            connection.abort()
        self._connections.clear()

    @property
    def _calm(self) -> bool:
        return self._sent > self._calm_since + PATIENCE_S and not self._hurried

    async def _ask_something(self) -> None:
        self._sent, request = self._scheduler.now, self._request()
        if self._draw.random() < 0.03:
            await self._page()
        elif self._draw.random() < 0.05:
            await self._list()
        elif self._draw.random() < 0.05:
            await self._make()
        elif self._done and self._draw.random() < 0.1:
            await self._repeat(*self._draw.choice(self._done))
        elif self._draw.random() < 0.1 and "BATCH" not in request.method:
            plain = Request("GET", self._draw.choice(self._keys))
            await self._ask_two(request, self._draw.choice((plain, self._single())))
        else:
            await self._ask(request)

    # -- drawing

    def _request(self) -> Request:
        draw = self._draw
        if draw.random() < 0.25:
            singles = [self._single() for _ in range(draw.randint(1, 5))]
            singles = [
                replace(each, headers=_in_batch(each), recache_ms=None, in_batch=True)
                for each in singles
            ]
            parts = tuple(each for each in singles if each.method != "HEAD")
            return Request("BATCH", parts=parts, atomic=draw.random() < 0.5)
        return self._single()

    def _single(self) -> Request:
        draw = self._draw
        method = draw.choice(("GET", "GET", "HEAD", "PUT", "PUT", "DELETE", "INCR", "EXPIRE"))
        key = draw.choice(self._keys)
        headers: dict[str, str] = {}
        entry = self._worlds[0].keys.get(key.encode())
        if draw.random() < 0.4:
            tag = f'"{entry.version if entry is not None else 99999}"'
            headers[draw.choice(("If-Match", "If-None-Match"))] = draw.choice(
                ("*", tag, tag, '"1"', f"W/{tag}")
            )
        ttl_ms = draw.choice((None, None, draw.randint(1, 3000), 100_000))
        if method == "EXPIRE":
            ttl_ms = draw.choice((0, draw.randint(1, 3000), 100_000))
        return Request(
            method,
            key,
            draw.choice((b"v%d" % next(self._serial), b"v%d" % next(self._serial), b"", b"7")),
            ttl_ms,
            keep_ttl=ttl_ms is None and draw.random() < 0.2,
            flags=draw.choice((0, 0, 1, MAX_FLAGS)),
            by=draw.choice((1, -1, 2**62)),
            recache_ms=draw.choice((None, 500, 99_000)) if method == "GET" else None,
            headers=headers,
        )

    # -- asking

    async def _make(self) -> None:
        """Recompute a missing value, which comes and goes, or is deleted before it is there."""
        key = self._draw.choice(self._keys)
        look = Request("GET", key, recache_ms=99_000)
        put = Request("PUT", key, b"made", ttl_ms=self._draw.choice((None, 5)))
        for request in (Request("DELETE", key), look, put, Request("DELETE", key), look):
            if request is not put or self._draw.random() < 0.7:
                await self._ask(request)

    async def _page(self) -> None:
        """Ask for one of the declared pages, of which is known only that they are there."""
        pages = [each.path for each in ENDPOINTS if each.method == "GET" and not each.about_keys]
        path = self._draw.choice(sorted(pages))
        response = await self._send("GET", path, b"", [])
        if response.status != 200 and not (path == "/readyz" and response.status == 503):
            self._complain("a wrong reply", f"{response.status} to {path}")

    async def _list(self) -> None:
        """Have all keys listed, each page by some node, and compare them with the model's."""
        prefix = self._draw.choice((self._keys[0], self._keys[0][:-1]))
        found: list[str] = []
        cursor: str | None = ""
        while cursor is not None:
            limit = self._draw.choice((1, 2, 100))
            target = f"{LIST}?prefix={quote(prefix)}&cursor={cursor}&limit={limit}"
            seen = await self._send("GET", target, b"", [])
            page = json.loads(seen.body) if seen.status == 200 else {"keys": [], "cursor": None}
            found, cursor = found + page["keys"], page["cursor"]
        whole = seen._replace(body=json.dumps({"keys": found}).encode())
        self._compare(Request("LIST", prefix), whole, f"all keys from {prefix!r} on")

    async def _ask(self, request: Request) -> None:
        """Send a request, and compare the answer with the model's."""
        method, target, body, lines = _encoded(request)
        once = method not in ("GET", "HEAD") and self._draw.random() < 0.3
        # Only writes are done once: the reads of a batch show what is there now.
        repeatable = once and not any(part.method == "GET" for part in request.parts)
        if once:
            lines.append(f"Idempotency-Key: {self._name}-{next(self._serial)}")
        if self._draw.random() < 0.15:
            target += f"{'&' if '?' in target else '?'}timeout={self._draw.choice((50, 300))}ms"
        self._sent = self._scheduler.now
        for attempt in range(ATTEMPTS):
            try:
                seen = await self._send(method, target, body, lines)
                break
            except (Refused, Unknown):
                if not repeatable or attempt == ATTEMPTS - 1:
                    raise Unknown("no complete answer") from None
        self._compare(request, seen, f"{method} {target} {lines} {body[:200]!r}")
        if repeatable:
            self._done.append(((method, target, body, lines), seen))
            if self._draw.random() < 0.5:
                await self._repeat(*self._done[-1])

    async def _ask_two(self, one: Request, other: Request) -> None:
        """Send two requests without waiting for the first answer."""
        requests = [replace(x, method=x.method.replace("HEAD", "GET")) for x in (one, other)]
        node = self._draw.choice(self._cluster.names)
        encoded = [_encoded(request) for request in requests]
        told = [f"{method} {target} {lines}" for method, target, _, lines in encoded]
        first, second = (self._message(node, *each) for each in encoded)
        pause_s = self._draw.choice((0.0, 0.001, 0.005))
        connection = RequestConnection((node, HTTP_PORT), ResponseParser)
        try:
            with self._target.watching(node, " and ".join(told)):
                answers = await connection.exchange(first, 2 * PATIENCE_S, 2, second, pause_s)
        finally:
            connection.abort()
        self._check_sessions()
        if any(seen.status in (408, 503, 504) for seen in answers):
            raise Unknown("one of two requests failed")
        for request, seen, what in zip(requests, answers, told, strict=True):
            self._compare(request, seen, what)

    async def _repeat(self, request: Encoded, seen: Response) -> None:
        """Send a request again that was answered, now or long ago: the answer has to be the
        same as long as its session lasts."""
        again = await self._send(*request)
        etag = b"etag"
        if (again.status, again.headers.get(etag), again.body) != (
            seen.status,
            seen.headers.get(etag),
            seen.body,
        ):
            self._complain("a repeated request is done again", f"{request}: {again}, not {seen}")

    def _compare(self, request: Request, seen: Response, told: str) -> None:
        """Judge an answer. ``told``: the request in words."""
        answer = f"{seen.status} {seen.headers.get(b'etag')!r} {seen.body[:200]!r}"
        self._last.append(f"{told} -> {answer}")
        self._cluster.counts["requests compared"] += 1
        compare = partial(right, request=request, seen=seen)
        self._judge(compare, lambda: f"not with {self._worlds[0].keys}")

    async def _send(self, method: str, target: str, body: bytes, lines: list[str]) -> Response:
        """The answer of a random node; ``Refused`` and ``Unknown`` also when it says so, or says so
        of a part of a batch."""
        node, self._hurried = self._draw.choice(self._cluster.names), "timeout=" in target
        place = node, method == "HEAD"
        connection = self._connections.get(place)
        if connection is None:
            parser = partial(ResponseParser, bodies=method != "HEAD")
            connection = self._connections[place] = RequestConnection((node, HTTP_PORT), parser)
        message = self._message(node, method, target, body, lines)
        with self._target.watching(node, f"{method} {target}"):
            seen: Response = await connection.exchange(message, PATIENCE_S)
        if seen.headers.get(b"connection", b"").lower() == b"close":
            connection.abort()
        self._check_sessions()
        if seen.status in (408, 503) and not target.startswith("/readyz"):
            raise Refused(seen.body.decode())
        if seen.status == 504:
            raise Unknown(seen.body.decode())
        if target.startswith("/v1/batch") and any(
            result["code"] in (503, 504) for result in json.loads(seen.body).get("results", ())
        ):
            raise Unknown("a part of a batch failed")
        return seen

    def _check_sessions(self) -> None:
        """Raise ``UndecidedError`` if, since the last call, a write of this client was retried
        after its session had gone, and so applied again."""
        late = self._cluster.late_retries[self._late_retries :]
        self._late_retries += len(late)
        if any(session.startswith(f"{self._name}-".encode()) for session in late):
            self._done.clear()  # its session has another answer now
            raise UndecidedError

    def _message(self, node: str, method: str, target: str, body: bytes, lines: list[str]) -> bytes:
        """The bytes of a request."""
        fields = [f"Host: {node}:{HTTP_PORT}", *lines]
        if method not in ("GET", "HEAD"):
            fields.append(f"Content-Length: {len(body)}")
        if self._draw.random() < 0.2:
            fields.insert(self._draw.randint(0, len(fields)), self._draw.choice(ODD_HEADERS))
        head = f"{method} {target} HTTP/1.1\r\n" + "".join(f"{line}\r\n" for line in fields)
        return head.encode() + b"\r\n" + body


def _encoded(request: Request) -> Encoded:
    lines = [f"{name}: {value}" for name, value in request.headers.items()]
    if request.method == "BATCH":
        batch = {"atomic": request.atomic, "operations": [_part(part) for part in request.parts]}
        lines.append("Content-Type: application/json")
        return "POST", "/v1/batch", json.dumps(batch).encode(), lines
    target, query = "/v1/keys/" + quote(request.key), {}
    method, body = request.method, b""
    if method == "PUT":
        body = request.value
        query = {"flags": str(request.flags)} if request.flags else {}
        query |= {"keep_ttl": "true"} if request.keep_ttl else {}
    if request.recache_ms is not None:
        query["recache"] = f"{request.recache_ms}ms"
    if method in ("PUT", "EXPIRE") and request.ttl_ms is not None:
        query["ttl"] = f"{request.ttl_ms}ms"
    if method == "INCR":
        query["by"] = str(request.by)
    if method in ("INCR", "EXPIRE"):
        target, method = f"{target}/{method.lower()}", "POST"
    options = "&".join(f"{name}={value}" for name, value in query.items())
    return method, f"{target}?{options}" if options else target, body, lines


def _in_batch(single: Request) -> dict[str, str]:
    """The conditions of a request that an operation of a batch can have."""
    return {
        name: value
        for name, value in single.headers.items()
        if single.method != "GET" and (value == "*" or (name == "If-Match" and value[0] == '"'))
    }


def _part(part: Request) -> dict[str, Any]:
    """An operation of a batch."""
    names = {"GET": "get", "PUT": "set", "DELETE": "delete", "INCR": "incr", "EXPIRE": "expire"}
    found: dict[str, Any] = {"op": names[part.method], "key": part.key}
    if part.method == "PUT":
        found |= {"value": part.value.decode(), "flags": part.flags, "keep_ttl": part.keep_ttl}
    if part.method in ("PUT", "EXPIRE") and part.ttl_ms is not None:
        found["ttl_ms"] = part.ttl_ms
    if part.method == "INCR":
        found["by"] = part.by
    if "If-None-Match" in part.headers:
        found["if_absent"] = True
    if wanted := part.headers.get("If-Match"):
        found["if_exists"] = wanted == "*" or part.by < 0  # a version says that already
        if wanted != "*":
            found["if_version"] = int(wanted.strip('"'))
    return found
