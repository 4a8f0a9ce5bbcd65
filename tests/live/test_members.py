"""The nemeses that change members and releases."""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

import raftcache
from jepsen_like.clients.target import NoAnswer, Refused
from jepsen_like.faults.partitions import Cut
from jepsen_like.live import fault_context, members
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.nemeses import NEMESES, possible
from jepsen_like.live.system import ANYBODY, FaultKind, Link, Options, StartError, View
from jepsen_like.live.systems.proxy import ProxyNetwork
from jepsen_like.live.systems.raftcache_processes import local
from tests.support.jepsen.fake_system import Fake
from tests.support.jepsen.runs import COMMAND
from tests.support.jepsen.schedules import write_schedule

FAMILIES = [family for family in NEMESES if family.startswith("members-")]


class Changing(Fake):
    """Implements ``system.Elastic`` and ``system.Upgradable``. Nodes join and leave at once."""

    founders = Fake.nodes
    machines = (*founders, "n4", "n5", "n6")
    faults = Fake.faults | {FaultKind.MEMBERS, FaultKind.UPGRADE}
    level_rises = True

    def __init__(self) -> None:
        super().__init__()
        self.down = {*self.machines} - {*self.founders}
        self.members = {*self.founders}
        self.on_old = {*self.founders}
        self.unfinished: str | None = None

    async def launch(self, node: str) -> None:
        await super().launch(node)
        self.members.add(node)

    async def wipe(self, node: str) -> None:
        assert node in self.down - self.members

    async def leaders(self) -> list[str]:
        return [*self.nodes]

    async def views(self) -> list[View]:
        for node in self.members - {*self.nodes}:  # it is replaced
            await self.remove(node)
        return [View((*self.members,), unfinished=self.unfinished)] * len(self.nodes)

    async def remove(self, node: str) -> str | None:
        self.members.discard(node)
        assert len(self.members) >= len(self.founders)
        return None


def context_of(system: Changing) -> tuple[FaultContext, list[str]]:
    """A context in which no time has to pass, and the violations that it reports."""
    told: list[str] = []
    clock = map(float, range(0, 10**9, 100)).__next__
    context = FaultContext(
        system, clock, lambda _: None, lambda kind, what: told.append(what), durable=True
    )
    return context, told


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "POLL_S", 0.0)


async def test_changes_leave_enough_members_which_all_run_and_no_other_node() -> None:
    system, draw = Changing(), random.Random(1)
    context, told = context_of(system)
    for _ in range(100):
        families = draw.choices([*FAMILIES, "kill-one"], k=2)
        await asyncio.gather(*(NEMESES[x].action(context, draw, 1.0) for x in families))
        assert {*system.nodes} == system.members == {*system.machines} - system.down
        assert context.take([system.nodes[0]]), "no node still counts as lost"
        context.forget(system.nodes[0])
    await members.until_settled(context)
    assert told == []


async def test_all_first_members_are_replaced() -> None:
    system = Changing()
    await members.replace_all(context_of(system)[0], random.Random(1), 1.0)
    assert system.members == {"n4", "n5", "n6"}


async def test_a_node_that_is_retired_is_not_started_by_the_fault_that_had_killed_it() -> None:
    system = Changing()
    context, told = context_of(system)
    async with context.down(["n1"]):
        await context.retire("n1")
    context.check_alive()
    assert (system.running("n1"), told) == (False, [])


async def test_a_cluster_that_does_not_settle_is_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fault_context, "READY_TIMEOUT_S", 0.01)
    system = Changing()
    system.unfinished = "group 2 moves"
    context, told = context_of(system)
    await members.until_settled(context)
    assert told == ["group 2 moves"]


async def test_nodes_go_forth_and_back_until_all_have_the_release_with_the_next_level() -> None:
    system, draw = Changing(), random.Random(1)
    context, _ = context_of(system)
    old = []
    for _ in range(200):
        await members.upgrade(context, draw, 1.0)
        old.append({*system.on_old})
    risen = old.index(set())
    assert any(after - before for before, after in pairwise(old))
    assert not any(old[risen:])


async def test_only_the_node_that_restarts_may_refuse_requests_and_none_may_hang() -> None:
    context, told = context_of(Changing())
    async with context.down(["n1"], gently=True):
        context.check_graceful("n1", Refused("no connection"))
        context.check_graceful("n1", NoAnswer(1.0, 1))
        context.check_graceful("n2", Refused("no leader"))
    assert told == ["n1: no answer in time", "n2: no leader"]


async def test_a_connection_to_the_address_for_all_has_the_faults_of_its_caller() -> None:
    network = ProxyNetwork(caller=lambda first: first[:2].decode() if len(first) > 1 else None)
    await network.open(["n1", "n2", "n3"], ["peer"])

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(4))
        writer.close()

    async def call(first: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*network.reach(ANYBODY, "n3", "peer"))
        writer.write(first)
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""
        finally:
            writer.close()

    try:
        async with await asyncio.start_server(echo, *network.listen("n3", "peer")):
            await network.shape("n1", "n3", Link(cut=Cut.REFUSE))
            assert [await call(b"n1 a"), await call(b"n2 b")] == [b"", b"n2 b"]
    finally:
        await network.close()


def test_members_and_releases_change_only_where_that_is_asked_for(tmp_path: Path) -> None:
    assert {*FAMILIES, "upgrade"}.isdisjoint(possible(local(Options()), durable=True))
    assert {*FAMILIES} <= {*possible(local(Options(spares=3)), durable=True)}
    with pytest.raises(StartError, match="name a checkout"):
        local(Options(old=tmp_path))


@pytest.mark.integration
def test_a_short_run_in_which_a_node_leaves_and_returns_is_valid(tmp_path: Path) -> None:
    out = tmp_path / "report"
    played = write_schedule(tmp_path / "schedule.jsonl", [("members-return", 0.0, 1.0)])
    more = ["--seconds", "3", "--rate", "100", "--old", str(Path(raftcache.__file__).parents[1])]
    command = [*COMMAND, *more, *played, "--out", str(out)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert [*json.loads((out / "verdict.json").read_text())["faults"]] == ["members-return"]
    trace = (out / "trace.txt").read_text()
    assert trace.count(" joins") == 2
    assert len(trace.partition("the members at the end:")[2].splitlines()[0].split()) == 4
