"""A tester that checks the replies to random memcached requests against ``memcached_model``."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.memcached_protocol import (
    Frame,
    Reply,
    ReplyReader,
    TextRequest,
    raise_failure,
)
from jepsen_like.clients.target import OutcomeUnknown, Rejected, RequestTimeout
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.commands.keyspace_state import KeyspaceState, UndecidedError
from jepsen_like.simulation.commands.memcached_generator import META_FLAGS, MemcachedGenerator
from jepsen_like.simulation.commands.memcached_model import (
    GET_WITH_KEY,
    NO_OP,
    OPCODES,
    MemcachedRequest,
    check_reply,
    noreply,
)
from jepsen_like.simulation.commands.tester import PipelinedTester
from jepsen_like.simulation.workloads.target import SimTarget

KEYS: Final = (b"a", b"b", b"c")
MAX_TOKENS: Final = 4
"""Number of CAS tokens remembered per key."""
PIPELINE_SIZES: Final = (1, 1, 1, 2, 4, 12)
CAS_VERBS: Final = (b"set", b"add", b"replace", b"append", b"prepend", b"incr", b"decr", b"delete")
"""Binary commands that accept a CAS token."""
MULTI_STEP_WRITES: Final = (b"prepend", b"prepend", b"decr", b"ma", b"md", b"ms")
"""Commands that a node may implement as a read followed by a conditional write."""
WRITES: Final = (*CAS_VERBS, b"set", b"append", b"cas", b"touch", *MULTI_STEP_WRITES)
CREATING_WRITES: Final = (b"ma", b"ma", b"add", b"set", b"ms")
END: Final = TextRequest((b"mn",))
QUIT: Final = TextRequest((b"quit",))


class MemcachedTester(PipelinedTester):
    """A memcached tester. Every third connection uses the binary protocol."""

    protocol = "memcached"
    reader = ReplyReader

    def __init__(
        self, number: int, cluster: Cluster, target: SimTarget, think_s: float | None = None
    ) -> None:
        super().__init__(f"memcached{number}", cluster, target, think_s)
        self._generator = MemcachedGenerator(self._rng, self._unix)
        self._switch_keys()

    def _switch_keys(self) -> None:
        tag = next(self._unevictable_prefixes(KEYS))
        self._generator.keys = {tag + key: [] for key in KEYS}
        self._disconnect()
        self._states = [KeyspaceState()]

    # -- scenarios

    async def _step(self) -> None:
        roll, key = self._rng.random(), self._generator.key()
        if roll < 0.25:
            await self._compare_and_swap(key)
        elif roll < 0.35:
            await self._recache(key)
        elif roll < 0.39:
            await self._quit(key)
        elif roll < 0.62:
            await self._race(key)
        else:
            connection_id = await self._pick_connection()
            await self._send_and_check(connection_id, self._pipeline(_is_binary(connection_id)))

    def _pipeline(self, binary: bool) -> list[MemcachedRequest]:
        """Generate a pipeline from a few command types, so that it often stays on the fast path."""
        rng, generator, requests = self._rng, self._generator, list[MemcachedRequest]()
        names = rng.sample(generator.names, 3)
        if rng.random() < 0.3:  # meta commands are few but have many variants
            names = list(META_FLAGS)
        opcodes = [code for code in generator.opcodes if not _is_quit(Frame(code))]
        for _ in range(rng.choice(PIPELINE_SIZES)):
            key = generator.key()
            if binary:
                requests.append(generator.frame(rng.choice(opcodes), key))
            else:
                requests.append(generator.text(rng.choice(names), key))
            if rng.random() < 0.4:
                requests.append(self._verifying_read(binary, key))
        return requests

    def _verifying_read(self, binary: bool, key: bytes) -> MemcachedRequest:
        """Generate a read that returns the CAS token of ``key``."""
        if binary:
            return self._generator.frame(GET_WITH_KEY, key)
        if self._rng.random() < 0.6:
            return TextRequest((b"gets", key))
        return TextRequest((b"mg", key, b"v", b"c", b"t", b"f"))

    async def _compare_and_swap(self, key: bytes) -> None:
        """Read a value, sometimes change the key, and then send a compare-and-swap."""
        rng, generator = self._rng, self._generator
        store, delete = (
            TextRequest((b"set", key, b"0", b"0", b"1"), b"7"),
            TextRequest((b"delete", key)),
        )
        await self._send_and_check(
            await self._text_connection(), [store, self._verifying_read(False, key)]
        )
        if rng.random() < 0.5:
            interference = ([store], [delete], [delete, store], [generator.text(b"touch", key)])
            await self._send_and_check(await self._text_connection(), rng.choice(interference))
        connection_id = await self._pick_connection()
        change: MemcachedRequest
        if _is_binary(connection_id):
            opcodes = [code for code, opcode in OPCODES.items() if opcode.verb in CAS_VERBS]
            change = generator.frame(rng.choice(opcodes), key, cas=1.0)
        else:
            change = generator.text(rng.choice((b"cas", b"cas", b"ms", b"md", b"ma")), key, b"C")
        await self._send_and_check(
            connection_id, [change, self._verifying_read(_is_binary(connection_id), key)]
        )

    async def _recache(self, key: bytes) -> None:
        """Test the recache flags of ``mg`` on a deleted, stale or expiring value."""
        rng, generator = self._rng, self._generator
        name, flags = rng.choice(((b"delete", b""), (b"md", b"I"), (b"ms", b"T"), (b"ms", b"IC")))
        await self._send_and_check(
            await self._text_connection(), [generator.text(name, key, flags)]
        )
        for _ in range(2):
            read = generator.text(b"mg", key, rng.choice((b"R", b"NR")))
            follow_up = generator.text(
                rng.choice((b"mg", b"mg", b"get", b"touch", b"ms", b"md")), key
            )
            await self._send_and_check(
                await self._text_connection(), [read, follow_up][: rng.randint(1, 2)]
            )

    async def _race(self, key: bytes) -> None:
        """Send two writes, or two requests for the refresh lease, on different connections."""
        rng = self._rng
        store = TextRequest((b"set", key, b"0", rng.choice((b"0", b"100")), b"1"), b"3")
        setup = store if rng.random() < 0.6 else TextRequest((b"delete", key))
        first = await self._text_connection()
        await self._send_and_check(first, [setup, self._verifying_read(False, key)])
        requests = [self._write(MULTI_STEP_WRITES, key), self._write(WRITES, key)]
        if setup is not store and rng.random() < 0.8:
            requests = [self._write((b"ma",), key, b"N"), self._write(CREATING_WRITES, key, b"N")]
        elif rng.random() < 0.3:
            requests = [TextRequest((b"mg", key, b"v", b"N100", b"R200"))] * 2
        while _is_binary(second := await self._connect()):
            self._drop(second)
        wires, self._sent_at = (self._pool[first], self._pool[second]), self._scheduler.now
        wires[0].write(requests[0].encode())
        await asyncio.sleep(rng.choice((0, 0, 1, 3)) * self._cluster.network.latency)
        wires[1].write(requests[1].encode())
        checks = []
        for wire, request in zip(wires, requests, strict=True):
            (actual,) = await self._read_replies(wire, [request])
            self._recent.append(f"concurrently {_describe(request)} -> {actual!r:.200}")
            try:
                raise_failure(actual)
            except Rejected as error:
                raise OutcomeUnknown(f"one of two concurrent commands failed: {error}") from None
            checks.append(partial(check_reply, request=request, actual=actual))
        self._drop(second)
        self._check_race(checks, self._describe_state)
        await self._send_and_check(first, [TextRequest((b"mg", key, b"v", b"c", b"t", b"f"))])

    def _write(self, names: Sequence[bytes], key: bytes, flags: bytes = b"") -> TextRequest:
        """Generate one of the commands ``names``, in a form that always gets a reply."""
        name = self._rng.choice(names)
        request = self._generator.text(name, key, flags + b"I" * (name == b"md"))
        silent = noreply(request) or _is_quiet(request)
        return self._write(names, key, flags) if silent else request

    async def _quit(self, key: bytes) -> None:
        """Check that ``quit`` closes the connection after the preceding reply."""
        connection_id = await self._pick_connection()
        wire, binary = self._pool[connection_id], _is_binary(connection_id)
        last: MemcachedRequest = QUIT
        if binary:
            opcodes = [code for code in self._generator.opcodes if _is_quit(Frame(code))]
            last = self._generator.frame(self._rng.choice(opcodes), key)
        requests = [self._verifying_read(binary, key), last]
        await self._send(wire, b"".join(request.encode() for request in requests))
        if last is QUIT or _is_quiet(last):
            requests.pop()
        self._compare(requests, await self._read_replies(wire, requests))
        try:
            with self._target.detect_hang(wire.node, "quit"):
                self._report("unexpected reply", f"received {await wire.reply()} after {last}")
        except RequestTimeout:
            raise
        except OutcomeUnknown:
            pass  # the connection was closed, as expected
        self._drop(connection_id)

    async def _text_connection(self) -> int:
        """Return the ID of a text protocol connection, opening one if necessary."""
        while _is_binary(connection_id := await self._pick_connection()):
            if all(map(_is_binary, self._pool)):
                await self._connect()
        return connection_id

    # -- sending and checking

    async def _send_and_check(
        self, connection_id: int, commands: Sequence[MemcachedRequest]
    ) -> None:
        """Check a pipeline. A request that may get no reply is followed by one that always does."""
        requests: list[MemcachedRequest] = []
        for request in commands:
            requests += (
                (request, END)
                if isinstance(request, TextRequest) and _is_quiet(request)
                else (request,)
            )
        if isinstance(requests[-1], Frame) and _is_quiet(requests[-1]):
            requests.append(self._generator.frame(NO_OP, b""))
        elif noreply(requests[-1]):
            requests.append(TextRequest((b"get", self._generator.key())))
        wire = self._pool[connection_id]
        node = self._cluster.nodes.get(wire.node)
        errors = _server_errors(node)
        await self._send(wire, b"".join(request.encode() for request in requests))
        replies = await self._read_replies(wire, requests)
        # A failed ``noreply`` command is visible only in the node's metrics.
        self._compare(
            requests, replies, uncertain=not self._must_succeed and errors != _server_errors(node)
        )

    def _compare(
        self,
        requests: Sequence[MemcachedRequest],
        replies: Sequence[Reply],
        uncertain: bool = False,
    ) -> None:
        """Check the replies against the model.

        If a ``noreply`` command may have failed (``uncertain``), the model cannot predict the keys.
        """
        for request, actual in zip(requests, replies, strict=True):
            self._recent.append(f"{_describe(request)} -> {actual!r:.200}")
            self._cluster.counts["memcached commands sent"] += 1
            if uncertain and noreply(request):
                raise UndecidedError
            try:
                raise_failure(actual)
            except Rejected as error:
                self._record_failure(error)
                continue
            self._check_reply(
                partial(check_reply, request=request, actual=actual), self._describe_state
            )
        for key, observed in self._generator.keys.items():
            token = self._states[0].tokens.get((0, key))
            if token is not None and token not in observed:
                observed[:] = [*observed, token][-MAX_TOKENS:]

    async def _read_replies(
        self, wire: PipelinedConnection, requests: Sequence[MemcachedRequest]
    ) -> list[Reply]:
        """Read the reply to each request, using an empty reply where it was suppressed."""
        replies: list[Reply] = []
        while len(replies) < len(requests):
            remaining = requests[len(replies) :]
            silent = next(
                index
                for index, each in enumerate(remaining)
                if not (noreply(each) or _is_quiet(each))
            )
            with self._target.detect_hang(wire.node, _describe(remaining[0]), self._sent_at):
                actual = await wire.reply(silent + 1)
            skipped = next(
                index for index, each in enumerate(remaining) if _is_reply_to(actual, each)
            )
            replies += [()] * skipped + [actual]
        return replies

    def _describe_state(self) -> str:
        state = self._states[0]
        return (
            f"expected a reply consistent with the modeled keys {state.keys!r:.700} and CAS"
            f" tokens {state.tokens}"
        )


def _server_errors(node: SimNode | None) -> int:
    """Return the number of failed memcached commands according to the node's metrics."""
    ports = () if node is None else node.metrics.front_ends
    counts = [each for port in ports if port.name == "memcached" for each in port.requests.items()]
    return sum(count for (_, code), count in counts if code == 500)


def _is_binary(connection: int) -> bool:
    return connection % 3 == 0


def _is_quit(request: Frame) -> bool:
    return request.opcode in OPCODES and OPCODES[request.opcode].verb == b"quit"


def _is_quiet(request: MemcachedRequest) -> bool:
    """Return whether ``request`` is quiet, that is, its common-case reply is suppressed."""
    if isinstance(request, Frame):
        return request.opcode in OPCODES and OPCODES[request.opcode].quiet
    return request.args[0] in META_FLAGS and b"q" in request.args[2:]


def _is_reply_to(actual: Reply, request: MemcachedRequest) -> bool:
    """Return whether ``actual`` is the reply to ``request`` and not to a later request."""
    if not _is_quiet(request):
        return not noreply(request)
    if isinstance(request, Frame):
        return not isinstance(actual, Frame) or actual.opaque == request.opaque
    return actual != (b"MN",)


def _describe(request: MemcachedRequest) -> str:
    if isinstance(request, Frame):
        return f"{request._replace(value=request.value[:30])!r:.200}"
    return f"{b' '.join(request.args)[:120]!r} {(request.value or b'')[:30]!r}"
