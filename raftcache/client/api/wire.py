"""The encoding of the HTTP API's requests, and the decoding of its responses."""

import binascii
import itertools
import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from functools import partial
from typing import (
    Any,
    Final,
    NamedTuple,
)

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
to_base64: Final = partial(binascii.b2a_base64, newline=False)
_is_unreserved: Final = re.compile(rb"[\w:~-][\w:.~-]*").fullmatch
_QUOTED: Final = [
    bytes([byte]) if _is_unreserved(bytes([byte])) else b"%%%02X" % byte for byte in range(256)
]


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


def quote(data: bytes) -> bytes:
    """Percent-encode a key or a prefix. Dots are encoded too, or a proxy would resolve ``..``."""
    if _is_unreserved(data):
        return data
    return b"".join(map(_QUOTED.__getitem__, data))


def key_request(
    retry: Retry,
    method: bytes,
    name: bytes,
    suffix: bytes = b"",
    headers: bytes = b"",
    body: bytes | None = None,
) -> Request:
    """Return a request for the key ``name``. ``suffix`` is an action or a query."""
    target = b"/v1/keys/" + (name if _is_unreserved(name) else quote(name)) + suffix
    request = Request(retry, method, target, headers, body)
    request.first_key = name
    return request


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
        etag = response.fields.get(b"ETag") or response.headers[b"etag"]
        return int(etag.strip(b'W/"').partition(b"-")[0])
    except KeyError, ValueError:
        raise Error("The response has no valid ETag. Check the URL of the cluster.") from None


def if_match(version: int | None) -> bytes:
    """Return the header for ``if_version``, where 0 stands for a missing key."""
    if version is None:
        return b""
    return b'If-Match: "%d"\r\n' % version if integer(version, "if_version", 0) else IF_ABSENT


def new_ttl(ttl: Duration | None, name: str = "ttl") -> bytes:
    """Return the ``ttl`` parameter of ``expire``."""
    ttl_ms = 0 if ttl is None else milliseconds(ttl, name)
    return b"%dms" % ttl_ms if ttl_ms else b"never"


def json_request(retry: Retry, target: bytes, items: Iterable[bytes]) -> Request:
    """Return a ``POST`` of an array, given the JSON of each item."""
    return Request(retry, b"POST", target, _JSON, b"[%b]" % b",".join(items))


def batch_request(
    retry: Retry, operations: Sequence[bytes], first_key: bytes, *, atomic: bool = False
) -> Request:
    """Return a batch, given the JSON of each operation. Templates cost a fraction of ``dumps``."""
    flag = b"true" if atomic else b"false"
    body = b'{"operations":[%b],"atomic":%b}' % (b",".join(operations), flag)
    request = Request(retry, b"POST", b"/v1/batch?encoding=base64", _JSON, body)
    request.is_batch = True
    request.batch_size = len(operations)
    request.first_key = first_key
    return request


def encode_operation(op: bytes, name: bytes, fields: bytes = b"") -> bytes:
    """Return the JSON of an operation. In ``fields``, a comma precedes each further member."""
    return b'{"op":"%b","key_base64":"%b"%b}' % (op, to_base64(name), fields)


def encode_each(op: bytes, names: Iterable[bytes]) -> list[bytes]:
    """Like ``encode_operation`` for each key, but without a call for each."""
    template = b'{"op":"%b","key_base64":"%%b"}' % op
    return [*map(template.__mod__, map(to_base64, names))]


def encode_sets(names: Iterable[bytes], values: Iterable[bytes], ttl_ms: int) -> list[bytes]:
    template = b'{"op":"set","key_base64":"%b","value_base64":"%b"' + ttl_field(ttl_ms) + b"}"
    pairs = zip(map(to_base64, names), map(to_base64, values), strict=True)
    return [*map(template.__mod__, pairs)]


def ttl_field(ttl_ms: int) -> bytes:
    return b',"ttl_ms":%d' % ttl_ms if ttl_ms else b""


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


def split(items: list[bytes]) -> list[slice]:
    """Divide ``items`` into batches. A larger item than ``BATCH_BYTES`` forms its own."""
    if len(items) <= BATCH_OPERATIONS and sum(map(len, items)) <= BATCH_BYTES:
        return [slice(0, None)] if items else []
    parts = []
    offsets = [0, *itertools.accumulate(map(len, items))]
    start = 0
    while start < len(items):
        fitting = bisect_right(offsets, offsets[start] + BATCH_BYTES) - 1
        stop = max(start + 1, min(fitting, start + BATCH_OPERATIONS))
        parts.append(slice(start, stop))
        start = stop
    return parts


def get_many_request(names: list[bytes], holder: str | None) -> Request:
    keys = b"".join(map(binascii.b2a_base64, names))[:-1].replace(b"\n", b'","')
    target = b"/v1/batch/get" + (b"?holder=" + quote(holder.encode()) if holder else b"")
    request = Request(Retry.READ, b"POST", target, _JSON, b'{"keys_base64":["%b"]}' % keys)
    request.first_key = names[0]
    request.operation = "get_many"
    request.batch_size = len(names)
    return request
