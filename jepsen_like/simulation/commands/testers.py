"""Clients that send generated requests, one for each protocol.

Each request must get a well-formed reply in time, must not cause an internal error, and must not
fail once the cluster has recovered. The contents of the replies are checked without faults, in
``tests/simulation/test_commands.py``.
"""

import json
from abc import abstractmethod
from collections.abc import Sequence
from itertools import count
from typing import Any, ClassVar, Final

from jepsen_like.clients.connection import PipelinedConnection, ReplyParser
from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.memcached_protocol import Frame, Reply, ReplyReader, raise_failure
from jepsen_like.clients.resp import (
    NOT_APPLIED_CODES,
    UNCERTAIN,
    Args,
    Error,
    RespReader,
    encode_command,
)
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.commands.generator import RequestGenerator
from jepsen_like.simulation.commands.http_generator import HttpGenerator, HttpRequest
from jepsen_like.simulation.commands.memcached_generator import (
    NO_OP,
    MemcachedGenerator,
    MemcachedRequest,
    may_be_silent,
)
from jepsen_like.simulation.commands.redis_generator import RedisGenerator
from jepsen_like.simulation.env.process import START_TIME
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.strict import PooledClient

THINK_S: Final = (0.015, 0.05, 0.15)
"""Possible mean delays between connections."""
PIPELINE_DEPTHS: Final = (1, 3, 100, 100)


class Tester[Request](PooledClient):
    """A ``FeatureWorkload`` that sends generated requests on keys of its own."""

    generator_type: type[RequestGenerator[Request]]
    key_names: ClassVar[tuple[str, ...]] = ("a", "b", "c", "d")

    def __init__(self, target: SimTarget) -> None:
        name = f"{self.protocol}-tester"
        super().__init__(name, target, target.make_rng(f"{name} pace").choice(THINK_S))
        self._target = target
        self._prefixes = (f"{name}-{n}." if n % 2 else f"{{{name}-{n}}}" for n in count(1))
        rng = target.make_rng(f"{name} requests")
        self.generator = self.generator_type(rng, lambda: START_TIME + target.time_s)
        self.switch_keys()

    def switch_keys(self) -> None:
        """Switch to new keys outside the full groups. About half of the sets have a hash tag."""
        candidates = ([prefix + name for name in self.key_names] for prefix in self._prefixes)
        keys = next(each for each in candidates if not any(map(self._target.evicts, each)))
        self.generator.keys = [key.encode() for key in keys]

    async def exchange(self, requests: Sequence[Request], *, pipelined: bool = True) -> list[Any]:
        """Send ``requests`` on a new connection to a random node, and return their replies.

        Raises:
            Rejected, OutcomeUnknown: A request failed in a way that a fault can cause.
        """
        depth = self._rng.choice(PIPELINE_DEPTHS) if pipelined else 1
        wire = self._pool[await self._connect(self._parser(requests))]
        replies = []
        try:
            for index, request in enumerate(requests):
                if index % depth == 0:
                    pipeline = requests[index : index + depth]
                    await self._send(wire, b"".join(map(self._encode, pipeline)))
                description = self._describe(request)
                self._recent.append(description)
                with self._target.detect_hang(wire.node, description, self._sent_at):
                    replies.append(await self._receive(wire, request))
                self._target.counts["generated requests"] += 1
        finally:
            self._disconnect()
        return replies

    async def _step(self) -> None:
        if self._rng.random() < 0.1:
            self.switch_keys()
        await self.exchange(self.generator.requests())

    def _parser(self, requests: Sequence[Request]) -> ReplyParser:
        return self.reader()

    def _describe(self, request: Request) -> str:
        return repr(self._encode(request)[:200])

    @abstractmethod
    def _encode(self, request: Request) -> bytes: ...

    @abstractmethod
    async def _receive(self, wire: PipelinedConnection, request: Request) -> Any:
        """Read and check the reply to ``request``."""


class RedisTester(Tester[Args]):
    protocol = "resp"
    reader = RespReader
    generator_type = RedisGenerator

    def _describe(self, request: Args) -> str:
        return b" ".join(request)[:100].decode(errors="backslashreplace")

    def _encode(self, request: Args) -> bytes:
        return encode_command(request)

    async def _receive(self, wire: PipelinedConnection, request: Args) -> Any:
        reply = await wire.reply()
        parts = reply if isinstance(reply, list) else [reply]
        for error in (each for each in parts if isinstance(each, Error)):
            if b"internal error" in error.text:
                self._report("internal error", error.text.decode())
            elif error.code == UNCERTAIN:
                raise OutcomeUnknown(error.text.decode())
            elif error.code in NOT_APPLIED_CODES:
                raise Rejected(error.text.decode())
        return reply


class HttpTester(Tester[HttpRequest]):
    protocol = "http"
    generator_type = HttpGenerator
    generator: HttpGenerator
    key_names = ("a", "b/c", "ä +%")

    def _parser(self, requests: Sequence[HttpRequest]) -> ReplyParser:
        return ResponseParser(bodies=requests[0].method != "HEAD")

    def _encode(self, request: HttpRequest) -> bytes:
        return request.encode()

    async def _receive(self, wire: PipelinedConnection, request: HttpRequest) -> Response:
        response: Response = await wire.reply()
        self.generator.observe(request, response)
        statuses = {response.status}
        if request.path == "/v1/batch" and response.status == 200:
            statuses = {result["code"] for result in json.loads(response.body)["results"]}
        if 500 in statuses:
            self._report("internal error", response.body.decode())
        elif statuses & {408, 503, 504, 507} and not _may_fail_without_faults(request, response):
            raise (OutcomeUnknown if 504 in statuses else Rejected)(response.body.decode())
        return response


def _may_fail_without_faults(request: HttpRequest, response: Response) -> bool:
    at_limit = b"too-many-idempotency-keys" in response.body or b"sessions_full" in response.body
    return at_limit or "timeout" in request.query or request.path == "/readyz"


class MemcachedTester(Tester[MemcachedRequest]):
    """Sends a no-op after each request whose reply may be suppressed. That reply is then ``()``."""

    protocol = "memcached"
    reader = ReplyReader
    generator_type = MemcachedGenerator
    generator: MemcachedGenerator
    key_names = ("a", "b", "c")

    def _encode(self, request: MemcachedRequest) -> bytes:
        no_op = Frame(NO_OP).encode() if isinstance(request, Frame) else b"mn\r\n"
        return request.encode() + no_op * may_be_silent(request)

    async def _receive(self, wire: PipelinedConnection, request: MemcachedRequest) -> Reply:
        no_ops = Frame(NO_OP), (b"MN",)
        reply: Reply = await wire.reply()
        raise_failure(reply)
        if "internal error" in repr(reply):
            self._report("internal error", repr(reply))
        if may_be_silent(request):
            if reply in no_ops:
                return ()
            if (extra := await wire.reply()) not in no_ops:
                raise_failure(extra)
                self._report("unexpected reply", f"{extra!r:.200} follows {reply!r:.200}")
        self.generator.observe(request, reply)
        return reply
