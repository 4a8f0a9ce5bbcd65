"""What a client that knows slots is told by each node of a cluster, in virtual time."""

from __future__ import annotations

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.server.resp.replies import bulk
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client
from tests.support.resp.wire import strings


def test_pipelines_of_a_client_that_knows_slots_are_moved_key_by_key() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    keys = [stage.key_of(group) for group in range(GROUPS)]
    leaders = [stage.leader(group) for group in range(GROUPS)]
    assert set(leaders) == {"n1", "n2", "n3"}
    total = 0
    for name in stage.cluster.names:
        client = Client(stage, name)
        plain = client.ask(*(("SET", key, key) for key in keys), *(("GET", key) for key in keys))
        assert plain == [b"+OK\r\n"] * GROUPS + [bulk(key) for key in keys]
        assert client.routed == 0
        client.ask(("CLUSTER", "SLOTS"))
        advertised = [stage.node(name).advertised_leader(group) or "" for group in range(GROUPS)]
        moved = [
            None if name in (leader, named) else f"-MOVED {slot_of(key)} {named}:6379\r\n".encode()
            for key, leader, named in zip(keys, leaders, advertised, strict=True)
        ]
        total += sum(told is not None for told in moved)
        gets = [told or bulk(key) for key, told in zip(keys, moved, strict=True)]
        sets = [told or b"+OK\r\n" for told in moved]
        assert client.ask(*(("GET", key) for key in keys)) == gets
        assert client.ask(*(("SET", key, key) for key in keys)) == sets
        mixed = client.ask(*(each for key in keys for each in (("GET", key), ("SET", key, key))))
        assert mixed == [reply for pair in zip(gets, sets, strict=True) for reply in pair]
        here = [key for key, leader in zip(keys, leaders, strict=True) if leader == name]
        before = client.routed
        assert client.ask(*(("get", key) for key in here)) == [bulk(k) for k in here]
        assert client.routed - before == len(here)
        client.ask(*(("STRLEN", key) for key in here), *(("APPEND", key, "") for key in here))
        assert client.routed - before == 3 * len(here)
    assert total > 2


def test_a_library_that_takes_every_server_for_a_cluster_is_told_of_none() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    for introduction in (
        ("SETNAME", "web(SE.Redis-v2.6.122)"),
        ("SETINFO", "LIB-NAME", "SE.Redis"),
    ):
        client = Client(stage, "n1")
        told = client.ask(("CLIENT", *introduction), ("CLUSTER", "NODES"))
        assert told == [b"+OK\r\n", b"-ERR This instance has cluster support disabled\r\n"]
        keys = [stage.key_of(group) for group in range(GROUPS)]
        assert client.ask(*(("SET", key, key) for key in keys)) == [b"+OK\r\n"] * GROUPS


def test_a_replica_answers_who_is_content_with_that() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    keys = [stage.key_of(group) for group in range(GROUPS)]
    for key in keys:
        stage.set(key, key)
    stage.wait(1.0)
    client = Client(stage, stage.followers(0)[0])
    client.ask(("READONLY",))
    found = [bulk(key) for key in keys]
    assert client.ask(*(("GET", key) for key in keys)) == found
    client.ask(("READWRITE",))
    assert client.ask(("GET", keys[0]))[0].startswith(b"-MOVED")


def test_a_transaction_without_a_leader_leaves_its_connection_as_it_was() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    client = Client(stage, "n1")
    stage.isolate("n1")
    stage.wait(3.0)
    script = ("EVAL", "return redis.call('GET', KEYS[1])", 1, "key")
    for words in (("MULTI",), ("SELECT", 1), ("CLIENT", "SETNAME", "undone"), script):
        client.ask(words)
    assert client.ask(("EXEC",))[0].startswith(b"-CLUSTERDOWN")
    (told,) = client.ask(("CLIENT", "INFO"))
    assert b" name= " in told and b" db=0 " in told


def test_a_read_before_readonly_is_not_content_with_a_replica() -> None:
    """Also where both come in one pipeline."""
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    key, leader = stage.key_of(0), stage.leader(0)
    follower = next(name for name in stage.cluster.names if name != leader)
    for number in range(30):
        stage.set(key, b"%d" % number)
        found = Client(stage, follower).ask(("GET", key), ("READONLY",))
        assert found == [b"$%d\r\n%d\r\n" % (len(str(number)), number), b"+OK\r\n"]


def test_no_value_is_told_as_the_protocol_of_the_moment_has_it() -> None:
    client = Client(Stage(groups=GROUPS), "n1")
    missing = ("GET", "none")
    assert client.ask(missing, missing) == [b"$-1\r\n"] * 2
    replies = client.ask(missing, ("HELLO", "3"), missing, ("SET", "k", "v"), missing)
    assert replies[0] == b"$-1\r\n"
    assert replies[2:] == [b"_\r\n", b"+OK\r\n", b"_\r\n"]
    assert client.ask(missing, missing) == [b"_\r\n"] * 2
    client.ask(("HELLO", "2"))
    assert client.ask(missing) == [b"$-1\r\n"]


class Masters:
    """A client of every node, as those that know the cluster have; ``aware``: they say so."""

    def __init__(self, stage: Stage, *, aware: bool = True) -> None:
        self.clients = {name: Client(stage, name) for name in stage.cluster.names}
        if aware:
            for client in self.clients.values():
                client.ask(("CLUSTER", "SLOTS"))

    def ask(self, *words: str) -> list[bytes]:
        return [client.ask(words)[0] for client in self.clients.values()]

    def page(self, name: str, cursor: bytes = b"0") -> tuple[list[bytes], bytes]:
        """One step of an iteration: keys, and the next cursor."""
        reply = self.clients[name].ask(("SCAN", cursor, "COUNT", "3"))[0]
        following, *keys = strings(reply)
        assert int(following) < 2**63
        return keys, following

    def rest(self, name: str, cursor: bytes = b"0") -> list[bytes]:
        found, cursor = self.page(name, cursor)
        while cursor != b"0":
            more, cursor = self.page(name, cursor)
            found += more
        return found


def filled(count: int = 40) -> tuple[Stage, list[bytes]]:
    """A cluster whose groups have been at named for a while."""
    stage = Stage(groups=GROUPS)
    keys = [b"key:%d" % i for i in range(count)]
    for key in keys:
        stage.set(key, b"x")
    stage.wait(9.0)
    return stage, keys


def test_who_asks_every_node_counts_every_key_once() -> None:
    stage, keys = filled()
    masters = Masters(stage)
    counts = [int(reply[1:]) for reply in masters.ask("DBSIZE")]
    assert sum(counts) == len(keys) and 0 < min(counts) < max(counts) < len(keys)
    assert sorted(key for name in masters.clients for key in masters.rest(name)) == sorted(keys)
    listed = b"".join(masters.ask("KEYS", "*"))
    assert [listed.count(b"\r\n%b\r\n" % key) for key in keys] == [1] * len(keys)
    told = [
        b"keys=%d," % count in info for count, info in zip(counts, masters.ask("INFO"), strict=True)
    ]
    assert all(told)
    for name, client in masters.clients.items():
        own = set(masters.rest(name))
        assert {client.ask(("RANDOMKEY",))[0].split(b"\r\n")[1] for _ in range(20)} <= own
    assert masters.clients["n1"].ask(("FLUSHALL",)) == [b"+OK\r\n"]
    assert [int(reply[1:]) for reply in masters.ask("DBSIZE")] == [0, *counts[1:]]


def test_who_asks_any_node_is_told_of_all_keys() -> None:
    stage, keys = filled()
    clients = Masters(stage, aware=False)
    assert clients.ask("DBSIZE") == [b":%d\r\n" % len(keys)] * 3
    for name in clients.clients:
        assert sorted(clients.rest(name)) == sorted(keys)


def test_a_library_that_asked_for_the_layout_is_told_of_all_keys_by_any_of_its_connections() -> (
    None
):
    stage, keys = filled()
    masters = Masters(stage)
    for client in masters.clients.values():
        client.ask(("CLIENT", "SETINFO", "LIB-NAME", "any"))
    assert masters.ask("DBSIZE") == [b":%d\r\n" % len(keys)] * 3


def test_an_iteration_over_all_nodes_finds_every_key_though_leaders_change() -> None:
    """Whichever nodes are through with theirs: a group may go from one that was not asked yet to
    one that was."""
    stage, keys = filled()
    named, *others = sorted(stage.cluster.names, key=lambda name: name != stage.leader(0))
    masters = Masters(stage)
    found = [key for name in others for key in masters.rest(name)]
    stage.lead(0, others[0])
    assert set(found + masters.rest(named)) == set(keys)


def test_an_iteration_goes_on_with_any_connection() -> None:
    """Clients have several to a node, and have asked for the layout with one of them."""
    stage, keys = filled()
    masters, others = Masters(stage), Masters(stage, aware=False)
    found = []
    for name in masters.clients:
        page, cursor = masters.page(name)
        found += page + (others.rest(name, cursor) if cursor != b"0" else [])
    assert sorted(found) == sorted(keys)
    page, cursor = others.page("n1")
    assert sorted(page + masters.rest("n1", cursor)) == sorted(keys)
