"""Tests of the membership and upgrade nemeses."""

import asyncio
import json
import random
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

import raftcache
from jepsen_like.clients.target import Rejected, RequestTimeout
from jepsen_like.faults.partitions import CutMode
from jepsen_like.live import fault_context, membership
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.nemeses import NEMESES, supported_families
from jepsen_like.live.system import (
    ANY_NODE,
    FaultKind,
    Link,
    MembershipView,
    StartError,
    SystemOptions,
)
from jepsen_like.live.systems.proxy import ProxyNetwork
from jepsen_like.live.systems.raftcache_processes import local
from tests.support.jepsen.fake_system import FakeSystem
from tests.support.jepsen.runs import COMMAND
from tests.support.jepsen.schedules import write_schedule

FAMILIES = [family for family in NEMESES if family.startswith("members-")]


class ElasticFake(FakeSystem):
    """A ``system.Elastic`` and ``system.Upgradable`` whose nodes join and leave instantly."""

    initial_members = FakeSystem.nodes
    machines = (*initial_members, "n4", "n5", "n6")
    faults = FakeSystem.faults | {FaultKind.MEMBERS, FaultKind.UPGRADE}
    bumps_cluster_version = True

    def __init__(self) -> None:
        super().__init__()
        self.down = {*self.machines} - {*self.initial_members}
        self.members = {*self.initial_members}
        self.old_release_nodes = {*self.initial_members}
        self.unfinished: str | None = None

    async def launch(self, node: str) -> None:
        await super().launch(node)
        self.members.add(node)

    async def wipe(self, node: str) -> None:
        assert node in self.down - self.members

    async def leaders(self) -> list[str]:
        return [*self.nodes]

    async def views(self) -> list[MembershipView]:
        for node in self.members - {*self.nodes}:  # automatic replacement of dead nodes
            await self.remove(node)
        return [MembershipView((*self.members,), unfinished=self.unfinished)] * len(self.nodes)

    async def remove(self, node: str) -> str | None:
        self.members.discard(node)
        assert len(self.members) >= len(self.initial_members)
        return None


def context_of(system: ElasticFake) -> tuple[FaultContext, list[str]]:
    """Return a context with a fast-forwarding clock, and the list of violations it reports."""
    violations: list[str] = []
    clock = map(float, range(0, 10**9, 100)).__next__
    context = FaultContext(
        system,
        clock,
        lambda _: None,
        lambda kind, description: violations.append(description),
        durable=True,
    )
    return context, violations


@pytest.fixture(autouse=True)
def no_poll_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "POLL_INTERVAL_S", 0.0)


async def test_membership_faults_keep_enough_members_and_only_members_run() -> None:
    system = ElasticFake()
    rng = random.Random(1)
    context, violations = context_of(system)
    for _ in range(100):
        families = rng.choices([*FAMILIES, "kill-one"], k=2)
        await asyncio.gather(*(NEMESES[x].action(context, rng, 1.0) for x in families))
        assert {*system.nodes} == system.members == {*system.machines} - system.down
        assert context.reserve_for_data_loss([system.nodes[0]]), "a node still counts as lost"
        context.forget(system.nodes[0])
    await membership.wait_until_settled(context)
    assert violations == []


async def test_replace_all_replaces_every_initial_member() -> None:
    system = ElasticFake()
    await membership.replace_all(context_of(system)[0], random.Random(1), 1.0)
    assert system.members == {"n4", "n5", "n6"}


async def test_retired_node_is_not_restarted_by_kill_fault() -> None:
    system = ElasticFake()
    context, violations = context_of(system)
    async with context.down(["n1"]):
        await context.retire("n1")
    context.check_alive()
    assert (system.running("n1"), violations) == (False, [])


async def test_unsettled_cluster_is_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fault_context, "READY_TIMEOUT_S", 0.01)
    system = ElasticFake()
    system.unfinished = "group 2 is being moved"
    context, violations = context_of(system)
    await membership.wait_until_settled(context)
    assert violations == ["group 2 is being moved"]


async def test_upgrade_rolls_back_only_until_cluster_version_increases() -> None:
    system = ElasticFake()
    rng = random.Random(1)
    context, _ = context_of(system)
    old = []
    for _ in range(200):
        await membership.upgrade(context, rng, 1.0)
        old.append({*system.old_release_nodes})
    fully_upgraded_at = old.index(set())
    assert any(after - before for before, after in pairwise(old))
    assert not any(old[fully_upgraded_at:])


async def test_graceful_restart_allows_rejections_only_on_restarting_node() -> None:
    context, violations = context_of(ElasticFake())
    async with context.down(["n1"], graceful=True):
        context.check_graceful("n1", Rejected("no connection"))
        context.check_graceful("n1", RequestTimeout(1.0, 1))
        context.check_graceful("n2", Rejected("no leader"))
    assert violations == ["n1: request timed out", "n2: no leader"]


async def test_shared_proxy_address_applies_faults_of_sender() -> None:
    network = ProxyNetwork(
        identify_sender=lambda first: first[:2].decode() if len(first) > 1 else None
    )
    await network.open(["n1", "n2", "n3"], ["peer"])

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(4))
        writer.close()

    async def call(first: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*network.reach(ANY_NODE, "n3", "peer"))
        writer.write(first)
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""
        finally:
            writer.close()

    try:
        async with await asyncio.start_server(echo, *network.listen("n3", "peer")):
            await network.shape("n1", "n3", Link(cut=CutMode.REFUSE))
            assert [await call(b"n1 a"), await call(b"n2 b")] == [b"", b"n2 b"]
    finally:
        await network.close()


def test_membership_and_upgrade_faults_are_opt_in(tmp_path: Path) -> None:
    assert {*FAMILIES, "upgrade"}.isdisjoint(
        supported_families(local(SystemOptions()), durable=True)
    )
    assert {*FAMILIES} <= {*supported_families(local(SystemOptions(spares=3)), durable=True)}
    with pytest.raises(StartError, match="specify a raftcache checkout"):
        local(SystemOptions(old_release=tmp_path))


@pytest.mark.e2e
def test_short_run_with_node_removal_and_rejoin_is_valid(tmp_path: Path) -> None:
    out = tmp_path / "report"
    schedule = write_schedule(tmp_path / "schedule.jsonl", [("members-return", 0.0, 1.0)])
    flags = [
        "--seconds",
        "3",
        "--rate",
        "100",
        "--upgrade-from",
        str(Path(raftcache.__file__).parents[1]),
    ]
    command = [*COMMAND, *flags, *schedule, "--out", str(out)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    assert [*json.loads((out / "verdict.json").read_text())["faults"]] == ["members-return"]
    trace = (out / "trace.txt").read_text()
    assert trace.count("adding ") == 2
    assert len(trace.rpartition("  members:")[2].splitlines()[0].split()) == 4
