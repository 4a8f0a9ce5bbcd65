"""Checker that compares every replica and every reply with the reference model.

Comparing replicas only with each other would miss deterministic bugs, which affect all replicas
equally. Instead, one ``ReferenceModel`` per group follows the log. The model applies each entry as
soon as any replica applies it, and every replica must produce the same results as the model. The
full state is also compared periodically.

To detect state that snapshots omit, an extra *shadow* state machine is restored from a replica's
snapshot, follows the log for a while, and is then replaced. The shadow uses the pure Python
implementation if the replica uses C, and vice versa. Before the shadow is discarded, it must return
the stored result of every idempotent write, and must correctly apply random operations of all kinds
(``reference.generator``). The random operations are needed because clients do not issue every
operation in every state.

Every change has a unique version, so the version in a client's reply identifies the operation that
made the change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from heapq import nsmallest
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from jepsen_like.reference import EvictionError, ReferenceEntry, ReferenceModel
from jepsen_like.reference.calls import time_independent_reply
from jepsen_like.reference.generator import EntryGenerator
from jepsen_like.reference.model import Cause, effects_in, is_within, keys_of, read_result
from jepsen_like.reference.semantics import SemanticsError, check_backup, events_by_key
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.at_most_once import AtMostOnceChecker
from jepsen_like.simulation.invariants.commits import CommitTracker
from jepsen_like.simulation.invariants.evaluations import Evaluations, as_logged
from jepsen_like.simulation.invariants.read_sets import ReadSetChecker
from jepsen_like.simulation.invariants.timeline import Timeline
from jepsen_like.waivers import waive
from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.sessions import CLIENT_PREFIX
from raftcache.cache.errors import RedisError
from raftcache.cache.keyspace.ring import NO_ARC, Arc, owner_of, parent_of
from raftcache.cache.keyspace.table import DEFAULT_TABLE, Table, index_item
from raftcache.cache.ops import (
    POSTPONED,
    AcquireLease,
    Adopt,
    Atomic,
    Call,
    Check,
    ConfigOverride,
    Configure,
    Decide,
    Detach,
    Effects,
    Export,
    Get,
    Idempotent,
    Inspect,
    LogCommand,
    Move,
    Prepare,
    Query,
    QueryVote,
    ReadUnchanged,
    Result,
    Status,
    decode_command,
    encode_command,
)
from raftcache.cluster.batches import PartialResults
from raftcache.cluster.control.agreement import SHARED_FIELDS
from raftcache.cluster.control.reports import REPORT_TTL_S
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.service import Consistency
from raftcache.config import Settings
from raftcache.runtime.cluster_version import CLUSTER_VERSION, MIN_CLUSTER_VERSION

COMPARE_INTERVAL: Final = 50
"""Number of log entries between full state comparisons."""
RANDOM_ENTRIES: Final = 20
"""Number of random log entries used to test a restored snapshot against the reference model."""
LATE_EFFECTS_PROBABILITY: Final = 0.3
"""Fraction of the random entries whose effects follow other writes, and may fail validation."""
RESTORE_PROBABILITIES: Final = (0.03, 0.3)
"""Probability of a snapshot restore after a random entry, without and with transaction locks."""
NOTIFY_PROBABILITY: Final = 0.3
"""Probability of checking a shadow's keyspace notifications."""
_NOTIFY: Final = ConfigOverride(events="KEAn")
MAX_KEYS: Final = 1000
"""Maximum number of keys and sessions in a shadow that is tested with random entries.

A larger one would spread work such as expiration over several entries, unlike the model.
"""
UNLIMITED: Final = 2**40
INDEX_PAGE: Final = 8
MAX_RETAINED_STATES: Final = 20
"""Number of past states retained per group for checking lagging replicas."""


class EntryEffects(NamedTuple):
    """The effects of a log entry, which must be identical on every replica."""

    results: Sequence[Result]
    evicted: Sequence[bytes]
    version: int
    entries: int
    used: int
    work: int
    """The entry's cost in work units. The model has none, so the first replica's is expected."""
    postponed: int
    """Number of trailing operations that were skipped because of the work limit per entry."""


class GroupState(NamedTuple):
    """The visible state of a group, including its eviction order."""

    entries: dict[bytes, ReferenceEntry]
    time_ms: int
    epoch_ms: int
    next_deadline_ms: int | None
    order: Any
    settings: Configure


class _PendingRestore(NamedTuple):
    """A snapshot that is being restored into a shadow, and the entries applied since then."""

    chunks: Iterator[bytes]
    restoring: SnapshotRestorer
    snapshot_index: int
    commands: list[LogCommand]


class StateChecker:
    """Compares all nodes of a cluster with one reference model per group."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.at_most_once = AtMostOnceChecker(cluster.scheduler)
        self.commits = CommitTracker(cluster.scheduler)
        self.evaluations = Evaluations()
        self.entry_listeners: list[Callable[[int, int, ReferenceModel], None]] = []
        """Callbacks that receive the group, the log index and the model after each new entry."""
        self.groups: list[_GroupChecker] = []
        self.models: list[ReferenceModel] = []
        self.timeline = Timeline(cluster.scheduler, self.commits, self.models)
        self._new_group = partial(_GroupChecker, cluster, self)
        self.handoffs: dict[int, ReferenceModel] = {}
        self.grow(cluster.groups)
        self.entry_listeners.append(self.timeline.on_entry)
        self._read_sets = ReadSetChecker(cluster, self.timeline)
        self.evaluations.on_read_set = self._read_sets.on_evaluated
        self.node_listeners: list[Callable[[SimNode], None]] = []
        """Callbacks that receive each new node."""

    def grow(self, groups: int) -> None:
        for group in range(len(self.groups), groups):
            self.groups.append(self._new_group(group))
            self.models.append(self.groups[group].model)

    def model_of(self, key: bytes) -> ReferenceModel:
        """Return the model of the group or the handoff that contains ``key``."""
        detached = (each for each in self.handoffs.values() if is_within(key, each.arc))
        return next(detached, self._owner(key).model)

    def _owner(self, key: bytes) -> _GroupChecker:
        return self.groups[self.timeline.group_of(key)]

    def _on_result(self, node: SimNode, op: Any, result: Result) -> None:
        """Check the versions in ``result``, unless ``op`` spans groups (see ``_sequence``)."""
        keys = all_keys(op)
        if result.status <= Status.CREATED and len({*node.topology.slots.groups_of(keys)}) == 1:
            self._owner(keys[0]).on_result(node, op, result)

    def on_applied(
        self, node: SimNode, group: int, index: int, data: bytes | memoryview, results: list[Result]
    ) -> None:
        """Check the effects of the entry that a replica applied at ``index``."""
        checker = self.groups[group]
        before = checker.index
        checker.on_applied(node, index, data, results)
        for listener in self.entry_listeners if checker.index > before else ():
            listener(group, index, checker.model)

    def check(self) -> None:
        """Compare the full state of every up-to-date replica with the model."""
        for group, reference in enumerate(self.groups):
            for node, replica in self._cluster.replicas(group):
                reference.check(node, replica)

    def end_snapshots(self) -> None:
        """Stop restoring snapshots, because the memory that they retain would look like a leak."""
        for group in self.groups:
            group.end_snapshots()

    def on_node(self, node: SimNode) -> None:
        """Instrument a new node so that its replies are checked."""
        node.submit = partial(self._submit, node, node.submit)  # type: ignore[method-assign]
        node.submit_batch = partial(self._submit_batch, node, node.submit_batch)  # type: ignore[method-assign]
        node.sequence = partial(self._sequence, node, node.sequence)
        node.atomically = partial(self._atomically, node, node.atomically)
        node.redis.waits.claim = partial(self._claim, node.redis.waits.claim)  # type: ignore[method-assign]
        for listener in self.node_listeners:
            listener(node)

    def _claim(self, claim: Callable[[int], Any], wait_id: int) -> Any:
        """Count the pop that a leader executes for a blocked client as submitted."""
        if (op := claim(wait_id)) is not None:
            self.at_most_once.on_submitted([op])
        return op

    def _sequence(
        self,
        node: SimNode,
        sequence: Callable[..., None],
        ops: Sequence[Any],
        deadline: float,
        finish: Callable[[Sequence[Result]], None],
        *args: Any,
        **options: Any,
    ) -> None:
        """Instrument a request to the sequencer.

        The versions in its results are not checked here, because a client receives them before the
        groups store them, and because a batch of transactions stores only each key's last write.
        """
        submitted, began = [*ops], self._cluster.scheduler.now
        self.at_most_once.on_submitted(submitted)

        def finished(results: Sequence[Result]) -> None:
            ended = submitted
            if type(results) is PartialResults:
                ended = [submitted[index] for index in results.indexes]
            self.at_most_once.on_results(ended, results)
            self._read_sets.on_results(node, ended, results, began)
            finish(results)

        sequence(ops, deadline, finished, *args, **options)

    def _atomically(
        self, node: SimNode, atomically: Callable[..., None], op: Any, *args: Any, **options: Any
    ) -> None:
        def send(_ops: Any, deadline: float, finish: Any, *args: Any, **options: Any) -> None:
            def finished(results: Sequence[Result]) -> None:
                self._on_result(node, op, results[0])
                finish(results)

            atomically(op, deadline, finished, *args, **options)

        self._sequence(node, send, (op,), *args, **options)

    def _submit(
        self,
        node: SimNode,
        submit: Callable[..., None],
        ops: Sequence[Any],
        deadline: float,
        finish: Callable[[Sequence[Result]], None],
        planned: int | None = None,
        **options: Any,
    ) -> None:
        submitted, began = [*ops], self._cluster.scheduler.now
        self.at_most_once.on_submitted(submitted)
        stale = (
            options.get("max_staleness") is not None
            or options.get("consistency") is Consistency.STALE
        )
        reads = all(type(op) is Get for op in submitted) and not stale
        position = self.timeline.position
        for op in submitted:
            if type(op) is ReadUnchanged:
                group = node.topology.slots.group_of(op.key) if planned is None else planned
                self.groups[group].on_known_version(node, op.version)

        def finished(results: Sequence[Result]) -> None:
            ended = submitted
            if type(results) is PartialResults:
                ended = [submitted[index] for index in results.indexes]
            self.at_most_once.on_results(ended, results)
            if not stale:
                self._read_sets.on_results(node, ended, results, began)
            if reads:
                for op, result in zip(ended, results, strict=True):
                    self._owner(op.key).on_value(node, op.key, result, position)
            for op, result in zip(ended, results, strict=True):
                if result.version:
                    self._on_result(node, op, result)
            finish(results)

        submit(ops, deadline, finished, **options)

    def _submit_batch(
        self,
        node: SimNode,
        submit: Callable[..., None],
        arc: Arc,
        ops: CommandBatch,
        callers: Any,
        deadline: float,
        finish: Callable[[Sequence[Result]], None],
        kind: BatchKind,
    ) -> None:
        def send(
            _ops: Sequence[Any], deadline: float, finish: Callable[[Sequence[Result]], None]
        ) -> None:
            submit(arc, ops, callers, deadline, finish, kind)

        if kind is BatchKind.SEQUENCE:
            self._sequence(node, send, ops, deadline, finish)
        else:
            self._submit(node, send, ops, deadline, finish, owner_of(arc))


class _GroupChecker:
    """The reference model of one group, and the history needed to check replies."""

    def __init__(self, cluster: Cluster, checker: StateChecker, group: int) -> None:
        self._checker, self._evaluations = checker, checker.evaluations
        self._replayed = ""
        """How the last entry's effects differ from a replay on the model, if they do."""
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._at_most_once = checker.at_most_once
        self._commits = checker.commits
        self._group = group
        self._model = ReferenceModel()
        self._model.arc, self._model.handoffs = NO_ARC, checker.handoffs
        self._model.on_valid_effects = partial(self._replay, self._model)
        self.index = 0
        """Index of the last entry that the model applied."""
        self._effects: dict[int, EntryEffects] = {}
        """Expected effects by log index."""
        self._states: dict[int, GroupState] = {}
        """The expected state at recent indexes, with which each replica is compared on arrival."""
        self._compare_at = 0
        """Log index of the next full state comparison."""
        self._writers: dict[int, Any] = {}
        """For each version number, the write operation that created that version of a key."""
        self._replies: set[tuple[Call, int, bytes | None]] = set()
        """The model's results for Redis commands, as (operation, version, reply)."""
        self._evaluated_reads: set[tuple[Any, int, bytes | None]] = set()
        """The reads that were evaluated together with writes, as (operation, version, reply).

        Such a read may return a version that a later operation replaced before it was stored, so
        ``Evaluations`` checks it instead. The reply is None if its encoding was deferred.
        """
        self._stored: dict[tuple[int, bytes], ReferenceEntry] = {}
        """Every cache entry that the model has ever stored, by (version, key)."""
        self._restored: Machine | None = None
        self._restoring: _PendingRestore | None = None
        self._rng = cluster.scheduler.make_rng(f"model/{group}")
        self._reported = False
        """Whether a mismatch was reported. Checking then stops, since later ones follow from it."""

    @property
    def model(self) -> ReferenceModel:
        """The reference model, which has applied the log up to ``index``."""
        return self._model

    def _report(self, node: SimNode, details: str) -> None:
        self._reported = True
        where = f"group {self._group} on {node.settings.node}"
        self._scheduler.violation("reference model mismatch", f"{where}: {details}")

    # -- applied entries

    def on_applied(
        self, node: SimNode, index: int, data: bytes | memoryview, results: list[Result]
    ) -> None:
        if self._reported:
            return
        machine = node.hosted[self._group].machine
        found = effects_of(machine, results)
        if index > self.index:
            self.index = index
            try:
                problem = self._apply_new_entry(node, data, found)
            except (EvictionError, SemanticsError) as error:
                problem = str(error)
        else:
            problem = effects_difference(found, self._effects.get(index, found))
        if not problem and (state := self._states.get(index)) is not None:
            problem = state_difference(machine, state)
        if problem:
            self._report(node, f"entry {index}: {problem}")

    def _apply_new_entry(self, node: SimNode, data: bytes | memoryview, found: EntryEffects) -> str:
        """Apply an entry to the model, and describe any mismatch with the first replica."""
        model, index, machine = self._model, self.index, node.hosted[self._group].machine
        try:
            command = decode_command(data)
        except msgspec.MsgspecError:
            self._effects[index] = found
            return ""
        before, version = model.settings, model.version
        applied = model.assembled(without_postponed(command, found))
        results = self._apply(applied, found)
        expected = expected_effects(model, results, found)
        self._effects[index] = expected
        if problem := self._replayed or self._settings_difference(node, applied, before):
            return problem
        self._record(applied, results)
        problem = effects_difference(found, expected) or model_difference(machine, model)
        if problem := problem or undetected_write(machine, model, version):
            return problem
        if len(machine.cache.tables) > 1 and (problem := index_difference(machine, model.entries)):
            return problem  # a sweep is too short for the periodic comparison
        if command.ops and isinstance(step := command.ops[0], Detach | Adopt):
            self._restored, self._restoring, self._compare_at = None, None, index
            if type(step) is Adopt and self._group >= self._cluster.initial_groups:
                if not step.handoff:
                    return "the child of a split has adopted an empty state"
                self._inherit(self._checker.groups[parent_of(self._group)])
        if self._restored is not None:
            self._restored.cache.table.evicted = []
            restored = effects_of(self._restored, apply_entry(self._restored, command))
            if problem := effects_difference(restored, expected):
                return f"after a snapshot restore: {problem}"
        if self._restoring is not None:
            return self._restore_next(self._restoring, command)
        if index >= self._compare_at:
            self._compare_at = index + COMPARE_INTERVAL
            self._states[index] = self._state(machine)
            if len(self._states) > MAX_RETAINED_STATES:
                del self._states[next(iter(self._states))]
            problem = "" if self._restored is None else self._apply_random_entries(self._restored)
            restoring = SnapshotRestorer(Table if machine.native else DEFAULT_TABLE)
            self._restored = None
            self._restoring = _PendingRestore(machine.snapshot(), restoring, index, [])
            return problem
        return ""

    def _inherit(self, parent: _GroupChecker) -> None:
        """Copy the history of the adopted keys. The parent's later versions will recur here."""
        self._replies, self._stored = parent._replies.copy(), parent._stored.copy()
        self._evaluated_reads = parent._evaluated_reads.copy()
        self._writers = {x: op for x, op in parent._writers.items() if x <= self._model.version}

    def _apply(self, command: LogCommand, found: EntryEffects) -> list[Result]:
        """Apply ``command`` to the model, update the coverage counters, and return the results."""
        model, counts = self._model, self._cluster.counts
        sessions, vote = len(model.dropped_sessions), next(iter(model.outcomes), None)
        results = model.apply(command, found.evicted, found.results)
        waive(counts, "approximate eviction in a sweep", model.evicted_approximately)
        counts["idempotency sessions dropped"] += len(model.dropped_sessions) - sessions
        statuses = [result.status for result in results]
        counts["dated writes rejected"] += statuses.count(Status.DATE_REJECTED)
        counts["plain idempotency keys rejected"] += statuses.count(Status.SESSIONS_FULL)
        counts["transaction votes expired"] += vote is not None and vote not in model.outcomes
        for op in command.ops:
            if isinstance(op, (Prepare, QueryVote, Decide)) and op.until_ms < model.time_ms:
                counts["messages for expired transactions"] += 1
        return results

    def _replay(
        self, model: ReferenceModel, effects: Effects, settings: Configure | None = None
    ) -> None:
        if settings is not None and settings != model.settings:
            model = model.with_settings(settings)
        self._replayed = self._replayed or self._evaluations.difference(model, effects)

    def _settings_difference(self, node: SimNode, command: LogCommand, before: Configure) -> str:
        """Describe any problem with the group's settings after ``command``.

        A new value requires that a majority can have reported it to this leader, except that a
        group's first leader may write its own settings. The settings must also equal the model's.
        """
        for op in command.ops:
            if type(op) is Configure:
                term = node.journals[self._group].term_at(self.index) or 0
                leader, elected_at = self._cluster.leaders[self._group, term]
                since = elected_at - REPORT_TTL_S
                # A new cluster's first entries precede agreement on the cluster version.
                if op.cluster_version not in (MIN_CLUSTER_VERSION, CLUSTER_VERSION):
                    return (
                        f"{leader.node} wrote cluster version {op.cluster_version}, expected"
                        f" {MIN_CLUSTER_VERSION} or {CLUSTER_VERSION}"
                    )
                unchanged = [
                    _without_overrides(before),
                    *([] if before.revision else [replicated_settings(leader)]),
                ]
                for name in SHARED_FIELDS:
                    value = getattr(op, name)
                    if all(getattr(each, name) != value for each in unchanged) and not (
                        self._cluster.majority_had(partial(_has_value, name, value), since)
                    ):
                        return (
                            f"{leader.node} wrote the setting {name}={value!r} to the log;"
                            " expected a value that a majority of the nodes has been configured"
                            " with"
                        )
        found, expected = node.hosted[self._group].machine.settings, self._model.settings
        return "" if found == expected else f"settings are {found}, expected {expected}"

    def _state(self, machine: Machine) -> GroupState:
        """Return the model's state, plus the eviction order of ``machine``, which is unmodeled."""
        model, deadline_ms = self._model, self._model.next_deadline_ms()
        if machine.cache.table.unclassified or machine.cache.over_budget():  # after a split step
            deadline_ms = model.time_ms
        order = eviction_order(machine)
        times = model.time_ms, model.epoch_ms, deadline_ms
        return GroupState(model.entries.copy(), *times, order, model.settings)

    def check(self, node: SimNode, replica: Replica) -> None:
        """Compare a replica's full state with the model, unless the replica lags."""
        if self._reported or replica.raft.applied_index < self.index or replica.applying:
            return
        if problem := state_difference(replica.machine, self._state(replica.machine)):
            self._report(node, f"after entry {self.index}: {problem}")

    def end_snapshots(self) -> None:
        self._restoring, self._compare_at = None, UNLIMITED

    def _restore_next(self, pending: _PendingRestore, command: LogCommand) -> str:
        """Restore one chunk into the shadow, and describe any mismatch after the last one.

        This runs once per log entry, so that the source replica keeps changing in between.
        """
        pending.commands.append(command)
        chunk = next(pending.chunks, None)
        if chunk is not None:
            pending.restoring.add(chunk)
            return ""
        self._restored, self._restoring = pending.restoring.finish(), None
        if problem := state_difference(self._restored, self._states[pending.snapshot_index]):
            return f"after a snapshot restore: {problem}"
        for each in pending.commands:
            self._restored.apply(each)
        return ""

    def _apply_random_entries(self, machine: Machine) -> str:
        """Apply random operations to a disposable state machine, and describe any mismatch."""
        model = self._model.copy()
        if len(model.entries) + len(model.sessions) > MAX_KEYS:
            return ""
        if self._group in self._cluster.corrupted:
            machine.cache.users = model.users  # undo ``faults.state``
        generator = EntryGenerator(self._rng, model)
        retries = tuple(
            Idempotent(name, last.seq, last.op)
            for name, last in model.sessions.items()
            if type(last.op) is not bytes
        )
        command = LogCommand(model.time_ms, (), retries)
        notifies = self._rng.random() < NOTIFY_PROBABILITY
        if notifies:
            command = replace(command, ops=(_NOTIFY, *retries))
        for _ in range(RANDOM_ENTRIES):
            late = self._rng.random() < LATE_EFFECTS_PROBABILITY
            # A ``Prepare`` is evaluated before any change of the settings in the same log entry.
            replay = partial(self._replay, model, settings=model.settings)
            # Validation does not cover the settings, so late effects may differ from a replay.
            model.on_valid_effects = None if late else replay
            machine.cache.table.evicted, command = [], as_logged(machine, command, late=late)
            notifies = notifies and (machine.cache.notifies or command.ops[:1] == (_NOTIFY,))
            machine.cache.table.events = [] if notifies else None
            found = effects_of(machine, apply_entry(machine, command, encoded=True))
            version = model.version
            results = model.apply(without_postponed(command, found), found.evicted, found.results)
            expected = expected_effects(model, results, found)
            for op, result in zip(command.ops, found.results, strict=True):
                self._evaluations.take(op, result)
            problem = self._replayed or effects_difference(found, expected)
            problem = problem or model_difference(machine, model)
            problem = problem or undetected_write(machine, model, version)
            if problem := problem or events_difference(machine, model):
                return f"a state machine restored from a snapshot applied {command.ops}: {problem}"
            if self._rng.random() < RESTORE_PROBABILITIES[bool(machine.participant.locks)]:
                original, machine = machine, restored_copy(machine)
                if b"".join(machine.snapshot()) != b"".join(original.snapshot()):
                    return f"a restored state machine has a different snapshot after {command.ops}"
            command = generator.command()
        model.on_valid_effects = None  # a reference cycle
        for key in generator.series_keys:
            if (entry := model.entries.get(key.encode())) is not None:
                check_backup(entry.value)
        return eviction_difference(machine)

    # -- client replies

    def on_known_version(self, node: SimNode, version: int) -> None:
        """Check that a ``ReadUnchanged`` does not refer to a future ``version``.

        It would miss changes, which clients would notice only if a read raced with one.
        """
        problem = (
            f"a check for changes to a key (ReadUnchanged) refers to version {version}; expected"
            " a version that the group has already reached"
        )
        self._check_deferred(node, lambda: problem if version > self._model.version else "")

    def on_value(self, node: SimNode, key: bytes, result: Result, position: int) -> None:
        """Check that a linearizable read returned a value that ``key`` had since ``position``."""
        if result.status in (Status.OK, Status.NOT_FOUND):
            value = result.value if result.status is Status.OK else None
            self._check_deferred(node, partial(self._value_mismatch, key, value, position))

    def _value_mismatch(self, key: bytes, value: bytes | None, position: int) -> str:
        timeline = self._checker.timeline
        window = key, position, timeline.position
        if value in timeline.strings(*window):
            return ""
        return (
            f"a linearizable read of {key!r} returned {value!r:.60}, but the key had the states"
            f" {timeline.describe(*window)}"
        )

    def _record(self, command: LogCommand, results: Sequence[Result]) -> None:
        """Record the entry and the writer of each version, to check results later."""
        for key, entry in self._model.stored:
            self._stored[entry.version, key] = entry
        changes = self._model.changes
        for op, result, change in zip(command.ops, results, changes, strict=True):
            self._commits.on_operation(self._group, op, change)
            self._record_result(op, result)
            for evaluated, outcome in self._evaluations.take(op, result):
                self._record_result(evaluated, outcome)
                if type(evaluated) in (Get, Query):
                    self._evaluated_reads.add((evaluated, outcome.version, outcome.value))

    def _record_result(self, op: Any, result: Result) -> None:
        if effects_in(op) is None:
            self._at_most_once.on_applied(op, result)
        for part, part_result in flatten_op(op, result):
            if part_result.version and part_result.status <= Status.CREATED:
                self._writers.setdefault(part_result.version, part)
                if isinstance(part, Call):
                    value = part_result.value
                    self._replies.add((part, part_result.version, value))

    def on_result(self, node: SimNode, op: Any, result: Result) -> None:
        """Check a client's successful ``result`` against the write or value of its version."""
        self._check_deferred(node, partial(self._result_mismatch, op, result))

    def _result_mismatch(self, op: Any, result: Result) -> str:
        if type(op) in (Get, Query) and not self._evaluated_reads.isdisjoint(
            (op, result.version, value) for value in (result.value, None)
        ):
            return ""
        if type(op) in (Get, AcquireLease):
            entry = self._stored.get((result.version, op.key))
            if entry is None or (entry.value, entry.flags, entry.token) != (
                result.value,
                result.flags,
                result.token,
            ):
                return f"{op} returned {result}, but the model's entry for that version is {entry}"
            return ""
        if type(op) is Query:
            return self._reply_mismatch(op, result)
        for part, part_result in flatten_op(op, result):
            reply = part, part_result.version, part_result.value
            deferred = type(part) is Query and (part, part_result.version, None) in self._replies
            known = deferred or reply in self._replies
            if isinstance(part, Call) and part_result.version and not known:
                return (
                    f"{part} returned {part_result}, but no log entry produced that result in the"
                    " model"
                )
            writer = self._writers.get(part_result.version)
            if part_result.version and writer != part and not _may_reuse_version(part):
                return (
                    f"{part} returned {part_result}, but in the reference model that version was"
                    f" created by a different operation: {writer}"
                )
        return ""

    def _reply_mismatch(self, op: Query, result: Result) -> str:
        """Describe how a single-key read contradicts the value at the version in ``result``."""
        if len(keys_of(op)) > 1 or result.value is None:
            return ""
        entry = self._stored.get((result.version, op.key))
        try:
            expected = entry and time_independent_reply(op, entry.value)
        except RedisError as error:
            expected = str(error).encode()
        if entry is not None and expected in (None, result.value):
            return ""
        return (
            f"{op} returned {result}, which does not match the model's entry for that version:"
            f" {entry}"
        )

    def _check_deferred(self, node: SimNode, describe: Callable[[], str]) -> None:
        """Report a problem if ``describe`` returns one both now and after the current callback.

        A request can complete before the model has applied its log entry.
        """

        def recheck() -> None:
            if not self._reported and (problem := describe()):
                self._report(node, problem)

        if not self._reported and describe():
            self._scheduler.call_later(0.0, recheck)


def _may_reuse_version(op: Any) -> bool:
    """Return whether the result of ``op`` may carry an existing version, as a read's does."""
    return isinstance(op, (Get, Export, Inspect, Check, ReadUnchanged, Call)) or (
        type(op) is Move and op.key == op.to
    )


def flatten_op(op: Any, result: Result) -> Iterator[tuple[Any, Result]]:
    """Yield each operation inside the wrappers and the ``Atomic`` of ``op``, with its result."""
    if type(op) is Idempotent:
        op = op.op
    if type(op) is Prepare:
        op = op.part
    if type(op) is Atomic:
        yield from zip(op.ops, result.parts, strict=False)
    else:
        yield op, result


def apply_entry(machine: Machine, command: LogCommand, encoded: bool = False) -> list[Result]:
    """Apply a log entry and return its results. The ``encoded`` form uses the fast path."""
    if encoded:
        (batch,) = machine.apply_payload(encode_command(command), [CommandBatch(command.ops)])
        return [*batch]
    return machine.apply(command)


def effects_of(machine: Machine, results: Sequence[Result]) -> EntryEffects:
    """Return the effects of the last log entry that ``machine`` applied."""
    table = machine.cache.table
    state = table.version, len(table), table.used
    work = machine.cache.meter.work
    return EntryEffects(results, table.evicted or (), *state, work, machine.postponed)


def without_postponed(command: LogCommand, found: EntryEffects) -> LogCommand:
    """Return ``command`` with only the operations that the state machine executed."""
    return replace(command, ops=command.ops[: len(command.ops) - found.postponed])


def expected_effects(
    model: ReferenceModel, results: list[Result], found: EntryEffects
) -> EntryEffects:
    """Return the model's effects for its last entry, with unmodeled fields from ``found``."""
    return found._replace(
        results=results + [POSTPONED] * found.postponed,
        version=model.version,
        entries=len(model.entries),
        used=model.used,
    )


def replicated_settings(settings: Settings) -> Configure:
    """Return the ``Configure`` for ``settings``, without what ``MembershipChecker`` covers."""
    return Configure(
        budget_bytes=0,
        policy=settings.policy,
        idempotency_key_ttl_ms=round(settings.idempotency_key_ttl * 1000),
        max_idempotency_keys=settings.max_idempotency_keys,
        no_evict_prefixes=tuple(sorted(map(str.encode, ("lock:", *settings.no_evict_prefixes)))),
        cluster_version=CLUSTER_VERSION,
        events=settings.notify_keyspace_events,
        near_cache_prefixes=tuple(sorted(x.encode() for x in settings.near_cache_prefixes)),
        near_cache_lease_ms=round(settings.near_cache_lease * 1000),
    )


def _has_value(name: str, value: object, settings: Settings) -> bool:
    return bool(getattr(replicated_settings(settings), name) == value)


def _without_overrides(found: Configure) -> Configure:
    """Return ``found`` without the overrides that clients made with ``CONFIG SET``."""
    events = found.events if found.configured_events is None else found.configured_events
    return replace(found, policy=found.configured_policy or found.policy, events=events)


def has_majority_settings(cluster: Cluster, found: Configure) -> bool:
    """Return whether ``found``, without overrides, has each value on which a majority agrees."""
    members, configured = cluster.member_list(), _without_overrides(found)
    running = [
        replicated_settings(x.settings) for name, x in cluster.nodes.items() if name in members
    ]
    for name in SHARED_FIELDS:
        for value, count in Counter(getattr(each, name) for each in running).items():
            if 2 * count > len(members) and getattr(configured, name) != value:
                return False
    return True


def restored_copy(machine: Machine) -> Machine:
    """Return a copy of ``machine``, restored from its snapshot in the other implementation."""
    restoring = SnapshotRestorer(Table if machine.native else DEFAULT_TABLE)
    for chunk in machine.snapshot():
        restoring.add(chunk)
    return restoring.finish()


def eviction_difference(machine: Machine) -> str:
    """Evict most keys of ``machine`` in both implementations, and describe any difference.

    Few runs fill the memory, and under most policies the model accepts any choice of evicted key.
    """
    copy = restored_copy(machine)
    for divisor in (2, 8):
        smaller = replace(machine.settings, budget_bytes=1 + machine.cache.table.used // divisor)
        command, effects = LogCommand(machine.time_ms, (), (smaller,)), []
        for each in (machine, copy):
            each.cache.table.evicted = []
            effects.append(effects_of(each, each.apply(command)))
        if problem := effects_difference(*effects):
            return (
                "the C and pure Python implementations evicted differently after applying"
                f" {smaller}: {problem}"
            )
    return ""


def events_difference(machine: Machine, model: ReferenceModel) -> str:
    """Describe how the last entry's notifications, if collected, differ from the model's."""
    if machine.cache.table.events is None or not machine.cache.notifies:
        return ""
    found = events_by_key(machine.cache.table.events)
    expected = events_by_key(event for step in model.steps for event in step.events)
    return "" if found == expected else f"the notifications are {found}, expected {expected}"


def model_difference(machine: Machine, model: ReferenceModel) -> str:
    """Describe any mismatch in the last entry's keys, or in state that requests reveal later."""
    for key in model.changed:
        stored, entry = machine.cache.table.find(key), model.entries.get(key)
        if stored is None or entry is None:
            same = stored is None and entry is None
        else:
            value, version, deadline, flags, date, token = stored
            same = (value, version, flags, deadline, date, token) == (*entry[:5], entry.token)
        if not same:
            return f"{key!r} is stored as {stored}, expected {entry}"
    cache, participant = machine.cache, machine.participant
    locked = sum(len(each.locked) for each in model.prepared.values())
    protected = model.protected_bytes if cache.changing_policy else cache.table.pinned_bytes
    for subject, found, expected in (
        ("the arc", cache.arc, model.arc),
        ("the size of the protected keys", protected, model.protected_bytes),
        ("the number of idempotency sessions", machine.sessions.count, len(model.sessions)),
        (
            "the horizon of clients",
            machine.sessions.clients.records.version,
            model.horizons[CLIENT_PREFIX],
        ),
        ("the number of locks", len(participant.locks), locked),
        ("the set of prepared transactions", participant.prepared.keys(), model.prepared.keys()),
        ("the record of finished transactions", participant.outcomes, model.outcomes),
        (
            "the number of vote receipts",
            len(participant.vote_receipts.table),
            len(model.vote_receipts),
        ),
        ("the fence", participant.vote_receipts.fence, model.fence),
        (
            "the horizon of the vote receipts",
            participant.vote_receipts.horizon,
            model.receipt_horizon,
        ),
    ):
        if found != expected:
            return f"{subject} is {found}, expected {expected}"
    return ""


def undetected_write(machine: Machine, model: ReferenceModel, version: int) -> str:
    """Describe any write of the last entry that a ``ReadUnchanged`` at ``version`` would miss."""
    last_causes = {key: step.cause for step in model.steps for key in step.entries}
    for key, cause in last_causes.items():
        written = cause not in (Cause.EXPIRATION, Cause.EVICTION)
        if written and not machine.cache.changed_since(version, (key,)):
            return f"{key!r} was written, but is reported as unchanged since version {version}"
    return ""


def index_difference(machine: Machine, keys: Iterable[bytes]) -> str:
    """Describe how a page of the ordered index differs from the first ``keys`` in either order."""
    for hashed in (False, True):
        expected = nsmallest(INDEX_PAGE, (index_item(key, hashed) for key in keys))
        if (found := machine.cache.table.walk(hashed, 0, b"", INDEX_PAGE)) != expected:
            return f"the index starts with {found}, expected {expected}"
    return ""


def eviction_order(machine: Machine) -> Any:
    """Return the keys in eviction order, with the policy's metadata."""
    order = []
    for frozen in (table.freeze() for table in machine.cache.tables):
        keys, _, _, _, marks, *_ = frozen.read(False, UNLIMITED, UNLIMITED)
        order.append((keys, marks, frozen.split))
    return order


def effects_difference(found: EntryEffects, expected: EntryEffects) -> str:
    """Describe any difference. Missing results are accepted, since only the proposer has them."""
    if found == expected or (not found.results and found[1:] == expected[1:]):
        return ""
    pairs = zip(found.results, expected.results, strict=False)
    for position, (result, other_result) in enumerate(pairs):
        if result != other_result:
            return f"result {position} is {result}, expected {other_result}"
    return f"effects are {found[1:]}, expected {expected[1:]}"


def state_difference(machine: Machine, state: GroupState) -> str:
    """Describe how the state machine's visible state differs from ``state``, if it does."""
    table = machine.cache.table
    hits, misses = table.hits, table.misses
    for key, entry in state.entries.items():
        found, expected = machine.read(key), read_result(entry, state.time_ms, state.epoch_ms)
        if found != expected:
            return f"{key!r} is {found}, expected {expected}"
    table.hits, table.misses = hits, misses
    if (deadline := machine.next_deadline_ms()) != state.next_deadline_ms:
        return f"the next expiration is scheduled at {deadline}, expected {state.next_deadline_ms}"
    if machine.settings != state.settings:
        return f"settings are {machine.settings}, expected {state.settings}"
    if eviction_order(machine) != state.order:
        return "the eviction order differs from that of the replica that applied the entry first"
    return index_difference(machine, state.entries)
