"""Generator of HTTP requests. It takes the endpoints without data from the server's table."""

import json
from base64 import b64encode
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from jepsen_like.clients.connection import REQUEST_TIMEOUT_S
from jepsen_like.clients.http_connection import Response
from jepsen_like.simulation.commands.generator import RequestGenerator
from raftcache.cache.engine.sessions import SPARE_OFFSET_US
from raftcache.server.http.endpoint import ENDPOINTS

EXCLUDED: Final = {
    "/docs/swagger-ui-bundle.js": "a static file whose transfer would dominate the run time",
    "/docs/swagger-ui.css": "a static file whose transfer would dominate the run time",
    "/v1/commands": "forwards commands to the Redis front end, which has its own test clients",
    "/v1/watch": "covered by the watch workload",
    "/v1/leases": "covered by the near cache workload",
    "/v1/usage": "covered by the check at the end of each run",
    "/v1/flush": "deletes the keys of all other clients",
    "/v1/backups": "covered by the backup workload",
    "/v1/backups/{backup}": "covered by the backup workload",
    "/v1/restore": "replaces the keys of other clients",
    "/v1/restore/version": "only used while restoring a backup",
    "/v1/restore/users": "changes the permissions of all other clients",
    "/v1/cluster/bootstrap": "the simulated operator bootstraps every cluster",
    "/v1/cluster/groups/{group}/skip-entry": "discards a committed entry",
    "/v1/cluster/force-recovery": "can discard acknowledged writes",
    "/v1/cluster/groups/{group}/transfer": "covered by fault injection",
    "/v1/cluster/members/{ids}": "covered by fault injection",
}
"""Paths that are never requested, with the reason."""
ETAG: Final = b"etag"
FENCING_TOKEN: Final = b"raftcache-fencing-token"
RECACHE_TOKEN: Final = b"raftcache-recache-token"
VERSION_HEADERS: Final = (ETAG, FENCING_TOKEN, RECACHE_TOKEN)
FLAGS: Final = (0, 0, 1, 2**32 - 2**16 - 1)
LEASE_OWNERS: Final = (1, 2**63 - 1)
INCREMENTS: Final = (1, -1, 2**62)
BOUNDS: Final[tuple[dict[str, int], ...]] = ({}, {}, {"min": 0}, {"min": -1, "max": 7})
IGNORED_HEADERS: Final = (
    "Accept: */*",
    "X-Odd: \t a  b ",
    "cookie: a=b; c=d",
    "Accept-Encoding: gzip",
)


class HttpRequest(NamedTuple):
    method: str
    path: str
    query: dict[str, Any]
    """Parameters whose value is None are omitted."""
    headers: tuple[str, ...] = ()
    body: bytes = b""
    key: bytes = b""
    """The key of a single-key request."""

    def encode(self) -> bytes:
        query = urlencode({name: x for name, x in self.query.items() if x is not None})
        target = f"{self.path}?{query}" if query else self.path
        lines = [f"{self.method} {target} HTTP/1.1", "Host: localhost", *self.headers]
        if self.method not in ("GET", "HEAD"):
            lines.append(f"Content-Length: {len(self.body)}")
        return "\r\n".join((*lines, "", "")).encode() + self.body


class HttpGenerator(RequestGenerator[HttpRequest]):
    _unvisited: frozenset[str] = frozenset()

    def requests(self) -> list[HttpRequest]:
        rng = self._rng
        roll = self._rng.random()
        if roll < 0.05:  # its response needs another parser
            return [self._read()._replace(method="HEAD")]
        if roll < 0.15:
            paths = {x.path for x in ENDPOINTS if x.method == "GET" and not x.accesses_data}
            unvisited = self._unvisited or frozenset(paths - EXCLUDED.keys())
            self._unvisited = unvisited - {path := rng.choice(sorted(unvisited))}
            return [HttpRequest("GET", path, {})]
        if roll < 0.3:  # sent alone, because the rest of a pipeline would time out with it
            return [self._with_timeout()]
        kinds = self._read, self._write, self._batch, self._get_many, self._release, self._listing
        size = rng.choice((1, 2, 5, 10))
        requests = [generate() for generate in rng.choices(kinds, (6, 9, 4, 1, 1, 1), k=size)]
        if rng.random() < 0.5:  # a retry, if the request has an idempotency key
            requests.append(rng.choice(requests))
        return requests

    def observe(self, request: HttpRequest, response: Response) -> None:
        """Remember the versions in a response, for later conditional requests."""
        for name in VERSION_HEADERS:
            if request.key and name in response.headers:
                self._remember((request.key, name), int(response.headers[name].strip(b'"')))

    def _read(self) -> HttpRequest:
        key = self._rng.choice(self.keys)
        query = {}
        if self._rng.random() < 0.3:
            owner = self._rng.choice((None, *LEASE_OWNERS))
            query = {"recache": f"{self._ttl_ms()}ms", "recache_owner": owner}
        return HttpRequest("GET", _path(key), query, self._headers(key), key=key)

    def _write(self) -> HttpRequest:
        rng = self._rng
        key = self._rng.choice(self.keys)
        path = _path(key)
        ttl = rng.choice((None, f"{self._ttl_ms()}ms"))
        match rng.choice(("set", "set", "delete", "incr", "expire")):
            case "set":
                query = {"ttl": ttl, "flags": rng.choice(FLAGS) or None}
                request = HttpRequest("PUT", path, query, body=self._value().encode())
                if (roll := rng.random()) < 0.1:
                    request.query["keep_ttl"] = "true"
                elif roll < 0.3:
                    request.query["recache_token"] = self._version((key, RECACHE_TOKEN))
            case "delete":
                request = HttpRequest("DELETE", path, {})
            case "incr":
                query = {"ttl": ttl, "by": rng.choice(INCREMENTS), **rng.choice(BOUNDS)}
                request = HttpRequest("POST", f"{path}/incr", query)
            case _:
                request = HttpRequest("POST", f"{path}/expire", {"ttl": ttl or "never"})
        if rng.random() < 0.15:
            request.query["fencing_token"] = self._version((key, FENCING_TOKEN))
        return request._replace(headers=self._headers(key) + self._idempotency(key), key=key)

    def _release(self) -> HttpRequest:
        query = {"recache_token": 0, "recache_owner": self._rng.choice(LEASE_OWNERS)}
        return HttpRequest("POST", f"{_path(self._rng.choice(self.keys))}/release", query)

    def _listing(self) -> HttpRequest:
        limit = self._rng.choice((1, 2, 100))
        values = self._rng.choice((None, "true"))
        query = {"prefix": self._prefix(), "limit": limit, "values": values}
        return HttpRequest("GET", "/v1/keys", query)

    def _with_timeout(self) -> HttpRequest:
        # Without a timeout, a deletion that makes progress could outlast the client's timeout.
        deletion = HttpRequest("DELETE", "/v1/keys", {"prefix": self._prefix()})
        request = self._rng.choice((deletion, deletion, self._read(), self._write(), self._batch()))
        request.query["timeout"] = f"{min(self._ttl_ms(), REQUEST_TIMEOUT_S * 1000):g}ms"
        return request

    def _prefix(self) -> bytes:
        """Return a prefix of the first key or of all keys."""
        return self._rng.choice((self.keys[0], self.keys[0][:-1]))

    def _batch(self) -> HttpRequest:
        rng = self._rng
        atomic = self._rng.random() < 0.5
        names = ["get", "set", "set", "delete", "incr", "expire"] + ["check"] * atomic
        operations = [self._operation(name) for name in rng.choices(names, k=rng.randint(1, 5))]
        body = json.dumps({"atomic": atomic, "operations": operations}).encode()
        headers = "Content-Type: application/json", *self._idempotency(b"%d" % next(self._serial))
        return HttpRequest("POST", "/v1/batch", {}, headers, body)

    def _get_many(self) -> HttpRequest:
        keys = [b64encode(key).decode() for key in self._rng.choices(self.keys, k=3)]
        body = json.dumps({"keys_base64": keys}).encode()
        return HttpRequest("POST", "/v1/batch/get", {}, ("Content-Type: application/json",), body)

    def _operation(self, name: str) -> dict[str, Any]:
        rng = self._rng
        key = self._rng.choice(self.keys)
        operation: dict[str, Any] = {"op": name, "key": key.decode()}
        if name == "expire" or (name in ("set", "incr") and rng.random() < 0.5):
            operation["ttl_ms"] = self._ttl_ms()
        elif name == "set":
            operation["keep_ttl"] = rng.random() < 0.2
        if name == "set":
            operation |= {"value": self._value(), "flags": rng.choice(FLAGS)}
        if name == "incr":
            operation |= {"by": rng.choice(INCREMENTS), **rng.choice(BOUNDS)}
        if name == "check" or (name != "get" and rng.random() < 0.3):
            conditions: list[dict[str, Any]] = [
                {"if_absent": True},
                {"if_exists": True},
                {"if_version": self._version((key, ETAG)), "if_exists": rng.random() < 0.5},
                {"if_fencing_token": self._version((key, FENCING_TOKEN))},
            ]
            operation |= rng.choice(conditions)
        return operation

    def _value(self) -> str:
        return self._rng.choice((f"v{next(self._serial)}", "", "7"))

    def _headers(self, key: bytes) -> tuple[str, ...]:
        rng = self._rng
        names = rng.choices(("If-Match", "If-None-Match"), k=rng.choice((0, 0, 0, 1, 1, 2)))
        headers = tuple(f"{name}: {self._tags(key)}" for name in names)
        return (*headers, rng.choice(IGNORED_HEADERS)) if rng.random() < 0.2 else headers

    def _tags(self, key: bytes) -> str:
        rng = self._rng
        version = self._version((key, ETAG))
        tags = f'"{version}"', f'W/"{version}"', f'"0{version}"', '"other"'
        if rng.random() < 0.7:
            return rng.choice(("*", tags[0]))
        return rng.choice((",", ", ", " , ,")).join(rng.sample(tags, rng.randint(1, 3)))

    def _idempotency(self, scope: bytes) -> tuple[str, ...]:
        """Generate idempotency headers. Some dated requests of a ``scope`` share their key."""
        number = next(self._serial)
        unique = f"Idempotency-Key: http-{number}"
        shared = f"Idempotency-Key: {scope.hex()}"
        date = int(self._unix() * 1e6)
        variants = [
            (unique,),
            (unique, f"Idempotency-Time: {date + self._rng.choice((0, 0, SPARE_OFFSET_US))}"),
            (shared, f"Idempotency-Time: {date}"),
        ]
        return self._rng.choice(variants) if self._rng.random() < 0.5 else ()


def _path(key: bytes) -> str:
    return f"/v1/keys/{quote(key)}"
