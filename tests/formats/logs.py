"""Recorded logs: the inputs of one group, each with digests of its results and of the new state.

A replay reads only the recorded bytes, so the generators may change freely.
"""

import lzma
import re
from collections.abc import Iterable, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple
from zlib import crc32

from msgspec import MsgspecError, msgpack
from msgspec.structs import replace

from raftcache.cache import Machine, ops
from raftcache.cache.command_batch import decode_commands, decode_entry, decode_results
from raftcache.cache.engine import staging
from raftcache.cache.keyspace import scan
from raftcache.cache.keyspace.ring import FULL_ARC, NO_ARC
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.formats.recordings import ADVICE
from tests.support.cache.commands import CLOCK_ORIGIN_MS
from tests.support.cache.machine import apply_payload
from tests.support.cache.overlay import evaluate
from tests.support.cache.snapshots import restore_machine
from tests.support.native.codecs import decode_command

SEED: Final = 2**62 + 1
SMALL_STATE_BYTES: Final = 12_000
"""A state up to this size is compared in full after every log entry."""

Action = Literal["apply", "evaluate", "read", "compare", "restart", "install", "adopt"]
"""The methods of ``Player``."""


class Step(NamedTuple):
    action: Action
    data: bytes
    results: int
    state: int


def _digest(value: object) -> int:
    return crc32(msgpack.encode(value))


def _without_wording(result: ops.Result) -> ops.Result:
    """Reduce the error of a Redis command to its code."""
    if result.status is ops.Status.OK or not result.value:
        return result
    return replace(result, value=result.value.split()[0])


class Player:
    """A replica. A leader computes results, and a follower restarts from each recorded snapshot."""

    def __init__(self, *, leads: bool) -> None:
        self.leads = leads
        self.machine = self.handoff = Machine()
        self.machine.cache.arc = NO_ARC
        self.results: Sequence[Any] = ()

    def play(self, action: Action, data: bytes) -> Step:
        self.results = ()
        state = getattr(self, action)(data)
        return Step(action, data, _digest(self.results), _digest(state))

    def apply(self, payload: bytes) -> object:
        """Apply a log entry, and return the counters that decide when a limit is reached."""
        machine = self.machine
        cache = self.machine.cache
        entry = decode_entry(payload)
        cache.table.events = [] if self.leads and cache.notifies else None  # None allows C
        batches = machine.apply_entry(entry, len(payload), [entry[2]] if self.leads else None)
        results = [each for batch in batches for each in decode_results(batch.encode())]
        pairs = zip(entry[2], results, strict=self.leads)
        self.results = [result for op, result in pairs if type(op) is not ops.RandomKey]
        self.results += sorted(cache.table.events or (), key=lambda event: event[1])
        change, machine.arc_change = machine.arc_change, None
        if isinstance(change, ops.Detach):
            self.handoff = machine.detach(change)
            return b"".join(self.handoff.snapshot())
        if change is not None and change.handoff:
            self.handoff.succeed(machine, index=7)
            self.machine = self.handoff
        elif change is not None:
            machine.start_empty(change)
        table = cache.table
        participant = machine.participant
        return (
            (len(table), table.version, table.used, table.pinned_bytes, table.unclassified),
            (cache.meter.work, machine.postponed, machine.sessions.used),
            (len(cache.refresh_leases.table), participant.bytes, participant.vote_receipts.bytes),
            0 if cache.staged else cache.reply_bytes,
            [(receipt, [*results]) for receipt, results in machine.receipts],
        )

    def evaluate(self, command: bytes) -> object:
        """Evaluate Redis commands. The encoding of their effects may vary, but not the outcome."""
        entry, results = evaluate(self.machine, decode_command(command))
        apply_payload(self.machine, ops.encode_command(entry))
        self.results = [*map(_without_wording, results)]
        return self.machine.cache.table.version, self.machine.cache.table.used

    def read(self, batch: bytes) -> None:
        machine = self.machine
        found = machine.reader.query(decode_commands(batch), machine.time_ms)[0]
        cursors = scan.candidates(lambda: machine.cache.table, ops.Scan(0, 10))
        self.results = [*found, *islice(cursors, 10)]

    def compare(self, _: bytes) -> bytes:
        return b"".join(self.machine.snapshot())

    def restart(self, _: bytes) -> bytes:
        """Like ``install``, but with the replica's own snapshot, which keeps the file small."""
        snapshot = self.compare(b"")
        return snapshot if self.leads else self.install(snapshot)

    def install(self, snapshot: bytes) -> bytes:
        if not self.leads:
            self.machine = restore_machine(snapshot)
        return self.compare(b"")

    def adopt(self, payload: bytes) -> object:
        """Continue as the child of the last split, whose first entry is ``payload``."""
        self.machine = Player(leads=self.leads).machine
        return self.apply(payload)


class Log:
    """A log that is being recorded. ``settings`` are fields of ``Configure``."""

    def __init__(self, name: str, origin_ms: int = CLOCK_ORIGIN_MS, **settings: Any) -> None:
        self.name = name
        self.origin_ms = origin_ms
        self.steps = list[Step]()
        self._player = Player(leads=True)
        self.write(ops.Adopt(FULL_ARC, seed=SEED))
        self.configure(**settings)

    @property
    def machine(self) -> Machine:
        return self._player.machine

    @property
    def now_us(self) -> int:
        return 1000 * (self.machine.time_ms + self.origin_ms)

    def add(self, action: Action, data: bytes = b"") -> Sequence[Any]:
        self.steps.append(self._player.play(action, data))
        return self._player.results

    def append(self, entry: ops.LogCommand, action: Action = "apply") -> Sequence[Any]:
        versioned = (
            replace(op, cluster_version=CLUSTER_VERSION) if type(op) is ops.Configure else op
            for op in entry.ops
        )
        results = self.add(action, ops.encode_command(replace(entry, ops=(*versioned,))))
        if sum(map(len, self.machine.snapshot())) <= SMALL_STATE_BYTES:
            self.add("compare")
        return results

    def entry(self, *operations: Any, after_ms: int = 0, **fields: Any) -> ops.LogCommand:
        now_ms = self.machine.time_ms + after_ms
        return replace(ops.LogCommand(now_ms, (), operations, self.origin_ms), **fields)

    def write(self, *operations: Any, **fields: Any) -> Sequence[Any]:
        return self.append(self.entry(*operations, **fields))

    def write_effects(self, *calls: Any) -> None:
        """Log the effects of Redis commands, in stages if they are large."""
        effects: Any = evaluate(self.machine, self.entry(*calls))[0].ops[0]
        if staging.is_large(effects):
            for stage in staging.split(effects, transfer=1):
                self.write(stage)
            self.snapshot()
            effects = staging.remainder(effects, stage)
        self.write(effects)

    def configure(self, **settings: Any) -> None:
        self.write(replace(self.machine.settings, **settings))

    def wait_around(self, duration_ms: int, *operations: Any) -> None:
        """Write 1 ms before the end of a duration, at its end, and 1 ms later."""
        for after_ms in duration_ms - 1, 1, 1:
            self.write(*operations, after_ms=after_ms)

    def read(self, *keys: bytes) -> None:
        reads = [kind(key) for key in keys for kind in (ops.Get, ops.Peek, ops.Export)]
        version = self.machine.cache.table.version
        unchanged = [ops.ReadUnchanged(keys, version + offset) for offset in (-1, 0, 1)]
        self.add("read", msgpack.encode([*reads, *unchanged, ops.Count()]))

    def snapshot(self) -> None:
        self.add("install", b"".join(self.machine.snapshot()))

    def follow_child(self) -> None:
        settings = ops.Configure(1, "noeviction", 2, 3, "child", revision=4, budget_revision=5)
        self.append(self.entry(settings, ops.RaiseVersion(5000)), "adopt")
        self.write(ops.Adopt(self._player.handoff.cache.arc, handoff=1))


def encode(logs: Iterable[Log]) -> bytes:
    content = {}
    for log in logs:
        log.add("restart")
        assert log.name not in content
        content[log.name] = log.steps
    return lzma.compress(msgpack.encode(content), preset=3)


def load(path: Path) -> dict[str, list[Step]]:
    return msgpack.decode(lzma.decompress(path.read_bytes()), type=dict[str, list[Step]])


def _describe(step: Step) -> str:
    """Return the input with the names of its operations and fields, and long values shortened."""
    try:
        text = repr(decode_command(step.data))
    except MsgspecError, ValueError:  # a read, or the encoding has changed
        text = repr(msgpack.decode(step.data))
    return re.sub(r"([^ ]{60})[^ ]{20,}", r"\1...", text)[:2000]


def replay(path: Path, *, leads: bool, shortcuts: bool = True) -> None:
    """Raise an error at the first step whose outcome differs from the recorded one."""
    for name, steps in load(path).items():
        player = Player(leads=leads)
        last = steps[0]
        for index, step in enumerate(steps):
            last = step if step.action in ("apply", "evaluate", "read") else last
            player.machine.cache.shortcuts = shortcuts
            try:
                actual = player.play(step.action, step.data)
                assert actual.state == step.state, "the state differs"
                assert not leads or actual.results == step.results, "the results differ"
            except Exception as error:
                error.add_note(f"{path}: log {name!r}, step {index} ({step.action})")
                error.add_note(f"Last input: {_describe(last)}\n{ADVICE}")
                raise
