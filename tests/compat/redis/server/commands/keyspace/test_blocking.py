"""Blocking commands and cross-group moves, on a simulated cluster."""

import itertools
from unittest.mock import patch

import pytest

from raftcache.cache.ops import Atomic, Delete, Prepare
from raftcache.cluster.messages import RemoveRequest, Wakeup
from raftcache.compat.redis.blocking.blocked_clients import BlockedClients
from raftcache.compat.redis.blocking.wait_queues import GRACE_S, WaitQueues
from raftcache.compat.redis.server.replies import array, bulk, integer
from raftcache.compat.redis.server.server import RespServer
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

NIL = b"*-1\r\n"
WRONG_TYPE = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"


def resp_array(*items: str | bytes) -> bytes:
    """Encode an array. A ``str`` item becomes a bulk string, and ``bytes`` is already encoded."""
    return array(bulk(each.encode()) if isinstance(each, str) else each for each in items)


class BlockingCluster:
    """A cluster of three nodes and two groups. One group has ``a`` and ``a2``, the other ``b``."""

    def __init__(self, **settings: object) -> None:
        self.stage = stage = Stage(durable=False, **settings)  # type: ignore[arg-type]
        stage.until(lambda: all(x.topology.member_list.revision for x in self._nodes()))
        self.a, self.a2, self.b = (stage.key_of(*x).decode() for x in ((0, 0), (0, 1), (1, 0)))
        self._servers: dict[str, RespServer] = {}
        self.admin = self.client("n3")
        stage.wait(0.5)

    def _nodes(self) -> list:  # type: ignore[type-arg]
        return [*self.stage.cluster.nodes.values()]

    def client(self, node: str) -> Client:
        if node not in self._servers:
            self._servers[node] = front_end(self.stage, node)
        return Client(self.stage, node, self._servers[node])

    def call(self, command: str) -> bytes:
        return self.admin.pipeline(tuple(command.split()))[0]

    def blocked_client(self, command: str, node: str = "n3") -> Client:
        """Return a new client that has sent ``command`` and is blocked on it."""
        client = self.client(node)
        client.send(tuple(command.split()))
        self.stage.wait(0.05)
        assert client.unread == b""
        return client

    def log_entries(self) -> int:
        """Return the total number of entries in all logs."""
        return sum(x.raft.log.last_index for x in self.stage.node("n3").replicas.values())


@pytest.fixture
def cluster() -> BlockingCluster:
    return BlockingCluster()


@pytest.fixture(scope="module")
def module_cluster() -> BlockingCluster:
    return BlockingCluster()


@pytest.fixture
def shared(module_cluster: BlockingCluster) -> BlockingCluster:
    """Return the module's shared cluster, flushed, for tests without faults."""
    module_cluster.call("FLUSHALL")
    return module_cluster


ENTRY = resp_array(resp_array("1-1", resp_array("f", "v")))


@pytest.mark.parametrize("other", ["a2", "b"])
@pytest.mark.parametrize(
    ("wait", "write", "reply"),
    [
        ("BLPOP O K 0", "RPUSH K x y", lambda key: resp_array(key, "x")),
        ("BRPOP K O 9", "RPUSH K x y", lambda key: resp_array(key, "y")),
        (
            "BLMPOP 0 2 O K RIGHT COUNT 2",
            "RPUSH K x y z",
            lambda k: resp_array(k, resp_array("z", "y")),
        ),
        ("BLMOVE K O LEFT RIGHT 0", "RPUSH K x y", lambda key: bulk(b"x")),
        ("BRPOPLPUSH K O 0", "RPUSH K x y", lambda key: bulk(b"y")),
        ("BZPOPMIN O K 0", "ZADD K 1 x 2 y", lambda key: resp_array(key, "x", "1")),
        ("BZPOPMAX O K 0", "ZADD K 1 x 2 y", lambda key: resp_array(key, "y", "2")),
        (
            "BZMPOP 0 2 O K MIN",
            "ZADD K 1 x",
            lambda key: resp_array(key, resp_array(resp_array("x", "1"))),
        ),
        (
            "XREAD BLOCK 0 STREAMS O K $ $",
            "XADD K 1-1 f v",
            lambda key: resp_array(resp_array(key, ENTRY)),
        ),
    ],
)
def test_blocking_command_returns_written_element(
    shared: BlockingCluster, other: str, wait: str, write: str, reply: object
) -> None:
    def substitute_keys(command: str) -> str:
        names = {"K": shared.a, "O": getattr(shared, other)}
        return " ".join(names.get(arg, arg) for arg in command.split())

    client = shared.blocked_client(substitute_keys(wait))
    shared.call(substitute_keys(write))
    assert client.replies(1) == [reply(shared.a)]  # type: ignore[operator]


def test_blocking_timeout_writes_no_log_entry(shared: BlockingCluster) -> None:
    shared.stage.wait(0.5)
    before = shared.log_entries()
    started_at = shared.stage.scheduler.now
    client = shared.blocked_client(f"BLPOP {shared.a} {shared.b} 1.5")
    client.send(("PING",))
    assert client.replies(2) == [NIL, b"+PONG\r\n"]
    assert shared.stage.scheduler.now - started_at >= 1.45
    assert shared.log_entries() == before
    assert shared.call(f"RPUSH {shared.a} x") == integer(1)
    shared.stage.wait(0.1)
    assert shared.call(f"LLEN {shared.a}") == integer(1)


def test_command_after_long_block_gets_full_timeout(shared: BlockingCluster) -> None:
    client = shared.client("n3")
    client.send(("BLPOP", shared.a, "0"), ("INCR", shared.b))
    shared.stage.wait(6.0)
    shared.call(f"RPUSH {shared.a} x")
    assert client.replies(2) == [resp_array(shared.a, "x"), integer(1)]


def test_blocked_clients_stay_fifo_across_leader_changes(cluster: BlockingCluster) -> None:
    nodes = ("n3", "n1", "n2", "n3", "n2", "n1")
    clients = [cluster.blocked_client(f"BLPOP {cluster.a} 0", node) for node in nodes]
    for client, leader in zip(clients, itertools.cycle(("n2", "n3", "n1")), strict=False):
        cluster.stage.lead(0, leader)
        cluster.stage.wait(0.1)
        cluster.call(f"RPUSH {cluster.a} x")
        assert client.replies(1) == [resp_array(cluster.a, "x")]


def test_pop_shares_log_entry_with_push_only_on_the_leaders_node(shared: BlockingCluster) -> None:
    clients = [shared.blocked_client(f"BLPOP {shared.a} 0", node) for node in ("n1", "n2", "n3")]
    for node, client in zip(("n1", "n2", "n3"), clients, strict=True):
        before = shared.log_entries()
        shared.call(f"RPUSH {shared.a} x")
        assert client.replies(1) == [resp_array(shared.a, "x")]
        shared.stage.wait(0.1)
        assert shared.log_entries() == before + (1 if node == shared.stage.leader(0) else 2)


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
@pytest.mark.parametrize("keys", ["{a}", "{a2} {a}", "{b} {a}"])
def test_blocked_client_precedes_pipelined_pop(
    shared: BlockingCluster, node: str, keys: str
) -> None:
    a = shared.a
    names = keys.format(a=shared.a, a2=shared.a2, b=shared.b)
    client = shared.blocked_client(f"BLPOP {names} 0", node)
    replies = shared.admin.pipeline(("RPUSH", a, "x"), ("LLEN", a), ("LPOP", a))
    assert replies == [integer(1), integer(0), b"$-1\r\n"]
    assert client.replies(1) == [resp_array(a, "x")]


@pytest.mark.parametrize(
    "commands",
    [
        ["RPUSH {a2} x", "RENAME {a2} {a}"],
        ["RPUSH {a2} x", "COPY {a2} {a}"],
        ["RPUSH {a2} x", "SORT {a2} ALPHA STORE {a}"],
        ["RPUSH {a2} x", "LMOVE {a2} {a} LEFT LEFT"],
        ["RPUSH {b} x", "LMOVE {b} {a} LEFT LEFT"],
        ["RPUSH {b} x", "RENAME {b} {a}"],
        ["MULTI", "RPUSH {a} y", "LPOP {a}", "RPUSH {a} x", "EXEC"],
        ["MULTI", "RPUSH {a} x", "SET {b} v", "EXEC"],
        ["EVAL return(redis.call('RPUSH',KEYS[1],'x')) 1 {a}"],
    ],
    ids=lambda commands: commands[-1].split()[0],
)
@pytest.mark.parametrize("removal", ["LPOP", "DEL"])
def test_blocked_client_is_served_however_its_key_becomes_ready(
    shared: BlockingCluster, commands: list[str], removal: str
) -> None:
    client = shared.blocked_client(f"BLPOP {shared.a} 0", "n2")
    for command in commands[:-1]:
        shared.call(command.format(a=shared.a, a2=shared.a2, b=shared.b))
    last = commands[-1].format(a=shared.a, a2=shared.a2, b=shared.b)
    assert shared.admin.pipeline(tuple(last.split()), (removal, shared.a))[1] in (
        b"$-1\r\n",
        integer(0),
    )
    assert client.replies(1) == [resp_array(shared.a, "x")]


def test_blocked_client_precedes_pop_in_pipeline_with_cross_group_write(
    shared: BlockingCluster,
) -> None:
    a = shared.a
    client = shared.blocked_client(f"BLPOP {shared.a} 0")
    mset = "MSET", shared.a2, "v", shared.b, "v"
    assert shared.admin.pipeline(mset, ("RPUSH", a, "x"), ("LPOP", a), mset)[2] == b"$-1\r\n"
    assert client.replies(1) == [resp_array(a, "x")]


def test_blocked_client_precedes_deletion_after_cross_group_rename(
    cluster: BlockingCluster,
) -> None:
    for _ in range(20):  # the order of the messages varies
        client = cluster.blocked_client(f"BLPOP {cluster.a} 0", "n2")
        cluster.call(f"RPUSH {cluster.b} x")
        replies = cluster.admin.pipeline(("RENAME", cluster.b, cluster.a), ("DEL", cluster.a))
        assert (replies[1], *client.replies(1)) == (integer(0), resp_array(cluster.a, "x"))


def test_blocked_client_is_served_by_restore(shared: BlockingCluster) -> None:
    shared.call(f"RPUSH {shared.a2} x")
    payload = shared.call(f"DUMP {shared.a2}").split(b"\r\n", 1)[1][:-2]
    client = shared.blocked_client(f"BLPOP {shared.a} 0", "n2")
    replies = shared.admin.pipeline(("RESTORE", shared.a, "0", payload), ("LPOP", shared.a))
    assert replies == [b"+OK\r\n", b"$-1\r\n"]
    assert client.replies(1) == [resp_array(shared.a, "x")]


def test_blocked_moves_form_a_chain_in_one_log_entry(shared: BlockingCluster) -> None:
    popper = shared.blocked_client(f"BLPOP {shared.a2} 0", leader := shared.stage.leader(0))
    mover = shared.blocked_client(f"BLMOVE {shared.a} {shared.a2} LEFT LEFT 0", leader)
    before = shared.log_entries()
    shared.call(f"RPUSH {shared.a} x")
    assert (mover.replies(1), popper.replies(1)) == ([bulk(b"x")], [resp_array(shared.a2, "x")])
    shared.stage.wait(0.1)
    assert shared.log_entries() == before + 1


@pytest.mark.parametrize("other", ["a2", "b"])
def test_blocking_xread_receives_entry_that_is_deleted_next(
    shared: BlockingCluster, other: str
) -> None:
    client = shared.blocked_client(f"XREAD BLOCK 0 STREAMS {getattr(shared, other)} {shared.a} $ $")
    shared.admin.pipeline(("XADD", shared.a, "1-1", "f", "v"), ("XDEL", shared.a, "1-1"))
    assert client.replies(1) == [resp_array(resp_array(shared.a, ENTRY))]


def test_large_reply_to_blocking_xread_is_not_sent_in_a_wakeup(
    shared: BlockingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[object] = []
    on_wakeup = BlockedClients.on_wakeup

    def record(self: BlockedClients, node: str, wakeup: Wakeup) -> None:
        served.extend(wakeup.served)
        on_wakeup(self, node, wakeup)

    monkeypatch.setattr(BlockedClients, "on_wakeup", record)
    monkeypatch.setattr("raftcache.compat.redis.blocking.wait_queues.MAX_SERVED_BYTES", len(ENTRY))
    client = shared.blocked_client(f"XREAD BLOCK 0 STREAMS {shared.a} $")
    shared.call(f"XADD {shared.a} 1-1 f v")
    assert client.replies(1) == [resp_array(resp_array(shared.a, ENTRY))]
    assert not served


def test_client_blocked_in_two_groups_receives_one_element(shared: BlockingCluster) -> None:
    client = shared.blocked_client(f"BLPOP {shared.a} {shared.b} 0")
    shared.admin.pipeline(("RPUSH", shared.a, "x"), ("RPUSH", shared.b, "x"))
    client.replies(1)
    shared.stage.wait(0.1)
    assert shared.call(f"EXISTS {shared.a} {shared.b}") == integer(1)


@pytest.mark.parametrize("pushed", [False, True])
def test_blocking_timeout_during_partition_loses_no_element(
    cluster: BlockingCluster, pushed: bool
) -> None:
    cluster.stage.lead(0, "n1")
    client = cluster.blocked_client(f"BLPOP {cluster.a} 0.2", "n2")
    cluster.stage.isolate("n2")
    if pushed:
        cluster.call(f"RPUSH {cluster.a} x")
    cluster.stage.wait(0.4)
    assert client.unread == b""
    cluster.stage.cluster.network.heal()
    assert client.replies(1) == [resp_array(cluster.a, "x") if pushed else NIL]


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_timeout_during_pop_loses_no_element(cluster: BlockingCluster, node: str) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    client = cluster.blocked_client(f"BLPOP {cluster.a} 0.2", node)
    leader = stage.node().replicas[0]
    cluster.admin.send(("RPUSH", cluster.a, "x"))
    if node == "n2":  # its pop has a log entry of its own
        stage.until(lambda: len(leader.machine.cache) == 1)
    stage.node().stall(leader.raft, 0.3)
    assert client.replies(1) == [resp_array(cluster.a, "x")]


def test_blocked_client_gets_no_element_from_discarded_entry(cluster: BlockingCluster) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    client = cluster.blocked_client(f"BLPOP {cluster.a} 0", "n1")
    stage.isolate("n1")
    client.another().send(("RPUSH", cluster.a, "discarded"))
    stage.until(lambda: stage.cluster.leader(0) in ("n2", "n3"))
    cluster.call(f"RPUSH {cluster.a} committed")
    stage.cluster.network.heal()
    assert client.replies(1) == [resp_array(cluster.a, "committed")]


@pytest.mark.parametrize("locked", [False, True])
def test_push_that_precedes_registration_is_served(cluster: BlockingCluster, locked: bool) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    cluster.blocked_client(f"BLPOP {cluster.a2} 0")  # the leader closes empty wait queues
    with patch.object(WaitQueues, "on_wait_update", autospec=True) as delayed:
        client = cluster.blocked_client(f"BLPOP {cluster.a} 0", "n1")
        cluster.call(f"RPUSH {cluster.a} x")
    if locked:  # by a transaction that leaves the list unchanged
        until_ms = stage.node().replicas[0].clock.now_ms() + 5000
        part = Atomic((Delete(cluster.a.encode()),))
        stage.submit(Prepare(b"t" * 16, ((0, until_ms), (1, until_ms)), until_ms, part), 0)
    WaitQueues.on_wait_update(*delayed.call_args.args)
    assert client.replies(1) == [resp_array(cluster.a, "x")]


def test_disconnected_client_pops_nothing(shared: BlockingCluster) -> None:
    half_closed, closed, remaining = (
        shared.blocked_client(f"BLPOP {shared.a} 0") for _ in range(3)
    )
    half_closed.send(("SET", shared.b, "v"))
    half_closed.half_close()
    closed.close()
    shared.call(f"RPUSH {shared.a} x y")
    assert remaining.replies(1) == [resp_array(shared.a, "x")]
    assert (shared.call(f"LLEN {shared.a}"), shared.call(f"EXISTS {shared.b}")) == (
        integer(1),
        integer(0),
    )
    assert half_closed.closed and half_closed.unread == b""


@pytest.mark.parametrize("command", ["BLPOP {a} {b} 0.1", "BLMOVE {a} {b} LEFT LEFT 0.1"])
@pytest.mark.parametrize("shutdown", [False, True])
def test_closing_client_gets_no_timeout_reply_for_a_nonempty_list(
    cluster: BlockingCluster, command: str, shutdown: bool
) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    cluster.call(f"RPUSH {cluster.a} x")
    stage.isolate("n2")
    client = cluster.blocked_client(command.format(a=cluster.a, b=cluster.b), "n2")
    stage.wait(0.1)  # the command has timed out, and waits for a read of its keys
    if shutdown:
        stage.node("n2").process.call_soon(client._connection.close)
    else:
        client.half_close()
    stage.cluster.network.heal()
    stage.until(lambda: client.closed)
    assert client.unread == b""
    assert cluster.call(f"LLEN {cluster.a}") == integer(1)


def test_client_kill_ends_blocking_command(shared: BlockingCluster) -> None:
    client = shared.client("n3")
    number = client.pipeline(("CLIENT", "ID"))[0][1:-2].decode()
    client.send(("BLPOP", shared.a, "0"))
    shared.stage.wait(0.05)
    assert shared.call(f"CLIENT KILL ID {number}") == integer(1)
    shared.stage.until(lambda: client.closed)
    assert client.unread == b""


def test_unresponsive_node_does_not_stall_wait_queue(cluster: BlockingCluster) -> None:
    cluster.stage.lead(0, "n1")
    for _ in range(10):
        cluster.blocked_client(f"BLPOP {cluster.a} 0", "n2")
    second = cluster.blocked_client(f"BLPOP {cluster.a} 0")
    cluster.stage.isolate("n2")
    cluster.call(f"RPUSH {cluster.a} x")
    cluster.stage.until(lambda: bool(second.unread), 2 * GRACE_S)


def test_clients_of_unresponsive_node_resume_waiting_in_order(cluster: BlockingCluster) -> None:
    cluster.stage.lead(0, "n1")
    clients = [cluster.blocked_client(f"BLPOP {cluster.a} 0", "n2") for _ in range(4)]
    cluster.stage.isolate("n2")
    replies = cluster.admin.pipeline(("RPUSH", cluster.a, "x"), ("LPOP", cluster.a))
    assert replies == [integer(1), bulk(b"x")]
    cluster.stage.cluster.network.heal()
    cluster.stage.wait(3.0)
    for client in clients:
        cluster.call(f"RPUSH {cluster.a} y")
        assert client.replies(1) == [resp_array(cluster.a, "y")]


@pytest.mark.parametrize("command", ["BLPOP {a} 0", "BLMOVE {a} {b} LEFT LEFT 0"])
def test_blocking_pop_applies_once_across_leader_crash(
    cluster: BlockingCluster, command: str
) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    cluster.call(f"RPUSH {cluster.a} x y")
    stage.wait(0.1)
    log = stage.node("n2").replicas[0].raft.log
    client = cluster.client("n3")
    other = stage.node("n3").replicas[0].raft.log
    before = log.last_index
    client.send(tuple(command.format(a=cluster.a, b=cluster.b).split()))
    stage.until(lambda: max(log.last_index, other.last_index) > before)
    stage.cluster.crash("n1", power=True)
    assert client.replies(1)[0].endswith(bulk(b"x"))
    assert cluster.call(f"LRANGE {cluster.a} 0 -1") == resp_array("y")


@pytest.mark.parametrize("replicated", [False, True])
def test_client_stays_blocked_if_leader_crashes_during_push(
    cluster: BlockingCluster, replicated: bool
) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    worker = cluster.blocked_client(f"BRPOP {cluster.a} {cluster.a2} 0")
    logs = [stage.node(x).replicas[0].raft.log for x in (("n2", "n3") if replicated else ("n1",))]
    before = logs[0].last_index
    if not replicated:
        stage.cluster.network.block_all([("n1", "n2"), ("n1", "n3")])
    cluster.client("n1").send(("LPUSH", cluster.a, "first"))
    stage.until(lambda: all(log.last_index > before for log in logs))
    assert worker.unread == b""
    stage.cluster.crash("n1", power=True)
    stage.wait(3.0)
    assert cluster.call(f"LPUSH {cluster.a} second") == integer(1)
    assert worker.replies(1) == [resp_array(cluster.a, "first" if replicated else "second")]
    assert cluster.call(f"LLEN {cluster.a}") == integer(replicated)


def test_transaction_after_pop_survives_leader_crash(cluster: BlockingCluster) -> None:
    """Celery would otherwise lose the job, because it does not repeat the transaction."""
    stage = cluster.stage
    queue = cluster.a
    unacked = cluster.a2
    stage.lead(0, "n1")
    worker = cluster.blocked_client(f"BRPOP {queue} 0")
    cluster.call(f"LPUSH {queue} job")
    assert worker.replies(1) == [resp_array(queue, "job")]
    log = stage.node("n1").replicas[0].raft.log
    before = log.last_index
    save = (("MULTI",), ("HSET", unacked, "tag", "job"), ("EXEC",))
    stage.cluster.network.block_all([("n1", "n2"), ("n1", "n3")])
    worker.send(*save)
    stage.until(lambda: log.last_index > before)
    stage.cluster.crash("n1", power=True)
    assert worker.replies(3)[-1] == resp_array(integer(1))
    assert cluster.call(f"HGET {unacked} tag") == bulk(b"job")


def test_blocking_command_survives_replica_move() -> None:
    cluster = BlockingCluster(size=4, replication=3)
    stage = cluster.stage
    group = next(g for g, nodes in enumerate(stage.node().topology.placement) if "n3" in nodes)
    key = stage.key_of(group).decode()
    leaving = next(x for x in stage.node().topology.placement[group] if x != "n3")
    stage.lead(group, leaving)
    clients = [cluster.blocked_client(f"BLPOP {key} 0", node) for node in stage.cluster.names]
    node = stage.node("n3")
    stage.result(node.removals.submit(RemoveRequest((leaving,)), node.now() + 5))
    stage.until(lambda: group not in stage.node(leaving).replicas, 20.0)
    cluster.call(f"RPUSH {key} x x x x")
    assert [client.replies(1) for client in clients] == [[resp_array(key, "x")]] * 4


def test_partitioned_node_unblocks_clients_with_error() -> None:
    cluster = BlockingCluster()
    cluster.stage.lead(0, "n1")
    popper = cluster.blocked_client(f"BLPOP {cluster.a} 0")
    reader = cluster.blocked_client(f"XREAD BLOCK 0 STREAMS {cluster.a2} $")
    cluster.stage.isolate("n3")
    cluster.stage.until(lambda: bool(popper.unread and reader.unread), 20.0)
    assert popper.unread.startswith(b"-CLUSTERDOWN")
    assert reader.unread.startswith(b"-CLUSTERDOWN")


def test_blocking_xreadgroup_delivers_once_and_reports_deletion(shared: BlockingCluster) -> None:
    shared.call(f"XGROUP CREATE {shared.a} g $ MKSTREAM")
    first, second = (
        shared.blocked_client(f"XREADGROUP GROUP g {name} BLOCK 0 STREAMS {shared.a} >")
        for name in "xy"
    )
    readers = [
        shared.blocked_client(f"XREAD BLOCK 0 STREAMS {shared.a} $", node) for node in ("n1", "n2")
    ]
    shared.call(f"XADD {shared.a} 1-1 f v")
    for client in (first, *readers):
        assert client.replies(1) == [resp_array(resp_array(shared.a, ENTRY))]
    shared.call(f"XACK {shared.a} g 1-1")
    shared.stage.wait(0.3)
    before = shared.log_entries()
    shared.stage.wait(0.3)
    assert (second.unread, shared.log_entries()) == (b"", before)
    shared.call(f"DEL {shared.a}")
    assert second.replies(1)[0].startswith(b"-NOGROUP")


def test_blocked_consumer_fails_when_its_group_is_destroyed(shared: BlockingCluster) -> None:
    shared.call(f"XGROUP CREATE {shared.a} g $ MKSTREAM")
    client = shared.blocked_client(f"XREADGROUP GROUP g c BLOCK 0 STREAMS {shared.a} >")
    shared.call(f"XGROUP DESTROY {shared.a} g")
    assert client.replies(1)[0].startswith(b"-NOGROUP")


def test_blocked_client_survives_flush_and_is_served_by_move(shared: BlockingCluster) -> None:
    client = shared.blocked_client(f"BLPOP {shared.a} 0")
    key = shared.a
    shared.call("FLUSHDB")
    shared.client("n2").pipeline(("SELECT", "1"), ("RPUSH", key, "x"), ("MOVE", key, "0"))
    assert client.replies(1) == [resp_array(key, "x")]


def test_wrong_type_fails_new_but_not_blocked_command(shared: BlockingCluster) -> None:
    client = shared.blocked_client(f"BLPOP {shared.a} 0")
    shared.call(f"SET {shared.a} v")
    assert shared.call(f"BLPOP {shared.b} {shared.a} 0") == WRONG_TYPE
    shared.call(f"DEL {shared.a}")
    shared.call(f"RPUSH {shared.a} x")
    assert client.replies(1) == [resp_array(shared.a, "x")]


def test_blocking_command_in_multi_and_other_database(shared: BlockingCluster) -> None:
    client = shared.client("n1")
    pops = ("BLPOP", shared.a, shared.b, "0"), ("BLMOVE", shared.a, shared.a2, "LEFT", "LEFT", "0")
    assert client.pipeline(("MULTI",), *pops, ("EXEC",))[-1] == resp_array(NIL, b"$-1\r\n")
    client.pipeline(("SELECT", "1"))
    client.send(pops[0])
    shared.call(f"RPUSH {shared.b} other")
    shared.client("n2").pipeline(("SELECT", "1"), ("RPUSH", shared.b, "x"))
    assert client.replies(1) == [resp_array(shared.b, "x")]


@pytest.mark.parametrize(
    ("mode", "reply"),
    [("TIMEOUT", NIL), ("ERROR", b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n")],
)
def test_blocked_client_is_reported_and_can_be_unblocked(
    shared: BlockingCluster, mode: str, reply: bytes
) -> None:
    client = shared.client("n3")
    number = client.pipeline(("CLIENT", "ID"))[0][1:-2].decode()
    client.send(("BLPOP", shared.a, "0"))
    shared.stage.wait(0.05)
    assert b"blocked_clients:1\r" in shared.call("INFO clients")
    assert b" flags=b " in shared.call(f"CLIENT LIST ID {number}")
    assert shared.call(f"CLIENT UNBLOCK {number} {mode}") == integer(1)
    assert client.replies(1) == [reply]
    assert shared.call(f"CLIENT UNBLOCK {number}") == integer(0)
    assert b"blocked_clients:0\r" in shared.call("INFO clients")


# -- failed nodes and reservations

POPS = {
    "BLPOP {k} 0": "RPUSH {k} x",
    "BRPOP {b} {k} 0": "RPUSH {k} x",
    "BLMPOP 0 1 {k} LEFT COUNT 5": "RPUSH {k} x",
    "BLMOVE {k} {a} LEFT LEFT 0": "RPUSH {k} x",
    "BRPOPLPUSH {k} {b}2 0": "RPUSH {k} x",
    "BZPOPMIN {k} 0": "ZADD {k} 1 x",
    "BZPOPMAX {k} 0": "ZADD {k} 1 x",
    "BZMPOP 0 1 {k} MIN": "ZADD {k} 1 x",
    "XREADGROUP GROUP g c BLOCK 0 STREAMS {k} >": "XADD {k} * f x",
    "XREADGROUP GROUP g c NOACK BLOCK 0 STREAMS {k} >": "XADD {k} * f x",
}
"""Each blocking pop, and a command that adds the element ``x`` to its key."""


@pytest.mark.parametrize("fault", ["kill", "power", "freeze", "partition", "one-way partition"])
def test_failed_node_takes_no_later_element(fault: str) -> None:
    cluster = BlockingCluster(leader_placement="follow")
    stage = cluster.stage
    survivors = []
    pushes = []
    for group in range(2):
        stage.lead(group, "n1")
    for number, (pop, push) in enumerate(POPS.items()):
        names = {"k": f"{{{cluster.a}}}{number}", "a": cluster.a, "b": f"{{{cluster.b}}}"}
        if "GROUP" in pop:
            cluster.call(f"XGROUP CREATE {names['k']} g $ MKSTREAM")
        for _ in range(3):
            cluster.blocked_client(pop.format(**names), "n2")
        survivors.append(cluster.blocked_client(pop.format(**names)))
        pushes.append(tuple(push.format(**names).split()))
    if fault == "freeze":
        stage.node("n2").process.pause()
    elif fault == "partition":
        stage.isolate("n2")
    elif fault == "one-way partition":
        stage.cluster.network.block("n1", "n2")
    else:
        stage.cluster.crash("n2", power=fault == "power")
    cluster.admin.pipeline(*pushes)
    stage.until(lambda: all(bulk(b"x") in each.unread for each in survivors), 2 * GRACE_S)


@pytest.mark.parametrize(
    "command",
    [
        "LPOP {a} 5",
        "DEL {a}",
        "LTRIM {a} 1 0",
        "RENAME {a} {a2}",
        "EVAL return(redis.call('DEL',ARGV[1])) 1 {a2} {a}",
    ],
)
def test_removal_waits_for_reserved_element(shared: BlockingCluster, command: str) -> None:
    client = shared.blocked_client(f"BLPOP {shared.a} 0", shared.stage.followers(0)[0])
    removal = command.format(a=shared.a, a2=shared.a2).split()
    shared.admin.pipeline(("RPUSH", shared.a, "x", "y"), tuple(removal))
    assert client.replies(1) == [resp_array(shared.a, "x")]


def test_reservation_outlasts_pop_that_fails_validation(
    cluster: BlockingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.stage.lead(0, "n1")
    a = cluster.a
    client = cluster.blocked_client(f"BLPOP {cluster.a} 0", "n2")
    cluster.stage.node("n2").process.pause()
    cluster.call(f"RPUSH {a} x")
    cluster.admin.send(("LPOP", a))
    cluster.stage.wait(GRACE_S / 10)
    faults = {"effects made to fail validation", "leader runs commands with log entries in flight"}

    def inject_once(name: str) -> bool:
        pending = name in faults
        faults.discard(name)
        return pending

    monkeypatch.setattr("raftcache.compat.redis.evaluation.evaluator.buggify", inject_once)
    monkeypatch.setattr("raftcache.cluster.replica.proposer.buggify", inject_once)
    cluster.stage.node("n2").process.resume()
    assert cluster.admin.replies(1) == [b"$-1\r\n"]
    assert client.replies(1) == [resp_array(a, "x")]
    assert cluster.stage.node("n1").replicas[0].metrics.failed_validations == 1


def test_reservation_does_not_delay_other_commands(cluster: BlockingCluster) -> None:
    cluster.stage.lead(0, "n1")
    a = cluster.a
    client = cluster.blocked_client(f"BLPOP {cluster.a} 0", "n2")
    cluster.stage.node("n2").process.pause()
    cluster.admin.send(("RPUSH", a, "x"), ("EXPIRE", a, "99"), ("RPUSH", a, "y"), ("RPOP", a))
    cluster.stage.until(lambda: cluster.admin.unread.endswith(bulk(b"y")), GRACE_S / 2)
    cluster.stage.node("n2").process.resume()
    assert client.replies(1) == [resp_array(a, "x")]


@pytest.mark.parametrize(
    ("near", "push"), [("BLMPOP 0 1 {a} LEFT COUNT 5", "{a}"), ("BLPOP {a} {a2} 0", "{a2}")]
)
def test_nearer_client_leaves_reserved_element(
    shared: BlockingCluster, near: str, push: str
) -> None:
    names = {"a": shared.a, "a2": shared.a2}
    first = shared.blocked_client(f"BLPOP {shared.a} 0", shared.stage.followers(0)[0])
    second = shared.blocked_client(near.format(**names), shared.stage.leader(0))
    shared.admin.pipeline(("RPUSH", shared.a, "x"), ("RPUSH", push.format(**names), "y"))
    assert first.replies(1) == [resp_array(shared.a, "x")]
    assert second.replies(1)[0].endswith(bulk(b"y"))


@pytest.mark.parametrize("command", ["BLPOP {a} 0.2", "BLMOVE {a} {b} LEFT LEFT 0.2"])
@pytest.mark.parametrize("disconnects", [False, True])
def test_pop_sent_to_failed_leader_is_resubmitted_only_for_a_connected_client(
    cluster: BlockingCluster, command: str, disconnects: bool
) -> None:
    stage = cluster.stage
    stage.lead(0, "n1")
    client = cluster.blocked_client(command.format(a=cluster.a, b=cluster.b), "n2")
    cluster.client("n1").send(("RPUSH", cluster.a, "x"))
    stage.until(lambda: bool(stage.node("n2").router.outstanding))
    stage.cluster.crash("n1", power=True)
    if disconnects:
        client.close()
    stage.wait(3.0)
    assert client.unread.endswith(bulk(b"x")) is not disconnects
    assert cluster.call(f"LLEN {cluster.a}") == integer(disconnects)


@pytest.mark.parametrize(
    ("mode", "reply"), [("TIMEOUT", b"-CLUSTERDOWN"), ("ERROR", b"-UNBLOCKED")]
)
def test_client_unblock_without_leader_does_not_report_empty_keys(
    cluster: BlockingCluster, mode: str, reply: bytes
) -> None:
    cluster.stage.lead(0, "n1")
    cluster.call(f"RPUSH {cluster.a} x")
    client = cluster.client("n3")
    number = client.pipeline(("CLIENT", "ID"))[0][1:-2].decode()
    cluster.stage.isolate("n3")
    client.send(("BLPOP", cluster.a, "0"))
    cluster.stage.wait(0.05)
    assert cluster.call(f"CLIENT UNBLOCK {number} {mode}") == integer(1)
    assert client.replies(1)[0].startswith(reply)


# -- cross-group commands


@pytest.mark.parametrize(
    "command",
    ["BLMOVE {a} {b} LEFT LEFT 1", "RPOPLPUSH {a} {b}", "LMPOP 2 {b} {a} LEFT", "BLPOP {b} {a} 1"],
)
def test_cross_group_workers_all_make_progress(shared: BlockingCluster, command: str) -> None:
    shared.admin.pipeline(("RPUSH", shared.a, *"x" * 30))
    clients = [shared.client(node) for node in ("n1", "n2", "n3")]
    for client in clients:
        client.send(*[tuple(command.format(a=shared.a, b=shared.b).split())] * 10)
    shared.stage.until(lambda: any(x.unread.count(bulk(b"x")) == 10 for x in clients))
    assert all(x.unread.count(bulk(b"x")) >= 2 for x in clients)
    assert all(reply.endswith(bulk(b"x")) for x in clients for reply in x.replies(10))


def test_cross_group_moves_and_pops_fetch_no_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = BlockingCluster(size=5, replication=3, groups=5)
    stage = cluster.stage
    keys = [stage.key_of(group).decode() for group in range(5)]
    for group, key in enumerate(keys):
        stage.lead(group, stage.node().topology.placement[group][0])
        cluster.admin.pipeline(("RPUSH", key, *"x" * 20))
    stage.wait(1.0)
    monkeypatch.delattr("raftcache.cache.engine.export.pack")
    for source, other in itertools.permutations(keys, 2):
        assert cluster.call(f"RPOPLPUSH {source} {other}") == bulk(b"x")
        popped = cluster.call(f"BLPOP {{{other}}}empty {source} {' '.join(keys)} 0")
        assert popped == resp_array(source, "x")


def test_producer_does_not_starve_transaction_that_fetches_its_list() -> None:
    cluster = BlockingCluster(size=5, replication=3, groups=5)
    stage = cluster.stage
    placement = cluster.stage.node().topology.placement
    stage.lead(0, placement[0][0])
    group = next(x for x, nodes in enumerate(placement) if placement[0][0] not in nodes)
    queue = stage.key_of(group).decode()
    producer = cluster.client(stage.leader(group))
    for _ in range(20):
        producer.pipeline(("RPUSH", queue, "x" * 60_000, "last"))
    cluster.admin.send(("MULTI",), ("RPOPLPUSH", queue, cluster.a), ("EXEC",))
    for _ in range(100):
        producer.pipeline(("LPUSH", queue, "x"))
    assert cluster.admin.unread.endswith(bulk(b"last"))


def test_lmove_of_large_list_across_groups(shared: BlockingCluster) -> None:
    a = shared.a
    b = shared.b
    length = 20_001
    for start in range(0, length, 7000):
        shared.admin.pipeline(("RPUSH", a, *map(str, range(start, min(length, start + 7000)))))
    assert shared.call(f"LMPOP 2 {b} {a} LEFT") == resp_array(a, resp_array("0"))
    shared.call(f"LPUSH {a} x y")
    assert shared.call(f"LMOVE {a} {b} LEFT RIGHT") == bulk(b"y")
    assert shared.call(f"RPOPLPUSH {a} {b}") == bulk(b"%d" % (length - 1))
    assert shared.call(f"LRANGE {b} 0 -1") == resp_array(str(length - 1), "y")
    shared.call(f"SET {b} v")
    assert shared.call(f"LMOVE {a} {b} LEFT RIGHT") == WRONG_TYPE
    assert shared.call(f"LINDEX {a} 0") == bulk(b"x")


def test_concurrent_lmove_moves_each_element_once(shared: BlockingCluster) -> None:
    elements = [str(number) for number in range(12)]
    shared.admin.pipeline(("RPUSH", shared.a, *elements))
    clients = [shared.client(node) for node in ("n1", "n2", "n3") * 4]
    for client in clients:
        client.send(("LMOVE", shared.a, shared.b, "LEFT", "RIGHT"))
    assert sorted(x.replies(1)[0] for x in clients) == sorted(bulk(x.encode()) for x in elements)
    assert shared.call(f"LRANGE {shared.b} 0 -1") == resp_array(*elements)


def test_smove_across_groups(shared: BlockingCluster) -> None:
    shared.call(f"SADD {shared.a} x y")
    assert [shared.call(f"SMOVE {shared.a} {shared.b} x") for _ in "12"] == [integer(1), integer(0)]
    assert [shared.call(f"SMEMBERS {key}") for key in (shared.a, shared.b)] == [
        resp_array("y"),
        resp_array("x"),
    ]
    shared.call(f"SET {shared.b} v")
    assert shared.call(f"SMOVE {shared.a} {shared.b} z") == WRONG_TYPE


def test_blocking_xread_across_groups_resolves_last_ids_once(shared: BlockingCluster) -> None:
    shared.call(f"XADD {shared.a} 0-1 f old")
    shared.call(f"XADD {shared.b} 5-1 f old")
    client = shared.blocked_client(f"XREAD BLOCK 0 STREAMS {shared.b} {shared.a} $ $")
    last_entry = shared.blocked_client(f"XREAD BLOCK 0 STREAMS {shared.a2} +")
    for key, reader in (shared.a, client), (shared.a2, last_entry):
        shared.call(f"XADD {key} 1-1 f v")
        assert reader.replies(1) == [resp_array(resp_array(key, ENTRY))]


def test_blocked_move_across_groups_keeps_element_if_destination_has_wrong_type(
    shared: BlockingCluster,
) -> None:
    client = shared.blocked_client(f"BRPOPLPUSH {shared.a} {shared.b} 0")
    shared.call(f"SET {shared.b} v")
    shared.call(f"RPUSH {shared.a} x")
    assert client.replies(1) == [WRONG_TYPE]
    assert shared.call(f"LRANGE {shared.a} 0 -1") == resp_array("x")


def test_blocking_pop_across_groups_takes_first_nonempty_key(shared: BlockingCluster) -> None:
    for key in shared.a2, shared.b:
        shared.call(f"RPUSH {key} x")
    assert shared.call(f"BLPOP {shared.a} {shared.b} {shared.a2} 0") == resp_array(shared.b, "x")


def test_xread_across_groups(shared: BlockingCluster) -> None:
    a, b = shared.a, shared.b
    for key in (a, b):
        shared.call(f"XADD {key} 1-1 f v")
    expected = resp_array(resp_array(b, ENTRY), resp_array(a, ENTRY))
    assert shared.call(f"XREAD STREAMS {b} {a} 0 0") == expected
    assert shared.call(f"XREAD STREAMS {b} {a} 1-1 $") == NIL
    shared.call(f"XGROUP CREATE {b} g 0")
    assert shared.call(f"XREADGROUP GROUP g c STREAMS {b} {a} > >").startswith(b"-NOGROUP")
    shared.call(f"XGROUP CREATE {a} g 0")
    assert shared.call(f"XREADGROUP GROUP g c STREAMS {b} {a} > >") == expected


def test_xread_across_groups_is_atomic_if_it_finds_nothing(cluster: BlockingCluster) -> None:
    """One of the streams has an entry at all times, but each is empty when it is first read."""
    a = cluster.a
    b = cluster.b
    stage = cluster.stage
    stage.lead(0, "n3")
    stage.lead(1, "n1")
    logged = cluster.log_entries()
    assert cluster.call(f"XREAD STREAMS {a} {b} 0 0") == NIL
    assert cluster.log_entries() == logged
    cluster.call(f"XADD {b} 1-1 f v")
    reader = cluster.client("n3")
    writer = cluster.client("n2")
    stage.cluster.network.delay("n3", "n1", 0.08)
    reader.send(("XREAD", "STREAMS", a, b, "0", "0"))
    stage.wait(0.01)
    writer.pipeline(("XADD", a, "1-1", "f", "v"))
    writer.pipeline(("DEL", b))
    assert reader.replies(1) == [resp_array(resp_array(a, ENTRY))]


def test_pipelined_pops_return_replies_above_response_limit() -> None:
    cluster = BlockingCluster(max_response_bytes=100_000)
    leader = cluster.stage.node("n1").topology.leaders[0]
    other = next(node for node in ("n1", "n2") if node != leader)
    element = "x" * 60_000
    for _ in range(30):
        cluster.admin.pipeline(("RPUSH", cluster.a, element))
    assert (
        cluster.client(other).pipeline(*[("LPOP", cluster.a)] * 30) == [bulk(element.encode())] * 30
    )


def test_blocked_client_receives_reply_above_frame_limit() -> None:
    size = 64 * 1024
    cluster = BlockingCluster(
        max_frame=2 * 1024 * 1024,
        max_response_bytes=size,
        max_batch_bytes=2 * size,
        max_value_bytes=size,
    )
    for _ in range(40):
        cluster.admin.pipeline(("RPUSH", cluster.a2, "x" * 60_000))
    client = cluster.blocked_client(f"BLMPOP 0 1 {cluster.a} LEFT COUNT 40", "n2")
    assert cluster.call(f"RENAME {cluster.a2} {cluster.a}") == b"+OK\r\n"
    assert client.replies(1) == [resp_array(cluster.a, resp_array(*["x" * 60_000] * 40))]
