"""Tests of the generated requests and their testers.

A cluster with the fast path receives pipelines through all of its nodes. It must return the same
replies as one node with one group and no shortcuts, which receives one request at a time. This
cannot reveal a bug in code that both execute.
"""

import json
import random
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.memcached_protocol import Frame, Reply, TextRequest
from jepsen_like.clients.protocols import PROTOCOLS
from jepsen_like.clients.resp import Args, Error, Simple
from jepsen_like.live.systems import raftcache_containers
from jepsen_like.simulation.cluster import PORTS
from jepsen_like.simulation.commands import (
    http_generator,
    memcached_generator,
    redis_generator,
    testers,
)
from jepsen_like.simulation.commands.collections import collection_commands
from jepsen_like.simulation.commands.http_generator import VERSION_HEADERS, HttpRequest
from jepsen_like.simulation.commands.memcached_generator import MemcachedRequest
from jepsen_like.simulation.commands.redis_generator import RedisGenerator
from jepsen_like.simulation.commands.testers import HttpTester, MemcachedTester, RedisTester
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import SimRun
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.compat.memcached import connection, meta, parser
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.replies import INTERNAL_ERROR
from raftcache.config import Member
from raftcache.server.http.endpoint import ENDPOINTS
from tests.support.cluster.stage import Stage

Dialogue = list[tuple[Any, Any]]
"""Requests and their replies."""

CONNECTIONS = 400
TTL_UNIT_MS = 1_000_000
"""Much longer than a test, so that no key expires and rounded TTLs are equal."""


def converse(
    stage: Stage, create: type[testers.Tester[Any]], accept: Callable[[list[Any]], bool]
) -> Iterator[Dialogue]:
    """Yield the dialogue of each connection."""
    target = SimTarget(stage.cluster)
    tester = create(target)
    tester.generator.ttl_unit_ms = TTL_UNIT_MS
    for number in range(1, CONNECTIONS):
        if number % 30 == 0:
            tester.switch_keys()
        if accept(requests := tester.generator.requests()):
            exchange = tester.exchange(requests, pipelined=len(target.nodes) > 1)
            replies = stage.result(target.process.loop.create_task(exchange))
            stage.wait(0.01)  # until all nodes have the same scripts and subscribers
            yield list(zip(requests, replies, strict=True))


def compare(
    cluster: Stage,
    create: type[testers.Tester[Any]],
    normalize: Callable[[Any, Any], Any],
    accept: Callable[[list[Any]], bool] = bool,
) -> Dialogue:
    """Assert that ``cluster`` and a single node return the same replies, and return them."""
    node = Stage(durable=False, size=1, groups=1, native=False)
    compared: Dialogue = []
    for dialogues in zip(*(converse(x, create, accept) for x in (cluster, node)), strict=True):
        for actual, expected in zip(*map(without_transactions, dialogues), strict=True):
            compared.append(actual)
            assert normalize(*actual) == normalize(*expected), describe(compared[-20:])
    return compared


def without_transactions(dialogue: Dialogue) -> Iterator[tuple[Any, Any]]:
    """Replace each successful ``EXEC`` with the queued commands and their replies."""
    queued = []
    for request, reply in dialogue:
        if reply == Simple(b"QUEUED"):
            queued.append(request)
        if request in ((b"exec",), (b"EXEC",)) and isinstance(reply, list):
            yield from zip(queued[len(queued) - len(reply) :], reply, strict=True)
            yield request, len(reply)
        else:
            yield request, reply


def describe(dialogue: Dialogue) -> str:
    return "\n".join(f"{request!r:.400} -> {reply!r:.400}" for request, reply in dialogue)


def rounded(time: int, unit_ms: int = 1) -> int:
    """Round a TTL or an expiration time. Other values, such as -1 for none, are unchanged."""
    return round(time * unit_ms / TTL_UNIT_MS) if time > 0 else time


@pytest.fixture
def cluster() -> Stage:
    """Start a cluster in which each group has a leader, followers and a node without a replica."""
    return Stage(durable=False, size=4, groups=3, replication=3, native=True)


def test_every_protocol_has_tester_and_client() -> None:
    ports = set(Member.model_fields) - {"id", "peer"}
    clients = SimRun(0, Options(), []).participants
    assert {each.protocol for each in clients if isinstance(each, testers.Tester)} == ports
    assert set(PROTOCOLS) == set(PORTS) == set(raftcache_containers.PORTS) - {"peer"} == ports


# -- Redis

NODE_SPECIFIC = {
    *(b"client", b"cluster", b"config", b"hello", b"info", b"lastsave", b"latency", b"memory"),
    *(b"randomkey", b"role", b"scan", b"sentinel", b"slowlog", b"time", b"wait"),
}
"""Commands of which only errors and the type of the reply are compared."""
TIME_UNITS_MS = {b"ttl": 1000, b"expiretime": 1000, b"pttl": 1, b"pexpiretime": 1}


def normalize_redis(args: Args, reply: Any) -> Any:
    name = args[0].lower()
    if name.startswith(b"eval") and len(args) > 4:  # the script may run its arguments
        name = args[4].lower()
    if isinstance(reply, Error) or reply == Simple(b"QUEUED"):
        return reply
    if name in TIME_UNITS_MS:
        return rounded(reply, TIME_UNITS_MS[name])
    if name in NODE_SPECIFIC:
        return type(reply)
    return sorted(reply) if name == b"keys" else reply


def test_redis_replies_match_single_node(cluster: Stage) -> None:
    """A new command that never succeeds needs an entry in ``redis_generator.SYNTAX``."""
    collections = {each.name for each in collection_commands()}

    def has_no_collections(commands: list[Args]) -> bool:
        """Many of their replies are random. ``same_as_valkey`` checks them."""
        return collections.isdisjoint(args[0].decode() for args in commands)

    compared = compare(cluster, RedisTester, normalize_redis, has_no_collections)
    succeeded = {
        args[0].lower().decode()
        for args, reply in compared
        if not isinstance(reply, Error) and reply != Simple(b"QUEUED")
    }
    missing = {each.name for each in TABLE.values()} - succeeded - collections
    assert missing == {*redis_generator.EXCLUDED, "shutdown"}


def test_redis_generator_covers_every_command() -> None:
    generator = RedisGenerator(random.Random(0), lambda: 0.0)
    generator.keys = [b"a", b"b", b"c", b"d"]
    names = {args[0].upper() for _ in range(1500) for args in generator.requests()}
    assert {TABLE[name].name for name in TABLE.keys() - names} == {*redis_generator.EXCLUDED}


@pytest.mark.parametrize("subcommand", [b"KILL", b"UNBLOCK"])
def test_generated_client_command_targets_no_other_client(subcommand: bytes) -> None:
    generator = RedisGenerator(random.Random(0), lambda: 0.0)
    commands = [generator.command(TABLE[b"CLIENT"]) for _ in range(500)]
    assert min(int(args[-1]) for args in commands if args[1].upper() == subcommand) > 10**6


@pytest.mark.parametrize(
    ("reply", "violation"),
    [
        (INTERNAL_ERROR, "internal error"),
        (b"", "request hung"),
        (b"?\r\n", "unhandled client exception"),
        (b"-CLUSTERDOWN No leader\r\n", "command rejected without faults"),
    ],
)
def test_tester_reports_bad_reply(
    monkeypatch: pytest.MonkeyPatch, reply: bytes, violation: str
) -> None:
    monkeypatch.setitem(TABLE, b"TIME", replace(TABLE[b"TIME"], handler=lambda *_: reply))
    monkeypatch.setattr(RedisGenerator, "requests", lambda _: [(b"time",)])
    stage = Stage(durable=False, size=1, groups=1, native=False)
    tester = RedisTester(SimTarget(stage.cluster))
    scheduler = stage.scheduler
    tester.expect_success()
    tester.start()
    scheduler.run(scheduler.now + 1.0)
    tester.stop()
    scheduler.run(scheduler.now + 5.0)
    assert scheduler.violations[0].kind == violation


# -- HTTP


def normalize_http(request: HttpRequest, response: Response) -> Any:
    if not request.path.startswith(("/v1/keys", "/v1/batch")):
        return response.status
    headers: dict[bytes, Any] = dict(response.headers)
    body: Any = response.body
    if body and b"json" in headers[b"content-type"]:
        body = json.loads(body, object_hook=normalize_json)
    if b'"atomic": true' in request.body and response.status == 200:
        # Each group reports its own first failure.
        failures = [(i, x) for i, x in enumerate(body["results"]) if x["code"] in (409, 412)]
        body = failures[:1] or body
    if b"json" in headers.get(b"content-type", b""):
        del headers[b"content-length"]
    for name in (*VERSION_HEADERS, b"raftcache-recache-pending", b"date"):
        headers[name] = name in headers
    headers[b"raftcache-ttl-ms"] = rounded(int(headers.get(b"raftcache-ttl-ms", -1)))
    return response.status, headers, body


def normalize_json(fields: dict[str, Any]) -> dict[str, Any]:
    normalizers: dict[str, Callable[[Any], Any]] = {
        "version": bool,
        "fencing_token": bool,
        "ttl_ms": rounded,
        "detail": lambda text: re.sub(r"\d+", "N", text),
    }
    return fields | {name: x(fields[name]) for name, x in normalizers.items() if fields.get(name)}


def test_http_responses_match_single_node(cluster: Stage) -> None:
    """A new endpoint needs a request in ``http_generator``, or a reason in its ``EXCLUDED``."""
    leased: set[bytes] = set()

    def accept(requests: list[HttpRequest]) -> bool:
        """Remove transactions on leased keys, because an abort across groups may end the lease."""
        keys = (x.key.decode() for x in requests if x.query.get("recache"))
        leased.update(json.dumps(key).encode() for key in keys)
        for request in requests[:]:
            if b'"atomic": true' in request.body and any(key in request.body for key in leased):
                requests.remove(request)
        return bool(requests)

    compared = compare(cluster, HttpTester, normalize_http, accept)
    assert sum(b'"atomic": true' in request.body for request, _ in compared) >= 5
    nodes = cluster.cluster.nodes.values()
    ports = [port for node in nodes for port in node.metrics.front_ends if port.name == "http"]
    succeeded = {name for port in ports for name, status in port.requests if status < 300}
    assert {x.path for x in ENDPOINTS if x.name not in succeeded} == {*http_generator.EXCLUDED}


# -- memcached


def normalize_memcached(request: MemcachedRequest, reply: Reply) -> Any:
    if isinstance(reply, Frame):
        return reply._replace(cas=bool(reply.cas))
    if isinstance(request, TextRequest) and request.args[0] == b"stats":
        return reply[-1:]
    text = re.sub(rb"(VALUE \S+ \d+ \d+ | c| cas=)[1-9]\d*", rb"\1N", b"\n".join(reply))
    return re.sub(rb"( t| exp=)(\d+)", lambda x: b"%b%d" % (x[1], rounded(int(x[2]), 1000)), text)


def test_memcached_replies_match_single_node(cluster: Stage) -> None:
    """A new command, opcode or flag needs a request in ``memcached_generator``."""
    compared = compare(cluster, MemcachedTester, normalize_memcached)
    texts = [(x.args, reply) for x, reply in compared if isinstance(x, TextRequest)]
    names = {args[0] for args, reply in texts if reply and b"ERROR" not in reply[0]}
    opcodes = {x.opcode for x, _ in compared if isinstance(x, Frame)}
    missing = {verb for code, verb in enumerate(parser.VERBS) if verb and code not in opcodes}
    assert missing | (connection.COMMANDS.keys() - names) == {*memcached_generator.EXCLUDED}
    flags = (
        *memcached_generator.META_FLAGS.values(),
        *memcached_generator.UNSUPPORTED_FLAGS.values(),
    )
    assert set(meta.FLAG_LETTERS) <= set(b"".join(flags))
