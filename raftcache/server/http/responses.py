"""Helpers for building responses."""

import functools
from collections.abc import Mapping
from email.utils import formatdate
from typing import Final

import msgspec
from aiohttp import web

JSON_HEADERS: Final = {"Content-Type": "application/json"}

_encode: Final = msgspec.json.Encoder().encode


def json_response(payload: object, headers: Mapping[str, str] = {}) -> web.Response:
    return web.Response(headers=JSON_HEADERS | dict(headers), body=_encode(payload))


def encode_response(response: web.Response, date: str) -> bytes:
    """Encode an error that has no aiohttp request, as on the fast path (RFC 9112)."""
    body = response.body or b""
    assert isinstance(body, bytes)
    lines = [f"HTTP/1.1 {response.status} {response.reason}", f"Date: {date}"]
    lines.append("Cache-Control: no-store")
    lines += [f"{name}: {value}" for name, value in response.headers.items()]
    if response.status not in (204, 304):
        lines.append(f"Content-Length: {len(body)}")
    if response.keep_alive is False:
        lines.append("Connection: close")
    return "\r\n".join([*lines, "", ""]).encode() + body


@functools.lru_cache(1)
def format_date(second: int) -> str:
    return formatdate(second, usegmt=True)
