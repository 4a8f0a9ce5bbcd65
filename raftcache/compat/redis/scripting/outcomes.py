"""The side effects of a script that the client's node must process, such as Pub/Sub messages.

The leader cannot publish a script's messages, because they must not be sent before the commit and
must stay in order with the client's other messages. It returns them in the result, together with
the events for the client's ``ACL LOG`` and audit log.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

import msgspec

from raftcache.cache.ops import Atomic, Cause, Eval, Result, RevokeRefreshLeases, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Publication
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.server import permissions
from raftcache.compat.redis.server.commands.pubsub import publish_messages
from raftcache.compat.redis.server.session import Session
from raftcache.server.acl import Denial

MAY_HOLD_SCRIPTS: Final = frozenset((Eval, Atomic))
"""Operation types whose results must be passed to ``record_outcomes``."""


class Outcome(msgspec.Struct, array_like=True, gc=False):
    """The side effects of a script other than key changes."""

    messages: list[Publication] = []
    denials: list[Denial] = []
    flushed: list[int] = []
    """The databases that the script flushed, or -1 for ``FLUSHALL``."""
    replies: list[bytes] = []
    """The reply to each of ``messages``, filled in as the client's node publishes them."""

    def to_parts(self) -> tuple[Result, ...]:
        """Encode these side effects as the ``parts`` of the script's result."""
        return (Result(Status.OK, value=msgspec.msgpack.encode(self)),)


_decode: Final = msgspec.msgpack.Decoder(Outcome).decode


def record_outcomes(session: Session, ops: Sequence[Any], results: Sequence[Result]) -> None:
    """Record the outcomes of applied scripts. Run ``complete_outcomes`` before replying."""
    for op, result in zip(ops, results, strict=False):
        if not session.has_applied_script and type(op) is Eval:
            session.has_applied_script = result.status is Status.OK
        if not (result.number or result.parts) or result.status is not Status.OK:
            continue
        if type(op) is Eval:
            _record(session, op, result)
        elif type(op) is Atomic and Eval in map(type, op.ops):
            record_outcomes(session, op.ops, result.parts)


def _record(session: Session, op: Eval, result: Result) -> None:
    mispredicted = result.number == Cause.MISPREDICTED
    if mispredicted and (source := session.backend.redis.scripts.available(op.sha)) is not None:
        source.crossing = not op.crosses_groups
    if not result.parts:
        return
    outcome = _decode(result.parts[0].value or b"")
    for denial in outcome.denials:
        permissions.log_denial(session, denial, "lua")
    for database in outcome.flushed:
        permissions.log_change(session, "flushall" if database < 0 else "flushdb")
    if outcome.messages or outcome.flushed:
        session.script_outcomes.append((op, outcome))


async def complete_outcomes(session: Session, count: int | None = None) -> None:
    """Publish the messages and finish the flushes of the first ``count`` outcomes, or all."""
    backend = session.backend
    outcomes = [each for _, each in session.script_outcomes[:count]]
    del session.script_outcomes[:count]
    # Only the keys of database 0 can have a refresh lease.
    if any(database <= 0 for outcome in outcomes for database in outcome.flushed):
        op = RevokeRefreshLeases(b"")
        arcs = backend.topology.slots.arcs

        def revoke(deadline: float, finish: FinishCallback) -> None:
            # The script has committed, so its caller can no longer cancel this.
            backend.submit_to_arcs(RequestContext(deadline, extensible=True), op, arcs, finish)

        await session.wait(revoke)
    messages = [x for outcome in outcomes for x in outcome.messages]
    replies = iter(await publish_messages(session, messages, committed=True))
    for outcome in outcomes:
        outcome.replies += islice(replies, len(outcome.messages))
