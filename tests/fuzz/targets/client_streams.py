"""Streams of clients (Redis, memcached, HTTP) get the same replies, whether their commands take the
way in C or not."""

from __future__ import annotations

from raftcache.native import ENABLED
from tests.support.native import http, memcached
from tests.support.native import resp as redis

MEMCACHED = (b"get", b"set", b"add", b"rep", b"cas", b"inc", b"tou", b"del")
"""The first bytes of a command."""


def run(data: bytes) -> None:
    """The first byte says where the rest is cut in two."""
    if not ENABLED or not data:
        return
    pieces = [(data[1:], data[0], True)]
    if data[1:4] in MEMCACHED:
        assert memcached.replies(True, pieces) == memcached.replies(False, pieces)
        return
    answers = http.answers if data[1:4] in (b"GET", b"PUT") else redis.replies
    assert answers(True, pieces) == answers(False, pieces)
