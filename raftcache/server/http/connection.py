"""One client: its requests are answered one after the other.

aiohttp parses them. Its server is not used: its ``RequestHandler`` does once more what
``ClientConnection`` does for all ports, reads ahead, so that the front could not go on behind a
request, and never answers one whose chunks are broken.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftcache.runtime.buggify import buggify
from raftcache.server.acl import User
from raftcache.server.http.parser import RequestParser
from raftcache.server.http.problems import Kind, ProblemError, malformed
from raftcache.server.http.request import Request
from raftcache.server.net.connection import ClientConnection, Refusal
from raftcache.server.net.cross_protocol import NEEDS_TLS
from raftcache.server.net.fastpath import HTTP
from raftcache.server.net.limits import CUT_OFF

if TYPE_CHECKING:
    from raftcache.server.http.server import HttpServer

_REFUSALS: Final = {
    Refusal.TOO_MANY_CLIENTS: (
        Kind.TOO_MANY_CLIENTS,
        "This node has as many clients as its max_clients. It answers what is about itself, such as"
        " /metrics, and nothing about keys. Ask another node.",
    ),
    Refusal.TOO_MUCH_MEMORY: (Kind.CLIENTS_MEMORY, f"{CUT_OFF}."),
    Refusal.NO_TLS: (Kind.BAD_REQUEST, f"{NEEDS_TLS}: use https://."),
}
_TOO_LATE: Final = (503, 504)
"""Statuses after which the requests behind may have waited for too long, too."""


def problem_of(why: Refusal) -> ProblemError:
    """The problem document for a refusal, after which the connection closes."""
    return ProblemError(*_REFUSALS[why], close=True)


class Connection(ClientConnection):
    """One client."""

    server: HttpServer
    front_commands = ("get", "set")

    def __init__(self, server: HttpServer) -> None:
        super().__init__(server)
        self.protocol = HTTP
        if buggify("requests left to Python"):
            self.front = None
        self._brief = buggify("one request on an HTTP connection")
        self._input = b""
        """What has come and was not parsed."""
        self._parser: RequestParser | None = None
        """The present request, until it is answered and all of it has come."""
        self._came = 0.0
        """When it began to come."""
        self.on_hang_up: Callable[[], None] | None = None
        """Called when the client of the request under way sends no more."""
        self._task: asyncio.Task[None] | None = None
        """Answers it."""
        self._wants_body = False
        """The body of the present request is read, and not left in ``_input``: nobody may ask for
        it."""
        self._closes = False
        """The connection ends behind the present request."""

    # -- users

    def log_out(self) -> None:
        super().log_out()
        self.authorization = b"" if self.access.current else None

    def users_changed(self) -> None:
        """The next request logs in anew. The connection stays: it may be that of a proxy."""
        self.authorization, self.front_may_serve = None, False
        if (before := self.user) is not None:
            user = self.access.users.get(before.name)
            self.user = user if user and user.identity == before.identity else User(before.name)

    # -- reading

    def feed(self, data: bytes) -> None:
        self._input += data
        if self.busy:
            self._parse()

    @property
    def backlog(self) -> int:
        return len(self._input)

    @property
    def mid_request(self) -> bool:
        return self._parser is not None or self.backlog > 0

    @property
    def held_by_requests(self) -> int:
        parser = self._parser
        dropped = parser is None or self._closes or (parser.head is not None and not self.busy)
        return self.backlog + (0 if dropped or parser is None else parser.size)

    def drop(self) -> None:
        self._input, self._parser = b"", None

    def begin(self) -> None:
        if not self._closes:
            self._parse()
        elif not self.ended:
            self.linger()

    def _parse(self) -> None:
        """Parse what has come, up to the end of the present request."""
        while self._input and not self._closes:
            parser, size = self._parser, self.backlog
            if parser is None:
                # Blank lines may stand in front of a request (RFC 9112 section 2.2).
                self._input = self._input.lstrip(b"\r\n")
                if not self._input:
                    break
                parser, self._came = self.server.parser(), self.now()
                self._parser = parser
            elif parser.complete or (self.busy and not self._wants_body):
                return
            begins = parser.head is None
            try:
                self._input = parser.feed(self._input)
            except ProblemError as problem:
                self._refuse(problem)
                return
            if begins and parser.head is not None:
                self.busy, self.served, self._wants_body = True, True, False
                answer = self._answer(Request(self, parser.head, parser.body))
                self._task = asyncio.get_running_loop().create_task(answer)
            elif not self.busy and parser.head is not None:
                parser.body.read_nowait()  # it was answered early
                if parser.complete:
                    self._parser = None
            if self.backlog == size:
                break
            if self._input and self._turn.over:
                if self.busy:
                    self._turn.later(self._parse_on)
                else:
                    self.go_on_later()
                return
        cut = self._parser is not None and not self._parser.complete
        if cut and self.hung_up and not self._closes:
            self._refuse(
                malformed("The request ended before all of it had come; nothing was done.")
            )

    def _parse_on(self) -> None:
        """Parse more of a body, and read on once there is room."""
        if self.busy:
            self._parse()
        else:
            self.go_on()
        self.count_kept()

    def note_front_may_serve(self) -> None:
        super().note_front_may_serve()
        if self.server.draining:
            self.front_may_serve = False  # the front would keep the connection open

    def hang_up(self) -> None:
        super().hang_up()
        tell, self.on_hang_up = self.on_hang_up, None
        if tell is not None:
            tell()

    def eof_received(self) -> bool:
        super().eof_received()
        if self.busy:
            self._parse()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._task is not None:
            self._task.cancel()

    # -- answering

    async def _answer(self, request: Request) -> None:
        reply = await self.server.answer(request)
        parser = self._parser
        if parser is None:
            return  # the client was turned away
        # A client that was not asked for its body may leave it out: nobody knows where the next
        # request begins.
        unsure = request.may_wait and not parser.complete
        self._closes |= reply.close or unsure or not request.keep_alive or self._brief
        self._closes |= self.reserved or not self.admitted or self.server.draining
        reply.close = self._closes
        if reply.status not in _TOO_LATE:
            self.arrival.answered()
        if parser.complete:
            self._parser = None
        pieces = reply.encode(self.server.context.service.wall(), request.version)
        if request.method == "HEAD":
            pieces = pieces[:1]
        self.reply((pieces if reply.shared else b"".join(pieces),))

    def ask_for_body(self, *, tell: bool) -> None:
        """Read the body of the present request. ``tell``: the client waits to be asked for it."""
        self._wants_body = True
        if tell and self.transport is not None:
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self._parse_on()

    def _refuse(self, problem: ProblemError) -> None:
        """Take no more: the rest is no request, or too much."""
        parser, self._input = self._parser, b""
        if self.busy and parser is not None:
            self._closes = True
            parser.fail(problem)
        elif parser is None or parser.head is None:
            self.server.context.clients.report("http", problem.detail, self.host, self.now())
            self.close_with(self._encoded(problem))
        else:
            self.linger()  # it was answered

    def refusal(self, why: Refusal) -> bytes:
        return self._encoded(problem_of(why))

    def _encoded(self, problem: ProblemError) -> bytes:
        """The answer to what never became a request."""
        reply = problem.reply()
        self.server.counters.observe("other", reply.status, 0.0)
        return b"".join(reply.encode(self.server.context.service.wall()))

    # -- limits

    @property
    def silence_s(self) -> float:
        limits = self.server.limits
        return limits.keepalive_timeout if self.served else limits.client_header_timeout

    def check_silence(self) -> None:
        self.hand_back()  # who sends a request in pieces has time limits
        parser, late = (
            self._parser,
            self.now() - self._came > self.server.limits.client_header_timeout,
        )
        if parser is not None and parser.head is None and late:
            self._refuse(ProblemError(Kind.REQUEST_TIMEOUT, "The head did not arrive in time."))
        else:
            super().check_silence()

    def cut_off(self) -> None:
        parser = self._parser
        if self.busy and parser is not None and not parser.complete:
            self._refuse(problem_of(Refusal.TOO_MUCH_MEMORY))
        else:
            super().cut_off()
