"""Atomic execution of scripts and some multi-key commands with optimistic concurrency control.

The method is that of Kung and Robinson (TODS 1981). Each such script, command or transaction is a
*job* (see ``plans.Job``). A job with scripts is forwarded to the leader of its keys (see
``shipping``), where it runs on copies of the local replica's entries (see ``cache.engine.draft``).
The job's writes form one operation, which is applied only if everything that the job has read is
unchanged, as with ``WATCH``. The log therefore contains the effects of scripts rather than the
scripts, and a long script occupies only one node.

The jobs of a group run in batches called *rounds*. Each job sees the writes of the preceding jobs,
and all writes of a round are committed together, so scripts never force each other to retry. If
another write forces a retry, the round's keys are locked until the round commits (see
``cluster.replica.lock_table``). Those locks exist only in the groups that this node leads, and
cross-group transactions ignore them. A cross-group round without scripts therefore locks its keys
through the log instead (see ``Service.read_locked``). Scripts do not, because those locks also
block reads and a script can run for seconds.

If a key's group is led by another node, the key is read before the round runs. Its value comes from
the local replica if there is one, and is otherwise transferred in full.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Any, Final

import structlog

from raftcache.cache.commands.spec import MAX_ATOMIC_KEYS
from raftcache.cache.databases import name_of
from raftcache.cache.engine.draft import KeyCopy, Pattern, Workspace
from raftcache.cache.engine.reply_limit import REPLY_TOO_LARGE
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Atomic, Export, Get, Result, Scan, Status, decode_keys
from raftcache.cluster.messages import Publication
from raftcache.cluster.replica.lock_table import KeyHold
from raftcache.cluster.txn.coordinator import cause_of
from raftcache.runtime.buggify import mark
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.keyspace.scan import PAGE_SIZE
from raftcache.server.resp.plans import Job, JobBudget
from raftcache.server.resp.replies import INTERNAL_ERROR, UNAVAILABLE, RedisError, checked, error
from raftcache.server.resp.scripting.libraries import LibraryCache
from raftcache.server.resp.scripting.shipping import JobForwarder

MAX_RERUNS: Final = 32
"""Maximum number of times that a script or command is rerun to fetch more keys.

A rerun is needed when the script or command accesses a key that was not fetched in advance.
"""
MAX_ROUND_JOBS: Final = 256
"""Maximum number of scripts or commands that run as one batch and commit together."""
ROUND_KEYS: Final = 512
"""Limit on the number of keys in a batch of scripts or commands that commits together.

Once a batch has used this many keys, no further script or command is added to it. The same limit
applies to the number of commands that the batch must replicate.
"""
ROUND_BYTES: Final = 1024 * 1024
"""Limit on the total size of the writes in a batch of scripts or commands that commits together.

The batch accepts no further script or command once it has written this many bytes.
"""
DEADLINE_TOLERANCE_S: Final = 0.05
"""Maximum difference between a script's or command's deadline and the first deadline in its batch.

The deadlines in a batch must be close because the whole batch uses the latest one.
"""
ROUND_S: Final = 0.02
"""Time limit for one batch of scripts or commands that run with optimistic concurrency control.

Once the limit is exceeded, the writes of those that have completed are committed, and the rest move
to the next batch.
"""
MAX_IN_FLIGHT_BYTES: Final = 8 * 1024 * 1024
"""Limit on the total size of the in-flight writes of scripts and commands that run with optimistic
concurrency control.

At the limit, no new batch of them starts. Without it, a few scripts could fill the node's request
queue and cause other requests to be rejected.
"""
MAX_PATTERNS: Final = 8
"""Maximum number of distinct patterns that a script may pass to ``KEYS`` or ``SCAN``. The script is
rerun once for each pattern.
"""
_TOO_MANY_PATTERNS: Final = (
    f"ERR the script calls KEYS or SCAN with more than {MAX_PATTERNS} patterns"
)
_TOO_MANY_RERUNS: Final = (
    f"ERR the script was rerun {MAX_RERUNS} times to fetch undeclared keys from other nodes;"
    " declare them in KEYS"
)
_TOO_MANY_KEYS: Final = f"ERR KEYS in a script matches more than {MAX_ATOMIC_KEYS} keys"
_CONTENDED: Final = (
    "TRYAGAIN Every attempt conflicted with concurrent writes; the command was not applied"
)
_SINGLE_JOB_FAILURES: Final = (
    Status.PRECONDITION_FAILED,
    Status.TOO_LARGE,
    Status.LIMIT_EXCEEDED,
    Status.OUT_OF_MEMORY,
    Status.RESPONSE_TOO_LARGE,
)
"""Failure statuses that may be caused by just one script or command in a batch.

If a batch fails with one of these statuses, nothing has been applied, so its scripts or commands
can be rerun one at a time.
"""

_log: Any = structlog.get_logger("raftcache.server.resp")


class JobScheduler:
    """A node's scheduler for scripts and other commands that use optimistic concurrency control.

    It receives this work both from the node's own clients and from other nodes.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self._queues: dict[Hashable, JobQueue] = {}
        self.rounds = {has_scripts: RoundRunner(backend) for has_scripts in (False, True)}
        """Separate executors for Lua scripts and for other commands, so that a slow script delays
        only other scripts.
        """
        self.shipping = JobForwarder(backend, self.queue)

    def begin(self, job: Job, deadline: float, finish: Callable[[bytes], None]) -> None:
        """Start executing a script or command, and call ``finish`` with its reply.

        Args:
            deadline: Monotonic clock time at which the script or command times out.
        """
        job.finish, job.deadline = finish, deadline
        if deadline <= self.backend.now():
            job.end(error(UNAVAILABLE))  # in a batch, it would inherit a later deadline
        else:
            self.route(job)

    def groups_of(self, keys: Sequence[bytes]) -> tuple[int, ...]:
        """Return the sorted groups that own ``keys``."""
        return tuple(sorted(set(self.backend.topology.slots.groups_of(keys))))

    def route(self, job: Job) -> None:
        """Forward ``job`` to the node that should execute it, or queue it locally.

        A job that contains Lua scripts runs on the leader of the group that owns its keys. If the
        keys span groups, the lowest-numbered group is used. A job that has no keys or no Lua
        scripts always runs on this node.
        """
        backend = self.backend
        groups = self.groups_of(job.keys) if job.has_scripts else ()
        if groups and backend.topology.leaders[groups[0]] != backend.service.name:
            self.shipping.send(job, groups[0])
        else:
            self.queue(job)

    def queue(self, job: Job) -> None:
        """Queue a script or command for execution on this node.

        Scripts are queued by the lowest-numbered Raft group that their keys belong to, with
        separate queues for single-group and cross-group scripts. If one of a script's groups has no
        leader, the script instead shares a queue only with scripts that use exactly the same
        groups.

        Commands other than scripts share a queue if they have the same keys.
        """
        groups = self.groups_of(job.keys)
        name: Hashable = tuple(job.keys)
        if job.has_scripts:
            name = len(groups) > 1, groups if self.backend.leaderless(job.keys) else groups[:1]
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = JobQueue(self, name, None if groups[1:] else groups)
        queue.add(job)

    def list_matching(self, job: Job, pattern: Pattern) -> None:
        """List the keys that match ``pattern`` for a script that called ``KEYS`` or ``SCAN``.

        The script is then queued to run again with the list available.
        """
        if len(job.listed_keys) >= MAX_PATTERNS:
            job.end(job.limit_reply(_TOO_MANY_PATTERNS))
        else:
            KeyListing(self, job, *pattern).request_page(0, 0)

    def remove_queue(self, name: Hashable) -> None:
        """Remove the queue ``name`` after its last script or command has finished."""
        del self._queues[name]


class RoundRunner:
    """An executor that runs batches of scripts or commands, one batch at a time.

    No batch starts while the in-flight writes of earlier batches total ``MAX_IN_FLIGHT_BYTES`` or
    more.
    """

    def __init__(self, backend: Backend) -> None:
        self._spawn = backend.service.runtime.spawn
        self._waiting: deque[Callable[[], Awaitable[None]]] = deque()
        self._running = False
        self._in_flight_bytes = 0
        """Total size of the writes that have been submitted and have not completed yet."""

    def run(self, round_: Callable[[], Awaitable[None]]) -> None:
        """Schedule a batch of scripts or commands to run after all earlier batches.

        Args:
            round_: A coroutine function that executes the batch.
        """
        self._waiting.append(round_)
        self._start_if_ready()

    def add_in_flight(self, size: int) -> None:
        """Add ``size`` bytes to the total size of the in-flight writes.

        ``size`` is positive when a write is submitted, and negative when the write completes.
        """
        self._in_flight_bytes += size
        self._start_if_ready()

    @property
    def _ready(self) -> bool:
        return bool(self._waiting) and self._in_flight_bytes < MAX_IN_FLIGHT_BYTES

    def _start_if_ready(self) -> None:
        if self._ready and not self._running:
            self._running = True
            self._spawn(self._run(), "job rounds")

    async def _run(self) -> None:
        try:
            while self._ready:
                await self._waiting.popleft()()
        finally:
            self._running = False
            self._start_if_ready()


class KeyListing:
    """A scan of all groups for the keys that match a script's ``KEYS`` or ``SCAN`` pattern.

    When the scan completes, the script (``job``) is queued to run again with the results.
    """

    def __init__(self, jobs: JobScheduler, job: Job, database: int, pattern: bytes) -> None:
        self._jobs = jobs
        self._job = job
        self._database, self._pattern = database, pattern
        self._found: list[bytes] = []

    def request_page(self, group: int, cursor: int) -> None:
        """Request the next page of matching keys from ``group``, starting at ``cursor``."""
        page = Scan(cursor, PAGE_SIZE, self._pattern, database=self._database)
        backend = self._jobs.backend
        backend.submit_to_groups(page, (group,), backend.deadline(), partial(self._on_page, group))

    def _on_page(self, group: int, results: Sequence[Result]) -> None:
        job, found, backend = self._job, self._found, self._jobs.backend
        try:
            page = checked(results[0])
        except RedisError as exc:
            job.end(error(str(exc)))
            return
        # Keys hidden from the user must not count toward a limit, or be read, watched or locked.
        keys = {name_of(key): key for key in decode_keys(page.value)}
        found.extend(keys[name] for name in job.user.visible_keys([*keys], self._database))
        if len(found) > MAX_ATOMIC_KEYS:
            job.end(job.limit_reply(_TOO_MANY_KEYS))
        elif page.number:
            backend.call_soon(self.request_page, group, page.number)
        elif group + 1 < backend.groups:
            backend.call_soon(self.request_page, group + 1, 0)
        else:
            job.listed_keys[self._database, self._pattern] = found
            job.keys = [*dict.fromkeys([*job.keys, *found])]
            self._jobs.queue(job)


class RoundSource:
    """A read-only view of the cache for one batch (round) of scripts or commands.

    Entries that were fetched from other nodes are in ``found``. All other keys are read from the
    local replica.
    """

    def __init__(self, backend: Backend, found: dict[bytes, Result]) -> None:
        self.found, self._local = found, backend.service.local
        self.in_one_group = backend.in_one_group

    def copy(self, key: bytes) -> KeyCopy | None:
        return KeyCopy.of(self.found[key]) if key in self.found else self._local.copy(key)


class JobQueue:
    """A queue of scripts or commands that are executed in batches called *rounds*.

    One round runs at a time, and its writes are committed together.

    Args:
        groups: The Raft groups that the scripts or commands may access: ``(group,)`` for a single
            group, ``()`` if they use no keys, or None for any group.
    """

    def __init__(self, jobs: JobScheduler, name: Hashable, groups: tuple[int, ...] | None) -> None:
        self._jobs = jobs
        self._backend = jobs.backend
        self._name, self._groups = name, groups
        self._waiting: deque[Job] = deque()
        self._round: list[Job] = []
        self._active = False
        self._isolated = 0
        """Number of scripts or commands at the head of the queue that must be run one at a time.

        This is set when a batch fails, so that only the script or command that caused the failure
        receives the error.
        """
        self._hold: KeyHold | None = None
        """The lock on the current batch's keys, or None if they are not locked.

        The keys are locked after a write conflict, so that other writes cannot make the retry fail
        too.
        """
        self._unlock: Callable[[], None] | None = None
        """The function that releases the current batch's cross-group locks, or None if the batch
        has no such locks (see ``_read_locked``).
        """
        self._libraries = b""
        """The encoded Redis Function libraries, as read for the current batch."""

    def add(self, job: Job) -> None:
        """Append a script or command, and start processing the queue if it is idle."""
        self._waiting.append(job)
        if not self._active:
            self._active = True
            self._backend.call_soon(self._start_round)

    def _start_round(self) -> None:
        waiting, deadline, keys = self._waiting, self._waiting[0].deadline, set[bytes]()
        limit = 1 if self._isolated else MAX_ROUND_JOBS
        self._isolated = max(0, self._isolated - 1)
        while waiting and len(self._round) < limit and len(keys) < ROUND_KEYS:
            if abs(waiting[0].deadline - deadline) > DEADLINE_TOLERANCE_S:
                break
            keys.update(waiting[0].keys)
            self._round.append(waiting.popleft())
        self._read()

    def _end_round(self, replies: Sequence[bytes]) -> None:
        """Finish the current batch of scripts or commands, and start the next batch.

        Args:
            replies: The replies for the completed scripts or commands, in batch order. Any script
                or command without a reply returns to the head of the queue.
        """
        jobs, self._round = self._round, []
        self._waiting.extendleft(reversed(jobs[len(replies) :]))
        if self._hold is not None:
            self._hold.release()
            self._hold = None
        self._release_locks()
        if self._waiting:
            self._backend.call_soon(self._start_round)
        else:
            self._jobs.remove_queue(self._name)
        for job, reply in zip(jobs, replies, strict=False):
            job.end(reply)

    def _fail_round(self, result: Result, count: int) -> None:
        """Handle a failed read or commit for the current batch of scripts or commands.

        If a single script or command may have caused the failure, the affected ones are rerun one
        at a time. Otherwise, they all receive an error reply.

        Args:
            result: The result of the failed read or commit.
            count: Number of affected scripts or commands, counted from the start of the batch.
        """
        if result.status in _SINGLE_JOB_FAILURES and count > 1:
            self._isolated = count
            self._end_round(())
            return
        try:
            checked(result)
            text = (result.value or b"").decode() or _CONTENDED
        except LimitError as exc:
            self._end_round([job.limit_reply(exc) for job in self._round[:count]])
            return
        except RedisError as exc:
            text = str(exc)
        self._end_round([error(text)] * count)

    def _release_locks(self) -> None:
        if self._unlock is not None:
            self._unlock()
            self._unlock = None

    def _deadline(self) -> float:
        return max(job.deadline for job in self._round)

    # -- preparing a round

    def _read(self) -> None:
        """Read the Redis Function libraries and the keys needed by the current batch of scripts or
        commands, then run the batch.
        """
        if any(job.has_functions for job in self._round):
            self._backend.shared(LibraryCache).read(self._deadline(), self._read_keys)
        else:
            self._read_keys((Result(Status.OK),))

    def _read_keys(self, libraries: Sequence[Result]) -> None:
        """Fetch the keys that the current batch of scripts or commands needs.

        A key is not fetched if this node leads its group and no transaction has locked it, because
        the local replica can then supply it.

        Args:
            libraries: The result of reading the Redis Function libraries.
        """
        if libraries[0].status is not Status.OK:
            self._fail_round(libraries[0], len(self._round))
            return
        self._libraries = libraries[0].value or b""
        backend, local = self._backend, self._backend.service.local
        keys = dict.fromkeys(key for job in self._round for key in job.keys)
        ops = [Get(k) if local.has(k) else Export(k) for k in keys if not local.is_current(k)]
        if ops:
            backend.service.submit(ops, self._deadline(), partial(self._on_keys_read, ops))
        else:
            self._on_keys_read((), ())

    def _read_locked(self, keys: Sequence[bytes]) -> None:
        """Fetch and lock ``keys``, which span several groups, and then run the current batch.

        If the read fails, for example because the values exceed ``ROUND_BYTES``, the batch runs
        without these locks.
        """
        ops = tuple(map(Export, keys))
        # A read in a transaction does not report since when a key has been missing, so the groups
        # must verify that no watched key was created and removed again (see ``watch_token``).
        missing = tuple(each for job in self._round for each in job.watched or () if each[1] < 0)

        def on_read(results: Sequence[Result]) -> None:
            if results[0].status is Status.OK:
                mark("cross-group command retried with locked keys")
                self._on_keys_read(ops, results[0].parts, locked=True)
            else:
                self._release_locks()
                self._hold_and_read(keys)

        self._unlock = self._backend.service.read_locked(
            Atomic(ops, watched=missing, max_reply_bytes=ROUND_BYTES), self._deadline(), on_read
        )

    def _on_keys_read(
        self, ops: Sequence[Get | Export], results: Sequence[Result], *, locked: bool = False
    ) -> None:
        found: dict[bytes, Result] = {}
        for op, result in zip(ops, results, strict=True):
            if result.status not in (Status.OK, Status.NOT_FOUND, Status.WRONG_TYPE):
                self._fail_round(result, len(self._round))
                return
            if result.status is not Status.WRONG_TYPE or type(op) is Export:
                found[op.key] = result
        rounds = self._jobs.rounds[self._round[0].has_scripts]
        rounds.run(partial(self._run, rounds, RoundSource(self._backend, found), locked))

    # -- running a round

    async def _run(self, rounds: RoundRunner, source: RoundSource, locked: bool) -> None:
        """Run the current batch of scripts or commands in order, and commit their writes together.

        After ``ROUND_S`` seconds, leave the remaining scripts or commands for the next batch.

        Args:
            locked: Whether the entries in ``source.found`` were read together, with locks.
        """
        now, tick, replies = self._backend.now, self._backend.tick, list[bytes]()
        messages: list[Sequence[Publication]] = []
        ends_at = now() + ROUND_S
        wall_ms = int(self._backend.service.wall() * 1000)
        state = Workspace(source, wall_ms, self._backend.limits.work)
        state.libraries = self._libraries
        while len(replies) < len(self._round):
            reply = await self._run_job(self._round[len(replies)], state)
            if reply is None:
                del self._round[len(replies)]
            else:
                replies.append(reply)
                messages.append(state.messages)
            size = max(len(state.copied), state.commands)
            if now() > ends_at or size >= ROUND_KEYS or state.written >= ROUND_BYTES:
                break
            if tick.exhausted:
                await tick.pause()
        atomic, on_committed = state.to_atomic(), partial(self._on_committed, replies, messages)
        # A single key that was read for this round is already a consistent snapshot, and so are
        # keys that were read with locks. In all other cases, an ``Atomic``, even without
        # operations, must validate that the reads are consistent and current.
        snapshot = len(state.copied) <= 1 or locked
        if not atomic.ops and snapshot and state.copied.keys() <= source.found.keys():
            on_committed()
        else:
            self._write(rounds, atomic, state.written, len(replies), on_committed)

    def _on_committed(self, replies: list[bytes], messages: list[Sequence[Publication]]) -> None:
        for job, published in zip(self._round, messages, strict=False):
            job.messages = published
        self._end_round(replies)

    async def _run_job(self, job: Job, state: Workspace) -> bytes | None:
        """Run one script or command on the local copies of cache entries in ``state``.

        Returns:
            The reply, or None if the script or command accessed keys that had not been fetched. In
            that case, it has been rolled back and is scheduled to run again.
        """
        state.begin(job.listed_keys)
        if job.abandoned or job.deadline <= self._backend.now():
            return error(UNAVAILABLE)
        savepoint = state.savepoint()
        try:
            running = job.run(state, JobBudget())
            reply = running if isinstance(running, bytes) else await running
            if job.has_scripts and len(reply) > self._backend.limits.max_payload_bytes:
                checked(REPLY_TOO_LARGE)
        except LimitError as exc:
            state.roll_back(savepoint)
            reply = job.limit_reply(exc)
        except Exception:
            # The jobs queued behind this one must still run.
            _log.exception("command failed")
            state.roll_back(savepoint)
            return INTERNAL_ERROR
        used = [*state.used]
        uses_other_groups = self._groups is not None and not {*self._jobs.groups_of(used)} <= {
            *self._groups
        }
        if not (uses_other_groups or state.needs_fetch or state.missing_pattern):
            job.keys = used
            return reply
        state.roll_back(savepoint)
        job.keys = [*dict.fromkeys([*job.keys, *used])] if job.missed_keys else used
        job.runs += 1
        if job.runs > MAX_RERUNS or len(job.keys) > 2 * self._backend.limits.max_script_keys:
            return job.limit_reply(_TOO_MANY_RERUNS)
        first, job.missed_keys = not job.missed_keys, True
        if state.missing_pattern:
            self._jobs.list_matching(job, state.missing_pattern)
        else:
            self._backend.call_soon(self._jobs.route if first else self._jobs.queue, job)
        return None

    def _write(
        self,
        rounds: RoundRunner,
        atomic: Atomic,
        size: int,
        count: int,
        on_committed: Callable[[], None],
    ) -> None:
        """Commit the writes of the current batch of scripts or commands.

        Args:
            atomic: The operation that contains the writes.
            size: Total size of the writes in bytes.
            count: Number of scripts or commands that have run, counted from the start of the batch.
        """
        rounds.add_in_flight(size)

        def on_written(results: Sequence[Result]) -> None:
            rounds.add_in_flight(-size)
            result = results[0]
            if result.status is Status.OK:
                on_committed()
            elif result.status is Status.PRECONDITION_FAILED and not result.parts:
                self._retry_round(atomic, count)
            else:
                self._fail_round(cause_of(result), count)

        if self._hold is not None:
            self._hold.exempt_watch = atomic.watched
        self._release_locks()
        self._backend.service.atomically(atomic, self._deadline(), on_written)

    def _retry_round(self, atomic: Atomic, count: int) -> None:
        """Lock the keys of the current batch after a write conflict, and run the batch again.

        Scripts or commands whose deadline has passed fail with ``TRYAGAIN`` instead.

        Args:
            atomic: The operation that failed to commit.
            count: Number of scripts or commands at the start of the batch that the failed attempt
                ran. The rest return to the queue.
        """
        backend, now = self._backend, self._backend.now()
        self._waiting.extendleft(reversed(self._round[count:]))
        self._round = sorted(self._round[:count], key=lambda job: job.deadline)
        if expired := sum(job.deadline <= now for job in self._round):
            self._end_round([error(_CONTENDED)] * expired)
            return
        keys = [*dict.fromkeys(key for key, _ in atomic.watched)]
        if self._hold or self._round[0].has_scripts or backend.in_one_group(keys):
            self._hold_and_read(keys)
        else:
            self._read_locked(keys)

    def _hold_and_read(self, keys: Sequence[bytes]) -> None:
        """Reserve ``keys`` in the groups that this node leads, and run the current batch again."""
        backend = self._backend
        if self._hold is None:
            self._hold = KeyHold()
        else:
            mark("key changed while held for transaction retry")
        backend.service.local.hold(self._hold, keys)
        backend.call_soon(self._read)
