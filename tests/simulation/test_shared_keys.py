"""Replies of clients that share keys are judged by the log: anomalies are convicted, and nothing
else."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from typing import Any

from jepsen_like.reference import Entry
from jepsen_like.simulation.commands.redis_model import perform
from jepsen_like.simulation.commands.redis_world import OK, Moment, World, fits
from jepsen_like.simulation.commands.shared_keys import Call, SharedKeys
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.commits import Change, Commits
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache.ops import Atomic, Decide, Prepare

UNKNOWN = object()


def log(*changes: dict[str, int]) -> SharedKeys:
    """State 0 has no keys; each change makes the next one."""
    keys = SharedKeys([b"a", b"b"])
    for version, change in enumerate(changes, 1):
        keys.on_change({k.encode(): Entry(b"%d" % v, version) for k, v in change.items()})
    return keys


def call(keys: SharedKeys, command: str, reply: Any, first: int, last: int | None) -> None:
    def outcomes(world: World) -> Iterator[World]:
        do = partial(perform, args=tuple(command.encode().split()))
        for expected, after in world.outcomes(Moment(0.0, 0.0), 0, do):
            if reply is UNKNOWN or fits(expected, reply, False):
                yield after

    times = first, math.inf if last is None else last
    keys.calls.append(Call(command, outcomes, first, last, times))


def test_a_read_shows_any_one_state_between_request_and_reply() -> None:
    for seen, first, right in (
        ([b"1", b"1"], 1, True),
        ([b"2", b"2"], 1, True),
        ([b"1", b"2"], 1, False),  # read skew
        ([b"1", b"1"], 2, False),  # stale
    ):
        keys = log({"a": 1, "b": 1}, {"a": 2, "b": 2})
        call(keys, "mset a 1 b 1", OK, 0, 1)
        call(keys, "mset a 2 b 2", OK, 1, 2)
        call(keys, "mget a b", seen, first, 2)
        assert (keys.problem() is None) == right


def test_write_skew_is_convicted() -> None:
    """Each copies what the other overwrites: the second one has to copy the new value."""
    for second, right in ((2, True), (1, False)):
        keys = log({"a": 1, "b": 2}, {"a": 2}, {"b": second})
        call(keys, "mset a 1 b 2", OK, 0, 1)
        call(keys, "copy b a replace", 1, 1, 3)
        call(keys, "copy a b replace", 1, 1, 3)
        assert (keys.problem() is None) == right


def test_two_commands_cannot_both_have_made_one_change() -> None:
    keys = log({"a": 1})
    call(keys, "incr a", 1, 0, 1)
    assert keys.problem() is None
    call(keys, "incr a", 1, 0, 1)
    assert "incr a" in (keys.problem() or "")


def test_commands_share_an_entry_one_after_the_other() -> None:
    for second, right in ((2, True), (1, False)):
        keys = log({"a": 2})
        call(keys, "incr a", 1, 0, 1)
        call(keys, "incr a", second, 0, 1)
        assert (keys.problem() is None) == right


def test_a_command_of_unknown_outcome_explains_one_later_change_or_none() -> None:
    for changes, right in (([], True), ([{"a": 1}], True), ([{"a": 1}, {"a": 2}], False)):
        keys = log(*changes)
        call(keys, "incr a", UNKNOWN, 0, None)
        assert (keys.problem() is None) == right


def test_rivals_are_acquitted_in_a_run() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("rivals",)))
    assert outcome.violations == []
    assert outcome.counts["commands on shared keys"] > 20


# -- transactions over groups


def vote(commits: Commits, group: int, key: bytes) -> None:
    prepare = Prepare(bytes(16), ((0, 9), (1, 9)), 9, Atomic(()))
    commits.on_operation(group, prepare, {key: None})


def test_a_transaction_is_one_change_at_its_last_vote() -> None:
    scheduler, heard = Scheduler(0), list[Change]()
    commits = Commits(scheduler)
    commits.listeners.append(heard.append)
    vote(commits, 0, b"a")
    vote(commits, 0, b"a")
    assert heard == []
    vote(commits, 1, b"b")
    commits.on_operation(0, Decide(bytes(16), 9, commit=True), {b"a": None})
    commits.on_operation(0, Decide(bytes(16), 9, commit=False), {})  # too late to matter
    assert heard == [{b"a": None, b"b": None}]
    assert scheduler.violations == []


def test_a_decision_that_the_votes_do_not_bear_out_is_convicted() -> None:
    for commit, told in ((True, "not all groups have voted yes"), (False, "all groups vote yes")):
        scheduler = Scheduler(0)
        commits = Commits(scheduler)
        vote(commits, 0, b"a")
        commits.on_operation(0, Decide(bytes(16), 9, commit=commit), {})
        vote(commits, 1, b"b")
        assert [told in violation.detail for violation in scheduler.violations] == [True]


def test_scripts_on_collections_are_acquitted_in_a_run() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("ledgers",)))
    assert outcome.violations == []
    assert outcome.counts["ledgers read"] > 3


def test_backups_are_acquitted_in_a_run() -> None:
    outcome = run(1, Options(seconds=3.0, groups=3, clients=1, testers=("backups",)))
    assert outcome.violations == []
    assert outcome.counts["backups checked"] > 1
