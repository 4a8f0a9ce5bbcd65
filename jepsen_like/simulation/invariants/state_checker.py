"""The link between the nodes and the checkers of keys and requests.

Each log entry reaches ``timeline``, ``commits``, ``at_most_once`` and the workloads once, through
its group's shadow. Every replica must agree with that shadow, and every linearizable read with the
timeline. No entry may operate on a locked key. The component fuzzers check that the state machine
itself is correct.
"""

from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.at_most_once import AtMostOnceChecker
from jepsen_like.simulation.invariants.commits import CommitTracker
from jepsen_like.simulation.invariants.evaluations import Evaluations
from jepsen_like.simulation.invariants.shadow import AppliedEntry, Shadow, is_within
from jepsen_like.simulation.invariants.timeline import Timeline
from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.participant import locks_of
from raftcache.cache.keyspace.ring import Arc, owner_of
from raftcache.cache.ops import Effects, Get, Result, Status
from raftcache.cluster.batches import PartialResults
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.request_context import RequestContext

Finish = Callable[[Sequence[Result]], None]
EXTRA_READS: Final = (0, 0, 2, 3)
"""Batches that precede a forwarded read. The clients' own reads are too sparse to share one."""


class _Summary(NamedTuple):
    """The part of the state that is cheap enough to compare after every log entry."""

    version: int
    keys: int
    used_bytes: int
    condemned_bytes: int
    work: int


def _summary(machine: Machine) -> _Summary:
    table = machine.cache.table
    return _Summary(
        table.version, len(table), table.used, table.condemned_bytes, machine.cache.meter.work
    )


class StateChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self.at_most_once = AtMostOnceChecker(cluster.scheduler)
        self.commits = CommitTracker(cluster.scheduler)
        self._rng = cluster.scheduler.make_rng("extra reads")
        self.evaluations = Evaluations()
        self.shadows: list[Shadow] = []
        self.timeline = Timeline(cluster.scheduler, self.commits, self.shadows)
        self.entry_listeners: list[Callable[[AppliedEntry], None]] = [self.timeline.on_entry]
        self.node_listeners: list[Callable[[SimNode], None]] = []
        """Callbacks that receive each new node."""
        self._handoffs: dict[int, Machine] = {}
        self._summaries: dict[tuple[int, int], _Summary] = {}
        """The state of each shadow after each entry, by (group, index)."""
        self._diverged: set[int] = set()
        self.grow(cluster.groups)

    def grow(self, groups: int) -> None:
        for group in range(len(self.shadows), groups):
            self.shadows.append(Shadow(group, self._handoffs))

    def machine_of(self, key: bytes) -> Machine:
        """Return the state of the shadow or the handoff that contains ``key``."""
        detached = (each for each in self._handoffs.values() if is_within(key, each.cache.arc))
        return next(detached, self.shadows[self.timeline.group_of(key)].machine)

    # -- log entries

    def on_applied(self, node: SimNode, group: int, index: int, data: bytes | memoryview) -> None:
        """Publish the entry that a replica has applied if it is new, and check the replica."""
        shadow = self.shadows[group]
        if index > shadow.index:
            self._publish(shadow.apply(index, data))
            self._summaries[group, index] = _summary(shadow.machine)
        found = _summary(node.hosted[group].machine)
        expected = self._summaries.get((group, index))
        if found != expected:
            self._report(node, group, f"has {found} after entry {index}, expected {expected}")

    def _publish(self, entry: AppliedEntry) -> None:
        counts = self._cluster.counts
        executed = []
        for op, result, change in entry.operations:
            counts["dated writes rejected"] += result.status is Status.DATE_REJECTED
            counts["plain idempotency keys rejected"] += result.status is Status.SESSIONS_FULL
            # Effects are rejected as a whole, so nothing overtakes a part of them.
            if result.status is Status.LOCKED and type(op) is not Effects and locks_of(op):
                self._scheduler.violation(
                    "operation on a locked key logged",
                    f"group {entry.group} rejected {op!r:.200} in entry {entry.log_index}; expected"
                    " the leader to hold it back, together with the rest of its pipeline",
                )
            self.commits.on_operation(entry.group, op, change, result.parts)
            for submitted, outcome in self.evaluations.take(op, result):
                self.at_most_once.on_applied(submitted, outcome)
                executed.append(submitted)
        entry = entry._replace(submitted=executed)
        for listener in self.entry_listeners:
            listener(entry)

    def check(self) -> None:
        """Compare the snapshot of every up-to-date replica with that of its shadow."""
        for group, shadow in enumerate(self.shadows):
            if group in self._cluster.corrupted:
                continue  # see ``divergence``
            expected = b"".join(shadow.machine.snapshot())
            for node, replica in self._cluster.replicas(group):
                current = replica.raft.applied_index >= shadow.index and not replica.applying
                if current and b"".join(replica.machine.snapshot()) != expected:
                    self._report(node, group, f"has a wrong snapshot after entry {shadow.index}")

    def _report(self, node: SimNode, group: int, problem: str) -> None:
        if group not in self._diverged:
            self._diverged.add(group)
            details = f"group {group} on {node.name} {problem}"
            self._scheduler.violation("replica state differs from the log", details)

    # -- requests

    def on_node(self, node: SimNode) -> None:
        """Instrument a new node so that its replies are checked."""
        node.submit = partial(self._submit, node, node.submit)  # type: ignore[method-assign]
        node.submit_batch = partial(self._submit_batch, node, node.submit_batch)  # type: ignore[method-assign]
        node.sequence = partial(self._sequence, node.sequence)  # type: ignore[method-assign]
        node.atomically = partial(self._atomically, node.atomically)  # type: ignore[method-assign]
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
        sequence: Callable[..., None],
        context: RequestContext,
        ops: Sequence[Any],
        finish: Finish,
        *args: Any,
        **options: Any,
    ) -> None:
        sequence(context, ops, self._counted(ops, finish), *args, **options)

    def _atomically(
        self,
        atomically: Callable[..., None],
        context: RequestContext,
        op: Any,
        finish: Finish,
        *args: Any,
        **options: Any,
    ) -> None:
        atomically(context, op, self._counted([op], finish), *args, **options)

    def _submit(
        self,
        node: SimNode,
        submit: Callable[..., None],
        context: RequestContext,
        ops: Sequence[Any],
        finish: Finish,
        **options: Any,
    ) -> None:
        bounded = options.get("max_staleness") is not None
        if not bounded and not options.get("stale"):
            finish = self._linearizable(node, ops, finish)
        submit(context, ops, self._counted(ops, finish), **options)

    def _submit_batch(
        self,
        node: SimNode,
        submit: Callable[..., None],
        context: RequestContext,
        arc: Arc,
        ops: CommandBatch,
        callers: Any,
        finish: Finish,
        kind: BatchKind,
    ) -> None:
        if kind is BatchKind.READ and owner_of(arc) not in node.replicas:
            for _ in range(self._rng.choice(EXTRA_READS)):
                self._submit_extra_read(node, context, arc, ops)
        if kind not in (BatchKind.SEQUENCE, BatchKind.STALE_READ):
            finish = self._linearizable(node, ops, finish)
        submit(context, arc, ops, callers, self._counted(ops, finish), kind)

    def _submit_extra_read(
        self, node: SimNode, context: RequestContext, arc: Arc, ops: CommandBatch
    ) -> None:
        """Read some keys of ``ops`` as another client of the fast path, and check the values."""
        if reads := [op for op in ops if type(op) is Get]:
            reads = self._rng.choices(reads, k=self._rng.randint(1, 3))
            client = SimpleNamespace(disconnected=False, revoked=False)
            callers: Any = SimpleNamespace(
                clients=lambda: [client] * len(reads),
                pipeline_lengths=lambda: [len(reads)],
                max_staleness_s=None,
            )
            finish = self._linearizable(node, reads, lambda _: None)
            node.router.submit_batch(
                context.shielded(), arc, CommandBatch(reads), callers, finish, BatchKind.READ
            )

    def _counted(self, ops: Sequence[Any], finish: Finish) -> Finish:
        """Count ``ops`` as submitted, and extend ``finish`` to count their results."""
        submitted = [*ops]
        self.at_most_once.on_submitted(submitted)

        def finished(results: Sequence[Result]) -> None:
            self.at_most_once.on_results(_completed(submitted, results), results)
            finish(results)

        return finished

    def _linearizable(self, node: SimNode, ops: Sequence[Any], finish: Finish) -> Finish:
        """Extend ``finish`` to check the values, if ``ops`` only read strings."""
        reads = [*ops]
        first = self.timeline.position

        def finished(results: Sequence[Result]) -> None:
            for op, result in zip(_completed(reads, results), results, strict=True):
                if result.status in (Status.OK, Status.NOT_FOUND):
                    value = result.value if result.status is Status.OK else None
                    self._check_read(node, op.key, value, first)
            finish(results)

        return finished if all(type(op) is Get for op in reads) else finish

    def _check_read(
        self, node: SimNode, key: bytes, value: bytes | None, first: int, final: bool = False
    ) -> None:
        """Check that ``key`` has had ``value`` since the position ``first``."""
        window = key, first, self.timeline.position
        if value in self.timeline.strings(*window):
            return
        if final:
            self._scheduler.violation(
                "read not linearizable",
                f"{node.name} returned {value!r:.60} for {key!r}, but during the request the key"
                f" had the states {self.timeline.describe(*window)}",
            )
        else:  # the read may have resumed within an entry that the shadow has yet to apply
            self._scheduler.call_later(0.0, self._check_read, node, key, value, first, True)


def _completed(ops: Sequence[Any], results: Sequence[Result]) -> Sequence[Any]:
    """Return the operations to which ``results`` belong."""
    return [ops[index] for index in results.indexes] if type(results) is PartialResults else ops
