"""Sentinel clients find a healthy node under any service name."""

import asyncio
import gc
import weakref

import pytest
from redis.asyncio.sentinel import Sentinel

from raftcache.cluster.messages import ClientAddresses
from raftcache.compat.redis.sentinel_names import MAX_NAMES
from tests.support.acl.simulated_client import Client as UserClient
from tests.support.acl.simulated_client import set_user
from tests.support.cluster.slowness import delay
from tests.support.cluster.stage import Stage
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client, front_end

GET_MASTER = "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any"


async def test_redis_py_sentinel_reads_and_writes(served: Served) -> None:
    server = served.server
    sentinel = Sentinel([("127.0.0.1", server.traffic.port)])
    assert await sentinel.discover_master("mymaster") == ("127.0.0.1", server.traffic.port)
    client = sentinel.master_for("mymaster", decode_responses=True)
    await client.set("key", "value")
    assert await client.get("key") == "value"
    reader = sentinel.slave_for("mymaster")
    assert await reader.get("key") == b"value"
    await asyncio.gather(client.aclose(), reader.aclose())
    await asyncio.gather(*(each.aclose() for each in sentinel.sentinels))


def test_node_reports_itself_as_master_unless_partitioned() -> None:
    stage = Stage(durable=False)
    client = Client(stage, "n2")
    assert client.pipeline(GET_MASTER) == [b"*2\r\n$2\r\nn2\r\n$4\r\n6379\r\n"]
    stage.cluster.crash("n1", power=False)
    stage.cluster.crash("n3", power=False)
    stage.wait(3.0)
    assert client.pipeline(GET_MASTER) == [b"*-1\r\n"]


def test_switch_master_announces_failed_node() -> None:
    stage = Stage(durable=False)
    server = front_end(stage, "n2")
    client = Client(stage, "n2", server)
    other = Client(stage, "n2", server)
    other.pipeline(("SENTINEL", "MASTER", "cache"))
    assert client.pipeline(("SUBSCRIBE", "+switch-master")) == [
        b"*3\r\n$9\r\nsubscribe\r\n$14\r\n+switch-master\r\n:1\r\n"
    ]
    assert client.pipeline(("GET", "a"))[0].startswith(b"-ERR Can't execute 'get'")
    assert client.pipeline(("PING",)) == [b"*2\r\n$4\r\npong\r\n$0\r\n\r\n"]
    stage.cluster.crash("n3", power=False)
    events = client.replies(3)
    head = b"*3\r\n$7\r\nmessage\r\n$14\r\n+switch-master\r\n"
    assert all(event.startswith(head) for event in events)
    names = [event.splitlines()[-1].removesuffix(b" n3 6379 n2 6379") for event in events]
    assert names == [b"mymaster", b"raftcache", b"cache"]


def test_every_node_replaces_a_slow_master_until_it_recovers() -> None:
    stage = Stage(durable=False)
    subscribers = [Client(stage, name, front_end(stage, name)) for name in stage.cluster.names]
    for client in subscribers:
        client.pipeline(("SUBSCRIBE", "+switch-master"))
    delay(stage, "n1")
    stage.wait(8)
    for client, name in zip(subscribers, (b"n2", b"n2", b"n3"), strict=True):
        assert all(x.endswith(b" n1 6379 %b 6379\r\n" % name) for x in client.replies(2))
        queries = GET_MASTER, ("SENTINEL", "MASTER", "any"), ("SENTINEL", "MASTERS")
        assert all(b"\n%b\r" % name in x for x in client.another().pipeline(*queries))
    stage.cluster.network.heal()
    stage.wait(30)
    assert b"n1" in subscribers[0].another().pipeline(GET_MASTER)[0]
    assert not any(client.unread for client in subscribers)


def test_slow_node_is_master_only_if_no_other_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False)
    delay(stage, "n1")
    stage.wait(6)
    clients = [Client(stage, name) for name in stage.cluster.names]
    for unready, expected in ("n2", b"n3"), ("n3", b"n1"):
        monkeypatch.setattr(stage.node(unready).reporter, "not_ready_reason", lambda: "unready")
        stage.wait(3)
        assert all(expected in client.pipeline(GET_MASTER)[0] for client in clients)
    assert not stage.node("n1").balancer.preferred.is_avoided("n1")


def test_disconnected_subscriber_is_released() -> None:
    stage = Stage(durable=False)
    server = front_end(stage, "n2")
    client = Client(stage, "n2", server)
    client.pipeline(("SUBSCRIBE", "+switch-master"))
    (connection,) = [weakref.ref(session.connection) for session in server.backend.sessions()]
    client.close()
    del client
    stage.wait(1.0)
    gc.collect()
    assert connection() is None


def test_service_name_cannot_inject_address() -> None:
    stage = Stage(durable=False)
    server = front_end(stage, "n2")
    client = Client(stage, "n2", server)
    other = Client(stage, "n2", server)
    query = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster 10.0.0.1 1 10.0.0.2 2")
    assert other.pipeline(query) == [b"*-1\r\n"]
    for command in ("MASTER", "CKQUORUM", "SENTINELS"):
        reply = other.pipeline(("SENTINEL", command, query[-1]))
        assert reply == [b"-ERR No such master with that name\r\n"]
    for number in range(MAX_NAMES + 1):
        other.pipeline((*query[:2], f"name{number}"))
    client.pipeline(("SUBSCRIBE", "+switch-master"))
    stage.cluster.crash("n3", power=False)
    events = client.replies(2 + MAX_NAMES)
    assert all(event.endswith(b" n3 6379 n2 6379\r\n") for event in events)
    assert b"\nmymaster n3" in events[0] and b"name64" in events[-1]
    assert not any(b"10.0.0.2" in event for event in events)


def test_service_names_of_other_clients_survive_a_flood() -> None:
    stage = Stage(durable=False)
    set_user(stage, "app", "+@all")
    query = "SENTINEL GET-MASTER-ADDR-BY-NAME"
    UserClient(stage).call(f"{query} cache")
    flooder = UserClient(stage)
    for number in range(MAX_NAMES + 1):
        flooder.call(f"{query} same-user{number}")
    UserClient(stage, user="app").call(f"{query} cache")
    for number in range(MAX_NAMES + 1):
        UserClient(stage, user="app").call(f"{query} other-user{number}")
    stage.wait(0.1)
    for name in stage.cluster.names:
        assert "cache" in stage.node(name).redis.names


def test_only_majority_side_announces_partition() -> None:
    stage = Stage(durable=False)
    names = stage.cluster.names
    servers = {name: front_end(stage, name) for name in names}
    subscribers = {name: Client(stage, name, servers[name]) for name in names}
    for client in subscribers.values():
        client.pipeline(("SUBSCRIBE", "+switch-master"))
    # A name that is queried on one node becomes known on all nodes.
    subscribers["n1"].another().pipeline(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "cache"))
    stage.wait(0.1)
    stage.isolate("n1")
    stage.wait(10.0)
    for name in ("n2", "n3"):
        events = [event.splitlines()[-1] for event in subscribers[name].replies(3)]
        addresses = f" n1 6379 {name} 6379".encode()
        assert events == [each + addresses for each in (b"mymaster", b"raftcache", b"cache")]
    stage.cluster.network.heal()
    stage.until(stage.ready)
    stage.wait(5.0)
    assert [client.unread for client in subscribers.values()] == [b"", b"", b""]


@pytest.mark.parametrize("size", [3, 5])
def test_partitioned_node_reports_itself_unhealthy(size: int) -> None:
    stage = Stage(durable=False, size=size, groups=4, replication=3)
    client = Client(stage, "n1")
    assert client.pipeline(("ROLE",)) == [b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"]
    assert b"slots_ok:16384\r\n" in client.pipeline(("CLUSTER", "INFO"))[0]
    stage.isolate("n1")
    stage.wait(3.0)
    assert client.pipeline(("ROLE",))[0].startswith(b"*5\r\n$5\r\nslave\r\n")
    assert b"role:slave\r\n" in client.pipeline(("INFO", "replication"))[0]
    assert b"$5\r\nslave\r\n" in client.pipeline(("HELLO", "2"))[0]
    assert client.pipeline(("SENTINEL", "CKQUORUM", "cache"))[0].startswith(b"-NOQUORUM ")
    stage.wait(5.0)
    assert b"cluster_state:fail" in client.pipeline(("CLUSTER", "INFO"))[0]
    assert client.pipeline(("SENTINEL", "MASTERS")) == [b"*0\r\n"]
    for query in ("SLOTS", "SHARDS", "NODES"):
        assert client.pipeline(("CLUSTER", query))[0].startswith(b"-CLUSTERDOWN group ")


def test_switch_master_ports_match_client_tls() -> None:
    stage = Stage(durable=False)
    server = front_end(stage, "n2")
    secure = Client(stage, "n2", server)
    plain = Client(stage, "n2", server)
    next(iter(server.connections)).on_handshake(())
    for name in stage.cluster.names:
        server.backend.topology.set_ports(
            name, ClientAddresses({"resp": ""}, {"resp": f"{name}:6380"})
        )
    for client in (secure, plain):
        client.pipeline(("SUBSCRIBE", "+switch-master"))
    stage.cluster.crash("n3", power=False)
    assert all(event.endswith(b" n3 6380 n2 6380\r\n") for event in secure.replies(2))
    assert all(event.endswith(b" n3 6379 n2 6379\r\n") for event in plain.replies(2))
    assert secure.unread == plain.unread == b""
