"""The encoding of the HTTP API's requests, and the decoding of its responses."""

import binascii
import itertools
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import (
    Any,
    Final,
    NamedTuple,
)
from urllib.parse import quote_from_bytes
lazy import json

from raftcache.client.errors import (
    Error,
    error_for,
)
from raftcache.client.options import Duration, integer, milliseconds
from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Response

type Key = str | bytes
type Json = dict[str, Any]

BATCH_OPERATIONS: Final = 1000
BATCH_BYTES: Final = 2 * 1024 * 1024
"""Number of operations, and size of their keys and values, at which a batch is split."""
IF_ABSENT: Final = b"If-None-Match: *\r\n"
IF_EXISTS: Final = b"If-Match: *\r\n"
_JSON: Final = b"Content-Type: application/json\r\n"
_is_unreserved: Final = re.compile(rb"[\w:~-][\w:.~-]*").fullmatch


class Entry[V](NamedTuple):
    """A value with its metadata.

    Attributes:
        value: The value, decoded by the namespace's codec.
        version: The version, for `if_version`. Versions only increase and are never reused.
        ttl: The remaining time to live in seconds, or None if the key does not expire.
    """

    value: V
    version: int
    ttl: float | None


def to_base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()


def quote(data: bytes) -> bytes:
    """Percent-encode a key or a prefix. Dots are encoded too, or a proxy would resolve ``..``."""
    if _is_unreserved(data):
        return data
    return quote_from_bytes(data, ":").replace(".", "%2E").encode()


def key_target(name: bytes, suffix: bytes = b"") -> bytes:
    """Return the request target for the key ``name``, followed by an action or a query."""
    return b"/v1/keys/%b%b" % (name if _is_unreserved(name) else quote(name), suffix)


def entry_of(response: Response) -> Entry[bytes] | None:
    """Return the entry in the response to a ``GET``, or None for a miss."""
    if response.status == 404:
        return None
    ttl_ms = response.headers.get(b"raftcache-ttl-ms")
    ttl = None if ttl_ms is None else int(ttl_ms) / 1000
    return Entry(response.body, version_of(response), ttl)


def version_of(response: Response) -> int:
    """Return the version in the ``ETag`` of a response."""
    try:
        # A proxy that compresses responses may weaken the ETag or add a suffix.
        return int(response.headers[b"etag"].strip(b'W/"').partition(b"-")[0])
    except KeyError, ValueError:
        raise Error("The response has no valid ETag. Check the URL of the cluster.") from None


def if_match(version: int | None) -> bytes:
    """Return the header for ``if_version``, where 0 stands for a missing key."""
    if version is None:
        return b""
    return b'If-Match: "%d"\r\n' % version if integer(version, "if_version", 0) else IF_ABSENT


def new_ttl(ttl: Duration | None, name: str = "ttl") -> str:
    """Return the ``ttl`` parameter of ``expire``."""
    ttl_ms = 0 if ttl is None else milliseconds(ttl, name)
    return f"{ttl_ms}ms" if ttl_ms else "never"


def json_request(retry: Retry, target: bytes, document: object) -> Request:
    return Request(retry, b"POST", target, _JSON, json.dumps(document).encode())


def batch_request(retry: Retry, operations: Sequence[Json], *, atomic: bool = False) -> Request:
    document = {"operations": operations, "atomic": atomic}
    request = json_request(retry, b"/v1/batch?encoding=base64", document)
    request.is_batch = True
    request.batch_size = len(operations)
    request.operation = "commit" if atomic else operations[0]["op"] + "_many"
    request.first_key = binascii.a2b_base64(operations[0]["key_base64"])
    return request


def error_of(result: Json) -> Error | None:
    """Return the exception for the result of an operation in a batch, or None if it succeeded."""
    code = result["code"]
    status = result["status"]
    if code < 300 or code == 404:
        return None
    message = (
        result.get("detail") or f"An operation of the batch failed: {status.replace('_', ' ')}."
    )
    return error_for(code, status.replace("_", "-"), message, result)


def split[T](items: list[T], sizes: Iterable[int]) -> Iterator[list[T]]:
    """Divide ``items`` into batches. A larger item than ``BATCH_BYTES`` forms its own."""
    offsets = [0, *itertools.accumulate(sizes)]
    start = 0
    while start < len(items):
        fitting = bisect_right(offsets, offsets[start] + BATCH_BYTES) - 1
        stop = max(start + 1, min(fitting, start + BATCH_OPERATIONS))
        yield items[start:stop]
        start = stop


def get_many_request(names: list[bytes], holder: str | None) -> Request:
    keys = b"".join(map(binascii.b2a_base64, names))[:-1].replace(b"\n", b'","')
    target = b"/v1/batch/get" + (b"?holder=" + quote(holder.encode()) if holder else b"")
    request = Request(Retry.READ, b"POST", target, _JSON, b'{"keys_base64":["%b"]}' % keys)
    request.first_key = names[0]
    request.operation = "get_many"
    request.batch_size = len(names)
    return request
