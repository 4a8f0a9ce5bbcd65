"""Client for the raftcache HTTP API."""

import json
from collections import OrderedDict
from typing import Any, Final
from urllib.parse import quote

from jepsen_like.clients.http_connection import HttpConnection, Response
from jepsen_like.clients.target import OutcomeUnknown, Rejected, StorageFull

MAX_CACHED_VERSIONS: Final = 50_000
GRACE_S: Final = 0.2
"""How much shorter the server's timeout is than the client's, so that the response arrives."""


class UnexpectedResultError(ValueError):
    """An operation in a batch has an unexpected ``status``."""

    def __init__(self, name: str, result: dict[str, Any]) -> None:
        super().__init__(f"unexpected result for {name}: {result}")
        self.status: int = result["code"]


class VersionCache:
    """The ETag of each observed key and value, shared by all clients of a cluster.

    Values are unique, so a compare-and-set by value can be sent as a condition on the version.
    """

    def __init__(self) -> None:
        self._etags: OrderedDict[tuple[str, str], bytes] = OrderedDict()  # key, value -> ETag

    def record(self, key: str, value: str, etag: bytes | None) -> None:
        if etag is not None:
            self._etags[key, value] = etag
            if len(self._etags) > MAX_CACHED_VERSIONS:
                self._etags.popitem(last=False)

    def etag_of(self, key: str, value: str) -> bytes | None:
        return self._etags.get((key, value))


class HttpClient:
    """HTTP implementation of ``target.Client``."""

    def __init__(
        self,
        address: tuple[str, int],
        versions: VersionCache,
        connection: type[HttpConnection] = HttpConnection,
    ) -> None:
        self._connection = connection(address)
        self._versions = versions

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        path = "/v1/keys/" + quote(key, safe="")
        match op:
            case "get":
                return await self._get(path, key, "", timeout_s)
            case "stale":
                query = f"consistency=stale&max_staleness={args[0]}ms"
                return await self._get(path, key, query, timeout_s)
            case "set" | "ttl":
                query = f"ttl={args[1]}ms" if op == "ttl" else ""
                response = await self._write("PUT", path, query, args[0], timeout_s)
                return self._was_created(response, key, args[0])
            case "cas":
                return await self._cas(path, key, args, timeout_s)
            case "incr":
                query = f"by={args[0]}"
                response = await self._write("POST", path + "/incr", query, "", timeout_s)
                return None if response.status == 409 else int(json.loads(response.body)["value"])
            case "del":
                response = await self._write("DELETE", path, "", "", timeout_s)
                return response.status == 204
            case "txn":
                return await self._txn(args, timeout_s)
            case "batch":
                return await self._batch(args, timeout_s)
        raise ValueError(f"the HTTP client does not support {op}")

    async def close(self) -> None:
        self._connection.abort()

    async def request(self, method: str, target: str, timeout_s: float) -> Response:
        """Send a request without a body and return the response, whatever its status."""
        return await self._connection.request(method, target, b"", timeout_s)

    async def _send(
        self, method: str, path: str, query: str, body: bytes, timeout_s: float, headers: bytes
    ) -> Response:
        """Send a request with a server-side timeout. Statuses 408, 503 and 504 raise."""
        limit_ms = max(1, int((timeout_s - GRACE_S) * 1000))
        target = f"{path}?{query}{'&' if query else ''}timeout={limit_ms}ms"
        response = await self._connection.request(method, target, body, timeout_s, headers)
        if response.status == 503:
            problem = response.body.decode(errors="replace")
            full = json.loads(problem)["type"].endswith("storage-full")
            raise StorageFull(problem) if full else Rejected(problem)
        if response.status == 504:
            raise OutcomeUnknown(response.body.decode(errors="replace"))
        if response.status == 408:  # the body arrived too late; the timeout can be as short as 1 ms
            raise Rejected(response.body.decode(errors="replace"))
        return response

    async def _get(self, path: str, key: str, query: str, timeout_s: float) -> str | None:
        response = await self._send("GET", path, query, b"", timeout_s, b"")
        if response.status == 404:
            return None
        if response.status != 200:
            raise ValueError(f"unexpected response to GET: {response.status} {response.body!r}")
        value = response.body.decode()
        self._versions.record(key, value, response.headers.get(b"etag"))
        return value

    async def _write(
        self, method: str, path: str, query: str, value: str, timeout_s: float, headers: bytes = b""
    ) -> Response:
        response = await self._send(method, path, query, value.encode(), timeout_s, headers)
        if response.status not in (200, 201, 204, 404, 409, 412):
            raise ValueError(
                f"unexpected response to {method} {path}?{query}: {response.status}"
                f" {response.body!r}"
            )
        return response

    def _was_created(self, response: Response, key: str, value: str) -> bool:
        """Record the ETag from a successful PUT, and return whether the PUT created the key."""
        if response.status not in (200, 201):
            raise ValueError(f"unexpected response to PUT: {response.status} {response.body!r}")
        self._versions.record(key, value, response.headers.get(b"etag"))
        return response.status == 201

    async def _cas(self, path: str, key: str, args: tuple[Any, ...], timeout_s: float) -> bool:
        """Compare and set with a conditional PUT, first reading the key if its ETag is unknown.

        No value is written twice, so comparing ETags is equivalent to comparing values.
        """
        expected, new = args
        if expected is None:
            condition = b"If-None-Match: *\r\n"
        else:
            etag = self._versions.etag_of(key, expected)
            if etag is None:
                if await self._get(path, key, "", timeout_s) != expected:
                    return False
                etag = self._versions.etag_of(key, expected) or b"?"
            condition = b"If-Match: " + etag + b"\r\n"
        response = await self._write("PUT", path, "", new, timeout_s, condition)
        if response.status == 412:
            return False
        self._was_created(response, key, new)
        return True

    async def _txn(self, micro_ops: tuple[Any, ...], timeout_s: float) -> list[Any]:
        operations = [_encode_operation(*micro_op) for micro_op in micro_ops]
        body = {"atomic": True, "operations": operations}
        results = await self._send_batch(body, timeout_s)
        # The other parts are aborted, which would look like an ordinary rejection.
        if any(result["status"] == "limit_exceeded" for result in results):
            raise ValueError(
                f"unexpected limit_exceeded for a transaction within all limits: {results}"
            )
        # One unknown outcome makes the whole transaction unknown, so check 504 before 503.
        for result in sorted(results, key=lambda x: -x["code"]):
            _check_result(result)
        return [
            found if name in ("get", "incr") else None
            for (name, *_), result in zip(micro_ops, results, strict=True)
            for found in (_convert_result(name, result),)
        ]

    async def _batch(self, parts: tuple[Any, ...], timeout_s: float) -> list[Any]:
        operations = [_encode_operation(name, key, *args) for name, key, args in parts]
        items = await self._send_batch(operations, timeout_s)
        results: list[Any] = []
        for (name, key, args), item in zip(parts, items, strict=True):
            try:
                result = _convert_result(name, _check_result(item))
            except (Rejected, OutcomeUnknown) as error:
                result = error
            else:
                value = result if name == "get" else args[0] if name == "set" else None
                if value is not None:
                    self._versions.record(key, value, b'"%d"' % item["version"])
            results.append(result)
        return results

    async def _send_batch(self, body: Any, timeout_s: float) -> list[dict[str, Any]]:
        packed = json.dumps(body).encode()
        headers = b"Content-Type: application/json\r\n"
        response = await self._send("POST", "/v1/batch", "", packed, timeout_s, headers)
        if response.status != 200:
            raise ValueError(f"unexpected response to a batch: {response.status} {response.body!r}")
        results: list[dict[str, Any]] = json.loads(response.body)["results"]
        return results


def _encode_operation(name: str, key: str, *args: Any) -> dict[str, Any]:
    match name:
        case "get":
            return {"op": "get", "key": key}
        case "set":
            return {"op": "set", "key": key, "value": args[0]}
        case "incr":
            return {"op": "incr", "key": key, "by": args[0]}
        case "del":
            return {"op": "delete", "key": key}
    raise ValueError(f"HTTP batches do not support {name}")


def _check_result(result: dict[str, Any]) -> dict[str, Any]:
    """Return ``result``, or raise ``Rejected`` or ``OutcomeUnknown`` if it failed."""
    match result["code"]:
        case 504:
            raise OutcomeUnknown(str(result))
        case 503 if result["status"] == "storage_full":
            raise StorageFull(str(result))
        case 503 | 424:
            raise Rejected(str(result))
    return result


def _convert_result(name: str, result: dict[str, Any]) -> Any:
    """Convert the result of a batch operation to the form that ``Client.invoke`` returns."""
    match name, result["code"]:
        case ("get", 200 | 404):
            return result.get("value")
        case ("set", (200 | 201) as code):
            return code == 201
        case ("incr", 200 | 201):
            return result["counter"]
        case ("incr", 409):
            return None
        case ("del", (200 | 204 | 404) as code):
            return code != 404
    raise UnexpectedResultError(name, result)
