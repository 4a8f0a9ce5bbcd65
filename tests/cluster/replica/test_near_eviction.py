"""Tests for the eviction of near keys, in virtual time. Holders never acknowledge."""

import itertools
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.engine.records import StringRecord
from raftcache.cache.keyspace.table import Table
from raftcache.cache.ops import (
    BLOCKED,
    REVOKED,
    AcquireLease,
    Atomic,
    Clear,
    ConfigOverride,
    Delete,
    Get,
    Idempotent,
    Prepare,
    Restore,
    Result,
    Rewrite,
    Set,
    Status,
)
from raftcache.cluster.replica import near_eviction, proposer
from raftcache.cluster.replica.backpressure import RECENT_S
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn import sequencer
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests  # noqa: F401
from tests.support.resp.simulated_client import Client

pytestmark = pytest.mark.slow

LEASE_S = 2.0
PROMPT_S = 0.1
VALUE = bytes(5_000)
SET = "return redis.call('SET', KEYS[1], ARGV[1])"
DELETE = "return redis.call('DEL', unpack(KEYS))"
Commands = Sequence[tuple[bytes | str, ...]]
_numbers = itertools.count()


@pytest.fixture
def no_second_chance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep held keys from displacing the other keys of a test."""
    monkeypatch.setattr(near_eviction, "MAX_FRUITLESS_STEPS", 0)


class Scene(Stage):
    """One group with room for about 100 values."""

    def __init__(self, **settings: Any) -> None:
        defaults = {"max_memory": "1mb", "policy": "cache-lru", "leader_placement": "follow"}
        settings.setdefault("near_cache_prefixes", ("near:", "django:"))
        super().__init__(
            durable=False,
            no_evict_prefixes=("near:keep:",),
            near_cache_lease=LEASE_S,
            default_timeout=5.0,
            **{"groups": 1, **defaults, **settings},
        )
        self.lead(0, "n1")
        self.wait(LEASE_S)
        self.capacity = self.table.budget // (len(VALUE) + self.table.entry_bytes + 12)

    @property
    def replica(self) -> Replica:
        return self.node(self.leader(0)).replicas[0]

    @property
    def table(self) -> Table:
        return self.replica.machine.cache.table

    def fill(self, fraction: float, prefix: bytes = b"near:", ttl_ms: int = 0) -> list[bytes]:
        keys = [prefix + b"%d" % next(_numbers) for _ in range(int(fraction * self.capacity))]
        for start in range(0, len(keys), 2):
            ops = [Set(key, VALUE, ttl_ms) for key in keys[start : start + 2]]
            assert {each.status for each in self.batch(ops)} == {Status.CREATED}
        return keys

    def hold(self, keys: Iterable[bytes], holder: int = 0, group: int = 0) -> int:
        """Request copies, and return how many were granted."""
        node = self.node()
        results = list[Result]()
        ops = [AcquireLease(key, f"{holder:032x}.n1", "n1", f"user{holder}") for key in keys]
        node.submit(RequestContext(node.now() + 5), ops, results.extend, group=group)
        self.until(lambda: bool(results))
        return sum(bool(each.parts) for each in results)

    def present(self, keys: Iterable[bytes]) -> int:
        return sum(key in self.table for key in keys)

    def within_budget(self) -> bool:
        return self.replica.machine.stats.bytes <= self.table.budget

    def peak_until(self, done: Callable[[], bool]) -> float:
        """Return the highest ratio of the stored bytes to the budget."""
        machine = self.replica.machine
        ratios = list[float]()

        def sample() -> bool:
            ratios.append(machine.stats.bytes / machine.settings.budget_bytes)
            return done()

        self.until(sample)
        return max(ratios)

    def check_waits(self, waiting: list[Commands], prompt: list[Commands], via: str) -> None:
        """Send each pipeline on its own connection, all in one tick, while eviction lags."""
        first = Client(self, via)
        pipelines = waiting + prompt
        clients = [first.another() for _ in pipelines]
        for client, commands in zip(clients, waiting, strict=False):
            client.send(*commands)
        for _ in range(2):
            pairs = [*zip(clients[len(waiting) :], prompt, strict=True)]
            started = self.scheduler.now
            for client, commands in pairs:
                client.send(*commands)
            for client, commands in pairs:
                assert not any(x.startswith(b"-") for x in client.replies(len(commands)))
                assert self.scheduler.now - started < 2 * PROMPT_S, commands
            self.wait(0.4)
        for client, commands in zip(clients, waiting, strict=False):
            assert client.unread.count(b"\r\n") < len(commands), commands
        for client, commands in zip(clients, waiting, strict=False):
            assert not any(x.startswith(b"-") for x in client.replies(len(commands)))

    def lag(self) -> tuple[list[bytes], float]:
        """Make eviction wait for a holder. Return its keys and the end of its lease."""
        keys = self.fill(0.9)
        until = self.scheduler.now + LEASE_S
        assert self.hold(keys) == len(keys)
        assert self.set(b"session:large", bytes(self.table.budget // 3)).status is Status.CREATED
        return keys, until


@also_busy
@pytest.mark.parametrize("policy", ["cache-lru", "allkeys-s3fifo", "cache-s3fifo", "volatile-lru"])
def test_near_keys_are_evicted_ahead_of_need(policy: str) -> None:
    scene = Scene(policy=policy)
    kept = scene.fill(0.1, b"near:keep:", 10**6)
    keys = list[bytes]()
    for _ in range(100):
        keys += scene.fill(0.02, ttl_ms=10**6)
        assert scene.within_budget()
    scene.wait(1)
    assert scene.present(kept) == len(kept) and scene.present(keys) > 0.8 * scene.capacity
    for node in scene.cluster.nodes.values():
        assert node.replicas[0].machine.stats.evictions == len(keys) - scene.present(keys)
    assert scene.replica.demand.report().pinned < 0.11 * scene.table.budget


@also_busy
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
def test_policy_protects_near_keys(policy: str) -> None:
    scene = Scene(policy=policy)
    keys = scene.fill(1.0)
    assert scene.set(b"near:more", 3 * VALUE).status is Status.OUT_OF_MEMORY
    scene.wait(1)
    assert scene.present(keys) == len(keys)


@also_busy
def test_subscribers_see_evictions() -> None:
    scene = Scene(notify_keyspace_events="Eeg")
    client = Client(scene, "n2")
    client.pipeline(("PSUBSCRIBE", "__keyevent@0__:*"))
    first = scene.fill(1.1)[0]
    scene.wait(0.5)
    events = client.unread
    assert b":evicted\r\n$%d\r\n%b\r\n" % (len(first), first) in events and b":del" not in events


@also_busy
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("event", ["none", "flush", "failover"])
def test_held_key_is_evicted_only_after_its_lease(event: str, native: bool) -> None:
    scene = Scene(native=native)
    if event == "flush":
        assert scene.submit(Clear(), 0).status is Status.OK
    keys, until = scene.lag()
    if event == "failover":
        scene.isolate("n1")
        scene.until(lambda: scene.cluster.leader(0) not in (None, "n1"))
    table = scene.table
    scene.until(lambda: not all(key in table for key in keys))
    assert scene.scheduler.now >= until
    scene.wait(0.5)
    assert scene.within_budget()


@also_busy
@pytest.mark.parametrize("via", ["n1", "n2"])
@pytest.mark.usefixtures("no_second_chance")
def test_only_writes_with_growth_wait_while_eviction_lags(via: str) -> None:
    scene = Scene(native=via == "n1")
    keys = scene.fill(0.9)
    assert scene.hold(keys) == len(keys)
    scene.wait(0.3)  # for the touches of these reads
    Client(scene, via).pipeline(
        *(("SET", key, "1") for key in ("session:s", "session:t", "near:x1", "near:x2", "n")),
        ("HSET", "near:hash", "a", "1", "b", "2"),
        ("SET", "session:large", bytes(scene.table.budget // 3)),
    )
    waiting: list[Commands] = [
        [("SET", "a", "v")],
        [("APPEND", "near:b", "v")],
        [("HSET", "c", "f", "v")],
        [("MSET", "session:d", "v", "d", "v")],
        [("MULTI",), ("SADD", "near:e", "v"), ("EXEC",)],
        [("EVAL", SET, "1", "f", "v")],
        [("COPY", "session:s", "g")],
        [("RENAME", "session:t", "h")],
        [("RPUSH", "i", "v"), ("EXPIRE", "i", "100")],
        [("INCR", "j")],
        [("SET", "first", "v"), ("DEL", "first")],
        [("SADD", "second", "v"), ("SREM", "second", "v")],
    ]
    prompt: list[Commands] = [
        *([("SET", key, VALUE)] for key in ("lock:a", "near:keep:a", "django:@session:a")),
        *([(name, "near:x1")] for name in ("GETDEL", "DEL", "UNLINK")),
        [("DELIFEQ", "near:x2", "1")],
        [("DEL", "near:x3", "near:x4")],
        [("EXPIRE", "near:x5", "0")],
        [("HDEL", "near:hash", "a")],
        [("MULTI",), ("DEL", "near:x6"), ("HSET", "session:h", "f", "v"), ("EXEC",)],
        [("EVAL", DELETE, "1", "near:x7")],
        [("RPUSH", "jobs", "a", "b"), ("LPOP", "jobs")],
        [("INCR", "n"), ("SET", "n", "5"), ("EXPIRE", "n", "100")],
    ]
    scene.check_waits(waiting, prompt, via)
    assert not scene.present([b"first", b"second"])


def test_operations_of_other_protocols_follow_the_backpressure() -> None:
    scene = Scene()
    scene.lag()
    node = scene.node("n2")
    page = msgspec.msgpack.encode([StringRecord(key=b"a", value=b"v", expires_ms=0, flags=0)])
    adding = Restore(b"a", page, evict=True), Idempotent(b"s", 1, Set(b"b", b"v"))
    deleting = Rewrite(b"near:c", stale=True), Idempotent(b"t", 1, Delete(b"near:d"))
    futures = [node.write(RequestContext(node.now() + 5), op) for op in (*adding, *deleting)]
    assert scene.write(Set(b"e", b"v"), "n2", timeout_s=0.5) == BLOCKED
    assert [each.done() for each in futures] == [False, False, True, True]
    assert [scene.result(each).status for each in futures[:2]] == [Status.OK, Status.CREATED]
    assert b"e" not in scene.table


@pytest.mark.usefixtures("close_requests", "no_second_chance")
def test_http_deletions_locks_and_flushes_do_not_wait_for_eviction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scene = Scene()
    scene.fill(0.9)
    scene.batch([Set(key, b"v") for key in (b"near:a", b"near:b1", b"near:b2")])
    monkeypatch.setattr(scene.replica.evictor, "_pending", True)
    scene.set(b"session:large", bytes(scene.table.budget // 3))
    waiting = PendingRequest(scene, "n2", "/v1/keys/a", method="PUT", body=b"v")
    for method, target in (
        ("DELETE", "/near:a"),
        ("DELETE", "?prefix=near:b"),
        ("PUT", "/lock:a?ttl=10"),
        ("DELETE", "/lock:a"),
    ):
        assert PendingRequest(scene, "n2", f"/v1/keys{target}", method=method).status(0.2) < 300
    assert not (waiting.data or scene.present([b"near:a", b"near:b1", b"lock:a"]))
    assert Client(scene, "n2").pipeline(("FLUSHALL",)) == [b"+OK\r\n"]
    assert waiting.status(PROMPT_S) == 201


@pytest.mark.usefixtures("no_second_chance")
@pytest.mark.parametrize("kind", ["rotate", "copy", "unprotect"])
def test_renames_and_copies_stay_within_the_bound(kind: str) -> None:
    scene = Scene()
    scene.hold(scene.fill(0.9))
    client = Client(scene, "n1")
    client.pipeline(("SET", "a", VALUE))
    source = {"rotate": "a", "copy": "b", "unprotect": "session:a"}[kind]
    commands: list[tuple[bytes | str, ...]] = []
    for number in range(60):
        commands += [] if kind == "copy" and number else [("SET", source, VALUE)]
        commands.append(("COPY" if kind == "copy" else "RENAME", source, f"a{number}"))
    client.send(*commands)
    assert scene.peak_until(lambda: client.unread.count(b"\r\n") == len(commands)) < 1.1


@pytest.mark.parametrize(
    ("name", "own", "other"),
    [("SET", 5000, 900), ("SET", 900, 5000), ("SET", 5000, 5000), ("SADD", 5000, 5000)],
)
def test_no_writer_starves_while_eviction_lags(
    name: str, own: int, other: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(near_eviction, "MAX_KEYS", 1)
    scene = Scene()
    scene.fill(1.0)
    scene.replica.proposer._options = scene.replica.options._replace(large_bytes=1000)
    sizes = {Client(scene, "n1"): size for size in [other] * 20 + [own]}
    sent = dict.fromkeys(sizes, 0)

    def write() -> bool:
        for client, size in sizes.items():
            if client.unread.count(b"\r\n") == sent[client]:
                client.send((name, f"near:{next(_numbers)}", bytes(size)))
                sent[client] += 1
        return max(sent.values()) == 15

    scene.until(write)
    assert min(sent.values()) > 7


def test_timed_out_writes_are_freed_while_eviction_lags() -> None:
    scene = Scene()
    scene.lag()
    assert scene.write(Set(b"a", VALUE), timeout_s=0.2) == BLOCKED
    scene.wait(PROMPT_S)
    assert scene.replica.backpressure.lags and not scene.replica.locks.waiting


def test_timed_out_writes_leave_the_room_to_later_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under overload, the oldest writes have always timed out since the last timer call."""
    scene = Scene()
    monkeypatch.setattr(scene.replica.locks, "expire_waiters", lambda: None)
    _, until = scene.lag()
    node = scene.node()
    scene.wait(until - scene.scheduler.now - 0.5)
    for number in range(50):
        node.write(RequestContext(node.now() + 0.2), Set(b"%d" % number, 10 * VALUE))
    assert scene.set(b"patient", 10 * VALUE).status is Status.CREATED
    assert scene.scheduler.now < until + 3 * PROMPT_S


@pytest.mark.usefixtures("no_second_chance")
@pytest.mark.parametrize("kind", ["plain", "sequenced", "coordinated"])
@pytest.mark.parametrize("via", ["n1", "n2"])
def test_revocation_ends_the_wait_for_eviction(
    kind: str, via: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sequencer, "suits_sequencer", lambda _: kind == "sequenced")
    scene = Scene(groups=2)
    here = scene.key_of(0)
    there = scene.key_of(1)
    keys = scene.fill(2.5, b"near:{%b}" % here)
    scene.wait(RECENT_S)  # until plain writes have no quantum
    scene.hold(keys)
    scene.wait(0.3)  # for the touches of these reads
    scene.set(b"session:{%b}" % here, bytes(scene.table.budget // 3))
    node = scene.node(via)
    caller = SimpleNamespace(disconnected=False, revoked=False)
    context = RequestContext(node.now() + 5, caller=caller)
    future = node.batch(context, [Set(here, b"v"), Set(there, b"v")], atomic=kind != "plain")
    scene.wait(0.2)
    assert not future.done()
    caller.revoked = True
    node.router.revocations.begin()
    assert scene.result(future)[0] == REVOKED
    assert scene.replica.backpressure.lags
    scene.wait(LEASE_S)
    assert here not in scene.table


def test_deletion_overtakes_more_waiting_writes_than_fit_into_an_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scene = Scene()
    scene.lag()
    monkeypatch.setattr(proposer, "MAX_ENTRY_WORK", 4 * ENTRY_WORK)
    scene.check_waits([[("SET", f"a{n}", "v") for n in range(9)]], [[("DEL", "b")]], "n2")


@pytest.mark.usefixtures("no_second_chance")
@pytest.mark.parametrize("sequenced", [True, False])
def test_waiting_transactions_hold_no_locks_and_delay_no_deletion(
    sequenced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sequencer, "suits_sequencer", lambda _: sequenced)
    scene = Scene(groups=2)
    here, there = (f"{{{scene.key_of(group).decode()}}}" for group in range(2))
    keys = scene.fill(2.5, f"near:{here}".encode())
    scene.hold(keys)
    scene.wait(0.3)  # for the touches of these reads
    Client(scene, "n1").pipeline(
        ("HSET", f"{here}h", "a", "1", "b", "2"),
        ("SET", f"session:{here}", bytes(scene.table.budget // 3)),
    )
    waiting: list[Commands] = [
        [("MSET", f"{here}a", "v", f"{there}a", "v")],
        [("MULTI",), ("SADD", f"{here}b", "v"), ("DEL", f"{there}b"), ("EXEC",)],
        [("EVAL", f"redis.call('DEL', KEYS[2]) {SET}", "2", f"{here}c", f"{there}c", "v")],
    ]
    prompt: list[Commands] = [
        [("DEL", f"{there}a")],
        [("DEL", f"{here}a", f"{there}b")],
        [("MULTI",), ("HDEL", f"{here}h", "a"), ("DEL", f"{there}d"), ("EXEC",)],
        [("EVAL", DELETE, "2", f"{here}e", f"{there}e")],
        [("MSET", f"session:{here}f", "v", f"session:{there}f", "v")],
    ]
    node = scene.node()
    ops = [Set(f"{tag}g".encode(), b"v") for tag in (here, there)]
    batch = node.batch(RequestContext(node.now() + 5), ops, atomic=True)
    scene.check_waits(waiting, prompt, "n2")
    assert {each.status for each in scene.result(batch)} == {Status.CREATED}


def test_deletion_does_not_wait_for_the_near_keys_of_another_group() -> None:
    scene = Scene(groups=2)
    here, there = (f"{{{scene.key_of(group).decode()}}}" for group in range(2))
    keys = scene.fill(2.5, f"near:{there}".encode())
    scene.wait(10)
    scene.hold(keys, group=1)
    Client(scene, "n2").send(*(("SET", f"{here}{n}", VALUE) for n in range(40)))
    scene.wait(0.5)
    assert scene.replica.demand.holding
    prompt: list[Commands] = [[("DEL", f"{here}a")], [("SET", f"session:{here}", "v")]]
    scene.check_waits([[("SET", f"{here}b", VALUE)]], prompt, "n2")


@pytest.mark.parametrize(
    ("policy", "new_leader"),
    [
        ("cache-lru", False),
        ("allkeys-s3fifo", True),
        ("cache-s3fifo", True),
        ("cache-s3fifo", False),
        ("volatile-lru", False),
    ],
)
def test_burst_stays_within_the_bound(policy: str, new_leader: bool) -> None:
    scene = Scene(policy=policy)
    scene.hold(scene.fill(0.9, ttl_ms=10**6))
    if new_leader:
        scene.lead(0, "n3")
    plain = Client(scene, "n2")
    evaluated = Client(scene, "n1")
    plain.send(*(("SET", f"a{n}", VALUE, "EX", "9999") for n in range(60)))
    evaluated.send(("HDEL", "h", "f"), *(("SET", f"b{n}", VALUE, "EX", "9999") for n in range(60)))
    assert scene.peak_until(lambda: (plain.unread + evaluated.unread).count(b"+OK") == 120) < 1.1


@pytest.mark.parametrize(
    "command", [("SET", "k{}"), ("HSET", "k{}", "f"), ("EVAL", SET, "1", "k{}")]
)
def test_burst_in_lease_mode_stays_within_the_bound(command: tuple[str, ...]) -> None:
    scene = Scene(reads="lease", near_cache_prefixes=())
    scene.fill(0.9)
    client = Client(scene, "n1")
    client.send(*((*(x.format(n) for x in command), VALUE) for n in range(60)))
    assert scene.peak_until(lambda: client.unread.count(b"\r\n") == 60) < 1.1


def test_writers_share_the_room_while_the_budget_shrinks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(near_eviction, "MAX_KEYS", 1)
    scene = Scene()
    scene.fill(1.0)
    limit = scene.table.budget * 3 // 4
    machine = scene.replica.machine
    scene.submit(ConfigOverride(memory_limit=limit), 0)
    scene.until(lambda: scene.table.budget <= limit)
    for name in ("SET", "SADD"):
        Client(scene, "n1").send(*((name, f"near:{name}{n}", VALUE) for n in range(100)))
    assert scene.peak_until(lambda: machine.stats.bytes < 1.1 * limit) < 1.1 * 4 / 3
    assert scene.present([b"near:SET3", b"near:SADD3"]) == 2
    assert not scene.present([b"near:SET50", b"near:SADD50"])


def test_eviction_keeps_pace_with_protected_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(near_eviction, "MAX_KEYS", 1)
    scene = Scene()
    scene.fill(1.0)
    for number in range(14):
        scene.set(b"session:%d" % number, 6 * VALUE)
        assert scene.replica.machine.stats.bytes < 1.2 * scene.table.budget


@also_busy
def test_pipelined_writers_with_mixed_sizes_see_no_errors() -> None:
    scene = Scene()
    first = Client(scene, "n2")
    sizes = itertools.cycle((10, 300, 60_000, 5_000, 40, 20_000, 1))
    clients = {"SET": first, "APPEND": first.another(), "SADD": first.another()}
    for name, client in clients.items():
        client.send(*((name, f"near:{name}{n}", bytes(next(sizes))) for n in range(140)))
    for client in clients.values():
        assert not [reply for reply in client.replies(140) if reply.startswith(b"-")]
    scene.wait(1)
    assert scene.within_budget()


@also_busy
@pytest.mark.parametrize(("hot", "cold"), [(b"near:", b"page:"), (b"page:", b"near:")])
def test_near_and_other_keys_share_one_order(hot: bytes, cold: bytes) -> None:
    scene = Scene()
    unused = scene.fill(0.2, hot)
    used = scene.fill(0.5, hot)
    for _ in range(6):
        scene.wait(2.5)
        scene.batch([*map(Get, used)])
        scene.wait(0.5)
        scene.fill(0.2, cold)
    assert scene.present(used) == len(used) and scene.present(unused) <= 1


def test_held_key_counts_as_recently_used() -> None:
    scene = Scene()
    keys = scene.fill(0.1)
    assert scene.hold(keys) == len(keys)
    scene.fill(3)
    assert scene.present(keys) == len(keys) and not scene.node().holders.counters.revocations


@also_busy
def test_copies_that_are_no_longer_read_do_not_displace_other_keys() -> None:
    scene = Scene()
    keys = scene.fill(0.5)
    assert scene.hold(keys) == len(keys)
    scene.wait(LEASE_S)
    scene.fill(2, b"page:")
    assert scene.present(keys) < 0.3 * scene.capacity


@also_busy
def test_eviction_proceeds_although_every_key_is_held() -> None:
    scene = Scene()
    keys, _ = scene.lag()
    for holder in range(1, 20):
        scene.hold(keys, holder)
        scene.wait(LEASE_S / 8)
    assert scene.within_budget()


def test_key_that_becomes_protected_while_its_eviction_waits_is_kept() -> None:
    scene = Scene()
    keys, until = scene.lag()
    scene.wait(until - scene.scheduler.now - 0.03)
    assert scene.submit(ConfigOverride(policy="noeviction"), 0).status is Status.OK
    scene.wait(LEASE_S)
    assert scene.present(keys) == len(keys)


def test_locked_keys_are_kept_and_delay_no_write() -> None:
    scene = Scene()
    keys = scene.fill(0.2)
    until_ms = scene.replica.clock.now_ms() + 60_000
    vote = Prepare(b"txn", ((0, until_ms),), until_ms, Atomic((*map(Get, keys),)), hold_ms=60_000)
    assert scene.submit(vote, 0).status is Status.OK
    scene.fill(1.5)
    assert scene.present(keys) == len(keys) == len(scene.replica.machine.participant.locks)


@also_busy
def test_budget_shrinks_below_the_near_keys() -> None:
    scene = Scene()
    scene.hold(scene.fill(1.0))
    limit = scene.table.budget // 4
    scene.submit(ConfigOverride(memory_limit=limit), 0)
    machine = scene.replica.machine
    scene.until(lambda: machine.stats.bytes <= limit)


@also_busy
def test_budget_grows_before_near_keys_are_evicted() -> None:
    scene = Scene(groups=2)
    keys = scene.fill(1.5, b"near:{%b}" % scene.key_of(0))
    assert scene.present(keys) == len(keys)


@also_busy
def test_split_passes_on_the_eviction_and_its_wait() -> None:
    scene = Scene()
    keys, until = scene.lag()
    scene.cluster.raise_groups(2)
    replicas = scene.node().replicas
    scene.until(lambda: 1 in replicas and not replicas[1].split.empty)
    machines = [each.machine for each in replicas.values()]
    assert scene.scheduler.now < until and all(x.cache.table.condemned_bytes for x in machines)
    scene.until(lambda: sum(x.stats.entries for x in machines) <= len(keys))
    assert scene.scheduler.now >= until
    scene.until(lambda: all(x.stats.bytes <= x.settings.budget_bytes for x in machines))


@also_busy
def test_removal_of_the_prefix_waits_for_the_holders_and_ends_the_lag() -> None:
    scene = Scene()
    keys, until = scene.lag()
    for node in scene.cluster.nodes.values():
        node.reports.settings = replace(node.reports.settings, near_cache_prefixes=())
        node.reports.send_soon()
    table = scene.table
    scene.until(lambda: not table.near_prefixes or len(table) <= len(keys))
    assert scene.scheduler.now >= until
    scene.wait(1)
    assert not table.near_prefixes and not table.condemned_bytes
