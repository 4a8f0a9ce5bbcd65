"""Tests of each operation's result and effect, by example and against a model without eviction."""

from typing import Any

import pytest
from hypothesis import example, given
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.transaction import MAX_EDITED_BYTES
from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    MAX_TTL_MS,
    VALUE_TOO_LONG,
    Append,
    Atomic,
    Clear,
    Condition,
    Configure,
    Count,
    Delete,
    DeleteMany,
    Execute,
    Expire,
    Get,
    Incr,
    LogCommand,
    Match,
    Move,
    Result,
    Set,
    SetMany,
    Status,
)
from tests.support.cache.machine import apply_command
from tests.support.cache.operations import apply_ops
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import configured, logs, simple, snapshot_of


def test_get_returns_version_flags_and_remaining_ttl() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"v", ttl_ms=500, flags=7), now_ms=1000)
    apply_ops(machine, now_ms=1100)
    assert machine.reader.read(b"k") == Result(Status.OK, 1, b"v", 400, 7, number=1500)


def test_set_creates_then_replaces() -> None:
    first, second = apply_ops(Machine(), Set(b"k", b"1"), Set(b"k", b"2"))
    assert (first.status, second.status) == (Status.CREATED, Status.OK)
    assert first.version < second.version


def test_version_is_not_reused_after_delete() -> None:
    machine = Machine()
    created, _, again = apply_ops(machine, Set(b"k", b"1"), Delete(b"k"), Set(b"k", b"1"))
    assert again.status is Status.CREATED
    assert again.version > created.version + 1


def test_empty_key_and_empty_value_are_valid() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"", b""))
    assert machine.reader.read(b"").value == b""


@pytest.mark.parametrize(
    ("condition", "on_present", "on_absent"),
    [
        (Condition(Match.EXISTS), True, False),
        (Condition(Match.ABSENT), False, True),
        (Condition(Match.VERSION_IN, (9, 1)), True, False),
        (Condition(Match.VERSION_IN, (2,)), False, False),
        (Condition(Match.VERSION_IN), False, False),
        (Condition(Match.VERSION_NOT_IN, (1,)), False, True),
        (Condition(Match.VERSION_NOT_IN, (2,)), True, True),
    ],
)
def test_set_honors_its_condition(condition: Condition, on_present: bool, on_absent: bool) -> None:
    machine = Machine()
    apply_ops(machine, Set(b"present", b"old"))
    present, absent = apply_ops(
        machine,
        Set(b"present", b"new", condition=condition),
        Set(b"absent", b"new", condition=condition),
    )
    assert present.status is (Status.OK if on_present else Status.PRECONDITION_FAILED)
    assert absent.status is (Status.CREATED if on_absent else Status.PRECONDITION_FAILED)
    assert machine.reader.read(b"present").value == (b"new" if on_present else b"old")
    if not on_present:
        assert present.version == 1
    if not on_absent:
        assert absent.version == 0


def test_incr_of_missing_key_starts_from_zero() -> None:
    assert apply_ops(Machine(), Incr(b"n", 5))[0] == Result(Status.CREATED, 1, number=5)


def test_incr_keeps_expiry_and_flags() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"n", b"41", ttl_ms=100, flags=3), Incr(b"n"))
    assert machine.reader.read(b"n") == Result(Status.OK, 2, b"42", 100, 3, number=100)


@pytest.mark.parametrize(
    "text",
    [
        *(b"", b"-", b"-0", b"+1", b"01", b"-01", b" 1", b"1 ", b"1_0", b"1.0", b"0x1"),
        *(b"%d" % (INT64_MAX + 1), b"%d" % (INT64_MIN - 1), b"9" * 5000, "\u0661".encode()),
    ],
)
def test_incr_rejects_non_canonical_integers(text: bytes) -> None:
    machine = Machine()
    _, result = apply_ops(machine, Set(b"n", text), Incr(b"n"))
    assert result.status is Status.NOT_AN_INTEGER
    assert machine.reader.read(b"n").value == text


@pytest.mark.parametrize("number", [0, -1, 10, INT64_MIN, INT64_MAX])
def test_incr_accepts_every_canonical_integer(number: int) -> None:
    machine = Machine()
    assert apply_ops(machine, Set(b"n", b"%d" % number), Incr(b"n", 0))[1].number == number
    assert machine.reader.read(b"n").value == b"%d" % number


@pytest.mark.parametrize(("start", "by"), [(INT64_MAX, 1), (INT64_MIN, -1), (-2, INT64_MIN)])
def test_incr_overflow_changes_nothing(start: int, by: int) -> None:
    machine = Machine()
    assert apply_ops(machine, Set(b"n", b"%d" % start), Incr(b"n", by))[1].status is Status.OVERFLOW
    assert machine.reader.read(b"n").value == b"%d" % start


def test_expire_sets_ttl_and_zero_removes_it() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"v", flags=1), Expire(b"k", 50))
    assert machine.reader.read(b"k").ttl_ms == 50
    apply_ops(machine, Expire(b"k", 0))
    assert machine.reader.read(b"k") == Result(Status.OK, 3, b"v", -1, 1, token=1)


def test_keep_ttl_preserves_the_deadline() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"1", ttl_ms=100))
    apply_ops(machine, Set(b"k", b"2", keep_ttl=True), Set(b"new", b"2", keep_ttl=True), now_ms=40)
    assert machine.reader.read(b"k").ttl_ms == 60
    assert machine.reader.read(b"new").ttl_ms == -1


@pytest.mark.parametrize(
    "op",
    [
        Set(b"k", b"v", ttl_ms=-1),
        Set(b"k", b"v", ttl_ms=MAX_TTL_MS + 1),
        Set(b"k", b"v", flags=-1),
        Set(b"k", b"v", flags=2**32),
        Set(b"k", b"v", ttl_ms=5, keep_ttl=True),
        Expire(b"k", -1),
        Expire(b"k", MAX_TTL_MS + 1),
        Incr(b"k", INT64_MAX + 1),
        Incr(b"k", INT64_MIN - 1),
        Configure(-1, "cache-lru", 1, 1),
        Configure(1, "mru", 1, 1),
        Configure(1, "", 1, 1),
        Configure(1, "cache-lru", -1, 1),
        Configure(1, "cache-lru", 1, -1),
        Configure(2**63, "cache-lru", 1, 1),
        Atomic((Set(b"k", b"v", ttl_ms=-1),)),
        Atomic((Configure(1, "cache-lru", 1, 1),)),  # type: ignore[arg-type]
        Atomic((Atomic(()),)),  # type: ignore[arg-type]
    ],
)
def test_malformed_operation_is_invalid_and_changes_nothing(op: Any) -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"1"))
    before = snapshot_of(machine)
    assert apply_ops(machine, op)[0].status is Status.INVALID
    assert snapshot_of(machine) == before


class Model:
    """A naive reference model without eviction, sessions or atomic batches."""

    def __init__(self) -> None:
        self.entries: dict[bytes, tuple[bytes, int, int, int]] = {}
        self.now = self.version = 0
        self.tokens: dict[int, int] = {}
        """Maps a version to its fencing token, if the two differ."""

    def entry(self, key: bytes) -> tuple[bytes, int, int, int] | None:
        entry = self.entries.get(key)
        return None if entry is None or 0 < entry[2] <= self.now else entry

    def put(self, key: bytes, value: bytes, deadline: int, flags: int) -> Result:
        existed = self.entry(key) is not None
        self.version += 1
        self.entries[key] = (value, self.version, deadline, flags)
        remaining = deadline - self.now if deadline else -1
        return Result(Status.OK if existed else Status.CREATED, self.version, ttl_ms=remaining)

    def retain_token(self, op: Any, entry: Any, result: Result) -> Result:
        if type(op) is Expire or (op.condition and op.condition.match is Match.FENCING_TOKEN):
            result.token = self.tokens[result.version] = self.tokens.get(entry[1], entry[1])
        return result

    def allows(self, condition: Condition | None, entry: Any, after: int = 0) -> bool:
        if condition is None:
            return True
        value, version, deadline = (None, None, 0) if entry is None else entry[:3]
        return {
            Match.VALUE: value == condition.value,
            Match.PERSISTENT: entry is not None and deadline == 0,
            Match.VOLATILE: deadline > 0,
            Match.LATER: deadline > 0 and after > deadline,
            Match.SOONER: entry is not None and (deadline == 0 or after < deadline),
            Match.VOLATILE_SOONER: deadline > 0 and after < deadline,
            Match.EXISTS: version is not None,
            Match.ABSENT: version is None,
            Match.VERSION_IN: version in condition.versions,
            Match.VERSION_NOT_IN: version not in condition.versions,
            Match.FENCING_TOKEN: self.tokens.get(version or 0, version) in condition.versions,
            Match.REFRESH_LEASE: False,
        }[condition.match]

    def apply(self, op: Any) -> Result:
        if type(op) is Clear:
            self.entries.clear()
            self.version += 1
            return Result(Status.OK)
        if type(op) is Count:
            live = [key for key in self.entries if self.entry(key) is not None]
            return Result(Status.OK, number=len([k for k in live if not k.startswith(b"\0db1:")]))
        if type(op) is SetMany:
            return self.set_many(op)
        if type(op) is DeleteMany:
            return self.delete_many(op)
        entry = self.entry(op.key)
        if type(op) is Move:
            return self.move(op, entry)
        if type(op) is Append:
            return self.string(op, entry)
        version = entry[1] if entry else None
        before = entry[0] if entry and getattr(op, "get", False) else None
        after = self.now + op.ttl_ms if getattr(op, "ttl_ms", 0) else getattr(op, "at_ms", 0)
        if type(op) is Incr:
            after = 0
        if type(op) is not Get and not self.allows(op.condition, entry, after):
            return Result(Status.PRECONDITION_FAILED, version or 0, before)
        if type(op) in (Set, Expire) and 0 < after <= self.now and (entry or type(op) is Set):
            self.version += entry is not None
            self.entries.pop(op.key, None)
            return Result(Status.OK, value=before)
        if type(op) is Set:
            deadline = entry[2] if op.keep_ttl and entry else after
            result = self.put(op.key, op.value, deadline, op.flags)
            result.value = before
            return self.retain_token(op, entry, result)
        if type(op) is Incr:
            return self.incr(op, entry)
        if entry is None:
            return Result(Status.NOT_FOUND)
        value, found, deadline, flags = entry
        if type(op) is Get:
            remaining = deadline - self.now if deadline else -1
            token = self.tokens.get(found, 0)
            return Result(Status.OK, found, value, remaining, flags, deadline, token=token)
        if type(op) is Expire:
            result = self.put(op.key, value, after, flags)
            result.value = before
            return self.retain_token(op, entry, result)
        self.version += 1
        del self.entries[op.key]
        return Result(Status.OK, value=before)

    def set_many(self, op: SetMany) -> Result:
        if op.only_new and any(self.entry(key) for key, _ in op.items):
            return Result(Status.PRECONDITION_FAILED)
        self.version += 1
        for key, value in op.items:
            self.entries[key] = (value, self.version, 0, 0)
        return Result(Status.OK, self.version)

    def delete_many(self, op: DeleteMany) -> Result:
        removed = [self.entries.pop(key) for key in op.keys if self.entry(key)]
        self.version += bool(removed)
        return Result(Status.OK, number=len(removed))

    def move(self, op: Move, entry: Any) -> Result:
        target = self.entry(op.to)
        if entry is None:
            return Result(Status.NOT_FOUND)
        if target and not op.replace:
            return Result(Status.PRECONDITION_FAILED, target[1])
        if op.to == op.key:
            return Result(Status.OK, entry[1])
        if not op.copy:
            del self.entries[op.key]
        self.version += 1
        self.entries[op.to] = (entry[0], self.version, *entry[2:])
        return Result(Status.OK if target else Status.CREATED, self.version)

    def string(self, op: Append, entry: Any) -> Result:
        value, _, deadline, flags = entry or (b"", 0, 0, 0)
        content = value + op.value
        if len(content) > op.max_bytes:
            return VALUE_TOO_LONG
        result = self.put(op.key, content, deadline, flags)
        result.number = len(content)
        return result

    def incr(self, op: Incr, entry: tuple[bytes, int, int, int] | None) -> Result:
        value, _, deadline, flags = entry or (b"0", 0, op.ttl_ms and self.now + op.ttl_ms, 0)
        try:
            number = int(value) if value == b"%d" % int(value) else None
        except ValueError:
            number = None
        if number is None or not INT64_MIN <= number <= INT64_MAX:
            return Result(Status.NOT_AN_INTEGER)
        ttl_ms = deadline - self.now if entry and deadline else -1
        if op.bound is not None and op.by > 0 and number + op.by > op.bound:
            return Result(Status.OUT_OF_BOUNDS, ttl_ms=ttl_ms, number=number)
        if op.bound is not None and op.by < 0 and number + op.by < op.bound:
            return Result(Status.OUT_OF_BOUNDS, ttl_ms=ttl_ms, number=number)
        if not INT64_MIN <= number + op.by <= INT64_MAX:
            return Result(Status.OVERFLOW)
        result = self.put(op.key, b"%d" % (number + op.by), deadline, flags)
        result.number = number + op.by
        return self.retain_token(op, entry, result)


SOONER = Condition(Match.SOONER)
EQUAL = (Set(b"a", b"", 1), Set(b"a", b"", 1, 0, SOONER), Set(b"a", b"", 0, 0, SOONER))


@given(logs(simple))
@example([LogCommand(now_ms=0, touched=(), ops=EQUAL)])
def test_results_match_the_model_without_a_budget(log: list[LogCommand]) -> None:
    machine = Machine()
    model = Model()
    for batch in log:
        model.now = max(model.now, batch.now_ms)
        assert apply_command(machine, batch) == [model.apply(op) for op in batch.ops]


@given(logs(simple))
def test_read_matches_get_and_changes_nothing(log: list[LogCommand]) -> None:
    machine = configured(budget=2000)
    for batch in log:
        apply_command(machine, batch)
    before = snapshot_of(machine)
    for key in (b"", b"a", b"b", b"none"):
        read = machine.reader.read(key)
        if read.status is Status.NOT_FOUND:
            read = replace(read, number=0)  # ignore the missing-since version
        assert snapshot_of(machine) == before
        assert apply_command(restore_machine(before), LogCommand(0, (), (Get(key),)))[0] == read


@pytest.mark.parametrize("offset", [0, 60, 64, 72, 100, 800])
def test_bitfield_read_past_the_end_changes_nothing(offset: int) -> None:
    """This also holds when the same operation writes another integer."""
    machine = Machine()
    apply_ops(machine, Set(b"k", b"\xff" * 8))
    read = (b"GET", b"u10", b"%d" % offset)
    write = (b"SET", b"u8", b"8", b"5")
    (result,) = apply_ops(machine, Execute("bitfield", b"k", read))
    expected = int(("1" * 64).ljust(900, "0")[offset : offset + 10], 2)
    assert result.value == b"*1\r\n:%d\r\n" % expected
    assert machine.reader.read(b"k") == Result(Status.OK, 1, b"\xff" * 8)
    apply_ops(machine, Execute("bitfield", b"k", read + write))
    assert machine.reader.read(b"k").value == b"\xff\x05" + b"\xff" * 6


def test_transaction_copy_limit_aborts_the_batch() -> None:
    machine = Machine()
    size = MAX_EDITED_BYTES // 4
    apply_ops(machine, Set(b"long", bytes(size)), Set(b"short", b""))
    append = Append(b"long", b"x", 2 * size)
    edits = (*(append, append, Get(b"long")) * 5, Append(b"short", b"x", 10), Get(b"short"))
    for independent in (True, False):
        (result,) = apply_ops(machine, Atomic(edits, independent))
        assert result.status is result.parts[10].status is Status.LIMIT_EXCEEDED
        assert machine.reader.read(b"long").value == bytes(size), "no edit may be applied"
    (result,) = apply_ops(machine, Atomic(edits[:10], independent=True))
    assert result.status is Status.OK
    assert machine.reader.read(b"long").value == bytes(size) + b"x" * 7
