"""RESP clients for raftcache and Redis."""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, Final

from jepsen_like.checkers.collections import normalize_reply
from jepsen_like.clients.connection import PipelinedConnection, RequestConnection
from jepsen_like.clients.resp import (
    NOT_APPLIED_CODES,
    UNCERTAIN,
    Args,
    Error,
    RespReader,
    as_text,
    encode_command,
)
from jepsen_like.clients.target import OutcomeUnknown, Rejected, StorageFull

STORAGE_FULL: Final = b"MISCONF"
"""Error code for a command that was not applied because the disk is not writable."""
NOT_APPLIED: Final = (*NOT_APPLIED_CODES, b"LOADING", b"READONLY", b"NOREPLICAS")
"""Error codes of raftcache and Redis for commands that were not applied and are safe to retry."""
MODELED_ERRORS: Final = (b"ERR no such key", b"NOGROUP", b"BUSYGROUP")
"""Errors that result from a collection's contents, and are checked like successful replies."""
CAS_SCRIPT: Final = """
if redis.call('GET', KEYS[1]) ~= (ARGV[2] or false) then return 0 end
redis.call('SET', KEYS[1], ARGV[1])
return 1
"""

PUSH_KINDS: Final = (b"message", b"pmessage", b"smessage", b"invalidate")
"""Types of the push messages that are not replies to a command."""

Command = tuple[str | int | float | bytes, ...]


def _contains_error(reply: Any) -> bool:
    return any(map(_contains_error, reply)) if isinstance(reply, list) else isinstance(reply, Error)


class PushConnection(PipelinedConnection):
    """A RESP2 or RESP3 connection that passes push messages to ``on_push`` as they arrive."""

    def __init__(self, node: str, on_push: Callable[[list[Any]], None]) -> None:
        super().__init__(node, RespReader())
        self._on_push = on_push
        self.on_reply: Callable[[Any], None] = lambda reply: None
        """Callback invoked with each regular reply, in order with the push messages."""

    def _enqueue(self, replies: list[Any]) -> None:
        for reply in replies:
            if isinstance(reply, list) and reply and reply[0] in PUSH_KINDS:
                self._on_push(reply)
            else:
                self.on_reply(reply)
                self.replies.append(reply)

    def send(self, *commands: Args) -> None:
        self.write(b"".join(map(encode_command, commands)))

    async def execute(self, *commands: Args) -> list[Any]:
        """Return a pipeline's replies. Any error, even a nested one, raises ``OutcomeUnknown``."""
        self.send(*commands)
        replies = [await self.reply() for _ in commands]
        if _contains_error(replies):
            raise OutcomeUnknown("received an error reply")
        return replies


class RespClient:
    """RESP implementation of ``target.Client``.

    Stale reads use a separate ``READONLY`` connection, and the server's configuration bounds their
    staleness.

    Args:
        ifeq: Whether the server supports ``SET ... IFEQ``. If so, cas operations rotate between
            three implementations: a conditional ``SET``, a Lua script, and ``WATCH``.
    """

    def __init__(self, address: tuple[str, int], *, ifeq: bool) -> None:
        self._connection = RequestConnection(address, RespReader)
        self._replica = RequestConnection(address, RespReader)
        self._ifeq = ifeq
        self._cas_count = itertools.count()

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        match op:
            case "stale":
                return await self._stale(key, timeout_s)
            case "cas":
                return await self._cas(key, args[0], args[1], timeout_s)
            case "txn":
                return await self._txn(args, timeout_s)
            case "commands":
                return await self._commands(args, timeout_s)
            case "batch":
                return await self._batch(args, timeout_s)
        (reply,) = await self.send([_command(op, key, *args)], timeout_s)
        return self._convert_reply(op, reply)

    async def close(self) -> None:
        self._connection.abort()
        self._replica.abort()

    async def send(self, commands: Sequence[Command], timeout_s: float) -> list[Any]:
        """Send a pipeline and return all replies, converted by ``as_text``."""
        return await send_pipeline(self._connection, commands, timeout_s)

    async def _send_one(self, command: Command, timeout_s: float) -> Any:
        (reply,) = await self.send([command], timeout_s)
        return self.check_reply(reply)

    def check_reply(self, reply: Any) -> Any:
        """Return ``reply``, or raise the matching exception if it is an error."""
        if not isinstance(reply, Error):
            return reply
        text = reply.text.decode()
        code = reply.code
        if code == STORAGE_FULL:
            raise StorageFull(text)
        if code in NOT_APPLIED:
            raise Rejected(text)
        if code == UNCERTAIN:
            raise OutcomeUnknown(text)
        raise ValueError(text)

    def _convert_reply(self, op: str, reply: Any) -> Any:
        """Convert the reply to a single command to the form that ``Client.invoke`` returns."""
        text = reply.text if isinstance(reply, Error) else b""
        if op == "incr" and (b"not an integer" in text or b"overflow" in text):
            return None
        reply = self.check_reply(reply)
        if op in ("set", "ttl"):
            return self._expect_ok(reply)
        return reply == 1 if op == "del" else reply

    @staticmethod
    def _expect_ok(reply: Any) -> None:
        if reply != "OK":
            raise ValueError(f"unexpected reply to SET: {reply!r}")

    async def _stale(self, key: str, timeout_s: float) -> Any:
        commands: list[Command] = [("GET", key)]
        if not self._replica.connected:
            commands.insert(0, ("READONLY",))
        replies = await send_pipeline(self._replica, commands, timeout_s)
        return [self.check_reply(reply) for reply in replies][-1]

    async def _batch(self, parts: tuple[Any, ...], timeout_s: float) -> list[Any]:
        """Send the operations of a batch as one pipeline, and return each result or exception."""
        commands = [_command(op, key, *args) for op, key, args in parts]
        replies = await self.send(commands, timeout_s)
        results: list[Any] = []
        for (op, _, _), reply in zip(parts, replies, strict=True):
            try:
                results.append(self._convert_reply(op, reply))
            except (Rejected, OutcomeUnknown) as error:
                results.append(error)
        return results

    async def _cas(self, key: str, expected: str | None, new: str, timeout_s: float) -> bool:
        method = next(self._cas_count) % 3
        if method == 0 and (expected is None or self._ifeq):
            condition = ("NX",) if expected is None else ("IFEQ", expected)
            return bool(await self._send_one(("SET", key, new, *condition), timeout_s) == "OK")
        if method == 1 and self._ifeq:
            expected_args = () if expected is None else (expected,)
            return bool(
                await self._send_one(("EVAL", CAS_SCRIPT, "1", key, new, *expected_args), timeout_s)
            )
        try:
            return await self._watched_cas(key, expected, new, timeout_s)
        except BaseException:
            self._connection.abort()  # the key may still be watched
            raise

    async def _watched_cas(
        self, key: str, expected: str | None, new: str, timeout_s: float
    ) -> bool:
        # If the transaction aborts, the key changed after the read. Values are unique, so the key
        # differed from ``expected`` at some point and False is a valid result.
        watch_reply, value = await self.send([("WATCH", key), ("GET", key)], timeout_s)
        self.check_reply(watch_reply)
        if self.check_reply(value) != expected:
            self._expect_ok(await self._send_one(("UNWATCH",), timeout_s))
            return False
        *_, exec_reply = await self.send([("MULTI",), ("SET", key, new), ("EXEC",)], timeout_s)
        return self.check_reply(exec_reply) is not None

    async def _txn(self, micro_ops: tuple[Any, ...], timeout_s: float) -> list[Any]:
        replies = await self._send_atomic(
            [_command(*micro_op) for micro_op in micro_ops], timeout_s
        )
        results = [self.check_reply(reply) for reply in replies]
        return [
            result if micro_op[0] in ("get", "incr") else None
            for micro_op, result in zip(micro_ops, results, strict=True)
        ]

    async def _commands(self, commands: tuple[Any, ...], timeout_s: float) -> list[Any]:
        return [
            {"error": reply.code.decode()}
            if isinstance(reply, Error) and reply.text.startswith(MODELED_ERRORS)
            else normalize_reply(command, self.check_reply(reply))
            for command, reply in zip(
                commands, await self._send_atomic(commands, timeout_s), strict=True
            )
        ]

    async def _send_atomic(self, commands: Sequence[Command], timeout_s: float) -> list[Any]:
        """Execute ``commands`` atomically and return their replies."""
        if len(commands) == 1:  # a single command is already atomic
            return await self.send(commands, timeout_s)
        *queued, exec_reply = await self.send([("MULTI",), *commands, ("EXEC",)], timeout_s)
        for reply in queued:
            if isinstance(reply, Error):
                raise Rejected(reply.text.decode())  # EXEC discards the transaction
        return list(self.check_reply(exec_reply))


def _command(op: str, key: str, *args: Any) -> Command:
    match op:
        case "get":
            return ("GET", key)
        case "set":
            return ("SET", key, args[0])
        case "ttl":
            return ("SET", key, args[0], "PX", str(args[1]))
        case "append":
            return ("APPEND", key, args[0])
        case "incr":
            return ("INCRBY", key, str(args[0]))
        case "del":
            return ("DEL", key)
    raise ValueError(f"the RESP client does not support {op}")


async def send_pipeline(
    connection: RequestConnection, commands: Sequence[Command], timeout_s: float
) -> list[Any]:
    """Send ``commands`` in one write and return the replies, converted by ``as_text``."""
    encoded = ([x if isinstance(x, bytes) else str(x).encode() for x in each] for each in commands)
    packed = b"".join(map(encode_command, encoded))
    return [*map(as_text, await connection.exchange(packed, timeout_s, len(commands)))]
