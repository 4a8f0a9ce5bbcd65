"""Tests that replicated users stay consistent across nodes under faults."""

import random

import pytest

from jepsen_like.simulation import cluster
from raftcache.cluster.messages import RemoveRequest
from raftcache.cluster.metadata.users import MAX_BYTES
from raftcache.compat.redis.server.replies import UNAVAILABLE, error
from tests.support.acl.simulated_client import NO_KEY, OK, WRONGPASS, Client, set_user
from tests.support.cache.snapshots import restore_machine
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.repetitions import nightly
from tests.support.resp.wire import strings

NODES = ("n1", "n2", "n3")
LEASE_S = 5.0
CLUSTER_DOWN = error(UNAVAILABLE)
STALE_ACLS = b"-CLUSTERDOWN This node's ACLs are not up to date; try another node\r\n"
NOAUTH = b"-NOAUTH Authentication required.\r\n"
NULL = b"$-1\r\n"


def user_names(stage: Stage, node: str) -> list[bytes]:
    return strings(Client(stage, node).call("ACL USERS"))


def connect_early(stage: Stage, node: str) -> Client:
    """Connect to a starting node as soon as it listens."""
    stage.until(lambda: len(stage.cluster.network.listeners(node)) > 2)
    return Client(stage, node)


@also_busy
def test_acl_change_is_enforced_on_all_nodes_once_acknowledged() -> None:
    stage = Stage(size=5, replication=3, durable=False, native=True)
    nodes = stage.cluster.names
    for via in nodes:
        set_user(stage, "app", "~a* +@all", via)
        clients = [Client(stage, node, "app") for node in nodes]
        assert {each.call("GET a") for each in clients} == {NULL}
        assert Client(stage, via).call("ACL SETUSER app resetkeys ~b*") == OK
        assert {each.call("GET a") for each in clients} == {NO_KEY}


@also_busy
def test_concurrent_acl_changes_are_all_applied() -> None:
    stage = Stage(durable=False)
    admins = [Client(stage, node) for node in NODES * 4]
    for number, admin in enumerate(admins):
        admin.send(f"ACL SETUSER app ~k{number}", f"ACL SETUSER u{number}")
    assert {admin.reply() for admin in admins * 2} == {OK}
    for node in NODES:
        assert len(user_names(stage, node)) == len(admins) + 2
        assert Client(stage, node).call("ACL GETUSER app").count(b"~k") == len(admins)


def test_users_are_not_keys_and_survive_flush_and_restart() -> None:
    stage = Stage()
    set_user(stage, "app", "~a* +@all")
    admin = Client(stage)
    before = admin.call("ACL LIST")
    assert admin.pipeline("DBSIZE", "KEYS *", "FLUSHALL") == [b":0\r\n", b"*0\r\n", OK]
    machine = stage.node().replicas[0].machine
    assert restore_machine(b"".join(machine.snapshot())).cache.users == machine.cache.users != b""
    for node in NODES:
        stage.cluster.crash(node, power=True)
    for node in NODES:
        stage.cluster.start(node)
    stage.until(stage.ready, 20)
    assert {Client(stage, node).call("ACL LIST") for node in NODES} == {before}


@pytest.fixture
def stale_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a node serve ``READONLY`` reads locally even while it is partitioned."""
    monkeypatch.setattr(cluster, "READONLY_STALENESS_S", 60.0)
    monkeypatch.setattr(
        cluster, "node_settings", cluster.node_settings.__wrapped__
    )  # bypass the cache


@also_busy
@pytest.mark.usefixtures("stale_reads")
def test_partitioned_node_rejects_key_access_after_lease() -> None:
    stage = Stage(durable=False, native=True)
    stage.lead(0, "n1")
    set_user(stage, "app", "~* &* +@all -@admin")
    reader = Client(stage, "n3", "app")
    subscriber = Client(stage, "n3")
    admin = Client(stage, "n3")
    assert reader.pipeline("READONLY", "GET a") == [OK, NULL]
    subscriber.call("SUBSCRIBE news")
    stage.isolate("n3")
    isolated_at = stage.scheduler.now
    assert Client(stage).call("ACL SETUSER app resetkeys") == OK
    assert reader.call("GET a") == NULL, "the test requires a locally served read"
    stage.wait(isolated_at + LEASE_S + 0.1 - stage.scheduler.now)
    assert reader.call("GET a") == CLUSTER_DOWN and subscriber.closed
    assert Client(stage, "n3").call("AUTH app secret") == STALE_ACLS
    assert b"redis_version" in admin.call("INFO"), "operators can still diagnose the node"
    stage.cluster.network.heal()
    stage.until(stage.ready, 20)
    assert reader.call("GET a") == NO_KEY


@pytest.mark.slow
@also_busy
@pytest.mark.usefixtures("stale_reads")
@pytest.mark.parametrize("deletes_unknown_user", [False, True])
def test_cluster_without_users_needs_no_lease(deletes_unknown_user: bool) -> None:
    stage = Stage(durable=False)
    if deletes_unknown_user:
        assert Client(stage).call("ACL DELUSER unknown") == b":0\r\n"
    reader = Client(stage, "n3")
    assert reader.pipeline("READONLY", "GET a") == [OK, NULL]
    stage.isolate("n3")
    stage.wait(2 * LEASE_S)
    assert reader.call("GET a") == NULL


@also_busy
@pytest.mark.slow
@pytest.mark.parametrize("empty", [False, True])
@pytest.mark.parametrize("reaches_others", [False, True])
def test_starting_node_does_not_admit_revoked_clients(empty: bool, reaches_others: bool) -> None:
    stage = Stage()
    set_user(stage, "app", "~* +@all -@admin")
    set_user(stage, "admin", "~* +@all")
    stage.wait(1)
    stage.cluster.wipe("n3") if empty else stage.cluster.crash("n3", power=False)
    stage.until(lambda: stage.cluster.leader(0) not in (None, "n3"))
    assert Client(stage).pipeline("ACL DELUSER app", "ACL SETUSER default off") == [b":1\r\n", OK]
    if not reaches_others:
        stage.isolate("n3")
    stage.cluster.start("n3")
    revoked_client = connect_early(stage, "n3")
    anonymous = Client(stage, "n3")
    observer = Client(stage, "n3")
    revoked_client.send("AUTH app secret")
    anonymous.send("SET a 1")
    observer.send("INFO")
    if reaches_others:
        assert revoked_client.reply() == WRONGPASS
        assert observer.reply() == NOAUTH and anonymous.reply() in (NOAUTH, CLUSTER_DOWN)
        return
    assert revoked_client.reply().startswith(b"-CLUSTERDOWN")
    reply = anonymous.reply()  # a blank node appends the reason
    assert reply.startswith(CLUSTER_DOWN.rstrip()) if empty else reply == CLUSTER_DOWN
    if not empty:
        assert Client(stage, "n3", "admin").pipeline("PING", "GET a") == [
            b"+PONG\r\n",
            CLUSTER_DOWN,
        ]
    stage.cluster.network.heal()
    stage.until(stage.ready, 30)
    assert anonymous.call("GET a") == NOAUTH


@also_busy
def test_users_migrate_with_their_group_to_new_nodes() -> None:
    stage = Stage(size=1, replication=1, groups=1)
    set_user(stage, "app", "~a* +@all")
    stage.cluster.join("n2")
    assert connect_early(stage, "n2").call("AUTH app secret") in (OK, STALE_ACLS)
    stage.until(stage.ready, 30)
    stage.result(stage.node().removals.submit(RemoveRequest(("n1",)), stage.node().now() + 5))
    stage.until(lambda: [*stage.node("n2").topology.listed] == ["n2"], 60)
    stage.cluster.crash("n1", power=True)
    stage.wait(2 * LEASE_S)
    assert Client(stage, "n2", "app").pipeline("GET a", "GET b") == [NULL, NO_KEY]


@pytest.mark.slow
@pytest.mark.usefixtures("stale_reads")
@pytest.mark.parametrize("seed", [1, nightly(4)])
def test_revoked_permission_never_outlives_lease_under_faults(seed: int) -> None:
    """Each change revokes the permission on one key and grants it on the next."""
    stage = Stage(size=5, replication=3, groups=3)
    rng = random.Random(seed)
    machines = stage.cluster
    network = stage.cluster.network
    checked = 0
    set_user(stage, "app", "+@all ~k0")
    revoked: list[tuple[int, float]] = []
    for step in range(1, 13):
        network.heal()
        nodes = rng.sample(machines.names, 5)
        if rng.random() < 0.7:
            cut = rng.randint(1, 2)
            network.partition([nodes[:cut], nodes[cut:]])
        for name in nodes[: rng.randint(0, 1)]:
            machines.crash(name, power=rng.random() < 0.5)
        stage.wait(rng.random())
        if Client(stage, nodes[-1]).call(f"ACL SETUSER app resetkeys ~k{step}") == OK:
            revoked.append((step - 1, stage.scheduler.now))
        if nodes[0] not in machines.nodes:
            machines.start(nodes[0])
            connect_early(stage, nodes[0])
        stage.wait(rng.choice((0.1, LEASE_S + 1)))
        old = [
            f"GET k{k}"
            for k, revoked_at in revoked
            if revoked_at < stage.scheduler.now - LEASE_S - 1
        ][-1:]
        for name in nodes:
            replies = Client(stage, name).pipeline("AUTH app secret", "READONLY", *old)
            if replies[0] == OK and old:
                checked += 1
                # The client is disconnected if it authenticated against an outdated table.
                assert replies[2] in (NO_KEY, CLUSTER_DOWN, b""), (step, name)
    network.heal()
    stage.until(stage.ready, 30)
    stage.wait(2)
    assert checked and len({Client(stage, name).call("ACL LIST") for name in machines.names}) == 1


@also_busy
def test_recreated_user_is_a_different_user() -> None:
    stage = Stage(durable=False)
    stage.lead(0, "n1")
    set_user(stage, "app", "~* +@all")
    revoked_client = Client(stage, "n3", "app")
    stage.isolate("n3")
    assert Client(stage).pipeline("ACL DELUSER app", "ACL SETUSER app on ~* +@all")[1] == OK
    stage.cluster.network.heal()
    stage.until(lambda: revoked_client.closed, 20)


@also_busy
def test_scripts_use_caller_permissions_on_the_leader() -> None:
    stage = Stage(durable=False, groups=1)
    stage.lead(0, "n1")
    set_user(stage, "app", "~a* +@all -del")
    admin = Client(stage, "n2")
    app = Client(stage, "n2", "app")
    script = "return(redis.call(unpack(ARGV)))"
    sha = admin.call(f"SCRIPT LOAD {script}").split()[1].decode()
    for call in (f"EVAL {script} 1 a", f"EVALSHA {sha} 1 a"):
        assert app.call(f"{call} SET a 1") == OK
        assert b"No permissions to access a key" in app.call(f"{call} SET b 1")
        assert b"to run the 'del' command" in app.pipeline("MULTI", f"{call} DEL a", "EXEC")[2]
        assert b"SORT" not in app.call(f"{call} SORT a1") and b"-ERR" in app.call(
            f"{call} SORT a1 GET b*"
        )
    assert admin.pipeline("GET a", "GET b") == [b"$1\r\n1\r\n", NULL]
    assert admin.call("ACL LOG").count(b"lua") == 3, "denials are logged on the client's node"


@also_busy
@pytest.mark.parametrize("node", ["n1", "n2"])
def test_earlier_commands_in_transaction_do_not_widen_script_permissions(node: str) -> None:
    stage = Stage(durable=False, groups=1)
    stage.lead(0, "n1")
    set_user(stage, "app", "~a* +@all")
    app = Client(stage, node, "app")
    call = "EVAL return(redis.call(unpack(ARGV))) 1 a"
    for first in ("SCRIPT LOAD return(1)", "SCRIPT EXISTS 0", "SCRIPT FLUSH", "SORT a"):
        reply = app.pipeline("MULTI", first, f"{call} SET a1 1", f"{call} SET b 1", "EXEC")[-1]
        assert OK + b"-ERR ACL failure in script: No permissions to access a key" in reply


@also_busy
def test_user_table_size_is_limited() -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    rules = " ".join(f"~{number}{'k' * 500}" for number in range(15))
    replies = [admin.call(f"ACL SETUSER u{number} {rules}") for number in range(72)]
    assert replies[0] == OK and b"would exceed %d bytes" % MAX_BYTES in replies[-1]
    assert b"must not exceed 8192 bytes" in admin.call(f"ACL SETUSER u0 {rules.replace('k', 'j')}")
    assert admin.call("ACL DELUSER u0") == b":1\r\n"


@also_busy
@pytest.mark.parametrize("revocation", ["ACL DELUSER rogue", "ACL SETUSER rogue -@all"])
@pytest.mark.parametrize("node", ["n1", "n2"])
def test_queued_acl_change_cannot_undo_revocation_of_its_user(revocation: str, node: str) -> None:
    stage = Stage(durable=False)
    set_user(stage, "rogue", "+@all")
    admin = Client(stage)
    clients = [Client(stage, node, "rogue") for _ in range(10)]
    admin.send(revocation)
    for client in clients:
        client.send("ACL SETUSER rogue +@all")
    assert admin.reply() in (OK, b":1\r\n")
    stage.wait(2)
    assert b"+@all" not in admin.call("ACL GETUSER rogue")
