"""Clients that stay on one node during a failover, and know the exact reply to each request.

A client repeats one of ``REQUESTS`` on two private keys, which are in different groups if there are
several. Every number in the replies to its nth request must be n.
"""

import json
from collections.abc import Callable, Sequence
from itertools import count
from string import Template
from typing import Any, Final

from jepsen_like.clients import memcached_protocol
from jepsen_like.clients.connection import ReplyParser, RequestConnection
from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.resp import UNCERTAIN, Error, Null, RespReader, encode_command
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from raftcache.cluster.slots import SlotMap

_INCREMENTS: Final = '[{"op":"incr","key":"$a"},{"op":"incr","key":"$b"}]'
_CALL: Final = "redis.call('INCR',KEYS[%d])"
REQUESTS: Final = {
    "resp increment": ("INCR $a",),
    "resp push": ("RPUSH $a x",),
    "resp pipeline": ("INCR $a", "SET $b $n", "GET $b", "HINCRBY {$a}2 f 1", "GET $a"),
    "resp script": (f"EVAL return({_CALL % 1}) 1 $a",),
    "resp transaction": ("MULTI", "INCR $a", "RPUSH {$a}2 x", "EXEC"),
    "resp cross-group command": ("MSET $a $n $b $n", "MGET $a $b"),
    "resp cross-group script": (f"EVAL return{{{_CALL % 1},{_CALL % 2}}} 2 $a $b",),
    "resp cross-group transaction": ("MULTI", "RPUSH $a x", "HINCRBY $b f 1", "EXEC"),
    "http increment": ("/v1/keys/$a/incr",),
    "http batch": (f"/v1/batch {_INCREMENTS}",),
    "http cross-group transaction": (f'/v1/batch {{"atomic":true,"operations":{_INCREMENTS}}}',),
    "memcached increment": ("ma $a N0 J1 v",),
    "memcached pipeline": ("ma $a N0 J1 v", "set $b 0 0 $size\r\n$n", "get $b"),
}
"""Pipelines by name, which starts with the protocol. ``$a`` and ``$b`` are the keys."""
_PARSERS: Final[dict[str, Callable[[], ReplyParser]]] = {
    "resp": RespReader,
    "http": ResponseParser,
    "memcached": memcached_protocol.ReplyReader,
}
_MEMCACHED_UNKNOWN: Final = b"SERVER_ERROR outcome unknown"


class WrongReplyError(Exception):
    """A write was lost or repeated."""


class CounterClient:
    """Repeats ``REQUESTS[kind]`` through ``node``. ``groups`` has the groups of its two keys."""

    def __init__(
        self,
        kind: str,
        node: str,
        address: Callable[[str, str], tuple[str, int]],
        slots: SlotMap,
        groups: Sequence[int],
        prefix: str,
    ) -> None:
        self.kind = kind
        self.node = node
        self._protocol = protocol = kind.split()[0]
        self.connection = RequestConnection(address(node, protocol), _PARSERS[protocol])
        self._slots = slots
        self._groups = groups
        self._names = (f"{prefix}-{node}-{kind.replace(' ', '-')}-{x}" for x in count())
        self._keys: list[str] = []
        self._completed = 0

    async def request(self, timeout_s: float) -> None:
        """Send the next request. After a failure, the client starts again with new keys.

        Raises:
            OutcomeUnknown: A reply is missing, or reports an unknown outcome.
            Rejected: A reply is another error.
            WrongReplyError: A counter has the wrong value.
        """
        if not self._completed:
            self._keys = [*map(self._new_key, self._groups)]
        expected = self._completed + 1
        self._completed = 0
        messages = [self._encode(each, str(expected)) for each in REQUESTS[self.kind]]
        replies = await self.connection.exchange(b"".join(messages), timeout_s, len(messages))
        if reports_unknown(replies):
            raise OutcomeUnknown(str(replies))
        if {*_numbers(replies)} != {expected}:
            raise WrongReplyError(f"expected {expected} in {self._keys}, got {replies}")
        self._completed = expected

    def _new_key(self, group: int) -> str:
        return next(x for x in self._names if self._slots.group_of(x.encode()) == group)

    def _encode(self, template: str, number: str) -> bytes:
        a, b = self._keys
        text = Template(template).substitute(a=a, b=b, n=number, size=len(number))
        if self._protocol == "resp":
            return encode_command(text.encode().split())
        if self._protocol == "memcached":
            return f"{text}\r\n".encode()
        path, _, body = text.partition(" ")
        return (
            f"POST {path} HTTP/1.1\r\nHost: {self.connection.address[0]}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        ).encode()


def reports_unknown(reply: Any) -> bool:
    """Return whether any part of a parsed reply, in any protocol, reports an unknown outcome."""
    match reply:
        case Error():
            return reply.code == UNCERTAIN
        case Response(status, _, body):
            return status == 504 or b'"code":504' in body
        case list() | tuple():
            return any(map(reports_unknown, reply))
    return isinstance(reply, bytes) and reply.startswith(_MEMCACHED_UNKNOWN)


def _numbers(reply: Any) -> list[int]:
    """Return the numbers in a parsed reply, with 0 for a missing key, or raise ``Rejected``."""
    match reply:
        case Error():
            raise Rejected(str(reply))
        case bytes() if b"ERROR" in reply:
            raise Rejected(reply.decode())
        case Response(_, _, body):
            document = json.loads(body)
            results = document.get("results", [document])
            field = "counter" if "results" in document else "value"
            if not all(field in result for result in results):
                raise Rejected(body.decode())
            return [result[field] for result in results]
        case Null() | (b"END",):
            return [0]
        case list() | tuple():
            return [number for part in reply for number in _numbers(part)]
        case bytes() if reply.isdigit():
            return [int(reply)]
    return [reply] if isinstance(reply, int) else []
