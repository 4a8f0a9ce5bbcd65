"""Clients that ask every command: all of the table is asked, and a wrong reply is noticed."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from jepsen_like.clients.memcached_protocol import Text
from jepsen_like.clients.protocols import PROTOCOLS
from jepsen_like.live.systems import raftcache_containers
from jepsen_like.simulation.cluster import PORTS, Cluster
from jepsen_like.simulation.commands import memcached_model, redis_tester, tester
from jepsen_like.simulation.commands.collections import on_collections
from jepsen_like.simulation.commands.http_model import LEFT_OUT
from jepsen_like.simulation.commands.http_tester import HttpTester
from jepsen_like.simulation.commands.memcached_tester import MemcachedTester
from jepsen_like.simulation.commands.redis_model import COMMANDS
from jepsen_like.simulation.commands.redis_tester import RedisTester
from jepsen_like.simulation.commands.redis_world import Moment, World
from jepsen_like.simulation.commands.resp import packed
from jepsen_like.simulation.env.scheduler import Scheduler, Violation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import Run
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.config import Member
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.memcached import connection, meta, parser
from raftcache.server.memcached.text import Kind
from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import integer
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import TABLE


def played(create: Callable[..., tester.Tester], seconds: float, python: bool = False) -> Cluster:
    """A cluster without faults that a tester has used. ``python``: no node has its parts in C."""
    scheduler = Scheduler("commands")
    cluster = Cluster(scheduler, 3, 2, durable_mode=False)
    cluster.in_python = set(cluster.names if python else cluster.names[:1])
    cluster.start_all()
    scheduler.run(3.0)
    client = create(0, cluster, SimTarget(cluster), think_s=0.01)
    client.expect_success()
    client.start()
    scheduler.run(3.0 + seconds)
    client.stop()
    scheduler.run(scheduler.now + 3.0)
    return cluster


def violations(
    seconds: float, create: Callable[..., tester.Tester] = RedisTester
) -> list[Violation]:
    """The violations that a tester finds in a cluster without faults."""
    return played(create, seconds).scheduler.violations


def test_every_port_of_a_node_has_a_tester_and_a_client() -> None:
    ports = set(Member.model_fields) - {"id", "peer"}
    clients = [client for seed in range(5) for client in Run(seed, Options(), []).participants]
    assert {each.protocol for each in clients if isinstance(each, tester.Tester)} == ports
    assert set(PROTOCOLS) == set(PORTS) == set(raftcache_containers.PORTS) - {"peer"} == ports


# -- Redis


def test_every_reply_is_the_expected_one() -> None:
    assert violations(5.0) == []


@pytest.mark.integration
def test_a_tester_that_is_alone_asks_every_command(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = set()

    def noting(args: tuple[bytes, ...]) -> bytes:
        asked.add(args[0].upper())
        return packed(args)

    monkeypatch.setattr(redis_tester, "packed", noting)
    assert violations(40.0, partial(RedisTester, other_keys=())) == []
    assert set(TABLE) - asked == set()


def test_a_wrong_reply_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def wrong(session: Session, args: list[bytes]) -> Plan:
        return integer(7)

    monkeypatch.setitem(TABLE, b"STRLEN", TABLE[b"STRLEN"]._replace(handler=wrong))
    found = violations(5.0)
    assert {each.kind for each in found} == {"a wrong reply"}
    assert any("strlen" in str(each).lower() for each in found)


def test_a_new_command_is_asked_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[list[bytes]] = []

    def new(session: Session, args: list[bytes]) -> Plan:
        asked.append(args)
        return integer(1)

    declared = TABLE[b"STRLEN"]._replace(name="new", arity=-3, keys_at=(1, 1, 1), handler=new)
    monkeypatch.setitem(TABLE, b"NEW", declared)
    # The tester draws from about 240 commands; list this one often so that a short run reaches it.
    for alias in range(20):
        monkeypatch.setitem(TABLE, b"NEW%d" % alias, declared)
    assert violations(5.0) == []
    assert asked and all(b"commands0-" in args[1] for args in asked)


def test_a_key_that_faults_keep_alive_survives_a_change_of_its_value() -> None:
    world = World()
    world.when = Moment(0.0, 0.1, calm_since=math.inf)
    world.put(b"key", b"1", world.expires_after(1000))
    world.when = Moment(5.0, 5.1, calm_since=math.inf)
    world.edit(b"key", b"2")
    assert world.value(b"key") == b"2"


def test_the_model_knows_every_command_and_its_arguments() -> None:
    """A command without a model is asked, but its replies are hardly checked: write one in
    ``redis_model``, or say in ``LOOSELY`` why there is none. Those on collections are judged by
    Valkey and by the workloads on types."""
    others = on_collections()
    declared = {each.name: each.arity for each in TABLE.values() if each not in others}
    assert {name: known.arity for name, known in COMMANDS.items()} == declared


# -- HTTP


@pytest.mark.integration
def test_every_endpoint_is_asked_and_gives_the_expected_answers() -> None:
    """A new endpoint needs a model in ``http_model``, or a reason in ``LEFT_OUT``."""
    cluster = played(HttpTester, 30.0)
    assert cluster.scheduler.violations == []
    ports = [port for node in cluster.nodes.values() for port in node.metrics.front_ends]
    asked = {name for port in ports if port.name == "http" for name, _ in port.requests}
    assert {each.path for each in ENDPOINTS if each.name not in asked} == set(LEFT_OUT)


# -- memcached


def test_every_reply_of_memcached_is_the_expected_one() -> None:
    cluster = played(MemcachedTester, 10.0)
    assert cluster.scheduler.violations == []
    assert cluster.counts["memcached commands asked"] > 1000


@pytest.mark.integration
def test_every_command_opcode_and_flag_of_memcached_is_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Those that are not have their reason in ``memcached_model.LEFT_OUT``."""
    asked: list[parser.Command] = []

    class Noted(connection.Call):
        def __init__(self, backend: Any, command: parser.Command, *more: Any) -> None:
            asked.append(command)
            super().__init__(backend, command, *more)

    monkeypatch.setattr(connection, "Call", Noted)
    assert played(MemcachedTester, 35.0, python=True).scheduler.violations == []
    texts = [each.words for each in asked if each.frame is None]
    opcodes = {each.frame.opcode for each in asked if each.frame is not None}
    left_out = set(memcached_model.LEFT_OUT)
    assert set(connection.COMMANDS) - {words[0] for words in texts} == left_out
    assert {
        verb for code, verb in enumerate(parser.VERBS) if verb and code not in opcodes
    } == left_out
    flags = {word[0] for words in texts if words[0] in meta.COMMANDS for word in words[2:]}
    assert set(meta.LETTERS) - flags == set()


def test_the_model_knows_every_command_and_opcode_of_memcached() -> None:
    left_out = memcached_model.LEFT_OUT
    assert {*memcached_model.TEXT, *left_out} == set(connection.COMMANDS)
    declared = {
        code: verb for code, verb in enumerate(parser.VERBS) if verb not in (b"", *left_out)
    }
    assert {code: known.verb for code, known in memcached_model.OPCODES.items()} == declared


def test_a_new_command_of_memcached_is_asked_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[list[bytes]] = []

    def new(backend: Any, command: parser.Command) -> Any:
        asked.append(command.words)
        return (b"OK\r\n",)
        yield

    monkeypatch.setitem(connection.COMMANDS, b"new", Kind(new, "set", 3))
    assert violations(10.0, MemcachedTester) == []
    assert asked and all(b"memcached0-" in words[1] for words in asked)


@pytest.mark.parametrize(
    "dialogue",
    [
        "gets k => VALUE k 0 1 5|v|END; cas k 0 0 1 5 => EXISTS",
        "gets k => VALUE k 0 1 5|v|END; touch k 0 => TOUCHED; cas k 0 0 1 5 => STORED",
        "mg k c => HD c5; md k => HD; ms k 1 => HD; ms k 1 C5 => HD",
        "mg k c => HD c5; md k => HD; ms k 1 c => HD c5",
        "mg k c => HD c5; mg k c => HD c6",
        "md k I => HD; mg k => HD X W; touch k 9 => TOUCHED; mg k => HD X W",
        "md k I => HD; mg k => HD Z X",
        "delete k noreply => ; get k => VALUE k 0 1|v|END",
        "delete k noreply => DELETED",
        "ms k 1 T5 => HD; mg k t => HD t7",
    ],
)
def test_the_model_of_memcached_refuses_the_last_of_these_replies(dialogue: str) -> None:
    world = World()
    world.when = Moment(1.0, 1.0)
    world.put(b"k", b"v")
    verdicts = []
    for step in dialogue.encode().split(b"; "):
        line, _, reply = step.partition(b" => ")
        seen = tuple(reply.split(b"|")) if reply else ()
        verdicts.append(memcached_model.right(world, Text(tuple(line.split()), b"v"), seen))
    assert verdicts == [*[True] * (len(verdicts) - 1), False]
