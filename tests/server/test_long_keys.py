"""Keys of the default maximum length, in virtual time."""

import json
import tracemalloc
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import pytest

from jepsen_like.simulation import cluster
from raftcache.cache import Machine
from raftcache.cache.keyspace.table import CONDEMNED, Entry
from raftcache.cache.ops import (
    MAX_SCAN_BYTES,
    AcquireLease,
    Atomic,
    Decide,
    Delete,
    DeleteMany,
    Get,
    LogCommand,
    Prepare,
    Scan,
    Set,
    Status,
)
from raftcache.cluster.replica import idle_times, touches
from raftcache.cluster.replica.near_eviction import NearEvictor
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.watch.watchers import Scope
from raftcache.config.limits import Limits
from raftcache.runtime.tick import Tick
from tests.support.acl import simulated_client
from tests.support.cache.machine import apply_command
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import command

LIMIT = Limits().max_key_bytes
MB = 2**20
RESPONSE_BYTES = 4 * MB
CLIENT_BYTES = 12 * MB
KEYS = [(b"%b:%03d" % (b"a" if n < 100 else b"b", n)).ljust(LIMIT, b"\1") for n in range(300)]
"""The 100 keys with the prefix ``a`` fit in ``RESPONSE_BYTES``, unless JSON escapes them."""


class Connection(simulated_client.Client):
    """A client of either protocol, which keeps only the first ``kept`` bytes that it receives."""

    def __init__(self, stage: Stage, request: bytes, kept: int = 64 * MB) -> None:
        self.request = request
        self.kept = kept
        self.received = 0
        super().__init__(
            stage, port=cluster.RESP_PORT if request[:1] == b"*" else cluster.HTTP_PORT
        )

    def write(self, data: bytes) -> None:
        self.received += len(data)
        self.data += data[: self.kept - len(self.data)]

    def start(self) -> None:
        self._process.call_soon(self.connection.data_received, self.request)

    @property
    def done(self) -> bool:
        return self.closed or (self.received > len(b"+OK\r\n") and not self.connection.busy)

    def exchange(self) -> bytes:
        self.start()
        self._stage.until(lambda: self.done)
        return self.data


def http(line: str, body: object = None) -> bytes:
    data = "" if body is None else json.dumps(body)
    fields = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(data)}"
    return f"{line} HTTP/1.1\r\n{fields}\r\n\r\n{data}".encode()


def filled(groups: int = 1, **settings: Any) -> Stage:
    stage = Stage(durable=False, size=1, groups=groups, native=True, **settings)
    for start in range(0, len(KEYS), 20):
        stage.batch([Set(key, b"") for key in KEYS[start : start + 20]])
    return stage


@pytest.fixture
def short_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make work take time, so that concurrent requests interleave as on a real node."""
    original = vars(Tick)["exhausted"].fget

    def exhausted(tick: Any) -> object:
        result = original(tick)
        tick._deadline -= 0.002
        return result

    monkeypatch.setattr(Tick, "exhausted", property(exhausted))


TOO_LARGE = b"exceed max_response_bytes"
SCAN = command("SCAN", "0", "COUNT", "100000")
LISTINGS = {
    "list": (http("GET /v1/keys?limit=1000"), b"200 OK"),
    "values": (http("GET /v1/keys?limit=1000&values=true"), b"200 OK"),
    "delete": (http("DELETE /v1/keys?prefix=b"), b"200 OK"),
    "commands": (http("POST /v1/commands", ["KEYS", "a:00*"]), b"$base64"),
    "keys": (command("KEYS", "a*"), b"*100\r\n"),
    "all keys": (command("KEYS", "*"), TOO_LARGE),
    "scan": (SCAN, b"*2\r\n"),
    "restricted scan": (command("AUTH", "shop", "secret") + SCAN, b"*2\r\n"),
    "script": (command("EVAL", "return #redis.call('KEYS', '*')", "0"), TOO_LARGE),
}


@pytest.mark.slow
@pytest.mark.usefixtures("short_ticks")
@pytest.mark.parametrize("name", LISTINGS)
def test_concurrent_listings_stay_within_the_limits(name: str) -> None:
    request, expected = LISTINGS[name]
    sizes = dict.fromkeys(("max_batch_bytes", "max_response_bytes"), RESPONSE_BYTES)
    stage = filled(2, max_memory_clients=CLIENT_BYTES, **sizes)
    simulated_client.set_user(stage, "shop", "~a* ~b* +scan")
    count = 2 if name == "script" else 60
    clients = [Connection(stage, request, kept=0) for _ in range(count)]
    cache = stage.node().replicas[0].machine.cache
    stored = len(cache)
    tracemalloc.start()
    try:
        for client in clients:
            client.start()
        # The simulator retains all log entries, so stop at the first deletion.
        stage.until(lambda: len(cache) < stored or all(each.done for each in clients), 60.0)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < CLIENT_BYTES + 4 * RESPONSE_BYTES  # one reply at a time is being built
    for client in clients:
        stage.node().process.call_soon(client.close)
    reply = Connection(stage, request).exchange()
    assert expected in reply[:1000] and len(reply) <= RESPONSE_BYTES


@pytest.mark.parametrize("values", ["false", "true"])
def test_short_pages_list_every_key_once(values: str) -> None:
    stage = filled(4)
    cursor = ""
    found = list[bytes]()
    keys = sorted([*KEYS[:100], *(b"a:%03dx" % n for n in range(0, 100, 3))])
    stage.batch([Set(key, b"") for key in keys if len(key) < LIMIT])
    while cursor is not None:
        request = http(f"GET /v1/keys?prefix=a&values={values}&cursor={cursor}")
        page = json.loads(Connection(stage, request).exchange().partition(b"\r\n\r\n")[2])
        assert sum(map(len, page["keys"])) <= MAX_SCAN_BYTES
        found += map(str.encode, page["keys"])
        cursor = page["cursor"]
    assert found == keys


@pytest.mark.parametrize("rules", ["~* &* +@all", "~a* +scan"])
def test_short_scan_replies_return_every_key_once(rules: str) -> None:
    stage = filled(2)
    cursor = b""
    found = list[bytes]()
    simulated_client.set_user(stage, "shop", rules)
    client = simulated_client.Client(stage, user="shop")
    while cursor != b"0":
        reply = client.call(f"SCAN {int(cursor or 0)} COUNT 1000 MATCH a*")
        assert len(reply) < MB
        _, _, cursor, _, *lines = reply.split(b"\r\n")
        found += lines[1::2]
    assert sorted(found) == KEYS[:100]


def test_scan_waits_while_copies_fill_the_budget() -> None:
    stage = filled()
    results = list[Any]()
    node = stage.node()
    ballast = bytes(MB)
    node.client_memory.limit = MB
    node.client_memory.has_unsent_replies = lambda: True
    node.client_memory.track([ballast])
    node.submit(RequestContext(node.now() + 5), (Scan(0, 2),), results.extend, group=0)
    stage.wait(0.2)
    assert not results
    del ballast
    stage.until(lambda: bool(results))


def test_forwarded_page_counts_while_the_link_is_congested(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False, groups=1, replication=1)
    results = list[Any]()
    stage.set(KEYS[0], b"")
    leader = stage.node(stage.leader(0))
    node = stage.node(stage.followers(0)[0])
    with monkeypatch.context() as patch:
        patch.setattr(leader.peers, "congested", lambda _: True)
        node.submit(RequestContext(node.now() + 5), (Scan(0, 2),), results.extend, group=0)
        stage.wait(0.1)
    assert not results and leader.client_memory.copied_bytes > LIMIT
    leader.router.forwarder.on_congested(node.name, False)
    stage.until(lambda: bool(results))
    assert KEYS[0] in results[0].value


def test_long_targets_are_decoded_in_separate_ticks() -> None:
    stage = filled()
    request = http(f"GET /v1/keys/{quote(KEYS[0])}?wait=1s")
    first = Connection(stage, request)
    exhausted = []
    first.start()
    stage.node().process.call_soon(lambda: exhausted.append(stage.node().tick.exhausted))
    stage.until(lambda: first.done)
    assert exhausted == [True] and b"200 OK" in first.data


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (http("GET /v1/watch?prefix=" + 256 * "p"), b"the limit is 255"),
        (http("DELETE /v1/keys?prefix=p"), b"max_prefix_deletions"),
        (command("PUBSUB", "NUMSUB", *KEYS[:17]), b"exceed the limit of 524288 bytes"),
        (command("SUBSCRIBE", *KEYS[:2]), b"exceed the limit of 32768 bytes"),
    ],
    ids=["watch", "delete", "numsub", "subscribe"],
)
def test_request_beyond_a_limit_is_rejected(
    request_: bytes, expected: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcache.server.http.api.keyspace.MAX_DELETIONS", 0)
    monkeypatch.setattr("raftcache.compat.redis.server.commands.pubsub.MAX_SUBSCRIBED_BYTES", LIMIT)
    assert expected in Connection(Stage(durable=False, size=1), request_).exchange()


@pytest.mark.parametrize(("clients", "keys", "named"), [(8, 100, 5), (1, 300, 0)])
def test_large_invalidations_name_no_keys(clients: int, keys: int, named: int) -> None:
    stage = filled()
    trackers = [simulated_client.Client(stage) for _ in range(clients)]
    for each in trackers:
        each.pipeline("HELLO 3", "CLIENT TRACKING ON BCAST")
    stage.write(DeleteMany((*KEYS[:keys],)))
    everything = [each.reply().endswith(b"invalidate\r\n_\r\n") for each in trackers]
    assert everything.count(False) == named


def test_many_notifications_of_one_key_disconnect_subscribers() -> None:
    stage = filled(notify_keyspace_events="KA")
    subscriber = simulated_client.Client(stage)
    subscriber.call("PSUBSCRIBE __keyspace@0__:other*")
    script = "for i = 1, 300 do redis.call('SET', KEYS[1], i) end"
    Client(stage, "n1").pipeline(("EVAL", script, "1", KEYS[0]))
    stage.until(lambda: subscriber.closed)


def test_replayed_event_beyond_the_watch_buffer_becomes_a_resync() -> None:
    stage = filled()
    scope = Scope(b"", is_prefix=True)
    first = stage.node().watches.open(scope)
    stage.until(lambda: first.started)
    cursor = first.take()[0].cursor
    stage.write(DeleteMany((*KEYS[:40],)))
    resumed = stage.node().watches.open(scope, cursor)
    stage.until(lambda: resumed.started)
    assert [event.reason for event in resumed.take()] == ["slow"]


def test_unacknowledged_revocations_are_bounded_and_charged() -> None:
    stage = filled(near_cache_prefixes="c")
    node = stage.node()
    keys = [b"c" + key[1:] for key in KEYS[:4]]
    holder = node.holders.open()
    taken = list[Any]()
    stage.wait(1.0)
    for key in keys:
        assert stage.submit(AcquireLease(key, holder.id, "n1"), 0).parts
    for key in keys[:3]:
        node.write(RequestContext(node.now() + 5), Set(key, b""))
        stage.wait(0.01)

    async def take() -> None:
        taken.extend(await holder.take())

    node.runtime.spawn(take(), "holder")
    stage.until(lambda: bool(taken))
    assert [named for _, named in taken] == [keys[:1], keys[1:2], None]
    assert node.replicas[0].leases.bytes // LIMIT == 4
    for number, _ in taken:
        holder.acknowledge(number)
    assert node.replicas[0].leases.bytes // LIMIT == 1


def test_touches_and_idle_samples_count_bytes() -> None:
    cache = filled().node().replicas[0].machine.cache
    recency = touches.Recency(float, 1.0, touches.TokenBucket(1.0))
    recency.age(cache.table)
    recency.add(KEYS)
    assert 0 < sum(map(len, recency.waiting)) <= MB + LIMIT
    sample = idle_times.IdleTimes(cache, 0.0)
    assert sample.quantiles(1.0) and sum(map(len, sample._keys)) <= MB // 4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["GET", "DEL"])
def test_script_may_use_more_missing_keys_than_fit_in_a_frame(name: str) -> None:
    stage = Stage(durable=False, size=1, groups=1, native=True)
    script = (
        f"for i = 1, 2200 do redis.call('{name}', i .. ARGV[1]) end return redis.call('INCR', 1)"
    )
    assert Client(stage, "n1").pipeline(("EVAL", script, "0", KEYS[0][:-4])) == [b":1\r\n"]


def test_long_keys_are_stored_and_scanned_in_bounded_pages() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    client = Client(stage, "n1")
    keys = [(b"%d" % n).ljust(LIMIT, b"k") for n in range(MAX_SCAN_BYTES // LIMIT + 10)]
    assert {*client.pipeline(*(("SET", key, "v") for key in keys))} == {b"+OK\r\n"}
    replies = client.pipeline(("SELECT", "3"), ("RPUSH", keys[0], "v"), ("GET", keys[0] + b"k"))
    assert replies[1] == b":1\r\n" and b"exceeds max_key_bytes" in replies[2]
    first, cursor = stage.page(0, count=10_000)
    assert cursor and sorted(first + stage.scan(0, cursor)) == sorted(keys)


def test_log_entry_expires_a_bounded_size_of_keys() -> None:
    machine = Machine()
    apply_command(machine, LogCommand(1, (), tuple(Set(key, b"", ttl_ms=1) for key in KEYS)))
    while stored := len(machine.cache.table):
        apply_command(machine, LogCommand(5, (), ()))
        assert 0 < (stored - len(machine.cache.table)) * LIMIT <= 2 * MB


@pytest.mark.parametrize("kind", [Get, Delete])
def test_locked_keys_count_as_prepared_bytes(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.cache.engine.participant.MAX_PREPARED_BYTES", LIMIT)
    first, second, third = (Prepare(key[:5], (), 100, Atomic((kind(key),))) for key in KEYS[:3])
    ops = first, second, Decide(first.txn, 100, False), third
    statuses = [each.status for each in apply_command(Machine(), LogCommand(1, (), ops))]
    assert statuses == [Status.OK, Status.ABORTED, Status.OK, Status.OK]


def test_near_eviction_copies_a_bounded_size_of_keys() -> None:
    machine = Machine()
    submit = Mock()
    for key in KEYS:
        machine.cache.table.add(key, Entry(b"", 1), False, CONDEMNED, 0)
    replica = Mock(machine=machine, applying=False, id=0)
    leases = Mock()
    leases.held.return_value = ()
    NearEvictor(replica, leases, Mock(is_overrun=False), submit, float).advance()
    assert submit.called and sum(map(len, leases.held.call_args.args[0])) < MB
