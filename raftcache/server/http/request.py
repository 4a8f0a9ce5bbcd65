"""Requests, as endpoints see them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aiohttp.http import HttpVersion10, RawRequestMessage
from aiohttp.streams import StreamReader

from raftcache.cache.ops import Condition, Get, Result, Status, Write
from raftcache.server.acl import Need, User
from raftcache.server.acl.user import DEFAULT
from raftcache.server.http.conditions import write_condition
from raftcache.server.http.problems import Kind, ProblemError, bad_request, failure
from raftcache.server.http.query import Timed, parse_key
from raftcache.server.permissions import needs_on, refusal_of
from raftcache.server.resp.permissions import explained

if TYPE_CHECKING:
    from raftcache.server.http.connection import Connection
    from raftcache.server.http.endpoint import Endpoint

_VISIBLE_ASCII: Final = re.compile(r"[\x21-\x7e]+")


class Request:
    """A request whose head has come."""

    def __init__(
        self, connection: Connection, head: RawRequestMessage, body_stream: StreamReader
    ) -> None:
        self.connection: Final = connection
        self.server: Final = connection.server
        self.since: Final = connection.arrival.begin(connection.now())
        """When it came, by the monotonic clock: its timeout counts from then."""
        self.method: Final = head.method
        self.target: Final = head.path
        self.version: Final = head.version
        self.headers: Final = head.headers
        """Values are UTF-8, with surrogate escapes for other bytes."""
        self.keep_alive: Final = not head.should_close
        self.body_stream: Final = body_stream
        self.endpoint: Endpoint
        self.parameter = ""
        """That in the path of its endpoint, percent-encoded."""

    @property
    def user(self) -> User:
        """The sender (``login``), with the rights of now."""
        assert self.connection.user is not None
        return self.connection.user

    def authorize(self) -> None:
        """``ProblemError`` unless the user has the rights that the endpoint declares."""
        if self.endpoint.needs_current_users and not self.server.context.access.current:
            raise failure(Result(Status.UNAVAILABLE))
        if not self.user.unrestricted:
            self.require(self.endpoint.need(lambda: self.key))

    def require(self, *needs: Need) -> None:
        """``ProblemError`` unless the user has these rights."""
        if (denial := refusal_of(self.connection, needs)) is not None:
            text = f"{explained(self.user, denial, verbose=True)[:500]}; nothing was done."
            raise ProblemError(Kind.FORBIDDEN, text)

    def require_on(self, command: str, keys: Iterable[bytes]) -> None:
        """``ProblemError`` unless the user may call a command of Redis on each of these keys."""
        if not self.user.unrestricted:
            self.require(*needs_on(command, keys))

    @property
    def key(self) -> bytes:
        """The key in the path."""
        return parse_key(self.parameter, self.server.limits)

    @property
    def condition(self) -> Condition | None:
        """The condition of a write."""
        return write_condition(self.headers)

    @property
    def session(self) -> bytes | None:
        """The value of ``Idempotency-Key``, which may be in quotes
        (draft-ietf-httpapi-idempotency-key); ``None``: there is none."""
        values = self.headers.getall("Idempotency-Key", None)
        if values is None:
            return None
        text = values[0]
        if len(text) >= 2 and text[0] == '"' == text[-1]:
            text = text[1:-1]
        longest = self.server.limits.max_idempotency_key_bytes
        if len(values) > 1 or not _VISIBLE_ASCII.fullmatch(text) or len(text) > longest:
            raise bad_request(
                f"Idempotency-Key takes one value of 1 to {longest} visible ASCII characters."
            )
        return self.own(text.encode())

    def own(self, session: bytes) -> bytes:
        """The name of a session, without spaces, as no other user can have it."""
        user = self.user
        return (
            session if user.name == DEFAULT else b"%b %d %b" % (user.name, user.identity, session)
        )

    def timeout_s(self, query: Timed) -> float:
        """``?timeout=`` or the default."""
        limits = self.server.limits
        if query.timeout is None:
            return limits.default_timeout_s
        if not 0 < query.timeout <= limits.max_timeout_s * 1000:
            raise bad_request(
                f"The timeout must be more than 0 and at most {limits.max_timeout_s:g} seconds."
            )
        return query.timeout / 1000

    def deadline(self, query: Timed) -> float:
        """When the client waits no longer, by the monotonic clock."""
        return self.since + self.timeout_s(query)

    async def result_of(self, operation: Get | Write, deadline: float) -> Result:
        """Have ``operation`` done. It is dropped if the client hangs up while no leader is
        known."""
        service = self.server.service
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

        def finish(results: Sequence[Result]) -> None:
            if not future.done():
                future.set_result(results[0])

        self.connection.pending_finish = finish
        service.submit((operation,), deadline, finish)
        result = await future
        self.connection.pending_finish = None
        # Many clients got results in this turn: let some of them go on in the next ones.
        if service.turn.over:
            await service.turn.pause()
        return result

    @property
    def may_wait(self) -> bool:
        """The client may hold its body back until it is asked for it by a 100."""
        return "Expect" in self.headers and self.version > HttpVersion10

    async def body(self, most: int, too_large: Kind, query: Timed) -> bytes:
        """The body, of ``most`` bytes at most.

        Raises:
            ProblemError: ``too_large``, and whatever else may be wrong with a body.
        """
        refusal = ProblemError(
            too_large, f"The body may have at most {most} bytes; nothing was done.", close=True
        )
        if int(self.headers.get("Content-Length", "0")) > most:
            raise refusal
        if self.may_wait and self.headers["Expect"].lower() != "100-continue":
            raise ProblemError(
                Kind.EXPECTATION_FAILED, "Only Expect: 100-continue is supported.", close=True
            )
        if not self.body_stream.is_eof():
            self.connection.ask_for_body(tell=self.may_wait)
        timeout_s, body = self.timeout_s(query), bytearray()
        try:
            async with asyncio.timeout(timeout_s):
                async for piece in self.body_stream.iter_any():
                    body += piece
                    if len(body) > most:
                        raise refusal
            if (problem := self.body_stream.exception()) is not None:
                raise problem
        except TimeoutError:
            raise ProblemError(
                Kind.REQUEST_TIMEOUT,
                f"The body did not arrive within {timeout_s:g} seconds; nothing was done. Give it"
                " more by ?timeout=.",
                close=True,
            ) from None
        self.authorize()  # once more: a client can hold its body back until it has lost the right
        return bytes(body)

    def refuse_codings(self) -> None:
        """Refuse a content coding (RFC 9110 section 15.5.16), which would be lost with its header:
        values are stored as the bytes that came. So is a part of a value (section 14.5)."""
        if self.headers.get("Content-Encoding", "identity").lower() != "identity":
            raise ProblemError(
                Kind.UNSUPPORTED_MEDIA_TYPE,
                "Content-Encoding is not supported. Send the bytes to store without it: they are"
                " kept and returned untouched, compressed or not.",
                headers={"Accept-Encoding": "identity"},
                close=True,
            )
        if "Content-Range" in self.headers:
            raise bad_request("Content-Range is not supported; a PUT replaces the whole value.")
