"""A test client that sends random HTTP requests and checks each response against ``http_model``."""

from __future__ import annotations

import asyncio
import json
import re
from collections import deque
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, Final
from urllib.parse import quote

from jepsen_like.clients.connection import RequestConnection
from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import HTTP_PORT, REQUEST_TIMEOUT_S, Cluster
from jepsen_like.simulation.commands.http_model import (
    EXCLUDED,
    LIST_PATH,
    ModelRequest,
    check_response,
)
from jepsen_like.simulation.commands.keyspace_state import KeyspaceState, UndecidedError
from jepsen_like.simulation.commands.tester import Tester
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.server.http.endpoint import ENDPOINTS

TIMEOUT_S: Final = REQUEST_TIMEOUT_S + 1.0
KEYS: Final = ("a", "b/c", "ä +%")
MAX_ATTEMPTS: Final = 4
"""Maximum number of attempts for a write with an ``Idempotency-Key`` whose outcome is unknown."""
MAX_FLAGS: Final = 2**32 - 2**16 - 1
IGNORED_HEADERS: Final = (
    "Accept: */*",
    "X-Odd: \t a  b ",
    "cookie: a=b; c=d",
    "Accept-Encoding: gzip",
)
"""Valid header fields that do not affect the response."""


EncodedRequest = tuple[str, str, bytes, list[str]]
"""An HTTP request as a tuple of method, request target (path and query), body and header lines."""


class DateNeededError(Rejected):
    """The node has rejected a plain idempotency key or a date. It accepts ``time_us``, if not 0."""

    def __init__(self, time_us: int) -> None:
        super().__init__("idempotency key or date rejected")
        self.time_us = time_us


class HttpTester(Tester):
    """An HTTP tester. Its keys are either in one group or in random groups."""

    protocol = "http"
    speedup = 5.0  # the clients of the other protocols send whole pipelines

    def __init__(
        self, number: int, cluster: Cluster, target: SimTarget, think_s: float | None = None
    ) -> None:
        super().__init__(f"http{number}", cluster, target, think_s)
        self._connections: dict[tuple[str, bool], RequestConnection] = {}
        self._serial = count(1)
        self._short_timeout = False
        """Whether the last request had a timeout so short that it may fail even without faults."""
        self._completed: deque[tuple[EncodedRequest, Response]] = deque(maxlen=5)
        """Recent requests with an ``Idempotency-Key``, and their responses."""
        self._sequenced: deque[tuple[EncodedRequest, Response]] = deque(maxlen=2)
        """The last two requests that had an ``Idempotency-Sequence`` header, with their responses.
        """
        self._sequenced_key = ""
        """The key of the requests in ``_sequenced``, if the client's keys span groups."""
        self._unvisited: list[str] = []
        """The paths that ``_check_endpoint`` requests before it repeats one."""
        self._preferred: list[str] = []
        """The nodes to which requests are currently sent, or an empty list for all nodes."""
        self._epoch_us = self._date_us = 0
        """The cluster time at the start of the run, according to a node, and the last date."""
        self._plain_probability = 0.5
        self._switch_keys()

    def _switch_keys(self) -> None:
        prefixes = self._unevictable_prefixes(tuple(name.encode() for name in KEYS))
        if self._cluster.groups == 1:  # the model checks keys with a hash tag more strictly
            prefixes = (prefix for prefix in prefixes if b"{" in prefix)
        tag = self._rng.choice((next(prefixes), next(prefixes))).decode()
        self._spans_groups = "{" not in tag
        self._keys = [tag + name for name in KEYS]
        self._states = [KeyspaceState()]
        self._session = f"{self._name}-{next(self._serial)}"
        """The ``Idempotency-Key`` for requests with a sequence number on the current keys."""
        self._is_dated = self._rng.random() > self._plain_probability
        self._sequenced.clear()

    def _disconnect(self) -> None:
        for connection in self._connections.values():
            connection.abort()
        self._connections.clear()

    @property
    def _must_succeed(self) -> bool:
        return self._sent_at > self._fault_free_since + TIMEOUT_S and not self._short_timeout

    async def _step(self) -> None:
        try:
            await self._random_step()
        except DateNeededError as error:  # a completed request was repeated
            if not error.time_us:
                self._report("plain idempotency key dropped early", str(error))

    async def _random_step(self) -> None:
        if self._rng.random() < 0.05:
            self._switch_keys()
        self._sent_at, request = self._scheduler.now, self._generate_request()
        if self._rng.random() < 0.03:
            await self._check_endpoint()
        elif self._rng.random() < 0.05:
            await self._check_listing()
        elif self._rng.random() < 0.1:
            await self._exercise_prefix_deletion()
        elif self._rng.random() < (0.25 if self._spans_groups else 0.05):
            await self._exercise_atomicity()
        elif self._rng.random() < 0.18:
            exercises = self._exercise_recache, self._exercise_lock, self._exercise_rate_limit
            await self._rng.choice(exercises)()
        elif self._rng.random() < 0.08 and len(self._cluster.names) > 1:
            await self._race()
        elif self._rng.random() < 0.12:
            await self._exercise_sequence()
        elif self._completed and self._rng.random() < 0.1:
            await self._repeat(*self._rng.choice(self._completed))
        elif self._rng.random() < 0.1 and "BATCH" not in request.method:
            plain = ModelRequest("GET", self._rng.choice(self._keys))
            await self._send_pipelined(request, self._rng.choice((plain, self._generate_single())))
        else:
            await self._send_and_check(request)

    # -- request generation

    def _generate_request(self) -> ModelRequest:
        rng = self._rng
        if rng.random() < 0.25:
            singles = [self._generate_single() for _ in range(rng.randint(1, 5))]
            singles = [
                replace(each, headers=_batch_preconditions(each), recache_ms=None, in_batch=True)
                for each in singles
            ]
            atomic = rng.random() < 0.5
            parts = tuple(
                replace(each, method="CHECK") if each.method == "HEAD" else each
                for each in singles
                if each.method != "HEAD" or (atomic and each.headers)
            )
            return ModelRequest("BATCH", parts=parts, atomic=atomic)
        return self._generate_single()

    def _generate_tags(self, version: int) -> str:
        """Generate the value of ``If-Match`` or ``If-None-Match`` for a key with ``version``."""
        rng, tag = self._rng, f'"{version}"'
        if rng.random() < 0.5:
            return rng.choice(("*", tag, tag, '"1"', f"W/{tag}"))
        tags = tag, tag, f"W/{tag}", f'"{version - 1}"', f'"0{version}"', '"other"'
        return rng.choice((",", ", ", " , ,")).join(rng.sample(tags, rng.randint(2, 3)))

    def _generate_single(self) -> ModelRequest:
        rng = self._rng
        method = rng.choice(("GET", "GET", "HEAD", "PUT", "PUT", "DELETE", "INCR", "EXPIRE"))
        key = rng.choice(self._keys)
        headers: dict[str, str] = {}
        entry = self._states[0].keys.get(key.encode())
        if rng.random() < 0.4:
            for name in rng.sample(("If-Match", "If-None-Match"), rng.choice((1, 1, 2))):
                headers[name] = self._generate_tags(entry.version if entry else 99999)
            if headers.get("If-Match") == "*" and method not in ("GET", "HEAD"):
                headers.pop("If-None-Match", None)  # with a list of tags, the request is invalid
        fencing_token = None
        if not headers and method not in ("GET", "HEAD") and rng.random() < 0.2:
            tokens = (entry.fencing_token, entry.version, entry.version + 1) if entry else ()
            fencing_token = rng.choice((*tokens, 1))
        ttl_ms = rng.choice((None, None, rng.randint(1, 3000), 100_000))
        if method == "EXPIRE":
            ttl_ms = rng.choice((0, rng.randint(1, 3000), 100_000))
        return ModelRequest(
            method,
            key,
            rng.choice((b"v%d" % next(self._serial), b"v%d" % next(self._serial), b"", b"7")),
            ttl_ms,
            keep_ttl=ttl_ms is None and rng.random() < 0.2,
            flags=rng.choice((0, 0, 1, MAX_FLAGS)),
            by=rng.choice((1, -1, 2**62)),
            recache_ms=rng.choice((None, 500, 99_000)) if method == "GET" else None,
            headers=headers,
            fencing_token=fencing_token,
        )

    # -- sending and checking

    async def _exercise_recache(self) -> None:
        """Request a refresh lease, sometimes invalidate it, use its token, and request it again."""
        rng, key = self._rng, self._rng.choice(self._keys)
        read, delete = ModelRequest("GET", key, recache_ms=99_000), ModelRequest("DELETE", key)
        put = ModelRequest("PUT", key, b"made", ttl_ms=rng.choice((5, 50_000)))
        between = rng.choice((delete, delete, put, read, ModelRequest("EXPIRE", key, ttl_ms=1)))
        for request in (rng.choice((delete, put)), read, between):
            await self._send_and_check(request)
        state = self._states[0]
        if rng.random() < 0.7:
            token = state.recache_tokens.get(state.qualify(key.encode()))
            await self._send_and_check(replace(put, recache_token=token))
        for request in (delete, read, ModelRequest("RELEASE", key), read):
            await self._send_and_check(request)

    async def _exercise_lock(self) -> None:
        """Acquire, renew, use and release a lock, which sometimes expires or changes holders.

        Every step uses the original fencing token, which must finally fail for each kind of write.
        """
        rng = self._rng
        lock, other = rng.sample(self._keys, 2)
        acquire = ModelRequest("PUT", lock, b"holder", rng.choice((5, 50_000)))
        await self._send_and_check(acquire)
        entry = self._states[0].keys.get(lock.encode())
        held = replace(acquire, fencing_token=entry.fencing_token if entry else 1)
        take_over = replace(acquire, value=b"7", ttl_ms=50_000)
        parts = replace(held, method="CHECK"), ModelRequest("PUT", other, b"guarded")
        guarded = ModelRequest("BATCH", parts=parts, atomic=True)
        for request in (
            replace(held, method="EXPIRE"),
            rng.choice((held, held, acquire, replace(acquire, headers={"If-None-Match": "*"}))),
            guarded,
            replace(held, method="DELETE"),
            guarded,
            take_over,
            *(replace(held, method=method) for method in ("EXPIRE", "PUT", "INCR", "DELETE")),
        ):
            await self._send_and_check(request)

    async def _exercise_atomicity(self) -> None:
        """Send atomic batches in which a single operation, of each kind in turn, can fail."""
        rng = self._rng
        for method in rng.sample(("PUT", "DELETE", "INCR", "EXPIRE", "CHECK"), 4):
            parts = [ModelRequest("PUT", key, b"text", in_batch=True) for key in self._keys]
            conditions = [{"If-Match": '"1"'}, {"If-Match": "*"}, {"If-None-Match": "*"}]
            headers = rng.choice(conditions + [{}] * 3 * (method == "INCR"))
            index = rng.randrange(len(parts))
            parts[index] = replace(parts[index], method=method, headers=headers, ttl_ms=100_000)
            await self._send_and_check(ModelRequest("BATCH", parts=tuple(parts), atomic=True))
        await self._send_and_check(ModelRequest("GET", rng.choice(self._keys)))

    async def _exercise_rate_limit(self) -> None:
        """Create a counter with a TTL, and increment it with another TTL, which must not apply."""
        key = self._rng.choice(self._keys)
        await self._send_and_check(ModelRequest("DELETE", key))
        for ttl_ms in (self._rng.choice((5, 50_000)), 100_000):
            await self._send_and_check(ModelRequest("INCR", key, ttl_ms=ttl_ms))

    async def _exercise_sequence(self) -> None:
        """Send two sequenced writes and a read, preferably on the fast path, then an old retry."""
        key, names = self._rng.choice(self._keys), self._cluster.names
        self._preferred = [name for name in names if name not in self._cluster.pure_python_nodes]
        try:
            await self._send_and_check(ModelRequest("PUT", key, b"7"), sequenced=True)
            await self._send_and_check(ModelRequest("GET", key, headers={"If-None-Match": "*"}))
            await self._send_and_check(ModelRequest("INCR", key), sequenced=True)
        finally:
            self._preferred = []
        await self._repeat_sequenced(0)

    async def _race(self) -> None:
        """Send two random requests, or two requests for the refresh lease, to different nodes."""
        rng, key = self._rng, self._rng.choice(self._keys)
        requests = [replace(self._generate_single(), recache_ms=None) for _ in range(2)]
        requests[1] = replace(requests[1], key=requests[0].key)
        if rng.random() < 0.4:
            put = ModelRequest("PUT", key, b"old", ttl_ms=50_000)
            await self._send_and_check(rng.choice((put, ModelRequest("DELETE", key))))
            requests = [ModelRequest("GET", key, recache_ms=99_000)] * 2
        self._sent_at, checks = self._scheduler.now, []
        pairs = zip(requests, rng.sample(self._cluster.names, 2), strict=True)
        sending = (self._send(*_encode(request), node) for request, node in pairs)
        responses = await asyncio.gather(*sending, return_exceptions=True)
        for request, actual in zip(requests, responses, strict=True):
            if isinstance(actual, Rejected):
                raise OutcomeUnknown(f"one of two concurrent requests failed: {actual}")
            if isinstance(actual, BaseException):
                raise actual
            self._recent.append(f"concurrently {_encode(request)} -> {actual}")
            checks.append(partial(check_response, request=request, actual=actual))
        self._check_race(checks, self._describe_state)
        await self._send_and_check(ModelRequest("GET", requests[0].key))

    async def _check_endpoint(self) -> None:
        """Request a random non-key ``GET`` endpoint and check only its status code."""
        paths = [each.path for each in ENDPOINTS if each.method == "GET" and not each.accesses_data]
        self._unvisited = self._unvisited or sorted({*paths} - {*EXCLUDED})
        path = self._unvisited.pop(self._rng.randrange(len(self._unvisited)))
        response = await self._send("GET", path, b"", [])
        if response.status != 200 and not (path == "/readyz" and response.status == 503):
            self._report("unexpected reply", f"{path} returned status {response.status}")

    async def _check_listing(self) -> None:
        """List keys by prefix, fetching each page from a random node, and check the result."""
        prefix = self._rng.choice((self._keys[0], self._keys[0][:-1]))
        values = self._rng.random() < 0.5
        found: dict[str, list[Any]] = {"keys": [], "entries": []}
        cursor: str | None = ""
        while cursor is not None:
            limit = self._rng.choice((1, 2, 100))
            target = f"{LIST_PATH}?prefix={quote(prefix)}&cursor={cursor}&limit={limit}"
            actual = await self._send("GET", target + "&values=true" * values, b"", [])
            page: Any = json.loads(actual.body) if actual.status == 200 else {"cursor": None}
            found = {name: items + page.get(name, []) for name, items in found.items()}
            cursor = page["cursor"]
            if cursor is not None and len(page["keys"]) != limit:
                self._report("unexpected reply", f"{target} returned a short page: {page}")
        if found["keys"] != sorted({*found["keys"]}):
            self._report("unexpected reply", f"a listing is not in key order: {found['keys']}")
        combined = actual._replace(body=json.dumps(found).encode())
        request = ModelRequest("LIST_VALUES" if values else "LIST", prefix)
        self._compare(request, combined, f"{request.method} {prefix!r}")

    async def _exercise_prefix_deletion(self) -> None:
        """Delete keys by prefix, and check that those keys and their refresh leases are gone."""
        leased, stored = self._keys[0], self._rng.choice(self._keys[1:])
        prefix = self._rng.choice((leased, leased[:-1], leased[:-1]))
        read = ModelRequest("GET", leased, recache_ms=99_000)
        for request in (ModelRequest("DELETE", leased), ModelRequest("PUT", stored, b"old"), read):
            await self._send_and_check(request)
        self._sent_at = self._scheduler.now
        # Without a timeout, a deletion that makes progress may outlast the client's own timeout.
        target = f"{LIST_PATH}?prefix={quote(prefix)}&timeout={REQUEST_TIMEOUT_S:g}s"
        actual = await self._send("DELETE", target, b"", [])
        self._compare(ModelRequest("DELETE_PREFIX", prefix), actual, f"DELETE {target}")
        for request in (read, ModelRequest("GET", stored)):
            await self._send_and_check(request)

    async def _send_and_check(self, request: ModelRequest, sequenced: bool = False) -> None:
        """Send a request and check the response. ``sequenced`` forces a sequence number."""
        method, target, body, lines = _encode(request)
        idempotent = sequenced or (method not in ("GET", "HEAD") and self._rng.random() < 0.4)
        # Each group stores and drops the results for an idempotency key separately.
        idempotent &= not (self._spans_groups and request.parts) and request.method != "RELEASE"
        # Only writes are deduplicated. The reads of a retried batch return current values.
        methods = {part.method for part in request.parts}
        repeatable = idempotent and "GET" not in methods and methods != {"CHECK"}
        sequenced |= idempotent and request.method != "BATCH" and self._rng.random() < 0.3
        if sequenced and self._spans_groups and request.key != self._sequenced_key:
            self._sequenced.clear()
            self._sequenced_key = request.key
        if idempotent or sequenced:
            lines += self._idempotency_headers(sequenced)
        if self._rng.random() < 0.15:
            target += f"{'&' if '?' in target else '?'}timeout={self._rng.choice((50, 300))}ms"
        self._sent_at = self._scheduler.now
        for attempt in range(MAX_ATTEMPTS):
            try:
                actual = await self._send(method, target, body, lines)
                break
            except DateNeededError as error:
                if error.time_us:
                    self._epoch_us = error.time_us - int(self._scheduler.now * 1e6)
                    self._date_us = 0
                else:
                    self._plain_probability = 0.1
                raise UndecidedError from None  # other attempts or parts may have been applied
            except (Rejected, OutcomeUnknown):
                if not repeatable or attempt == MAX_ATTEMPTS - 1:
                    raise OutcomeUnknown("no complete response") from None
        self._compare(request, actual, f"{method} {target} {lines} {body[:200]!r}")
        if sequenced:
            self._sequenced.append(((method, target, body, lines), actual))
            if self._rng.random() < 0.3:
                await self._repeat_sequenced(self._rng.randrange(len(self._sequenced)))
        elif repeatable:
            self._completed.append(((method, target, body, lines), actual))
            if self._rng.random() < 0.5:
                await self._repeat(*self._completed[-1])

    def _idempotency_headers(self, sequenced: bool) -> list[str]:
        key = self._session if sequenced else f"{self._name}-{next(self._serial)}"
        lines = [f"Idempotency-Key: {key}"]
        if self._is_dated:
            self._date_us = max(self._date_us + 1, self._epoch_us + int(self._scheduler.now * 1e6))
            lines.append(f"Idempotency-Time: {self._date_us}")
        elif sequenced:
            lines.append(f"Idempotency-Sequence: {next(self._serial)}")
        return lines

    async def _send_pipelined(
        self, first_request: ModelRequest, second_request: ModelRequest
    ) -> None:
        """Send two pipelined requests and check both responses."""
        requests = [
            replace(x, method=x.method.replace("HEAD", "GET"))
            for x in (first_request, second_request)
        ]
        node = self._rng.choice(self._cluster.names)
        encoded = [_encode(request) for request in requests]
        descriptions = [f"{method} {target} {lines}" for method, target, _, lines in encoded]
        first, second = (self._serialize(node, *each) for each in encoded)
        pause_s = self._rng.choice((0.0, 0.001, 0.005))
        connection = RequestConnection((node, HTTP_PORT), ResponseParser)
        try:
            with self._target.detect_hang(node, " and ".join(descriptions)):
                responses = await connection.exchange(first, 2 * TIMEOUT_S, 2, second, pause_s)
        finally:
            connection.abort()
        if any(actual.status in (408, 503, 504) for actual in responses):
            raise OutcomeUnknown("one of two pipelined requests failed")
        for request, actual, description in zip(requests, responses, descriptions, strict=True):
            self._compare(request, actual, description)

    async def _repeat(self, request: EncodedRequest, actual: Response) -> None:
        """Check that a repeated request returns ``actual``, or is rejected if its value differs."""
        method, target, body, lines = request
        if method == "PUT" and actual.status < 300 and self._rng.random() < 0.2:
            if (changed := await self._send(method, target, body + b"!", lines)).status != 422:
                self._report("reused idempotency key not rejected", f"{request}: got {changed}")
            return
        replayed = await self._send(*request)
        etag = b"etag"
        if (replayed.status, replayed.headers.get(etag), replayed.body) != (
            actual.status,
            actual.headers.get(etag),
            actual.body,
        ):
            self._report(
                "idempotent request applied twice", f"{request}: got {replayed}, expected {actual}"
            )

    async def _repeat_sequenced(self, index: int) -> None:
        """Check that the latest sequenced request can be repeated and an older one is rejected."""
        request, actual = self._sequenced[index]
        if index == len(self._sequenced) - 1:
            await self._repeat(request, actual)
        elif b"idempotency-sequence-outdated" not in (replayed := await self._send(*request)).body:
            self._report("outdated request not rejected", f"{request}: got {replayed}")

    def _compare(self, request: ModelRequest, actual: Response, description: str) -> None:
        """Check a response against the model. ``description`` identifies the request in reports."""
        summary = f"{actual.status} {actual.headers.get(b'etag')!r} {actual.body[:200]!r}"
        self._recent.append(f"{description} -> {summary}")
        self._cluster.counts["responses checked"] += 1
        compare = partial(check_response, request=request, actual=actual)
        self._check_reply(compare, self._describe_state)

    def _describe_state(self) -> str:
        return f"expected a response consistent with the modeled keys {self._states[0].keys}"

    async def _send(
        self, method: str, target: str, body: bytes, lines: list[str], node: str = ""
    ) -> Response:
        """Return the response, or raise ``Rejected`` or ``OutcomeUnknown`` if any part failed."""
        node = node or self._rng.choice(self._preferred or self._cluster.names)
        self._short_timeout = "timeout=" in target
        pool_key = node, method == "HEAD"
        connection = self._connections.get(pool_key)
        if connection is None:
            parser = partial(ResponseParser, bodies=method != "HEAD")
            connection = self._connections[pool_key] = RequestConnection((node, HTTP_PORT), parser)
        message = self._serialize(node, method, target, body, lines)
        with self._target.detect_hang(node, f"{method} {target}"):
            actual: Response = (await connection.exchange(message, TIMEOUT_S))[0]
        if actual.headers.get(b"connection", b"").lower() == b"close":
            connection.abort()
        match = re.search(rb'"time_us":(\d+)|too-many-idempotency|"sessions_full"', actual.body)
        if match and any(line.startswith("Idempotency-Key") for line in lines):
            raise DateNeededError(int(match[1] or 0))
        if actual.status in (408, 503) and not target.startswith("/readyz"):
            raise Rejected(actual.body.decode())
        if actual.status == 504:
            raise OutcomeUnknown(actual.body.decode())
        if target.startswith("/v1/batch") and any(
            result["code"] in (503, 504) for result in json.loads(actual.body).get("results", ())
        ):
            raise OutcomeUnknown("an operation of the batch failed")
        return actual

    def _serialize(
        self, node: str, method: str, target: str, body: bytes, lines: list[str]
    ) -> bytes:
        fields = [f"Host: {node}:{HTTP_PORT}", *lines]
        if method not in ("GET", "HEAD"):
            fields.append(f"Content-Length: {len(body)}")
        if self._rng.random() < 0.2:
            fields.insert(self._rng.randint(0, len(fields)), self._rng.choice(IGNORED_HEADERS))
        head = f"{method} {target} HTTP/1.1\r\n" + "".join(f"{line}\r\n" for line in fields)
        return head.encode() + b"\r\n" + body


def _encode(request: ModelRequest) -> EncodedRequest:
    lines = [
        f"{name}: {part}"
        for name, value in request.headers.items()
        for part in (value.split(",") if " " not in value else [value])  # a list may span lines
    ]
    if request.method == "BATCH":
        batch = {
            "atomic": request.atomic,
            "operations": [_to_batch_operation(part) for part in request.parts],
        }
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
    for name in ("fencing_token", "recache_token"):
        if getattr(request, name) is not None:
            query[name] = str(getattr(request, name))
    if method in ("PUT", "EXPIRE", "INCR") and request.ttl_ms is not None:
        query["ttl"] = f"{request.ttl_ms}ms"
    if method == "INCR":
        query["by"] = str(request.by)
    if method in ("INCR", "EXPIRE", "RELEASE"):
        target, method = f"{target}/{method.lower()}", "POST"
    options = "&".join(f"{name}={value}" for name, value in query.items())
    return method, f"{target}?{options}" if options else target, body, lines


def _batch_preconditions(single: ModelRequest) -> dict[str, str]:
    """Return the precondition headers of ``single`` that a batch operation can express."""
    return {
        name: value
        for name, value in [*single.headers.items()][:1]
        if single.method != "GET"
        and (value == "*" or (name == "If-Match" and re.fullmatch(r'"\d+"', value)))
    }


def _to_batch_operation(part: ModelRequest) -> dict[str, Any]:
    name = "set" if part.method == "PUT" else part.method.lower()
    operation: dict[str, Any] = {"op": name, "key": part.key}
    if part.fencing_token is not None:
        operation["if_fencing_token"] = part.fencing_token
    if part.method == "PUT":
        operation |= {"value": part.value.decode(), "flags": part.flags, "keep_ttl": part.keep_ttl}
    if part.method in ("PUT", "EXPIRE", "INCR") and part.ttl_ms is not None:
        operation["ttl_ms"] = part.ttl_ms
    if part.method == "INCR":
        operation["by"] = part.by
    if "If-None-Match" in part.headers:
        operation["if_absent"] = True
    if if_match := part.headers.get("If-Match"):
        operation["if_exists"] = if_match == "*" or part.by < 0  # implied by if_version
        if if_match != "*":
            operation["if_version"] = int(if_match.strip('"'))
    return operation
