"""Mistakes that harm a client only after further coincidences are convicted when they are made."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation import rehearsals
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cluster.forwarder import Forwarder
from raftcache.raft.read_index import LeaderReads
from raftcache.runtime.disk import DataFile

QUIET = Options(seconds=1.0, groups=1, families=(), testers=())


def kinds(options: Options, faults: list[Fault] | None = None) -> set[str]:
    return {violation.kind for violation in run(1, options, faults=faults).violations}


def test_a_leader_that_asks_nobody_is_convicted_without_a_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LeaderReads, "lease_valid", lambda self: True)
    assert kinds(QUIET) == {"a leader reads without a majority"}


def test_a_write_without_a_sync_is_convicted_without_a_crash(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rehearsals, "CHANCE", 0.02)
    assert kinds(QUIET) == set()
    monkeypatch.setattr(DataFile, "write_durably", DataFile.write)
    assert "a power failure would lose data" in kinds(QUIET)


def test_an_answer_to_an_earlier_process_is_convicted_though_nobody_takes_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answer = Forwarder._answer

    def to_whoever_is_there(self: Forwarder, node: str, _incarnation: int, *rest: Any) -> None:
        answer(self, node, self._peers.incarnation_of(node), *rest)

    monkeypatch.setattr(Forwarder, "_answer", to_whoever_is_there)
    faults = [Fault(0.5, 2.5, x, n) for n in range(3) for x in ("disk-slow", "crash-loop")]
    options = Options(seconds=3.0, clients=24, testers=())
    assert "an answer reaches a process that has not asked" in kinds(options, faults)
