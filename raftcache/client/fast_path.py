"""The first attempt of a blocking ``get`` or ``set``, without coroutines or the HTTP parser.

A client waits for a round trip between nodes, so its code runs with cold CPU caches, and its cost
depends on how much code that is. This path handles only a small request on an idle connection to a
healthy node, whose successful response arrives in one piece. In every other case,
``Dispatcher.send`` takes over, and continues an attempt that has already been sent.
"""

from __future__ import annotations

import re
from os import getpid
from time import monotonic
from typing import Final

from raftcache.client.dispatcher import MAX_IDLE_S, Dispatcher, Request

MAX_REQUEST_BYTES: Final = 8192
"""Largest value. An idle socket accepts a request of this size at once."""
MAX_RESPONSE_BYTES: Final = 16_384
"""Size of the read, which is that of a TLS record."""
RECENT_S: Final = 0.001
"""Time after a response within which a connection is assumed to be still open."""
_match_head: Final = re.compile(
    rb'HTTP/1\.1 (?:20[01]|(404)) [^\r]*\r\n(?:(?:ETag: "(\d+)"|Content-Length: (\d+)'
    rb"|(?:Date|Content-Type|X-Content-Type-Options|Cache-Control|Raftcache-[\w-]+): [^\r]*)\r\n)*"
    rb"\r\n"
).match


def attempt(dispatcher: Dispatcher, request: Request) -> tuple[bytes | None, bytes] | None:
    """Send a ``GET``, or a ``PUT`` with an idempotency key.

    Returns:
        The version as decimal text (None for a miss) and the body, or None if the caller must pass
        ``request`` to ``Dispatcher.send``.
    """
    process, node, now = dispatcher._process, dispatcher.nodes[0], monotonic()
    if not dispatcher._healthy or now >= dispatcher._discover_at or process.pid != getpid():
        return None
    is_write = request.body is not None
    try:
        if is_write:
            if len(request.body) > MAX_REQUEST_BYTES:  # type: ignore[arg-type]
                return None
            request.session = session = process.sessions.pop()
        connection = (idle := process.idle[node.url]).pop()
    except LookupError:
        return None
    sock, poll, age = connection.socket, connection._poller.poll, now - connection.used_at
    try:
        if age > RECENT_S and (age > MAX_IDLE_S or poll(0)):
            return None
        if sock.send(data := request.encode(node)) < len(data):
            return None  # the node cannot execute an incomplete request
    except OSError:
        return None
    try:
        data = sock.recv(MAX_RESPONSE_BYTES) if poll(dispatcher.patience * 1000) else b""
    except OSError:
        data = b""
    if head := _match_head(data):
        (missing, version, length), body = head.groups(), data[head.end() :]
        is_final = not is_write and b"problem:key-not-found" in body if missing else version
        if is_final and length and int(length) == len(body):
            connection.used_at = monotonic()
            idle.append(connection)
            if is_write:
                process.sessions.append((session[0], session[1] + 1))
            return None if missing else version, body
    connection.unread, connection.used_at = data, now
    request.sent_on, request.in_doubt = connection, is_write
    return None
