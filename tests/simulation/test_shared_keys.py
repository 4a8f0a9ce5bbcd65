"""Tests that the log-based checkers detect anomalies and accept correct histories."""

import math
from collections.abc import Iterator
from typing import Any

from jepsen_like.clients.resp import Null
from jepsen_like.simulation.commands.shared_commands import OK, State, replay
from jepsen_like.simulation.commands.shared_keys import RecordedCall, SharedKeys
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.commits import CommitTracker
from jepsen_like.simulation.invariants.shadow import Change
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import Atomic, Decide, Prepare

UNKNOWN = object()


def key_history(*changes: dict[str, int]) -> SharedKeys:
    """Return a key history that starts empty and has one further state per change."""
    keys = SharedKeys([b"a", b"b"])
    for version, change in enumerate(changes, 1):
        keys.on_change({k.encode(): Entry(b"%d" % v, version) for k, v in change.items()})
    return keys


def record_call(keys: SharedKeys, command: str, reply: Any, first: int, last: int | None) -> None:
    def outcomes(state: State) -> Iterator[State]:
        for expected, after in replay(state, [tuple(command.encode().split())], {}):
            if reply in (UNKNOWN, expected):
                yield after

    times = first, math.inf if last is None else last
    keys.calls.append(RecordedCall(command, outcomes, first, last, times))


def test_shared_keys_read_must_match_one_concurrent_state() -> None:
    for actual, first, valid in (
        ([b"1", b"1"], 1, True),
        ([b"2", b"2"], 1, True),
        ([b"1", b"2"], 1, False),  # read skew
        ([b"1", b"1"], 2, False),  # stale
    ):
        keys = key_history({"a": 1, "b": 1}, {"a": 2, "b": 2})
        record_call(keys, "mset a 1 b 1", OK, 0, 1)
        record_call(keys, "mset a 2 b 2", OK, 1, 2)
        record_call(keys, "mget a b", actual, first, 2)
        assert (keys.find_violation() is None) == valid


def test_shared_keys_detects_write_skew() -> None:
    """Each command copies the key that the other overwrites, so the second must see the new
    value.
    """
    for second, valid in ((2, True), (1, False)):
        keys = key_history({"a": 1, "b": 2}, {"a": 2}, {"b": second})
        record_call(keys, "mset a 1 b 2", OK, 0, 1)
        record_call(keys, "copy b a replace", 1, 1, 3)
        record_call(keys, "copy a b replace", 1, 1, 3)
        assert (keys.find_violation() is None) == valid


def test_shared_keys_rejects_two_commands_for_one_change() -> None:
    keys = key_history({"a": 1})
    record_call(keys, "incr a", 1, 0, 1)
    assert keys.find_violation() is None
    record_call(keys, "incr a", 1, 0, 1)
    assert "incr a" in (keys.find_violation() or "")


def test_shared_keys_allows_sequential_commands_in_one_entry() -> None:
    for second, valid in ((2, True), (1, False)):
        keys = key_history({"a": 2})
        record_call(keys, "incr a", 1, 0, 1)
        record_call(keys, "incr a", second, 0, 1)
        assert (keys.find_violation() is None) == valid


def test_shared_keys_unknown_outcome_explains_at_most_one_change() -> None:
    for changes, valid in (([], True), ([{"a": 1}], True), ([{"a": 1}, {"a": 2}], False)):
        keys = key_history(*changes)
        record_call(keys, "incr a", UNKNOWN, 0, None)
        assert (keys.find_violation() is None) == valid


def test_shared_keys_transaction_must_abort_after_a_write_to_its_watched_key() -> None:
    keys = key_history({"a": 1}, {"a": 1})
    keys.on_change({b"a": None})
    missing, created, rewritten, removed = keys.states
    for at_watch, at_exec, replies in (
        (created, created, [[]]),
        (created, rewritten, [Null.ARRAY]),
        (missing, removed, [Null.ARRAY]),
        (removed, removed, [Null.ARRAY, []]),
    ):
        outcomes = replay(at_exec, [(b"multi",), (b"exec",)], {b"a": at_watch[b"a"]})
        assert [reply for reply, _ in outcomes] == replies


def test_contention_workload_passes() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("contention",)))
    assert outcome.violations == []
    assert outcome.counts["commands on shared keys"] > 20
    assert outcome.counts["transfers checked"] > outcome.counts["transfers with a failed condition"]
    assert outcome.counts["transfers with a failed condition"] > 5


# -- cross-group transactions


def vote(commits: CommitTracker, group: int, key: bytes) -> None:
    prepare = Prepare(bytes(16), ((0, 9), (1, 9)), 9, Atomic(()))
    commits.on_operation(group, prepare, {key: None})


def test_commit_tracker_publishes_transaction_at_last_vote() -> None:
    scheduler = Scheduler(0)
    published = list[Change]()
    commits = CommitTracker(scheduler)
    commits.listeners.append(published.append)
    vote(commits, 0, b"a")
    vote(commits, 0, b"a")
    assert published == []
    vote(commits, 1, b"b")
    commits.on_operation(0, Decide(bytes(16), 9, commit=True), {b"a": None})
    commits.on_operation(0, Decide(bytes(16), 9, commit=False), {})  # a late abort is ignored
    assert published == [{b"a": None, b"b": None}]
    assert scheduler.violations == []


def test_commit_tracker_detects_decision_contradicting_votes() -> None:
    for commit, expected_detail in (
        (True, "not all groups voted yes"),
        (False, "but all groups voted yes"),
    ):
        scheduler = Scheduler(0)
        commits = CommitTracker(scheduler)
        vote(commits, 0, b"a")
        commits.on_operation(0, Decide(bytes(16), 9, commit=commit), {})
        vote(commits, 1, b"b")
        assert [expected_detail in violation.detail for violation in scheduler.violations] == [True]


def test_ledger_workload_passes() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("ledgers",)))
    assert outcome.violations == []
    assert outcome.counts["script ledgers checked"] > 3


def test_bounds_workload_passes() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("http",)))
    assert outcome.violations == []
    assert outcome.counts["bounds checked"] > 1


def test_backup_workload_passes() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("backups",)))
    assert outcome.violations == []
    assert outcome.counts["backups checked"] > 1
