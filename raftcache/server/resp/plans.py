"""Plans, the return values of command handlers. A plan is a reply or the work that produces one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Final, NamedTuple

from raftcache.cache.commands.plans import OpsPlan as OpsPlan
from raftcache.cache.commands.plans import Render as Render
from raftcache.cache.engine.draft import Pattern, Workspace
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Atomic, Read, Result, Write
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Publication
from raftcache.server.acl import Denial, User
from raftcache.server.resp.replies import error, exec_abort_error

ANONYMOUS_USER: Final = User(b"default")
"""A user without any permissions, for clients that have not authenticated."""

CHUNK_KEYS: Final = 512
"""Number of keys that a large command processes before it yields to other clients."""


class InGroups(NamedTuple):
    """A request to submit ``op``, which has no key, to each of ``groups``.

    A multi-step command (see ``Steps``) yields this request, and receives one result per group.
    """

    op: Read | Write
    groups: Sequence[int]


class AcrossGroups(NamedTuple):
    """A request to apply ``op`` atomically, although its keys may be in several groups.

    A multi-step command (see ``Steps``) yields this request.
    """

    op: Atomic


class SequencedPlan(NamedTuple):
    """A command whose only operation writes to keys of several groups.

    The operation must go to the sequencer (``Service.sequence``). Later commands of the pipeline
    can go with it.
    """

    plan: OpsPlan


class DeferredPlan(NamedTuple):
    """A request to suspend a multi-step command until asynchronous work completes.

    The command's generator (see ``Steps``) yields this request. ``begin`` starts the work. It
    receives a deadline, and a callback that resumes the command with the results.
    """

    begin: Callable[[float, FinishCallback], object]


Steps = Generator[
    Sequence[Read | Write] | InGroups | AcrossGroups | DeferredPlan | float | None,
    Sequence[Result],
    "Plan",
]
"""A generator that implements a multi-step command.

The generator yields operations and receives their results. It may also yield a delay in seconds, or
None to let other clients run. It returns the reply, or a ``Plan`` that describes the remaining
work.
"""


MAX_JOB_BYTES: Final = 80 * 1024 * 1024
"""Maximum total size of the values that one ``Job`` may process.

A job is a script, command or transaction that runs with optimistic concurrency control. Processing
this many bytes blocks the event loop for 10 to 30 ms.
"""


class JobBudget:
    """A limit on the total size of the values that a script, command or transaction processes.

    The limit bounds how long a ``Job`` can block the event loop. It is ``MAX_JOB_BYTES`` by
    default.
    """

    def __init__(self, remaining: int | None = None) -> None:
        self._remaining = MAX_JOB_BYTES if remaining is None else remaining

    def spend(self, size: int) -> None:
        """Deduct ``size`` bytes from the total size of the values that a command or transaction may
        process.

        A command calls this before it processes the values.

        Raises:
            LimitError: Fewer than ``size`` bytes remain.
        """
        if size > self._remaining:
            raise LimitError(
                f"ERR the command would process {size} bytes of values, but only"
                f" {self._remaining} of the {MAX_JOB_BYTES} allowed per command or transaction"
                " remain; use fewer or smaller values"
            )
        self._remaining -= size


class Invocation(NamedTuple):
    """A command's arguments, with the selected database and RESP version of the client that sent
    it.
    """

    database: int
    resp3: bool
    args: list[bytes]


class Job:
    """A script, command or transaction that is executed with optimistic concurrency control.

    A job runs on local copies of the cache entries that it reads. Its writes commit only if those
    entries have not changed in the meantime, and otherwise it runs again. Jobs implement scripts,
    and commands whose effect in one group depends on keys in another.

    Attributes:
        keys: The keys to fetch before the job runs. Initially, these are the command's key
            arguments.
    """

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self.has_scripts = False
        """Whether this command or transaction contains Lua scripts, which run in a separate
        process.
        """
        self.has_functions = False
        """Whether this command or transaction calls a Redis Function with ``FCALL``."""
        self.calls: list[Invocation | bytes] = []
        """The client's original commands, which are needed to forward the work to another node.

        That node rebuilds the script call or transaction from these commands. If a command's reply
        is already known, for example because it is an error, the list holds the reply instead.
        """
        self.watched: Sequence[tuple[bytes, int]] | None = None
        """The keys named in ``WATCH`` and their versions, or None outside a transaction."""
        self.resp3 = False
        self.listed_keys: dict[Pattern, Sequence[bytes]] = {}
        """The matching keys for each pattern that a script has passed to ``KEYS`` or ``SCAN``."""
        self.missed_keys = False
        """Whether an earlier attempt accessed keys that had not been fetched in advance. Those keys
        have been added to ``keys``.
        """
        self.runs = 0
        """Number of times that this script, command or transaction was rolled back on this node
        because it accessed a key that was not fetched in advance.
        """
        self.pending_finish: FinishCallback | None = None
        """Callback that receives the result from the node to which this script was forwarded.

        It is None unless such a result is pending.
        """
        self.deadline = 0.0
        self.finish: Callable[[bytes], None] = lambda reply: None
        """Callback that delivers the final reply of this script, command or transaction to the
        client.

        ``JobScheduler.begin`` sets both this callback and ``deadline``.
        """
        self.messages: Sequence[Publication] = ()
        """Pub/Sub messages from scripts, to be published after the commit and before the reply is
        sent.
        """
        self.user = ANONYMOUS_USER
        """The ACL user that the scripts run as. The initial value, ``ANONYMOUS_USER``, has no
        permissions.
        """
        self.denials: list[Denial] = []
        """The ACL denials that scripts incurred during the most recent execution attempt."""
        self.abandoned = False
        """Whether this script, command or transaction must not be attempted again because its
        client has disconnected.

        A disconnect sets this flag only if the group of one of ``keys`` has no leader at that
        moment. Otherwise, execution continues without the client.
        """

    def end(self, reply: bytes) -> None:
        """Run the ``on_end`` hook, then deliver the final ``reply`` to the ``finish`` callback."""
        self.on_end(reply)
        self.finish(reply)

    def limit_reply(self, reason: object) -> bytes:
        """Return the error reply for a script, command or transaction that has exceeded a limit.

        ``reason`` provides the error text. For a transaction, the reply is an ``EXECABORT`` error.
        """
        return error(str(reason) if self.watched is None else exec_abort_error(reason))

    def on_end(self, reply: bytes) -> None:
        """Handle the final reply, after the last attempt and before the reply is delivered.

        Subclasses may override this hook.
        """

    def run(self, state: Workspace, budget: JobBudget) -> bytes | Awaitable[bytes]:
        """Execute one attempt of the script, command or transaction.

        This method is called again if the attempt is rolled back or conflicts with another write.

        Args:
            state: Local copies of the cache entries, together with the uncommitted writes.

        Returns:
            The reply, or an awaitable for the reply if scripts are involved.

        Raises:
            LimitError: A limit was exceeded. The caller rolls back all writes of the attempt.
        """
        raise NotImplementedError


class ChainedPlan(NamedTuple):
    """A command that runs in two stages.

    ``plan`` is the first stage. Its reply is passed to ``then``, which returns the plan of the
    second stage.
    """

    plan: Plan
    then: Callable[[bytes], Plan]


Plan = bytes | OpsPlan | SequencedPlan | Steps | Job | ChainedPlan | Publication
"""The result of a command handler: an encoded reply, or a description of the work that produces
one.

``Steps``, ``Job`` and ``ChainedPlan`` run exclusively: no other command of the connection is in
progress at the same time. A ``Publication`` is a Pub/Sub message, and is batched only with other
messages.
"""
