"""Helpers for building responses."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from email.utils import formatdate
from typing import Final

import msgspec
from aiohttp import web

JSON_HEADERS: Final = {"Content-Type": "application/json", "Cache-Control": "no-store"}
"""Headers of a JSON response."""
SHARED_BODY: Final = web.ResponseKey("shared_body", bool)
"""Flag of a response whose body is the cache's own value object rather than a copy.

A large body of this kind is sent without copying it. It counts toward ``max_memory_clients`` only
if the client is slow to read it.
"""

_encode: Final = msgspec.json.Encoder().encode


def json_response(payload: object, headers: Mapping[str, str] = {}) -> web.Response:
    """Return a 200 response with ``payload`` encoded as JSON."""
    return web.Response(headers=JSON_HEADERS | dict(headers), body=_encode(payload))


def encode_response(response: web.Response, date: str) -> bytes:
    """Encode a response without an aiohttp request object (RFC 9112).

    This is the case on the fast path, and for errors that concern the whole connection.

    Args:
        date: Value of the ``Date`` header.
    """
    body = response.body or b""
    assert isinstance(body, bytes)
    lines = [f"HTTP/1.1 {response.status} {response.reason}", f"Date: {date}"]
    lines += [f"{name}: {value}" for name, value in response.headers.items()]
    if response.status not in (204, 304):
        lines.append(f"Content-Length: {len(body)}")
    if response.keep_alive is False:
        lines.append("Connection: close")
    return "\r\n".join([*lines, "", ""]).encode() + body


@functools.lru_cache(1)
def format_date(second: int) -> str:
    """Format a Unix time as the value of a ``Date`` header."""
    return formatdate(second, usegmt=True)
