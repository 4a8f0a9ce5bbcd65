"""Tests that revocations hold on suspended nodes and after group 0 has lost its log."""

import base64
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
import redis

from jepsen_like.simulation.cluster import HTTP_PORT, MEMCACHED_PORT
from raftcache.cluster.messages import RemoveRequest
from raftcache.testing.cluster import Cluster
from tests.support.acl.simulated_client import OK, WRONGPASS, Client, set_user
from tests.support.cluster.busy import also_busy, also_busy_nightly
from tests.support.cluster.stage import Stage

LEASE_S = 5.0
NOAUTH = b"-NOAUTH Authentication required.\r\n"
BASIC = base64.b64encode(b"bob:secret")


def send_raw(stage: Stage, client: Client, data: bytes) -> None:
    stage.node("n3").process.call_soon(client.connection.data_received, data)


def change_while_suspended(stage: Stage, command: str, user: str = "") -> None:
    """Run ``command`` while n3 is suspended, and resume n3 after its lease has expired.

    Callbacks that the test has scheduled since the suspension run before the timers of n3. Its
    monotonic clock stands still in the meantime, as in a system suspend.
    """
    process = stage.node("n3").process
    suspended_at = process.clock.now()
    stage.until(lambda: stage.cluster.leader(0) not in (None, "n3"), 10)
    assert Client(stage, "n1", user).call(command) in (OK, b":1\r\n")
    stage.wait(LEASE_S)
    process.clock.discount((process.clock.now() - suspended_at) / process.clock.rate)
    process.resume()
    stage.wait(3)


@also_busy_nightly
@pytest.mark.slow
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("protocol", ["resp", "resp-login", "http", "memcached"])
def test_suspended_node_rejects_deleted_user(protocol: str, native: bool) -> None:
    stage = with_users(durable=False, groups=1, native=native)
    stage.lead(0, "n3")
    assert Client(stage).pipeline("ACL SETUSER bob +@all", "ACL SETUSER default off") == [OK, OK]
    if protocol == "http":
        client = Client(stage, "n3", port=HTTP_PORT)
        head = b"PUT /v1/keys/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n"
        request = head + b"Authorization: Basic %b\r\n\r\n1" % BASIC
    elif protocol == "memcached":
        client = Client(stage, "n3", port=MEMCACHED_PORT)
        request = b"set k 0 0 1\r\n1\r\n"
        send_raw(stage, client, b"set login 0 0 10\r\nbob secret\r\n")
    else:
        client = Client(stage, "n3", "bob" if protocol == "resp" else "")
        request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\n1\r\n"
    if protocol == "resp-login":
        request = b"AUTH bob secret\r\n" + request
    for _ in range(2):
        stage.wait(0.1)
        send_raw(stage, client, request)
    stage.wait(0.1)
    assert Client(stage, "n1", "admin").call("DEL k") == b":1\r\n"
    node = stage.node("n3")
    lease_valid = list[bool]()
    node.process.pause()
    send_raw(stage, client, request)
    node.process.call_soon(lambda: lease_valid.append(node.users.current))
    change_while_suspended(stage, "ACL DELUSER bob", "admin")
    assert lease_valid == [False]
    assert stage.read(b"k").value is None


@also_busy
def test_suspended_node_enforces_first_user_change_on_new_connection() -> None:
    stage = Stage(durable=False, groups=1)
    client = Client(stage, "n3")
    listener = stage.cluster.network.listeners("n3")[client.port]
    stage.node("n3").process.pause()
    stage.node("n3").process.call_soon(client.connect, listener)
    stage.node("n3").process.call_soon(lambda: client.connection.data_received(b"SET k 1\r\n"))
    change_while_suspended(stage, "ACL SETUSER default off")
    assert client.reply() == NOAUTH


@also_busy
@pytest.mark.parametrize(
    ("command", "method"), [("SUBSCRIBE news", "send_message"), ("MONITOR", "push")]
)
def test_suspended_node_pushes_nothing_to_deleted_user(command: str, method: str) -> None:
    stage = Stage(durable=False, groups=1)
    set_user(stage, "bob", "~* &* +@all")
    client = Client(stage, "n3", "bob")
    client.call(command)
    stage.node("n3").process.pause()
    stage.node("n3").process.call_soon(getattr(client.connection, method), b"+secret\r\n")
    change_while_suspended(stage, "ACL DELUSER bob")
    assert client.closed and b"secret" not in client.data


@also_busy
def test_lease_ignores_confirmation_received_late() -> None:
    stage = Stage(durable=False, groups=1)
    stage.lead(0, "n1")
    set_user(stage, "bob", "~* +@all")
    node = stage.node("n3")
    replies = list[tuple[str, object]]()
    deliver = node.users.on_reply
    node.users.on_reply = lambda node, reply: replies.append((node, reply))  # type: ignore[method-assign]
    stage.until(lambda: bool(replies))
    stage.wait(LEASE_S)
    node.process.call_soon(deliver, *replies[0])
    stage.wait(0.01)
    assert not node.users.current


def revoke(stage: Stage, via: str = "n1") -> None:
    commands = ("ACL DELUSER bob", "ACL SETUSER default off")
    assert Client(stage, via).pipeline(*commands) == [b":1\r\n", OK]
    stage.wait(1)


def assert_revoked(stage: Stage, nodes: Iterable[str], *, available: bool) -> None:
    for node in nodes:
        login = Client(stage, node).call("AUTH bob secret")
        anonymous = Client(stage, node).call("GET k")
        if available:
            assert (login, anonymous) == (WRONGPASS, NOAUTH)
            assert Client(stage, node, "admin").call("SET k 1") == OK
        else:
            assert login.startswith(b"-CLUSTERDOWN") and anonymous.startswith(b"-CLUSTERDOWN")


def force_recovery(stage: Stage, survivor: str) -> None:
    stage.wait(LEASE_S)
    stage.until(lambda: not stage.node(survivor).replicas[0].raft.has_leader)
    assert stage.node(survivor).forced_recovery.force() == [0]


def with_users(**options: object) -> Stage:
    stage = Stage(**options)  # type: ignore[arg-type]
    set_user(stage, "admin", "~* +@all")
    set_user(stage, "bob", "~* +@all -@admin")
    return stage


@pytest.mark.parametrize("durable", [False, True])
def test_user_table_survives_empty_restart_of_group_0(durable: bool) -> None:
    stage = with_users(durable=durable, groups=3, replication=1)
    revoke(stage)
    host = stage.leader(0)
    stage.cluster.wipe(host) if durable else stage.cluster.crash(host, power=True)
    for name in [*stage.cluster.nodes] if durable else ():  # only their files contain the table
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.until(stage.ready, 30)
    assert_revoked(stage, stage.cluster.names, available=True)


@pytest.mark.slow
@pytest.mark.parametrize("holder_returns", [True, False])
def test_forced_recovery_waits_for_holder_of_newer_user_table(holder_returns: bool) -> None:
    stage = with_users(size=4, groups=1, replication=3, dead_node_timeout=12.0)
    cluster = stage.cluster
    *lost, survivor = stage.node().topology.placement[0]
    (holder,) = {*cluster.names} - {*lost, survivor}
    stage.lead(0, lost[0])
    stage.isolate(survivor)
    revoke(stage, lost[0])
    cluster.crash(holder, power=True)
    for name in lost:
        cluster.wipe(name)
        cluster.start(name)
    cluster.network.heal()
    node = stage.node(survivor)
    force_recovery(stage, survivor)
    stage.until(lambda: f"user table of {holder}:" in (node.not_ready_reason() or ""), 30)
    stage.wait(12)  # dead_node_timeout must not remove the holder
    assert_revoked(stage, (*lost, survivor), available=False)
    if holder_returns:
        cluster.start(holder)
        stage.until(stage.ready, 30)
        assert_revoked(stage, cluster.names, available=True)
    else:
        stage.result(node.removals.submit(RemoveRequest((holder,)), node.now() + 5))
        stage.until(lambda: node.not_ready_reason() is None, 30)
        assert Client(stage, survivor).call("AUTH bob secret") == OK


def test_fixed_membership_waits_for_empty_replacements_of_lost_members() -> None:
    stage = with_users(durable=False, groups=1, fixed_membership=True)
    revoke(stage)
    for name in ("n1", "n2"):
        stage.cluster.crash(name, power=True)
    node = stage.node("n3")
    stage.until(lambda: not node.replicas[0].raft.has_leader, 10)
    assert node.forced_recovery.force(("n1", "n2")) == [0]
    stage.until(lambda: "start these nodes, without data" in (node.not_ready_reason() or ""), 10)
    stage.cluster.start_all()
    stage.until(stage.ready, 30)
    assert_revoked(stage, stage.cluster.names, available=True)


def test_forced_recovery_adopts_user_table_of_diverged_replica() -> None:
    stage = with_users(groups=1)
    stage.lead(0, "n1")
    stage.isolate("n3")
    revoke(stage)
    stage.cluster.wipe("n1")
    stage.cluster.network.heal()
    stage.isolate("n2")
    stage.cluster.start("n1")
    force_recovery(stage, "n3")
    stage.wait(3)
    assert_revoked(stage, ("n1", "n3"), available=False)
    stage.cluster.network.heal()
    stage.until(lambda: stage.node("n1").users.current and stage.node("n3").users.current, 30)
    assert_revoked(stage, ("n1", "n3"), available=True)


@also_busy
def test_blank_node_adopts_user_table_while_group_0_has_no_leader() -> None:
    stage = with_users(durable=False, size=5, groups=1, replication=1)
    revoke(stage)
    host = stage.leader(0)
    blank = stage.followers(0)[0]
    for name in (host, blank):
        stage.cluster.crash(name, power=True)
    stage.cluster.start(blank)
    stage.wait(3)
    assert Client(stage, blank).call("INFO") == NOAUTH


@pytest.mark.integration
@pytest.mark.parametrize("leads", [True, False])
def test_stopped_process_rejects_deleted_user(leads: bool) -> None:
    with Cluster(3, memory=True, groups=1, acl_lease="2s") as cluster:
        stopped = cluster.leader() if leads else cluster.leader() % 3 + 1
        admin = redis.Redis.from_url(cluster.node(stopped % 3 + 1).redis_url)
        admin.execute_command("ACL SETUSER bob on >secret ~* +@all")
        admin.execute_command("ACL SETUSER default resetkeys %R~*")
        address = urlsplit(cluster.node(stopped).redis_url)
        old = socket.create_connection((address.hostname, address.port), 30)
        old.sendall(b"AUTH bob secret\r\n")
        assert old.recv(100) == OK
        cluster.pause(stopped)
        cluster.leader()
        assert admin.acl_deluser("bob") == 1
        time.sleep(2)
        with old, socket.create_connection((address.hostname, address.port), 30) as new:
            old.sendall(b"*3\r\n$3\r\nSET\r\n$3\r\nold\r\n$1\r\n1\r\n")
            new.sendall(b"AUTH bob secret\r\nSET new 1\r\n")
            cluster.resume(stopped)
            for connection in (old, new):
                with suppress(ConnectionResetError):  # the node closes a deleted user's connections
                    assert OK not in connection.recv(1000)
        assert admin.mget("old", "new") == [None, None]
