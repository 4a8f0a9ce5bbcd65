"""Cross-group forms of ``LMOVE``, ``LMPOP``, ``ZMPOP``, ``SMOVE``, ``XREAD`` and similar commands.

A sequencer evaluates the moves and pops in arrival order, so no client can starve another. They
access only a few elements of potentially large collections, and therefore go to a sequencer that
has replicas of those collections and need not fetch them.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial
from typing import Final

from msgspec.structs import replace

from raftcache.cache.engine.registry import keys_used
from raftcache.cache.ops import Atomic, ExecuteMany, Get, Query, Result, Simple, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn.coordinator import failed_part, split_result
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, CommandSpec, operation_for
from raftcache.compat.redis.commands.plans import render_call, stored_key
from raftcache.compat.redis.commands.streams.reading import parse_read
from raftcache.compat.redis.server.replies import (
    NULL,
    NULL_ARRAY,
    checked,
    checked_any_type,
    join_chunks,
)
from raftcache.compat.redis.server.session import Session

NULL_REPLIES: Final = frozenset((*NULL, *NULL_ARRAY))
"""The null replies, which mean that a command found no elements."""


class CommandAttempt:
    """One attempt to run a command such as ``LMOVE`` without blocking, on keys of any groups."""

    def __init__(
        self,
        session: Session,
        spec: CommandSpec,
        arguments: Sequence[bytes],
        waiter: tuple[str, int] | None = None,
    ) -> None:
        assert spec.find_keys is not None
        self._session = session
        self._backend = session.backend
        self._spec = spec
        self._arguments = arguments
        self._waiter = waiter
        self._names = spec.find_keys(arguments)
        self.keys = [stored_key(session.database, name) for name in self._names]
        self._since = self._backend.now()

    @cached_property
    def _context(self) -> RequestContext:
        """Each attempt is a request of its own, because a command may block between attempts."""
        return self._session.begin_request(self._since)

    def reply(self) -> Awaitable[bytes]:
        """Run the command and return its reply, or raise ``RedisError``."""
        if self._spec.cross_group == "move" or self._backend.in_one_group(self.keys):
            return self._execute(self._arguments, self.keys)
        return self._pop() if self._spec.cross_group == "pop" else self._read_streams()

    async def start(self, run: Callable[[], Awaitable[bytes]]) -> bytes:
        """Call ``run`` with the timeout measured from the command's arrival."""
        if (connection := self._session.connection) is not None:
            self._since = connection.arrival.since or self._backend.now()
        if self._backend.now() >= self._context.deadline:
            checked(Result(Status.UNAVAILABLE))
        return await run()

    # -- operations

    def make_op(self, *arguments: bytes, name: str = "") -> Simple:
        """Return the operation for the command ``name``, by default the client's command."""
        spec = COMMANDS_BY_NAME[name] if name else self._spec
        return operation_for(spec, arguments, self._session.database, self._session.resp3)

    def read(self, ops: Sequence[Get | Query]) -> Awaitable[Sequence[Result]]:
        """Submit reads and return their results. The reads are not atomic across groups."""
        return self._wait(partial(self._backend.submit, self._context, ops))

    def _wait(self, submit: Callable[[FinishCallback], None]) -> Awaitable[Sequence[Result]]:
        return self._session.wait(lambda _, finish: submit(finish))

    async def _send(self, submit: Callable[[FinishCallback], None]) -> Sequence[Result]:
        """Like ``_wait``, but remove no element for a blocked client that has disconnected."""
        connection = self._session.connection
        if self._waiter is not None and connection is not None and connection.disconnected:
            return (Result(Status.UNAVAILABLE),)
        return await self._wait(submit)

    async def _execute(self, arguments: Sequence[bytes], large: Sequence[bytes]) -> bytes:
        """Run the command with ``arguments``. The keys in ``large`` may hold many elements."""
        op = self.make_op(*arguments)
        service = self._backend.service
        if self._backend.in_one_group(keys_used(op)):
            if isinstance(op, ExecuteMany):
                op = replace(op, waiter=self._waiter)
            submit = partial(service.submit, self._context, (op,))
        else:
            submit = partial(
                service.sequence, self._context, (op,), group=self._sequencer_group(large)
            )
        return join_chunks(render_call(await self._send(submit)))

    def _sequencer_group(self, keys: Sequence[bytes]) -> int:
        """Return the first group whose leader has replicas of ``keys``, or of the leading ones."""
        topology = self._backend.topology
        hosts = [topology.placement[x] for x in dict.fromkeys(topology.slots.groups_of(keys))]
        return max(
            range(topology.slots.groups),
            key=lambda x: [topology.leaders[x] in nodes for nodes in hosts],
        )

    async def _run_transaction(self, *ops: Simple) -> list[bytes]:
        (result,) = await self._send(
            partial(self._backend.service.atomically, self._context, Atomic(ops))
        )
        parts = result.parts if result.status is Status.OK else (failed_part(result),)
        return [join_chunks(render_call((part,))) for part in parts]

    async def probe(self, keys: Sequence[bytes]) -> list[Result]:
        """Read ``keys`` atomically to learn which exist and what types they have."""
        reads = tuple(map(Get, keys))
        if self._backend.in_one_group(keys):
            return [*map(checked_any_type, await self.read(reads))]
        (result,) = await self._wait(
            partial(self._backend.service.atomically, self._context, Atomic(reads))
        )
        return [*map(checked_any_type, split_result(result, len(reads)))]

    # -- cross-group commands

    async def _pop(self) -> bytes:
        """Run a multi-key pop, such as ``BLPOP``, without the keys after the first nonempty one.

        Those cannot affect the reply, so they need not be fetched or locked. If that key has been
        emptied meanwhile, more keys are included, and finally all of them.
        """
        arguments = self._arguments
        count = len(self._names)
        # Number of arguments before the keys: the timeout, if any, and ``numkeys``.
        leading = 0 if self._spec.keys_at[0] else 1 + ("blocking" in self._spec.flags)
        found = map(checked_any_type, await self.read([*map(Get, self.keys)]))
        stops = [stop for stop, x in enumerate(found, 1) if x.status is not Status.NOT_FOUND]
        for stop in dict.fromkeys((*stops, count)):
            head = [*arguments[: leading - 1], b"%d" % stop] if leading else []
            shortened = [*head, *self._names[:stop], *arguments[leading + count :]]
            reply = await self._execute(shortened, [self.keys[stop - 1]])
            if reply not in NULL_REPLIES:
                break
        return reply

    async def _read_streams(self) -> bytes:
        """Run ``XREAD`` or ``XREADGROUP``. An ``XREAD`` of idle streams is not logged."""
        read = parse_read(self._spec.name, self._arguments)
        head = self._arguments[: -2 * len(read.keys)]
        ops = [self.make_op(*head, *pair) for pair in zip(read.keys, read.ids, strict=True)]
        queries = [op for op in ops if isinstance(op, Query)]
        idle = queries and await self._find_nothing(queries)
        replies = [] if idle else await self._run_transaction(*ops)
        found = [reply for reply in replies if reply not in NULL_REPLIES]
        if not found:
            return NULL_ARRAY[self._session.resp3]
        # Each reply is an array or a map with a single stream.
        return b"%b%d\r\n" % (found[0][:1], len(found)) + b"".join(x[4:] for x in found)

    async def _find_nothing(self, queries: list[Query]) -> bool:
        """Return whether all replies are null, and an atomic read finds the keys unchanged."""
        results = await self.read([*map(Get, self.keys), *queries])
        replies = [join_chunks(render_call((x,))) for x in results[len(self.keys) :]]
        if not NULL_REPLIES.issuperset(replies):
            return False
        before = [checked_any_type(x).version for x in results[: len(self.keys)]]
        return before == [x.version for x in await self.probe(self.keys)]

    async def last_ids(self, names: Sequence[bytes]) -> list[bytes]:
        """Return the ID of the last entry of each stream, or ``0-0`` if it has no entries."""
        ops = [self.make_op(name, b"+", b"-", b"COUNT", b"1", name="xrevrange") for name in names]
        results = await self.read([op for op in ops if isinstance(op, Query)])
        return [_first_string(join_chunks(render_call((each,)))) or b"0-0" for each in results]


def _first_string(reply: bytes) -> bytes:
    """Return the first bulk string in a nested array reply, or an empty string if there is none."""
    length, _, rest = reply.partition(b"$")[2].partition(b"\r\n")
    return rest[: int(length or 0)]
