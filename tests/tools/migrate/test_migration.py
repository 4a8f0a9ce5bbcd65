"""What ``import`` and ``export`` promise (docs/moving.md), between real servers."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from pathlib import Path

import pytest
import redis

from raftcache.testing.local_cluster import Cluster, Plan
from raftcache.testing.ports import free_ports
from raftcache.tools.ca import Directory
from raftcache.tools.migrate.values import Group, Stream, Value, difference
from tests.support import valkey
from tests.support.processes.servers import (
    LIBRARY,
    Redis,
    Run,
    Writer,
    ask,
    connect,
    contents,
    fill,
    port_of,
    run,
    running,
)
from tests.support.programs import from_conda_forge
from tests.support.waiting import LIMIT_S, until

FOLLOWING = "Following changes"


def until_equal(one: int, other: int) -> None:
    """Also where only the last sweep would have made them so."""
    deadline = time.monotonic() + LIMIT_S
    while contents(one) != contents(other) and time.monotonic() < deadline:
        time.sleep(0.3)
    assert contents(one) == contents(other)


@pytest.mark.integration
def test_all_of_a_redis_in_use_arrives_and_it_is_left_as_it_was(
    cluster: Cluster, other: Redis
) -> None:
    fill(other.port, large=1500)
    other.ask("FUNCTION", "LOAD", LIBRARY.format("first", 1))
    settings, port = other.ask("CONFIG", "GET", "*"), port_of(cluster)
    with Run(cluster, "import", other.url) as command:
        with Writer.at(other.port) as writer:
            command.until(FOLLOWING)
            writer.some_more()
            other.ask("FLUSHDB", database=7)
            other.ask("SET", "in a new database", 1, database=9)
            writer.some_more()
        until_equal(other.port, port)
        # Redis tells nobody of these.
        other.ask("XACK", "jobs", "workers", "2-1")
        other.ask("FUNCTION", "DELETE", "first")
        other.ask("FUNCTION", "LOAD", LIBRARY.format("second", 2))
        until_equal(other.port, port)
        other.ask("SWAPDB", 9, 10)
        other.ask("SET", "the last word", 1)
        before = contents(other.port)
        assert command.switch_over() == 0
        assert re.search(r"^Equal: \d+ keys compared\.$", command.said, re.MULTILINE)
    assert contents(port) == before == contents(other.port)
    assert len(before) > 50
    assert other.ask("CONFIG", "GET", "*") == settings
    assert b"tracking_clients:0" in other.ask("INFO", "clients")
    ((_, _, idle_ms, _),) = ask(port, "XPENDING", "jobs", "workers", "-", "+", 1)
    assert abs(other.ask("XPENDING", "jobs", "workers", "-", "+", 1)[0][2] - idle_ms) < idle_ms / 2


@pytest.mark.integration
def test_export_follows_too_and_names_what_an_older_redis_cannot_hold(
    cluster: Cluster, other: Redis
) -> None:
    port = port_of(cluster, 1)
    fill(port, large=0)
    ask(port, "FUNCTION", "LOAD", LIBRARY.format("first", 1))
    ask(port, "HPEXPIRE", "user", 600_000, "FIELDS", 1, "name", database=7)
    with (
        running(server=valkey.server_program()) as newer,
        Run(cluster, "export", newer.url) as command,
    ):
        with Writer.at(port) as writer:
            command.until(FOLLOWING)
            writer.some_more()
            ask(port, "FLUSHDB", database=15)
            writer.some_more()
        assert command.switch_over() == 0
        assert contents(newer.port) == (whole := contents(port))
    status, said = run(cluster, "export", other.url, "--once")
    left_out = re.findall(
        r"^'(.*)'(?: in database (\d+))? is left out: .*do not expire", said, re.M
    )
    keys = {(int(database or 0), name.encode()) for name, database in left_out}
    assert (status, (7, b"user") in keys) == (1, True)
    assert contents(other.port) == {key: whole[key] for key in whole.keys() - keys}


@pytest.mark.integration
def test_the_comparison_finds_every_kind_of_damage_and_overwrites_none(
    cluster: Cluster, other: Redis
) -> None:
    fill(other.port, databases=(0, 15), large=1500)
    port = port_of(cluster)
    damage = {
        "'empty' is missing": ("DEL", "empty"),
        "'new' is only at": ("SET", "new", 1),
        "'dated' has another expiry": ("PEXPIRE", "dated", 3_700_000),
        "'numbers' is a set, but a string": ("SET", "numbers", 1),
        "'long list' has another value": ("LSET", "long list", 1234, "x"),
        "'long set' has another value": ("SREM", "long set", "m1234"),
        "'long hash' has fields with other": ("HEXPIRE", "long hash", 999, "FIELDS", 1, "f7"),
        "'scores' has another value": ("ZADD", "scores", 0.1 + 2e-17, "c"),
        "'jobs' has another value": ("XACK", "jobs", "workers", "2-1"),
    }
    with Run(cluster, "import", other.url) as command:
        command.until(FOLLOWING)
        for words in damage.values():
            ask(port, *words)
        ask(port, "SET", "stray", 1, database=4)
        assert command.switch_over() == 1
        for text in (*damage, "'stray' in database 4 is only at", "10 different"):
            assert text in command.said
    ask(port, "FUNCTION", "LOAD", LIBRARY.format("stray", 1))
    damaged = contents(port)
    status, said = run(cluster, "import", other.url, "--compare")
    assert (status, "11 different" in said, ask(port, "GET", "new")) == (1, True, b"1")
    status, said = run(cluster, "import", other.url)
    assert (status, "the target is not empty" in said) == (2, True)
    assert contents(port) == damaged
    assert run(cluster, "import", other.url, "--replace", "--once")[0] == 0
    assert contents(port) == contents(other.port)


@pytest.mark.nightly
def test_a_merge_keeps_the_targets_own_keys_also_after_a_flush(
    cluster: Cluster, other: Redis
) -> None:
    port = port_of(cluster)
    ask(port, "MSET", "own", 1, "both", "old")
    other.ask("MSET", "both", "new", "theirs", 1)
    other.ask("SET", "not wanted", 1, database=1)
    with Run(cluster, "import", f"{other.url}/0", "--merge") as command:
        command.until(FOLLOWING)
        assert ask(port, "MGET", "own", "both", "theirs") == [b"1", b"new", b"1"]
        other.ask("FLUSHDB")
        assert command.switch_over() == 0
        assert "Only database 0" in command.said
    assert [*contents(port)] == [(0, b"own")]


@pytest.mark.nightly
@pytest.mark.parametrize("rights", ["-@dangerous -@admin", "-@all +@read +select"])
def test_a_source_that_forbids_much_is_followed_and_no_password_is_shown(
    cluster: Cluster, other: Redis, rights: str
) -> None:
    fill(other.port, large=0)
    other.ask("ACL", "SETUSER", "ann", "on", ">s3c/ret", "~*", "+@all", *rights.split())
    tracks = "+@read" not in rights
    url = other.url.replace("//", "//ann:s3c%2Fret@") if tracks else other.url
    login = {} if tracks else {"REDIS_USERNAME": "ann", "REDIS_PASSWORD": "s3c/ret"}
    with Run(cluster, "import", url, **login) as command:
        with Writer.at(other.port) as writer:
            command.until(FOLLOWING)
            writer.some_more()
            other.ask("DEL", "jobs")
        until(lambda: not ask(port_of(cluster), "EXISTS", "jobs"), "it follows")
        assert command.switch_over() == 0
        assert ("compared over and over" not in command.said) == tracks
        assert "s3c" not in command.said
    assert contents(port_of(cluster)) == contents(other.port)


@pytest.mark.nightly
def test_mistakes_are_refused_in_plain_words_without_the_password(
    cluster: Cluster, other: Redis
) -> None:
    (nobody,) = free_ports(1)
    for source, status, text in [
        (other.url.replace("//", "//ann:s3cret@"), 2, "refuses the user or the password"),
        ("redis://ann:s3cret/@host", 2, "a URL is like"),
        ("ann:s3cret@host", 2, "neither a readable file"),
        (f"redis://:s3cret@127.0.0.1:{nobody}", 3, "nothing listens"),
        (f"redis://{cluster.resp[2]}", 2, "are the same"),
    ]:
        ended, said = run(cluster, "import", source, "--replace", COLUMNS="300")
        assert (ended, text in said, "s3cret" in said) == (status, True, False)


@pytest.mark.integration
def test_keys_that_cannot_be_taken_are_named_and_the_others_arrive(cluster: Cluster) -> None:
    with running("--databases", 20) as other:
        other.ask("MSET", "k" * 2000, 1, "fits", 1)
        other.ask("SETRANGE", "huge", 8 * 2**20, "x")
        other.ask("SET", "far", 1, database=17)
        status, said = run(cluster, "import", other.url, "--once")
    assert status == 1
    assert re.search(r"^'k{2000}' is left out: .*max_key_bytes", said, re.MULTILINE)
    assert re.search(r"^'huge' is left out: .*max_value_bytes", said, re.MULTILINE)
    assert "'far' in database 17 is left out" in said
    assert "4 keys compared, 3 left out" in said
    assert [*contents(port_of(cluster))] == [(0, b"fits")]


@pytest.mark.integration
def test_a_target_that_is_too_small_is_not_made_to_evict(cluster: Cluster, other: Redis) -> None:
    port = port_of(cluster)
    other.ask("MSET", *(word for n in range(6000) for word in (n, "x" * 1000)))
    ask(port, "SET", "own", 1)
    ask(port, "CONFIG", "SET", "maxmemory", "4mb")
    try:
        status, said = run(cluster, "import", other.url, "--once", "--merge")
        assert (status, "the target is too small" in said) == (1, True)
        assert "may be too small" in said
        assert b"evicted_keys:0" in ask(port, "INFO", "stats")
    finally:
        ask(port, "CONFIG", "SET", "maxmemory", 0)


@pytest.mark.integration
def test_a_source_that_comes_back_empty_does_not_empty_the_target(
    cluster: Cluster, other: Redis
) -> None:
    other.ask("MSET", "a", 1, "b", 2)
    with Run(cluster, "import", other.url) as command:
        command.until(FOLLOWING)
        other.kill()
        other.start()
        assert command.process.wait(LIMIT_S) == 1
        assert "the source was restarted" in command.said
    assert ask(port_of(cluster), "DBSIZE") == 2


@pytest.mark.nightly
def test_the_status_tells_of_a_source_that_is_still_written(cluster: Cluster, other: Redis) -> None:
    with Writer.at(other.port) as writer:
        writer.some_more()
        status, said = run(cluster, "import", other.url, "--once")
    assert (status, "still being written" in said) == (4, True)


@pytest.mark.nightly
def test_a_file_is_read_by_a_server_that_can_and_stays_as_it_is(
    cluster: Cluster, tmp_path: Path
) -> None:
    with running(server=valkey.server_program()) as newer:
        fill(newer.port, large=0)
        newer.ask("FUNCTION", "LOAD", LIBRARY.format("first", 1))
        newer.ask("SAVE")
        whole, file = contents(newer.port), tmp_path / "a copy.rdb"
        file.write_bytes(data := (newer.folder / "dump.rdb").read_bytes())
    status, said = run(cluster, "import", file, "--server", "redis-server")
    assert (status, "cannot read the file" in said) == (2, True)
    path = f"{valkey.server_program().parent}:/usr/bin"
    assert run(cluster, "import", file, PATH=path)[0] == 0
    assert contents(port_of(cluster)) == whole
    assert (file.read_bytes(), [*tmp_path.iterdir()]) == (data, [file])


@pytest.mark.nightly
def test_both_sides_may_have_tls_and_passwords(cluster: Cluster, tmp_path: Path) -> None:
    certificates = Directory(tmp_path)
    certificates.init()
    certificates.issue("server", node=True, hosts=["127.0.0.1"])
    ca, cert, key = (tmp_path / name for name in ("ca.crt", "server.crt", "server.key"))
    (port,) = free_ports(1)
    files = "--tls-ca-cert-file", ca, "--tls-cert-file", cert, "--tls-key-file", key
    settings = {"tls_cert_file": str(cert), "tls_key_file": str(key), "password": "s3cret" * 4}
    with (
        running("--tls-port", port, *files) as other,
        Cluster(Plan(nodes=1, groups=1, port=0, memory=True, settings=settings)) as guarded,
    ):
        other.ask("SET", "a", 1)
        url = f"rediss://127.0.0.1:{port}"
        status, said = run(cluster, "import", url)
        assert (status, "certificate is not accepted" in said) == (2, True)
        own = "--url", f"https://{guarded.urls[0].partition('//')[2]}", "--cacert", ca
        theirs = "--redis-cacert", ca, "--redis-cert", cert, "--redis-key", key
        secure = {"ssl": True, "ssl_ca_certs": ca, "password": settings["password"]}
        with connect(port_of(guarded), **secure) as client:

            def serves() -> bool:
                with contextlib.suppress(redis.RedisError):
                    return client.dbsize() == 0
                return False

            until(serves, "the node is up")
            login = {"RAFTCACHE_PASSWORD": settings["password"]}
            assert run(guarded, "import", url, "--once", *own, *theirs, **login)[0] == 0
            assert client.get("a") == b"1"


@pytest.mark.nightly
def test_a_redis_cluster_is_followed_while_a_slot_moves(cluster: Cluster) -> None:
    with contextlib.ExitStack() as stack:
        buses = free_ports(2)
        one, two = masters = [
            stack.enter_context(running("--cluster-enabled", "yes", "--cluster-port", bus))
            for bus in buses
        ]
        one.ask("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        two.ask("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
        one.ask("CLUSTER", "MEET", "127.0.0.1", two.port, buses[1])
        until(lambda: all(b"state:ok" in x.ask("CLUSTER", "INFO") for x in masters), "it is up")
        ids, slot = [x.ask("CLUSTER", "MYID") for x in masters], one.ask("CLUSTER", "KEYSLOT", "b")
        one.ask("MSET", "{b}early", 1, "{b}late", 1)
        two.ask("SET", "{a}", 1)
        two.ask("FUNCTION", "LOAD", LIBRARY.format("first", 1))
        one.ask("FUNCTION", "LOAD", LIBRARY.format("first", 1))
        port, clients = port_of(cluster), [connect(x.port) for x in masters]
        with Run(cluster, "import", one.url) as command:
            with Writer(clients, ("{a}", "{c}", "{d}")) as writer:
                command.until(FOLLOWING)
                two.ask("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[0])
                one.ask("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[1])
                one.ask("MIGRATE", "127.0.0.1", two.port, "{b}early", 0, 10_000)
                with connect(two.port) as client, client.pipeline(transaction=False) as asking:
                    asking.execute_command("ASKING").set("{b}early", 2).execute()
                until(lambda: ask(port, "GET", "{b}early") == b"2", "it follows ASK")
                one.ask("MIGRATE", "127.0.0.1", two.port, "{b}late", 0, 10_000)
                for master in (two, one):
                    master.ask("CLUSTER", "SETSLOT", slot, "NODE", ids[1])
                two.ask("SET", "{b}late", 2)
                writer.some_more()
            assert command.switch_over() == 0
        whole = contents(one.port, two.port, databases=[0])
        assert contents(port) == whole
        for master in masters:
            master.ask("FLUSHALL")
            master.ask("FUNCTION", "FLUSH")
        assert run(cluster, "export", two.url, "--once")[0] == 0
        assert contents(one.port, two.port, databases=[0]) == whole


@pytest.mark.integration
def test_lost_connections_and_a_failover_lose_nothing_of_a_valkey(cluster: Cluster) -> None:
    with running(server=valkey.server_program()) as other:
        fill(other.port, large=0)
        other.ask("HPEXPIRE", "user", 600_000, "FIELDS", 1, "name")
        with Run(cluster, "import", other.url) as command:
            with Writer.at(other.port) as writer:
                command.until(FOLLOWING)
                cluster.nodes[0].process.kill()
                writer.some_more()
                with connect(other.port) as client, client.pipeline() as unheard:
                    unheard.client_kill_filter(_type="normal").delete("jobs").set("dated", 2)
                    unheard.execute()
                writer.some_more()
            assert command.switch_over() == 0
            assert "trying again" in command.said
        assert contents(port_of(cluster, 1)) == contents(other.port)


@pytest.mark.nightly
def test_a_source_that_hangs_is_not_said_to_be_in_step(cluster: Cluster, other: Redis) -> None:
    assert other.process is not None
    with Run(cluster, "import", other.url, "--patience", 1) as command:
        command.until(FOLLOWING)
        other.process.send_signal(signal.SIGSTOP)
        command.until("s behind")
        assert command.process.wait(2 * LIMIT_S) == 3
        assert "does not answer" in command.said


@pytest.mark.integration
def test_what_expires_meanwhile_is_no_difference() -> None:
    string, fields = Value(b"string", b"1", 100), {b"a": b"1", b"b": b"2"}
    assert difference(string, None, 100, 0) is difference(None, string, 100, 0) is None
    assert difference(string, None, 99, 0) == "is missing at the target"
    both, one = Value(b"hash", fields, None, {b"b": 100}), Value(b"hash", {b"a": b"1"})
    assert difference(both, one, 100, 0) is None
    assert difference(both, one, 99, 0) == "has another value at the target"


@pytest.mark.integration
def test_a_claim_changes_the_fingerprint_of_a_stream_and_the_time_does_not() -> None:
    def stream(deliveries: int, at: int) -> Stream:
        group = Group(b"1-1", [b"ann"], {b"1-1": (b"ann", deliveries)}, {b"1-1": at}, 1)
        return Stream(b"1-1", {b"g": group}, [], 1, b"0-0")

    assert stream(1, 5).fingerprint == stream(1, 6).fingerprint != stream(2, 5).fingerprint


@pytest.mark.nightly
def test_a_list_of_a_million_goes_in_and_out_while_nodes_die_and_hang(
    cluster: Cluster, other: Redis
) -> None:
    fill(other.port, large=30_000)
    for start in range(0, 1_000_000, 10_000):
        other.ask("RPUSH", "million", *range(start, start + 10_000))
    other.ask("RPUSH", "long elements", *[b"x" * 2**20] * 40)
    with Run(cluster, "import", other.url, "--until-quiet", 1) as command:
        until(lambda: ask(port_of(cluster, 1), "LLEN", "million"), "the list is being written")
        cluster.nodes[0].process.kill()
        assert command.process.wait(5 * LIMIT_S) == 0
    cluster.restart(0)
    cluster.wait_until_ready()
    with running() as back, Run(cluster, "export", back.url) as command:
        command.until(FOLLOWING)
        cluster.nodes[0].process.send_signal(signal.SIGSTOP)
        try:
            for port in (port_of(cluster, 1), other.port):
                until(lambda port=port: written(port), "the others go on")
            command.process.send_signal(signal.SIGINT)
            assert command.process.wait(5 * LIMIT_S) == 0
        finally:
            cluster.nodes[0].process.send_signal(signal.SIGCONT)
        assert contents(back.port) == contents(other.port)


def written(port: int) -> bool:
    with contextlib.suppress(redis.RedisError):
        return bool(ask(port, "SET", "meanwhile", 1))
    return False


@pytest.mark.nightly
@pytest.mark.parametrize("version", ["6.2", "7.2", "8"])
def test_other_versions_of_redis_in_and_out(cluster: Cluster, version: str) -> None:
    server = from_conda_forge("redis-server", f"redis-server={version}")
    with running(server=server) as other, running(server=server) as back, running() as known:
        fill(other.port)
        with Run(cluster, "import", other.url) as command:
            with Writer.at(other.port) as writer:
                command.until(FOLLOWING)
                writer.some_more()
            assert command.switch_over() == 0
        assert run(cluster, "export", back.url, "--once")[0] == 0
        if version != "6.2":  # which lacks what the comparison here asks
            assert contents(other.port) == contents(port_of(cluster)) == contents(back.port)
        else:
            assert run(cluster, "import", back.url, "--to", known.url, "--once")[0] == 0
            assert contents(known.port).keys() == contents(port_of(cluster)).keys()
        if version == "8":
            other.ask("VADD", "vectors", "VALUES", 2, 1, 1, "a")
            status, said = run(cluster, "import", other.url, "--once", "--replace")
            assert (status, "'vectors' is left out: its type vectorset" in said) == (1, True)


@pytest.mark.nightly
def test_a_failover_in_a_redis_cluster_loses_nothing(cluster: Cluster) -> None:
    settings = "--cluster-enabled", "yes", "--repl-diskless-sync-delay", 0, "--cluster-port"
    buses = free_ports(2)
    with running(*settings, buses[0]) as master, running(*settings, buses[1]) as replica:
        master.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        master.ask("CLUSTER", "MEET", "127.0.0.1", replica.port, buses[1])
        name = master.ask("CLUSTER", "MYID")
        until(lambda: name in replica.ask("CLUSTER", "NODES"), "they have met")
        until(lambda: b"state:ok" in master.ask("CLUSTER", "INFO"), "it is up")
        fill(master.port, databases=[0])  # first: Redis 7.0 does not replicate entries-read
        replica.ask("CLUSTER", "REPLICATE", name)
        until(lambda: len(master.ask("CLUSTER", "SLOTS")[0]) == 4, "the replica is listed")
        until(lambda: replica.ask("DBSIZE") == master.ask("DBSIZE"), "it has the keys")
        with Run(cluster, "import", master.url) as command:
            with Writer([connect(replica.port)], ["{a}"]) as writer:
                command.until(FOLLOWING)
                master.kill()
                replica.ask("CLUSTER", "FAILOVER", "TAKEOVER")
                writer.some_more()
            assert command.switch_over() == 0
        assert contents(port_of(cluster)) == contents(replica.port, databases=[0])
