"""Tests that the model-based testers cover every command and detect wrong replies."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from jepsen_like.clients.memcached_protocol import TextRequest
from jepsen_like.clients.protocols import PROTOCOLS
from jepsen_like.clients.resp import Null, encode_command
from jepsen_like.live.systems import raftcache_containers
from jepsen_like.simulation.cluster import PORTS, Cluster
from jepsen_like.simulation.commands import memcached_model, redis_tester, tester
from jepsen_like.simulation.commands.collections import collection_commands
from jepsen_like.simulation.commands.http_model import EXCLUDED
from jepsen_like.simulation.commands.http_tester import HttpTester
from jepsen_like.simulation.commands.keyspace_state import ExecutionInterval, KeyspaceState
from jepsen_like.simulation.commands.memcached_tester import MemcachedTester
from jepsen_like.simulation.commands.redis_generator import CommandGenerator
from jepsen_like.simulation.commands.redis_model import COMMANDS, execute
from jepsen_like.simulation.commands.redis_tester import RedisTester
from jepsen_like.simulation.env.scheduler import Scheduler, Violation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import SimRun
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.compat.memcached import connection, meta, parser
from raftcache.compat.memcached.text import MemcachedCommandSpec
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import integer
from raftcache.compat.redis.server.session import Session
from raftcache.config import Member
from raftcache.server.http.endpoint import ENDPOINTS


def run_tester(
    create: Callable[..., tester.Tester], seconds: float, python: bool = False
) -> Cluster:
    """Run a tester against a fault-free cluster and return the cluster.

    If ``python`` is set, no node uses the C extension.
    """
    scheduler = Scheduler("commands")
    cluster = Cluster(scheduler, 3, 2, durable_mode=False)
    cluster.pure_python_nodes = set(cluster.names if python else cluster.names[:1])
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
    """Return the violations that a tester detects on a fault-free cluster."""
    return run_tester(create, seconds).scheduler.violations


def test_every_protocol_has_tester_and_client() -> None:
    ports = set(Member.model_fields) - {"id", "peer"}
    clients = [client for seed in range(5) for client in SimRun(seed, Options(), []).participants]
    assert {each.protocol for each in clients if isinstance(each, tester.Tester)} == ports
    assert set(PROTOCOLS) == set(PORTS) == set(raftcache_containers.PORTS) - {"peer"} == ports


# -- Redis


def test_redis_tester_accepts_correct_server() -> None:
    assert violations(5.0) == []


@pytest.mark.integration
def test_redis_tester_sends_every_command(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = set()

    def recording_encode(args: tuple[bytes, ...]) -> bytes:
        sent.add(args[0].upper())
        return encode_command(args)

    monkeypatch.setattr(redis_tester, "encode_command", recording_encode)
    assert violations(40.0, partial(RedisTester, other_keys=())) == []
    assert set(TABLE) - sent == set()


def test_redis_tester_detects_wrong_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    def wrong_handler(session: Session, args: list[bytes]) -> Plan:
        return integer(7)

    monkeypatch.setitem(TABLE, b"STRLEN", replace(TABLE[b"STRLEN"], handler=wrong_handler))
    found = violations(5.0)
    assert {each.kind for each in found} == {"unexpected reply"}
    assert any("strlen" in str(each).lower() for each in found)


def test_redis_tester_picks_up_new_command(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[list[bytes]] = []

    def new(session: Session, args: list[bytes]) -> Plan:
        sent.append(args)
        return integer(1)

    declared = replace(TABLE[b"STRLEN"], name="new", arity=-3, keys_at=(1, 1, 1), handler=new)
    monkeypatch.setitem(TABLE, b"NEW", declared)
    # The tester selects from about 240 commands. Add aliases so that a short run reaches this one.
    for alias in range(20):
        monkeypatch.setitem(TABLE, b"NEW%d" % alias, declared)
    assert violations(5.0) == []
    assert sent and all(b"commands0-" in args[1] for args in sent)


def test_keyspace_state_edit_keeps_key_with_delayed_expiry() -> None:
    state = KeyspaceState()
    state.interval = ExecutionInterval(0.0, 0.1, fault_free_since=math.inf)
    state.put(b"key", b"1", state.expires_after(1000))
    state.interval = ExecutionInterval(5.0, 5.1, fault_free_since=math.inf)
    state.edit(b"key", b"2")
    assert state.value(b"key") == b"2"


@pytest.mark.parametrize(
    ("option", "aborts"), [(b"EXAT 99", {True, False}), (b"EXAT 103", {True}), (b"PX 1", {True})]
)
def test_watch_may_miss_only_a_key_that_may_have_expired_before_its_creation(
    option: bytes, aborts: set[bool]
) -> None:
    requests = [(100, b"WATCH k"), (100, b"SET k v " + option)]
    requests += [(110, b"GET k"), (110, b"MULTI"), (110, b"EXEC")]
    states = [KeyspaceState()]
    for time, request in requests:
        interval = ExecutionInterval(time, time + 0.1, wall_error_s=2)
        command = partial(execute, args=tuple(request.split()))
        outcomes = [each for state in states for each in state.outcomes(interval, 0, command)]
        states = [state for _, state in outcomes]
        states = [state for index, state in enumerate(states) if state not in states[:index]]
    assert {reply is Null.ARRAY for reply, _ in outcomes} == aborts


def test_redis_model_covers_every_command_and_arity() -> None:
    """Add new commands to ``redis_model``, or to ``LOOSELY_CHECKED`` with a reason.

    An unmodeled command is sent, but its replies are barely checked. Collection commands are
    instead checked against Valkey and by the collection workloads.
    """
    others = collection_commands()
    declared = {each.name: each.arity for each in TABLE.values() if each not in others}
    assert {name: spec.arity for name, spec in COMMANDS.items()} == declared


# -- HTTP


@pytest.mark.integration
def test_http_tester_covers_every_endpoint() -> None:
    """A new endpoint needs a model in ``http_model`` or a reason in ``EXCLUDED``."""
    cluster = run_tester(HttpTester, 30.0)
    assert cluster.scheduler.violations == []
    ports = [port for node in cluster.nodes.values() for port in node.metrics.front_ends]
    sent = {name for port in ports if port.name == "http" for name, _ in port.requests}
    assert {each.path for each in ENDPOINTS if each.name not in sent} == set(EXCLUDED)


# -- memcached


def test_memcached_tester_accepts_correct_server() -> None:
    cluster = run_tester(MemcachedTester, 10.0)
    assert cluster.scheduler.violations == []
    assert cluster.counts["memcached commands sent"] > 1000


@pytest.mark.integration
def test_memcached_tester_sends_every_command_opcode_and_flag(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Exceptions must be listed with a reason in ``memcached_model.EXCLUDED``."""
    sent: list[parser.MemcachedCommand] = []

    class RecordingCall(connection.Call):
        def __init__(self, backend: Any, command: parser.MemcachedCommand, *args: Any) -> None:
            sent.append(command)
            super().__init__(backend, command, *args)

    monkeypatch.setattr(connection, "Call", RecordingCall)
    assert run_tester(MemcachedTester, 35.0, python=True).scheduler.violations == []
    texts = [each.args for each in sent if each.frame is None]
    opcodes = {each.frame.opcode for each in sent if each.frame is not None}
    excluded = set(memcached_model.EXCLUDED)
    assert set(connection.COMMANDS) - {argv[0] for argv in texts} == excluded
    assert {
        verb for code, verb in enumerate(parser.VERBS) if verb and code not in opcodes
    } == excluded
    flags = {arg[0] for argv in texts if argv[0] in meta.COMMANDS for arg in argv[2:]}
    assert set(meta.FLAG_LETTERS) - flags == set()


def test_memcached_model_covers_every_command_and_opcode() -> None:
    excluded = memcached_model.EXCLUDED
    assert {*memcached_model.TEXT_COMMANDS, *excluded} == set(connection.COMMANDS)
    declared = {
        code: verb for code, verb in enumerate(parser.VERBS) if verb not in (b"", *excluded)
    }
    assert {code: spec.verb for code, spec in memcached_model.OPCODES.items()} == declared


def test_memcached_tester_picks_up_new_command(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[list[bytes]] = []

    def new(backend: Any, command: parser.MemcachedCommand) -> Any:
        sent.append(command.args)
        return (b"OK\r\n",)
        yield

    monkeypatch.setitem(connection.COMMANDS, b"new", MemcachedCommandSpec(new, "set", 3))
    assert violations(10.0, MemcachedTester) == []
    assert sent and all(b"memcached0-" in argv[1] for argv in sent)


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
def test_memcached_model_rejects_last_reply(dialogue: str) -> None:
    state = KeyspaceState()
    state.interval = ExecutionInterval(1.0, 1.0)
    state.put(b"k", b"v")
    verdicts = []
    for step in dialogue.encode().split(b"; "):
        line, _, reply = step.partition(b" => ")
        actual = tuple(reply.split(b"|")) if reply else ()
        verdicts.append(
            memcached_model.check_reply(state, TextRequest(tuple(line.split()), b"v"), actual)
        )
    assert verdicts == [*[True] * (len(verdicts) - 1), False]


@pytest.mark.parametrize("subcommand", [b"KILL", b"UNBLOCK"])
def test_generated_client_command_targets_no_other_client(subcommand: bytes) -> None:
    generator = CommandGenerator(random.Random(0), TABLE, lambda: 0.0)
    commands = [generator.command(TABLE[b"CLIENT"]) for _ in range(500)]
    assert min(int(args[-1]) for args in commands if args[1].upper() == subcommand) > 10**6
