"""Tests for the error messages of all endpoints that accept a JSON body."""

import aiohttp
import pytest

from raftcache.server.http import HttpServer
from tests.support.http.server import listening
from tests.support.resp.server import Served, served

__all__ = ["served"]


@pytest.mark.parametrize(
    ("method", "path", "start", "end"),
    [
        ("POST", "/v1/batch", '[{"op": "get", "key": "', '"}]'),
        ("POST", "/v1/commands", '["GET", "', '"]'),
        ("PUT", "/v1/restore/users", '[{"line": "', '"}]'),
    ],
)
async def test_lone_surrogate_is_named_in_error(
    served: Served, method: str, path: str, start: str, end: str
) -> None:
    lone = r"\ud800", r"\uDBFFx", r"\ud800 and more", r"\udc00", r"\ud800\u0041", r"\\\ud800"
    truncated = r"\ud83d", r"\ud83d\ude", r'\ud83d\ude00"', r'\\ud800"'
    cases = {start + text + end: True for text in lone}
    cases |= {start + text: False for text in truncated}
    served.server.context.access.attach(served.node, from_log=True)
    counters = served.node.metrics.front_end("http")
    server = HttpServer(served.server.context, counters)
    headers = {"Content-Type": "application/json"}
    async with (
        listening(server) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=headers) as session,
    ):
        for body, is_lone in cases.items():
            async with session.request(method, path, data=body) as response:
                assert response.status == 400
                assert ("lone surrogate" in await response.text()) == is_lone, body
