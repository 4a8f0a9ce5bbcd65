"""A state machine that is compared with the reference model after every log entry."""

from collections.abc import Sequence

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine import staging
from raftcache.cache.engine.sessions import CLIENT_PREFIX
from raftcache.cache.keyspace.ring import NO_ARC
from raftcache.cache.keyspace.table import index_item
from raftcache.cache.ops import POSTPONED, Adopt, Detach, Effects, LogCommand, Result
from tests.support.cache.overlay import apply_entry
from tests.support.reference.model import ReferenceModel
from tests.support.reference.replay import Evaluation, as_logged, check_evaluation
from tests.support.reference.semantics import events_by_key

INDEX_PAGE = 8


class Comparison:
    """A state machine and its model. ``encoded`` selects the fast path."""

    def __init__(self, *, encoded: bool = False) -> None:
        self.machine = Machine()
        self.model = ReferenceModel()
        self._encoded = encoded
        self.model.seed = 2**62 + 1
        self.machine.cache.set_seed(self.model.seed)

    def apply(
        self, command: LogCommand, *, late: bool = False, staged: bool = False
    ) -> list[Result]:
        """Evaluate, apply and check ``command``, and return the results of its log entry.

        Args:
            late: See ``as_logged``.
            staged: Whether to log leading effects in stages, as if they were large.
        """
        command, evaluations = as_logged(self.machine, command, late=late)
        if staged and command.ops and type(effects := command.ops[0]) is Effects:
            for stage in staging.split(effects, transfer=1):
                self._apply(replace(command, ops=(stage,)))
            command = replace(command, ops=(staging.remainder(effects, stage), *command.ops[1:]))
        # Validation does not cover the settings, so late effects may differ from a replay.
        return self._apply(command, () if late else evaluations)

    def detach(self, op: Detach, *, follow_child: bool) -> None:
        """Complete a split unless it is rejected, and continue with one of the two groups."""
        self._apply(LogCommand(0, (), (op,)), compare=False)
        if self.machine.arc_change is None:
            return
        child = self.machine.detach(op)
        self.machine.arc_change = None
        if follow_child:
            child.succeed(Machine(), index=2)
            handoffs = self.model.handoffs
            self.machine = child
            self.model = ReferenceModel()
            self.model.arc = NO_ARC
            self.model.handoffs = handoffs
            self.model.apply(LogCommand(0, (), (Adopt(handoff=op.handoff, arc=child.cache.arc),)))
        self._apply(LogCommand(0, (), ()))

    def _apply(
        self, command: LogCommand, evaluations: Sequence[Evaluation] = (), *, compare: bool = True
    ) -> list[Result]:
        machine = self.machine
        model = self.model
        cache = self.machine.cache
        settings = model.settings
        version = model.version

        def replay(effects: Effects) -> None:
            for each in evaluations:
                if each.effects == effects:  # evaluated before this entry changed the settings
                    check_evaluation(model.with_settings(settings), each)

        evicted = list[bytes]()
        changed = list[bytes]()
        cache.table.evicted = evicted
        cache.table.changed = changed
        cache.table.events = [] if cache.notifies else None  # a list disables the fast path
        results = apply_entry(machine, command, self._encoded)
        executed = replace(command, ops=command.ops[: len(command.ops) - machine.postponed])
        model.on_valid_effects = replay
        expected = model.apply(executed, evicted, results) + [POSTPONED] * machine.postponed
        model.on_valid_effects = None  # a reference cycle
        for op, result, predicted in zip(command.ops, results, expected, strict=True):
            assert result == predicted, op
        assert {*changed} == model.reported.keys()
        for key, written in model.reported.items():
            assert not written or cache.changed_since(version, (key,)), key
        if cache.table.events is not None and cache.notifies:
            assert events_by_key(cache.table.events) == events_by_key(model.events)
        if compare:
            self._compare_keys()
            self._compare_records()
        return results

    def _compare_keys(self) -> None:
        machine = self.machine
        model = self.model
        table = self.machine.cache.table
        assert (len(table), table.used) == (len(model.entries), model.used)
        assert dict(table.condemned(len(table))) == model.condemned
        assert (table.version, machine.cache.arc) == (model.version, model.arc)
        for key, entry in model.entries.items():
            stored = table.find(key)
            assert stored is not None, key
            value, version, deadline, flags, date, token = stored
            assert (version, flags, deadline, date, token) == (*entry[1:5], entry.token), key
            assert value == entry.value, key
            if key in model.changed and not 0 < deadline <= model.time_ms:
                assert machine.reader.read(key) == model.read(key), key
        for hashed in (False, True):
            items = sorted(index_item(key, hashed, model.seed) for key in model.entries)
            assert table.walk(hashed, 0, b"", INDEX_PAGE) == items[:INDEX_PAGE]
        if not machine.cache.changing_policy:
            assert table.pinned_bytes == model.protected_bytes
            assert machine.next_deadline_ms() == model.next_deadline_ms()

    def _compare_records(self) -> None:
        """Compare the state that only later requests would reveal."""
        machine = self.machine
        model = self.model
        participant = self.machine.participant
        assert (machine.settings, machine.cache.users) == (model.settings, model.users)
        assert machine.sessions.count == len(model.sessions)
        assert machine.sessions.clients.horizons == model.horizons[CLIENT_PREFIX]
        assert len(participant.locks) == sum(len(each.locked) for each in model.prepared.values())
        assert participant.prepared.keys() == model.prepared.keys()
        assert participant.outcomes == model.outcomes
        receipts = participant.vote_receipts
        assert receipts.table.keys() == model.vote_receipts.keys()
        assert (receipts.fence, receipts.horizon) == (model.fence, model.receipt_horizon)
