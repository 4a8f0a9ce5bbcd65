"""``MemcachedTester``: random requests in memcached's three protocols, each reply compared with
``memcached_model``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from jepsen_like.clients.memcached_protocol import Frame, Reader, Reply, Text, raise_failure
from jepsen_like.clients.target import NoAnswer, Refused, Unknown
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.commands.memcached_model import (
    GET_WITH_KEY,
    NO_OP,
    OPCODES,
    Request,
    noreply,
    right,
)
from jepsen_like.simulation.commands.memcached_syntax import META_FLAGS, MemcachedDrawer
from jepsen_like.simulation.commands.redis_world import UndecidedError, World
from jepsen_like.simulation.commands.wire import Wire, WireTester
from jepsen_like.simulation.workloads.target import SimTarget

KEYS: Final = (b"a", b"b", b"c")
TOKENS: Final = 4
"""The cas tokens of a key that are remembered."""
SIZES: Final = (1, 1, 1, 2, 4, 12)
"""Commands in a pipeline."""
CHANGES: Final = (b"set", b"add", b"replace", b"append", b"prepend", b"incr", b"decr", b"delete")
"""Binary requests that take a cas token."""
END: Final = Text((b"mn",))
QUIT: Final = Text((b"quit",))


class MemcachedTester(WireTester):
    """A client with keys of its own. Every third of its connections speaks the binary protocol."""

    protocol = "memcached"
    reader = Reader

    def __init__(
        self, number: int, cluster: Cluster, target: SimTarget, think_s: float | None = None
    ) -> None:
        super().__init__(f"memcached{number}", cluster, target, think_s)
        self._drawer = MemcachedDrawer(self._draw, self._unix)
        self._renew()

    def _renew(self) -> None:
        tag = next(self._lasting(KEYS))
        self._drawer.keys = {tag + key: [] for key in KEYS}
        self._hang_up()
        self._worlds = [World()]

    # -- what is asked

    async def _ask_something(self) -> None:
        way, key = self._draw.random(), self._drawer.key()
        if way < 0.25:
            await self._swap(key)
        elif way < 0.35:
            await self._recache(key)
        elif way < 0.39:
            await self._quit(key)
        else:
            number = await self._wire()
            await self._ask(number, self._pipeline(_is_binary(number)))

    def _pipeline(self, binary: bool) -> list[Request]:
        """Commands of a few kinds, so that often all are such as C takes. After some comes a
        question about their key: its token, flags or time to live may be wrong."""
        draw, drawer, requests = self._draw, self._drawer, list[Request]()
        names = draw.sample(drawer.names, 3)
        if draw.random() < 0.3:  # they are few, and have many forms
            names = list(META_FLAGS)
        opcodes = [code for code in drawer.opcodes if not _quits(Frame(code))]
        for _ in range(draw.choice(SIZES)):
            key = drawer.key()
            if binary:
                requests.append(drawer.frame(draw.choice(opcodes), key))
            else:
                requests.append(drawer.text(draw.choice(names), key))
            if draw.random() < 0.4:
                requests.append(self._question(binary, key))
        return requests

    def _question(self, binary: bool, key: bytes) -> Request:
        """A read that tells the cas token of a key."""
        if binary:
            return self._drawer.frame(GET_WITH_KEY, key)
        if self._draw.random() < 0.6:
            return Text((b"gets", key))
        return Text((b"mg", key, b"v", b"c", b"t", b"f"))

    async def _swap(self, key: bytes) -> None:
        """Read a value, and change it by its token. Meanwhile it may be touched, changed, deleted,
        or deleted and stored again as it was."""
        draw, drawer = self._draw, self._drawer
        store, delete = Text((b"set", key, b"0", b"0", b"1"), b"7"), Text((b"delete", key))
        await self._ask(await self._text_wire(), [store, self._question(False, key)])
        if draw.random() < 0.5:
            meanwhile = ([store], [delete], [delete, store], [drawer.text(b"touch", key)])
            await self._ask(await self._text_wire(), draw.choice(meanwhile))
        number = await self._wire()
        change: Request
        if _is_binary(number):
            opcodes = [code for code, known in OPCODES.items() if known.verb in CHANGES]
            change = drawer.frame(draw.choice(opcodes), key, cas=1.0)
        else:
            change = drawer.text(draw.choice((b"cas", b"cas", b"ms", b"md", b"ma")), key, b"C")
        await self._ask(number, [change, self._question(_is_binary(number), key)])

    async def _recache(self, key: bytes) -> None:
        """Have a value missing, stale or about to expire, and ask who makes the new one."""
        draw, drawer = self._draw, self._drawer
        name, flags = draw.choice(((b"delete", b""), (b"md", b"I"), (b"ms", b"T"), (b"ms", b"IC")))
        await self._ask(await self._text_wire(), [drawer.text(name, key, flags)])
        for _ in range(2):
            look = drawer.text(b"mg", key, draw.choice((b"R", b"NR")))
            then = drawer.text(draw.choice((b"mg", b"mg", b"get", b"touch", b"ms", b"md")), key)
            await self._ask(await self._text_wire(), [look, then][: draw.randint(1, 2)])

    async def _quit(self, key: bytes) -> None:
        """Have the node end a connection, after its reply to what came before."""
        number = await self._wire()
        wire, binary = self._wires[number], _is_binary(number)
        last: Request = QUIT
        if binary:
            opcodes = [code for code in self._drawer.opcodes if _quits(Frame(code))]
            last = self._drawer.frame(self._draw.choice(opcodes), key)
        requests = [self._question(binary, key), last]
        await self._send(wire, b"".join(request.packed() for request in requests))
        if last is QUIT or _quiet(last):
            requests.pop()
        self._compare(requests, await self._replies(wire, requests))
        try:
            with self._target.watching(wire.node, "quit"):
                self._complain("a wrong reply", f"{await wire.reply()} after {last}")
        except NoAnswer:
            raise
        except Unknown:
            pass  # the connection has ended
        self._drop(number)

    async def _text_wire(self) -> int:
        """The number of a connection that speaks the text protocol."""
        while _is_binary(number := await self._wire()):
            if all(map(_is_binary, self._wires)):
                await self._connect()
        return number

    # -- asking and comparing

    async def _ask(self, number: int, commands: Sequence[Request]) -> None:
        """Send a pipeline, and compare the replies. What may have no reply is followed by something
        that has one."""
        requests: list[Request] = []
        for request in commands:
            requests += (
                (request, END) if isinstance(request, Text) and _quiet(request) else (request,)
            )
        if isinstance(requests[-1], Frame) and _quiet(requests[-1]):
            requests.append(self._drawer.frame(NO_OP, b""))
        elif noreply(requests[-1]):
            requests.append(Text((b"get", self._drawer.key())))
        wire = self._wires[number]
        node = self._cluster.nodes.get(wire.node)
        errors = _server_errors(node)
        await self._send(wire, b"".join(request.packed() for request in requests))
        replies = await self._replies(wire, requests)
        # Nobody is told when a command with ``noreply`` fails, but its node counts that.
        self._compare(requests, replies, unsure=not self._calm and errors != _server_errors(node))

    def _compare(
        self, requests: Sequence[Request], replies: Sequence[Reply], unsure: bool = False
    ) -> None:
        """Judge replies. ``unsure``: a command with ``noreply`` may have failed."""
        for request, seen in zip(requests, replies, strict=True):
            self._last.append(f"{_told(request)} -> {seen!r:.200}")
            self._cluster.counts["memcached commands asked"] += 1
            if unsure and noreply(request):
                raise UndecidedError
            try:
                raise_failure(seen)
            except Refused as why:
                self._note_failure(why)
                continue
            self._judge(partial(right, request=request, seen=seen), self._expected)
        for key, told in self._drawer.keys.items():
            token = self._worlds[0].tokens.get((0, key))
            if token is not None and token not in told:
                told[:] = [*told, token][-TOKENS:]

    async def _replies(self, wire: Wire, requests: Sequence[Request]) -> list[Reply]:
        """The reply to each request; an empty one where there is none."""
        replies: list[Reply] = []
        while len(replies) < len(requests):
            left = requests[len(replies) :]
            silent = next(at for at, each in enumerate(left) if not (noreply(each) or _quiet(each)))
            with self._target.watching(wire.node, _told(left[0])):
                seen = await wire.reply(silent + 1)
            skipped = next(at for at, each in enumerate(left) if _answers(seen, each))
            replies += [()] * skipped + [seen]
        return replies

    def _expected(self) -> str:
        world = self._worlds[0]
        return f"not with {world.keys!r:.700} and tokens {world.tokens}"


def _server_errors(node: SimNode | None) -> int:
    """The number of memcached commands that have failed at a node, as its metrics have it."""
    ports = () if node is None else node.metrics.front_ends
    counts = [each for port in ports if port.name == "memcached" for each in port.requests.items()]
    return sum(count for (_, code), count in counts if code == 500)


def _is_binary(connection: int) -> bool:
    return connection % 3 == 0


def _quits(request: Frame) -> bool:
    return request.opcode in OPCODES and OPCODES[request.opcode].verb == b"quit"


def _quiet(request: Request) -> bool:
    """Whether a request is answered only if it ends otherwise than usual."""
    if isinstance(request, Frame):
        return request.opcode in OPCODES and OPCODES[request.opcode].quiet
    return request.words[0] in META_FLAGS and b"q" in request.words[2:]


def _answers(seen: Reply, request: Request) -> bool:
    """Whether a reply is to this request, and not to a later one."""
    if not _quiet(request):
        return not noreply(request)
    if isinstance(request, Frame):
        return not isinstance(seen, Frame) or seen.opaque == request.opaque
    return seen != (b"MN",)


def _told(request: Request) -> str:
    if isinstance(request, Frame):
        return f"{request._replace(value=request.value[:30])!r:.200}"
    return f"{b' '.join(request.words)[:120]!r} {(request.value or b'')[:30]!r}"
