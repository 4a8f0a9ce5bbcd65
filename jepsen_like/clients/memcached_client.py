"""Client for the memcached text protocol."""

import itertools
from collections.abc import Sequence
from typing import Any, Final

from jepsen_like.clients.connection import RequestConnection
from jepsen_like.clients.http_client import VersionCache
from jepsen_like.clients.memcached_protocol import Lines, ReplyReader, TextRequest, raise_failure
from jepsen_like.clients.target import OutcomeUnknown, Rejected

NOT_A_NUMBER: Final = b"CLIENT_ERROR cannot increment or decrement non-numeric value"
RESULTS_BY_REPLY: Final[dict[str, dict[bytes, bool | None]]] = {
    "set": {b"STORED": None, b"HD": None},
    "ttl": {b"STORED": None, b"HD": None},
    "del": {b"DELETED": True, b"HD": True, b"NOT_FOUND": False, b"NF": False},
    "cas": {
        **dict.fromkeys((b"STORED", b"HD"), True),
        **dict.fromkeys((b"NOT_STORED", b"EXISTS", b"NOT_FOUND", b"NS", b"EX", b"NF"), False),
    },
}
"""The result of ``Client.invoke``, by operation and reply line."""


class MemcachedClient:
    """Memcached implementation of ``target.Client``.

    Every third operation uses a meta command, and the others use classic commands. A cas token
    equals the HTTP ``ETag``, so this client and the HTTP client share the cache ``versions``. TTLs
    must be whole seconds. Counters can only be incremented, because ``decr`` stops at 0.
    """

    def __init__(self, address: tuple[str, int], versions: VersionCache) -> None:
        self._connection = RequestConnection(address, ReplyReader)
        self._versions = versions
        self._meta = itertools.cycle((False, False, True))

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        meta = next(self._meta)
        if op == "batch":
            return await self._batch(args, meta, timeout_s)
        if op == "cas":
            return await self._cas(key, args[0], args[1], meta, timeout_s)
        if op == "incr" and not meta:
            incr = TextRequest((b"incr", key.encode(), b"%d" % args[0]))
            (reply,) = await self._send([incr], timeout_s)
            if reply != (b"NOT_FOUND",):  # otherwise ``ma`` creates the counter
                return self._convert_reply(op, key, reply)
        (reply,) = await self._send([_command(op, key, args, meta)], timeout_s)
        return self._convert_reply(op, key, reply)

    async def close(self) -> None:
        self._connection.abort()

    async def _send(self, commands: Sequence[TextRequest], timeout_s: float) -> list[Lines]:
        packed = b"".join(command.encode() for command in commands)
        replies: list[Lines] = await self._connection.exchange(packed, timeout_s, len(commands))
        return replies

    def _convert_reply(self, op: str, key: str, reply: Lines) -> Any:
        """Convert a reply to the form that ``Client.invoke`` returns."""
        raise_failure(reply)
        match op, reply[0].split(b" "), reply[1:]:
            case "get", [b"END" | b"EN"], ():
                return None
            case "get", [b"VALUE", name, _, _, token], (value, b"END") if name == key.encode():
                return self._record_version(key, value, token)
            case "get", [b"VA", _, flag], (value,):
                return self._record_version(key, value, flag.removeprefix(b"c"))
            case ("incr", [b"VA", _], (total,)) | ("incr", [total], ()):
                return int(total)
            case "incr", _, () if reply[0] == NOT_A_NUMBER:
                return None
            case _, [status], () if status in RESULTS_BY_REPLY.get(op, ()):
                return RESULTS_BY_REPLY[op][status]
        raise ValueError(f"unexpected reply to {op}: {reply!r}")

    def _record_version(self, key: str, value: bytes, token: bytes) -> str:
        self._versions.record(key, value.decode(), b'"%d"' % int(token))
        return value.decode()

    async def _batch(self, parts: tuple[Any, ...], meta: bool, timeout_s: float) -> list[Any]:
        """Send the operations of a batch as one pipeline, and return each result or exception."""
        commands = [_command(op, key, args, meta) for op, key, args in parts]
        replies = await self._send(commands, timeout_s)
        results: list[Any] = []
        for (op, key, _), reply in zip(parts, replies, strict=True):
            try:
                results.append(self._convert_reply(op, key, reply))
            except (Rejected, OutcomeUnknown) as error:
                results.append(error)
        return results

    async def _cas(
        self, key: str, expected: str | None, new: str, meta: bool, timeout_s: float
    ) -> bool:
        """Compare and set by cas token. Values are unique, so tokens identify them."""
        etag = None
        if expected is not None and (etag := self._versions.etag_of(key, expected)) is None:
            if await self.invoke("get", key, (), timeout_s) != expected:
                return False
            etag = self._versions.etag_of(key, expected)
        name = key.encode()
        value = new.encode()
        size = b"%d" % len(value)
        argv: tuple[bytes, ...]
        if etag is None:
            argv = (b"ms", name, size, b"ME") if meta else (b"add", name, b"0", b"0", size)
        elif meta:
            argv = b"ms", name, size, b"C" + etag.strip(b'"')
        else:
            argv = b"cas", name, b"0", b"0", size, etag.strip(b'"')
        (reply,) = await self._send([TextRequest(argv, value)], timeout_s)
        return bool(self._convert_reply("cas", key, reply))


def _command(op: str, key: str, args: tuple[Any, ...], meta: bool) -> TextRequest:
    name = key.encode()
    match op:
        case "get":
            return TextRequest((b"mg", name, b"v", b"c") if meta else (b"gets", name))
        case "set" | "ttl" if op == "set" or args[1] % 1000 == 0:
            value = args[0].encode()
            seconds = b"%d" % (args[1] // 1000 if op == "ttl" else 0)
            size = b"%d" % len(value)
            argv = (b"ms", name, size, b"T" + seconds)
            return TextRequest(argv if meta else (b"set", name, b"0", seconds, size), value)
        case "incr" if args[0] >= 0:
            return TextRequest((b"ma", name, b"N0", b"J%d" % args[0], b"D%d" % args[0], b"v"))
        case "del":
            return TextRequest((b"md" if meta else b"delete", name))
    raise ValueError(f"the memcached client does not support {op} {args}")
