"""Forwarding of scripts, and of transactions that contain scripts, to the leader of their keys.

The client's original commands are sent in a ``RunScript`` operation. This operation is routed to
the leader like any other write, so a failure is reported as either not applied or outcome unknown.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from raftcache.cache.command_batch import Results
from raftcache.cache.commands.spec import TABLE
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Result, RunScript, Status
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import Publication
from raftcache.raft.proposals import ProposalOutcome
from raftcache.server.acl import Denial, User
from raftcache.server.acl.rules import pack, unpack
from raftcache.server.acl.user import DEFAULT_USER
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.transactions import OptimisticTransaction, plan_queued_command
from raftcache.server.resp.plans import Invocation, Job, OpsPlan
from raftcache.server.resp.replies import RedisError, checked, error, exec_abort_error
from raftcache.server.resp.scripting.scripts import ScriptEngine
from raftcache.server.resp.session import Session


class ForwardedJob(msgspec.Struct, array_like=True, frozen=True):
    """A script call or transaction that is forwarded to the leader in ``RunScript.value``."""

    calls: list[Invocation | bytes]
    """The client's commands, in order. If a command's reply is already known, the list holds the
    encoded reply instead of the command.
    """
    watched: Sequence[tuple[bytes, int]] | None
    """The keys named in ``WATCH`` and their versions, or None outside a transaction."""
    resp3: bool
    keys: Sequence[bytes] | None
    """The keys that the scripts accessed in an earlier attempt, or None before the first
    attempt.
    """
    sources: list[bytes] | None = None
    """Source code of the scripts that are called with ``EVALSHA``, or None if it is omitted.

    The sender omits the source code at first. If the leader has not cached one of the scripts, it
    replies ``NOT_FOUND``, and the sender retries with the source code.
    """
    user: bytes | None = None
    """The ACL user that the scripts run as, or None for an unrestricted user.

    The user is encoded with ``rules.pack``, without its passwords.
    """


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(ForwardedJob).decode
_decode_outcome: Final = msgspec.msgpack.Decoder(
    tuple[bytes, list[Publication], list[Denial]]
).decode


class JobForwarder:
    """Sender and receiver of scripts that are forwarded between nodes.

    Args:
        queue: Called with each script call or transaction that arrives from another node.
    """

    def __init__(self, backend: Backend, queue: Callable[[Job], None]) -> None:
        self._backend, self._queue = backend, queue

    def send(self, job: Job, group: int) -> None:
        """Forward a script call or transaction to the leader of ``group``."""
        keys = job.keys if job.missed_keys else None
        job_user = job.user
        user = (
            None
            if job_user.unrestricted
            else pack(User(job_user.name, selectors=job_user.selectors))
        )
        self._send(job, group, ForwardedJob(job.calls, job.watched, job.resp3, keys, user=user))

    def _send(self, job: Job, group: int, shipment: ForwardedJob) -> None:
        job.pending_finish = finish = partial(self._on_result, job, group, shipment)
        self._backend.service.submit(
            (RunScript(_encode(shipment)),), job.deadline, finish, group=group
        )

    def _on_result(
        self, job: Job, group: int, shipment: ForwardedJob, results: Sequence[Result]
    ) -> None:
        job.pending_finish = None
        if results[0].status is Status.NOT_FOUND:
            found = map(self._backend.service.scripts.find, _script_hashes(shipment))
            self._send(job, group, replace(shipment, sources=[*filter(None, found)]))
            return
        try:
            reply, job.messages, job.denials = _decode_outcome(checked(results[0]).value or b"")
        except RedisError as exc:
            reply = error(str(exc))
        job.end(reply)

    def receive(self, batch: Batch) -> None:
        """Decode a script call or transaction that another node has forwarded, and queue it for
        execution.
        """
        op = batch.ops[0]
        assert isinstance(op, RunScript)
        backend, shipment = self._backend, _decode(op.value)
        scripts = backend.shared(ScriptEngine)
        if not backend.cluster_version:  # not known yet; the sender retries
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            return
        if shipment.sources is None and not all(map(scripts.exists, _script_hashes(shipment))):
            batch.end_attempt(ProposalOutcome.APPLIED, Results([Result(Status.NOT_FOUND)]))
            return
        for source in shipment.sources or ():
            scripts.add(source)
        user = DEFAULT_USER if shipment.user is None else unpack(shipment.user)
        try:
            plans = [self._plan(call, user) for call in shipment.calls]
        except LimitError as exc:  # this node has lower limits than the sender
            text = str(exc) if shipment.watched is None else exec_abort_error(exc)
            outcome = Result(Status.OK, value=_encode((error(text), (), ())))
            batch.end_attempt(ProposalOutcome.APPLIED, Results([outcome]))
            return
        job = plans[0]
        if shipment.watched is not None:
            job = OptimisticTransaction(
                backend, plans, shipment.calls, shipment.watched, shipment.resp3, lambda: None
            )
        assert isinstance(job, Job)
        job.user = user
        if shipment.keys is not None:
            job.keys, job.missed_keys = shipment.keys, True
        # Use a weak reference to avoid a cycle that only the garbage collector could free.
        job.deadline, job.finish = (
            batch.deadline,
            partial(self._send_reply, batch, weakref.proxy(job)),
        )
        batch.in_flight_write = True
        self._queue(job)

    def _plan(self, call: Invocation | bytes, user: User) -> bytes | OpsPlan | Job:
        if isinstance(call, bytes):
            return call
        session = Session(self._backend)
        session.database, session.resp3, session.effective_user = call.database, call.resp3, user
        return plan_queued_command(session, TABLE[call.args[0].upper()], call.args)

    def _send_reply(self, batch: Batch, job: Job, reply: bytes) -> None:
        """Send the outcome of a forwarded script back to the client's node.

        The outcome consists of the reply, the script's Pub/Sub messages and its ACL denials. The
        client's node publishes the messages, so that they stay in order with the client's other
        messages.
        """
        outcome = _encode((reply, job.messages, job.denials))
        batch.end_attempt(ProposalOutcome.APPLIED, Results([Result(Status.OK, value=outcome)]))


def _script_hashes(shipment: ForwardedJob) -> list[bytes]:
    """Return the SHA-1 digests that the forwarded commands pass to ``EVALSHA``."""
    calls = (call.args for call in shipment.calls if not isinstance(call, bytes))
    return [*dict.fromkeys(x[1].lower() for x in calls if x[0].lower().startswith(b"evalsha"))]
