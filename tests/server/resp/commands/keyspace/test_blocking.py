"""Clients that wait for elements, and moves over groups, on a cluster in virtual time."""

from __future__ import annotations

import itertools

import pytest

from raftcache.cache.commands.context import MAX_COMMAND_ELEMENTS
from raftcache.cluster.blocking.wait_queues import GRACE_S
from raftcache.cluster.messages import Remove
from raftcache.server.resp import RespServer
from raftcache.server.resp.replies import array, bulk, integer
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

NIL = b"*-1\r\n"
WRONG_TYPE = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"


def listed(*items: str | bytes) -> bytes:
    """An array of strings, and of replies (``bytes``)."""
    return array(bulk(each.encode()) if isinstance(each, str) else each for each in items)


class Scene:
    """Three nodes with two groups. One has the keys ``a`` and ``a2``, the other ``b``."""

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

    def ask(self, command: str) -> bytes:
        return self.admin.ask(tuple(command.split()))[0]

    def waiting(self, command: str, node: str = "n3") -> Client:
        """A client that has sent this, and has no reply."""
        client = self.client(node)
        client.send(tuple(command.split()))
        self.stage.wait(0.05)
        assert client.unread == b""
        return client

    def entries(self) -> int:
        """In all logs."""
        return sum(x.raft.log.last_index for x in self.stage.node("n3").replicas.values())


@pytest.fixture
def scene() -> Scene:
    return Scene()


@pytest.fixture(scope="module")
def lasting() -> Scene:
    return Scene()


@pytest.fixture
def calm(lasting: Scene) -> Scene:
    """A scene for tests without faults."""
    lasting.ask("FLUSHALL")
    return lasting


ENTRY = listed(listed("1-1", listed("f", "v")))


@pytest.mark.parametrize("other", ["a2", "b"])
@pytest.mark.parametrize(
    ("wait", "write", "reply"),
    [
        ("BLPOP O K 0", "RPUSH K x y", lambda key: listed(key, "x")),
        ("BRPOP K O 9", "RPUSH K x y", lambda key: listed(key, "y")),
        ("BLMPOP 0 2 O K RIGHT COUNT 2", "RPUSH K x y z", lambda k: listed(k, listed("z", "y"))),
        ("BLMOVE K O LEFT RIGHT 0", "RPUSH K x y", lambda key: bulk(b"x")),
        ("BRPOPLPUSH K O 0", "RPUSH K x y", lambda key: bulk(b"y")),
        ("BZPOPMIN O K 0", "ZADD K 1 x 2 y", lambda key: listed(key, "x", "1")),
        ("BZPOPMAX O K 0", "ZADD K 1 x 2 y", lambda key: listed(key, "y", "2")),
        ("BZMPOP 0 2 O K MIN", "ZADD K 1 x", lambda key: listed(key, listed(listed("x", "1")))),
        ("XREAD BLOCK 0 STREAMS O K $ $", "XADD K 1-1 f v", lambda key: listed(listed(key, ENTRY))),
    ],
)
def test_a_wait_ends_with_what_is_written(
    calm: Scene, other: str, wait: str, write: str, reply: object
) -> None:
    def named(command: str) -> str:
        names = {"K": calm.a, "O": getattr(calm, other)}
        return " ".join(names.get(word, word) for word in command.split())

    client = calm.waiting(named(wait))
    calm.ask(named(write))
    assert client.replies(1) == [reply(calm.a)]  # type: ignore[operator]


def test_to_wait_and_to_time_out_takes_no_log_entry_and_no_element(calm: Scene) -> None:
    calm.stage.wait(0.5)
    before, began = calm.entries(), calm.stage.scheduler.now
    client = calm.waiting(f"BLPOP {calm.a} {calm.b} 1.5")
    client.send(("PING",))
    assert client.replies(2) == [NIL, b"+PONG\r\n"]
    assert calm.stage.scheduler.now - began >= 1.45
    assert calm.entries() == before
    assert calm.ask(f"RPUSH {calm.a} x") == integer(1)
    calm.stage.wait(0.1)
    assert calm.ask(f"LLEN {calm.a}") == integer(1)


def test_commands_behind_a_long_wait_have_their_whole_time(calm: Scene) -> None:
    client = calm.client("n3")
    client.send(("BLPOP", calm.a, "0"), ("INCR", calm.b))
    calm.stage.wait(6.0)
    calm.ask(f"RPUSH {calm.a} x")
    assert client.replies(2) == [listed(calm.a, "x"), integer(1)]


def test_clients_are_served_as_they_came_also_by_the_next_leader(scene: Scene) -> None:
    nodes = ("n3", "n1", "n2", "n3", "n2", "n1")
    clients = [scene.waiting(f"BLPOP {scene.a} 0", node) for node in nodes]
    for client, leader in zip(clients, itertools.cycle(("n2", "n3", "n1")), strict=False):
        scene.stage.lead(0, leader)
        scene.stage.wait(0.1)
        scene.ask(f"RPUSH {scene.a} x")
        assert client.replies(1) == [listed(scene.a, "x")]


def test_one_element_wakes_one_client(calm: Scene) -> None:
    clients = [calm.waiting(f"BLPOP {calm.a} 0", node) for node in ("n1", "n2", "n3")]
    for client in clients:
        before = calm.entries()
        calm.ask(f"RPUSH {calm.a} x")
        assert client.replies(1) == [listed(calm.a, "x")]
        calm.stage.wait(0.1)
        assert calm.entries() == before + 2


def test_a_client_that_has_gone_takes_nothing(calm: Scene) -> None:
    gone, lost, next_one = (calm.waiting(f"BLPOP {calm.a} 0") for _ in range(3))
    gone.send(("SET", calm.b, "v"))
    gone.hang_up()
    lost.close()
    calm.ask(f"RPUSH {calm.a} x y")
    assert next_one.replies(1) == [listed(calm.a, "x")]
    assert (calm.ask(f"LLEN {calm.a}"), calm.ask(f"EXISTS {calm.b}")) == (integer(1), integer(0))
    assert gone.closed and gone.unread == b""


def test_a_connection_that_the_node_ends_does_not_wait_on(calm: Scene) -> None:
    client = calm.client("n3")
    number = client.ask(("CLIENT", "ID"))[0][1:-2].decode()
    client.send(("BLPOP", calm.a, "0"))
    calm.stage.wait(0.05)
    assert calm.ask(f"CLIENT KILL ID {number}") == integer(1)
    calm.stage.until(lambda: client.closed)
    assert client.unread == b""


def test_a_node_that_stands_still_does_not_hold_up_the_line(scene: Scene) -> None:
    scene.stage.lead(0, "n1")
    scene.waiting(f"BLPOP {scene.a} 0", "n2")
    second = scene.waiting(f"BLPOP {scene.a} 0")
    scene.stage.isolate("n2")
    scene.ask(f"RPUSH {scene.a} x")
    scene.stage.until(lambda: bool(second.unread), 3 * GRACE_S)


@pytest.mark.parametrize("command", ["BLPOP {a} 0", "BLMOVE {a} {b} LEFT LEFT 0"])
def test_a_pop_is_done_once_when_the_leader_dies_before_its_reply(
    scene: Scene, command: str
) -> None:
    stage = scene.stage
    stage.lead(0, "n1")
    scene.ask(f"RPUSH {scene.a} x y")
    stage.wait(0.1)
    log, client = stage.node("n2").replicas[0].raft.log, scene.client("n3")
    other, before = stage.node("n3").replicas[0].raft.log, log.last_index
    client.send(tuple(command.format(a=scene.a, b=scene.b).split()))
    stage.until(lambda: max(log.last_index, other.last_index) > before)
    stage.cluster.crash("n1", power=True)
    assert client.replies(1)[0].endswith(bulk(b"x"))
    assert scene.ask(f"LRANGE {scene.a} 0 -1") == listed("y")


def test_a_wait_outlives_the_move_of_its_group_to_other_nodes() -> None:
    scene = Scene(size=4, replication=3)
    stage = scene.stage
    group = next(g for g, nodes in enumerate(stage.node().topology.placement) if "n3" in nodes)
    key = stage.key_of(group).decode()
    leaving = next(x for x in stage.node().topology.placement[group] if x != "n3")
    stage.lead(group, leaving)
    clients = [scene.waiting(f"BLPOP {key} 0", node) for node in stage.cluster.names]
    node = stage.node("n3")
    stage.result(node.remove_nodes(Remove((leaving,)), node.now() + 5))
    stage.until(lambda: group not in stage.node(leaving).replicas, 20.0)
    scene.ask(f"RPUSH {key} x x x x")
    assert [client.replies(1) for client in clients] == [[listed(key, "x")]] * 4


def test_a_node_that_is_cut_off_tells_its_waiting_clients(scene: Scene) -> None:
    client = scene.waiting(f"BLPOP {scene.a} 0")
    scene.stage.isolate("n3")
    scene.stage.until(lambda: bool(client.unread), 20.0)
    assert client.unread.startswith(b"-CLUSTERDOWN")


def test_consumers_of_a_group_get_each_entry_once_and_hear_when_it_is_gone(calm: Scene) -> None:
    calm.ask(f"XGROUP CREATE {calm.a} g $ MKSTREAM")
    first, second = (
        calm.waiting(f"XREADGROUP GROUP g {name} BLOCK 0 STREAMS {calm.a} >") for name in "xy"
    )
    readers = [calm.waiting(f"XREAD BLOCK 0 STREAMS {calm.a} $", node) for node in ("n1", "n2")]
    calm.ask(f"XADD {calm.a} 1-1 f v")
    for client in (first, *readers):
        assert client.replies(1) == [listed(listed(calm.a, ENTRY))]
    calm.ask(f"XACK {calm.a} g 1-1")
    calm.stage.wait(0.3)
    before = calm.entries()
    calm.stage.wait(0.3)
    assert (second.unread, calm.entries()) == (b"", before)
    calm.ask(f"DEL {calm.a}")
    assert second.replies(1)[0].startswith(b"-NOGROUP")


def test_another_type_is_an_error_at_first_and_does_not_end_a_wait_later(calm: Scene) -> None:
    client = calm.waiting(f"BLPOP {calm.a} 0")
    calm.ask(f"SET {calm.a} v")
    assert calm.ask(f"BLPOP {calm.b} {calm.a} 0") == WRONG_TYPE
    calm.ask(f"DEL {calm.a}")
    calm.ask(f"RPUSH {calm.a} x")
    assert client.replies(1) == [listed(calm.a, "x")]


def test_in_a_transaction_and_in_another_database(calm: Scene) -> None:
    client = calm.client("n1")
    pops = ("BLPOP", calm.a, calm.b, "0"), ("BLMOVE", calm.a, calm.a2, "LEFT", "LEFT", "0")
    assert client.ask(("MULTI",), *pops, ("EXEC",))[-1] == listed(NIL, b"$-1\r\n")
    client.ask(("SELECT", "1"))
    client.send(pops[0])
    calm.ask(f"RPUSH {calm.b} other")
    calm.client("n2").ask(("SELECT", "1"), ("RPUSH", calm.b, "x"))
    assert client.replies(1) == [listed(calm.b, "x")]


@pytest.mark.parametrize(
    ("how", "reply"),
    [("TIMEOUT", NIL), ("ERROR", b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n")],
)
def test_a_waiting_client_is_counted_and_can_be_unblocked(
    calm: Scene, how: str, reply: bytes
) -> None:
    client = calm.client("n3")
    number = client.ask(("CLIENT", "ID"))[0][1:-2].decode()
    client.send(("BLPOP", calm.a, "0"))
    calm.stage.wait(0.05)
    assert b"blocked_clients:1\r" in calm.ask("INFO clients")
    assert b" flags=b " in calm.ask(f"CLIENT LIST ID {number}")
    assert calm.ask(f"CLIENT UNBLOCK {number} {how}") == integer(1)
    assert client.replies(1) == [reply]
    assert calm.ask(f"CLIENT UNBLOCK {number}") == integer(0)
    assert b"blocked_clients:0\r" in calm.ask("INFO clients")


# -- over groups


def test_the_ends_of_long_values_are_moved_over_groups(calm: Scene) -> None:
    a, b, many = calm.a, calm.b, MAX_COMMAND_ELEMENTS + 1
    for start in range(0, many, 7000):
        calm.admin.ask(("RPUSH", a, *map(str, range(start, min(many, start + 7000)))))
    assert calm.ask(f"LMPOP 2 {b} {a} LEFT") == listed(a, listed("0"))
    calm.ask(f"LPUSH {a} x y")
    assert calm.ask(f"LMOVE {a} {b} LEFT RIGHT") == bulk(b"y")
    assert calm.ask(f"RPOPLPUSH {a} {b}") == bulk(b"%d" % (many - 1))
    assert calm.ask(f"LRANGE {b} 0 -1") == listed(str(many - 1), "y")
    calm.ask(f"SET {b} v")
    assert calm.ask(f"LMOVE {a} {b} LEFT RIGHT") == WRONG_TYPE
    assert calm.ask(f"LINDEX {a} 0") == bulk(b"x")


def test_clients_of_all_nodes_move_each_element_once(calm: Scene) -> None:
    elements = [str(number) for number in range(12)]
    calm.admin.ask(("RPUSH", calm.a, *elements))
    clients = [calm.client(node) for node in ("n1", "n2", "n3") * 4]
    for client in clients:
        client.send(("LMOVE", calm.a, calm.b, "LEFT", "RIGHT"))
    assert sorted(x.replies(1)[0] for x in clients) == sorted(bulk(x.encode()) for x in elements)
    assert calm.ask(f"LRANGE {calm.b} 0 -1") == listed(*elements)


def test_a_member_is_moved_over_groups(calm: Scene) -> None:
    calm.ask(f"SADD {calm.a} x y")
    assert [calm.ask(f"SMOVE {calm.a} {calm.b} x") for _ in "12"] == [integer(1), integer(0)]
    assert [calm.ask(f"SMEMBERS {key}") for key in (calm.a, calm.b)] == [listed("y"), listed("x")]
    calm.ask(f"SET {calm.b} v")
    assert calm.ask(f"SMOVE {calm.a} {calm.b} z") == WRONG_TYPE


def test_streams_of_several_groups_are_read_together(calm: Scene) -> None:
    a, b = calm.a, calm.b
    for key in (a, b):
        calm.ask(f"XADD {key} 1-1 f v")
    both = listed(listed(b, ENTRY), listed(a, ENTRY))
    assert calm.ask(f"XREAD STREAMS {b} {a} 0 0") == both
    assert calm.ask(f"XREAD STREAMS {b} {a} 1-1 $") == NIL
    calm.ask(f"XGROUP CREATE {b} g 0")
    assert calm.ask(f"XREADGROUP GROUP g c STREAMS {b} {a} > >").startswith(b"-NOGROUP")
    calm.ask(f"XGROUP CREATE {a} g 0")
    assert calm.ask(f"XREADGROUP GROUP g c STREAMS {b} {a} > >") == both


def test_what_was_popped_is_told_however_much_others_pop_with_it() -> None:
    scene = Scene(max_answer_bytes=100_000)
    leader = scene.stage.node("n1").topology.leaders[0]
    other = next(node for node in ("n1", "n2") if node != leader)
    element = "x" * 60_000
    for _ in range(30):
        scene.admin.ask(("RPUSH", scene.a, element))
    assert scene.client(other).ask(*[("LPOP", scene.a)] * 30) == [bulk(element.encode())] * 30
