"""Fuzz target: RESP, memcached and HTTP replies are identical with and without the fast path."""

from tests.support.native import http, memcached
from tests.support.native import resp as redis

MEMCACHED = (b"get", b"set", b"add", b"rep", b"cas", b"inc", b"tou", b"del")
"""Prefixes that identify a memcached command."""


def run(data: bytes) -> None:
    """Use the first byte as the offset at which to split the rest into two chunks."""
    if not data:
        return
    chunks = [(data[1:], data[0], True)]
    if data[1:4] in MEMCACHED:
        assert memcached.replies(True, chunks) == memcached.replies(False, chunks)
        return
    send = http.responses if data[1:4] in (b"GET", b"PUT", b"DEL", b"POS") else redis.replies
    assert send(True, chunks) == send(False, chunks)
