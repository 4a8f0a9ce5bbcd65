"""Helpers for scenarios that run twice, with and without a guard.

``@scenario("name")`` runs a test with the guard, when the guarantee must hold, and without it, when
the same schedule must violate the guarantee. This shows that the guard is necessary.
``@avoided_defect("name")`` marks a test for a defect that is avoided by design.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

import pytest

from jepsen_like.simulation.cluster import Cluster as WholeNodes
from raftcache.raft import messages as wire
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from raftcache.raft.repair.restart_check import RestartCheck
from tests.support.raft.harness import Proposal, RaftCluster

SMALL_MESSAGES = RaftOptions(max_append_bytes=30)

without_restart_check = patch.object(RestartCheck, "begin", lambda self: None)
"""Decorator for a test of a rule that must also hold after ``restart_wait`` has expired."""


def scenario[Test: Callable[..., Any]](*guards: str) -> Callable[[Test], Test]:
    """Run the test with and without ``guards``, passing the mode as ``guarded``."""

    def mark(test: Test) -> Test:
        modes = pytest.mark.parametrize("guarded", [True, False], ids=["guarded", "without"])
        return modes(pytest.mark.guards(*guards)(test))

    return mark


def avoided_defect[Test: Callable[..., Any]](name: str) -> Callable[[Test], Test]:
    """Mark a test as evidence for the ``AVOIDED_DEFECTS`` entry ``name``."""
    return pytest.mark.avoided_defect(name)


def cluster(names: str, *, guarded: bool, **options: Any) -> RaftCluster:
    """Create a cluster that tolerates invariant violations unless ``guarded`` is set."""
    return RaftCluster(names, allow_violations=not guarded, **options)


def lost_writes(proposals: Sequence[Proposal], state: Sequence[bytes]) -> list[bytes]:
    """Return the acknowledged payloads that are missing from ``state``."""
    acknowledged = [p.payload for p in proposals if p.outcome is ProposalOutcome.APPLIED]
    return [payload for payload in acknowledged if payload not in state]


def has_stale_lease(c: RaftCluster, holder: str, leader: str) -> bool:
    """Write on ``leader``, and return whether a lease read on ``holder`` then misses the write."""
    c.write(leader, b"new")
    return c[holder].use_lease() and b"new" not in c[holder].state


def has_violation(c: RaftCluster, fragment: str) -> bool:
    """Return whether any recorded invariant violation contains ``fragment``."""
    c.run_pending()
    return any(fragment in violation for violation in c.violations)


def slow_disk(c: RaftCluster, name: str, seconds: float = 0.2) -> None:
    """Make every subsequent disk sync on ``name`` take ``seconds``."""
    c.disks[name].sync_seconds = (seconds, seconds)


class _LoseUnsynced(random.Random):
    """Random source with which a power failure loses as much unsynced data as possible."""

    def choice(self, seq: Any) -> Any:
        return "none" if "none" in seq else min(seq, key=abs)


def lose_unsynced_data(c: RaftCluster | WholeNodes, *names: str) -> None:
    """Make a power failure on these nodes lose all unsynced data, instead of a random part."""
    for name in names:
        c.disks[name].random = _LoseUnsynced(1)


class _TearWrite(random.Random):
    """Random source with which a write in flight keeps its length but has a corrupt middle
    sector.
    """

    def choice(self, seq: Any) -> Any:
        if -1 in seq:
            return 1
        return "some" if "some" in seq else seq[len(seq) // 2]

    def random(self) -> float:
        return 0.1

    def randint(self, a: int, b: int) -> int:
        return b


def tear_last_write(c: RaftCluster, name: str) -> None:
    """Make a power failure on ``name`` tear the write that is in flight."""
    c.disks[name].random = _TearWrite(1)


def partition(c: RaftCluster, *names: str) -> None:
    """Partition ``names`` from the other nodes without closing any connection."""
    c.held = {(x, y) for x, y in c.queues if (x in names) != (y in names)}


def campaign(c: RaftCluster, name: str) -> int:
    """Force ``name`` to campaign, and return its new term."""
    c[name].group.election.campaign()
    c.run_pending()
    return c[name].term


def wait_for_new_leader(c: RaftCluster, term: int) -> str:
    """Wait for a ready leader in a term after ``term``, and return its name."""
    c.until(lambda: c.leader is not None and c.leader.term > term and c.leader.group.leader_ready)
    assert c.leader is not None
    return c.leader.name


def lost_after_crash(c: RaftCluster, crashed: str, proposals: Sequence[Proposal]) -> list[bytes]:
    """Crash the nodes in ``crashed``, leader first, and return the acknowledged writes that are
    lost.

    The remaining nodes elect a leader over a healed network first.
    """
    term = c[crashed[0]].term
    for name in crashed:
        c.crash(name)
    c.held.clear()
    survivor = c[wait_for_new_leader(c, term)]
    c.write(survivor.name, b"z")
    return lost_writes(proposals, survivor.state)


def entries_sent(c: RaftCluster, source: str, target: str) -> list[int]:
    """Return the index of every entry sent from ``source`` to ``target``, in order."""
    return [
        message.prev_index + 1 + i
        for s, t, message in c.sent
        if (s, t) == (source, target) and isinstance(message, wire.Append)
        for i in range(len(message.entries))
    ]
