"""A client of memcached's text protocol."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, Final

from jepsen_like.clients.http_client import Versions
from jepsen_like.clients.memcached_protocol import Lines, Reader, Reply, Text, raise_failure
from jepsen_like.clients.request_connection import RequestConnection
from jepsen_like.clients.target import Refused, Unknown

NOT_A_NUMBER: Final = b"CLIENT_ERROR cannot increment or decrement non-numeric value"
MEANINGS: Final[dict[str, dict[bytes, bool | None]]] = {
    "set": {b"STORED": None, b"HD": None},
    "ttl": {b"STORED": None, b"HD": None},
    "del": {b"DELETED": True, b"HD": True, b"NOT_FOUND": False, b"NF": False},
    "cas": {
        **dict.fromkeys((b"STORED", b"HD"), True),
        **dict.fromkeys((b"NOT_STORED", b"EXISTS", b"NOT_FOUND", b"NS", b"EX", b"NF"), False),
    },
}
"""Operation -> its replies, classic and meta, and the result that each stands for."""


class ReplyParser:
    """Implements ``request_connection.Parser``."""

    def __init__(self) -> None:
        self._reader = Reader()
        self._replies: list[Reply] = []

    def feed(self, data: bytes, wanted: int) -> Any:
        """Parse ``wanted`` replies."""
        self._replies += self._reader.feed(data)
        if len(self._replies) > wanted:
            raise ValueError(f"more replies than commands: {self._replies}")
        if len(self._replies) < wanted:
            return None
        replies, self._replies = self._replies, []
        return replies


class MemcachedClient:
    """Implements ``target.Client``.

    Two of three operations are classic commands, the third a meta command. A cas token is the
    version that HTTP clients see as ``ETag``, so both learn ``versions`` from each other. Times to
    live have to be whole seconds, and counters can only grow: ``decr`` stops at 0.
    """

    def __init__(self, address: tuple[str, int], versions: Versions) -> None:
        self._connection = RequestConnection(address, ReplyParser)
        self._versions = versions
        self._meta = itertools.cycle((False, False, True))

    async def invoke(
        self, op: str, key: str, args: tuple[Any, ...], timeout_s: float, once: str | None = None
    ) -> Any:
        """Implements ``Client.invoke``."""
        if once is not None:
            raise ValueError("memcached has no idempotency tokens")
        meta = next(self._meta)
        if op == "batch":
            return await self._batch(args, meta, timeout_s)
        if op == "cas":
            return await self._cas(key, args[0], args[1], meta, timeout_s)
        if op == "incr" and not meta:
            incr = Text((b"incr", key.encode(), b"%d" % args[0]))
            (reply,) = await self._send([incr], timeout_s)
            if reply != (b"NOT_FOUND",):  # else ``ma`` creates the number
                return self._meaning(op, key, reply)
        (reply,) = await self._send([_command(op, key, args, meta)], timeout_s)
        return self._meaning(op, key, reply)

    async def close(self) -> None:
        """Drop the connection."""
        self._connection.abort()

    async def _send(self, commands: Sequence[Text], timeout_s: float) -> list[Lines]:
        packed = b"".join(command.packed() for command in commands)
        replies: list[Lines] = await self._connection.exchange(packed, timeout_s, len(commands))
        return replies

    def _meaning(self, op: str, key: str, reply: Lines) -> Any:
        """A reply as ``Client.invoke`` returns it."""
        raise_failure(reply)
        match op, reply[0].split(b" "), reply[1:]:
            case "get", [b"END" | b"EN"], ():
                return None
            case "get", [b"VALUE", name, _, _, token], (value, b"END") if name == key.encode():
                return self._learned(key, value, token)
            case "get", [b"VA", _, flag], (value,):
                return self._learned(key, value, flag.removeprefix(b"c"))
            case ("incr", [b"VA", _], (total,)) | ("incr", [total], ()):
                return int(total)
            case "incr", _, () if reply[0] == NOT_A_NUMBER:
                return None
            case _, [word], () if word in MEANINGS.get(op, ()):
                return MEANINGS[op][word]
        raise ValueError(f"{reply!r} to a {op}")

    def _learned(self, key: str, value: bytes, token: bytes) -> str:
        self._versions.learn(key, value.decode(), b'"%d"' % int(token))
        return value.decode()

    async def _batch(self, parts: tuple[Any, ...], meta: bool, timeout_s: float) -> list[Any]:
        """Send the parts as a pipeline."""
        commands = [_command(op, key, args, meta) for op, key, args in parts]
        replies = await self._send(commands, timeout_s)
        results: list[Any] = []
        for (op, key, _), reply in zip(parts, replies, strict=True):
            try:
                results.append(self._meaning(op, key, reply))
            except (Refused, Unknown) as error:
                results.append(error)
        return results

    async def _cas(
        self, key: str, expected: str | None, new: str, meta: bool, timeout_s: float
    ) -> bool:
        """Store with the token that came with ``expected``. If that is unknown, the key is read
        first. No value is written twice, so that another token means another value."""
        tag = None
        if expected is not None and (tag := self._versions.of(key, expected)) is None:
            if await self.invoke("get", key, (), timeout_s) != expected:
                return False
            tag = self._versions.of(key, expected)
        name, value = key.encode(), new.encode()
        size = b"%d" % len(value)
        words: tuple[bytes, ...]
        if tag is None:
            words = (b"ms", name, size, b"ME") if meta else (b"add", name, b"0", b"0", size)
        elif meta:
            words = b"ms", name, size, b"C" + tag.strip(b'"')
        else:
            words = b"cas", name, b"0", b"0", size, tag.strip(b'"')
        (reply,) = await self._send([Text(words, value)], timeout_s)
        return bool(self._meaning("cas", key, reply))


def _command(op: str, key: str, args: tuple[Any, ...], meta: bool) -> Text:
    """The command for an operation, or for a part of a batch."""
    name = key.encode()
    match op:
        case "get":
            return Text((b"mg", name, b"v", b"c") if meta else (b"gets", name))
        case "set" | "ttl" if op == "set" or args[1] % 1000 == 0:
            value, seconds = args[0].encode(), b"%d" % (args[1] // 1000 if op == "ttl" else 0)
            size = b"%d" % len(value)
            words = (b"ms", name, size, b"T" + seconds)
            return Text(words if meta else (b"set", name, b"0", seconds, size), value)
        case "incr" if args[0] >= 0:
            return Text((b"ma", name, b"N0", b"J%d" % args[0], b"D%d" % args[0], b"v"))
        case "del":
            return Text((b"md" if meta else b"delete", name))
    raise ValueError(f"memcached clients cannot {op} {args}")
