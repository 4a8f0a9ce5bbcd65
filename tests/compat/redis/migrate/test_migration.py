"""Tests of ``import`` and ``export`` (docs/operate/migration.md) with real servers."""

import contextlib
import re
import signal
import time
from pathlib import Path

import pytest
import redis

from raftcache.compat.redis.migrate.values import (
    EXPIRY_TOLERANCE_MS,
    ConsumerGroupState,
    RedisValue,
    Stream,
    difference,
)
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.testing.ports import free_ports
from raftcache.tools.ca import CaDirectory
from tests.support import valkey
from tests.support.processes.servers import (
    CliProcess,
    RedisServer,
    Writer,
    connect,
    contents,
    execute,
    fill,
    port_of,
    run,
    running,
)
from tests.support.programs import from_conda_forge
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

FOLLOWING = "Following changes"
LIBRARY = "#!lua name={0}\nredis.register_function('{0}', function() return 1 end)"


def until_equal(one: int, other: int) -> None:
    """Wait until both servers have the same contents, without relying on the final sweep."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while contents(one) != contents(other) and time.monotonic() < deadline:
        time.sleep(0.3)
    assert contents(one) == contents(other)


@pytest.mark.integration
def test_import_copies_live_redis_and_leaves_it_unchanged(
    cluster: LocalCluster, other: RedisServer
) -> None:
    fill(other.port, large=1500)
    settings = other.execute("CONFIG", "GET", "*")
    port = port_of(cluster)
    with CliProcess(cluster, "import", other.url) as command:
        with Writer.at(other.port) as writer:
            command.until(FOLLOWING)
            writer.wait_for_writes()
            other.execute("FLUSHDB", database=7)
            other.execute("SET", "in a new database", 1, database=9)
            writer.wait_for_writes()
        until_equal(other.port, port)
        # Redis sends no invalidation message for this change.
        other.execute("XACK", "jobs", "workers", "2-1")
        until_equal(other.port, port)
        other.execute("SWAPDB", 9, 10)
        other.execute("SET", "final write", 1)
        before = contents(other.port)
        assert command.switch_over() == 0
        assert re.search(
            r"^Verification passed: \d+ keys compared\.$", command.output, re.MULTILINE
        )
    assert contents(port) == before == contents(other.port)
    assert len(before) > 50
    assert other.execute("CONFIG", "GET", "*") == settings
    assert b"tracking_clients:0" in other.execute("INFO", "clients")
    ((_, _, idle_ms, _),) = execute(port, "XPENDING", "jobs", "workers", "-", "+", 1)
    assert (
        abs(other.execute("XPENDING", "jobs", "workers", "-", "+", 1)[0][2] - idle_ms) < idle_ms / 2
    )


@pytest.mark.integration
def test_export_follows_changes(cluster: LocalCluster, other: RedisServer) -> None:
    port = port_of(cluster, 1)
    fill(port, large=0)
    with (
        running(server=valkey.server_program()) as newer,
        CliProcess(cluster, "export", newer.url) as command,
    ):
        with Writer.at(port) as writer:
            command.until(FOLLOWING)
            writer.wait_for_writes()
            execute(port, "FLUSHDB", database=15)
            writer.wait_for_writes()
        # This has the effect of a leader change on the source, which postpones the expiration.
        execute(newer.port, "PEXPIREAT", "dated", execute(port, "PEXPIRETIME", "dated") - 20)
        assert command.switch_over() == 0
        expected = {
            key: (value, pytest.approx(date, abs=EXPIRY_TOLERANCE_MS))
            for key, (value, date) in contents(port).items()
        }
        assert contents(newer.port) == expected
    assert run(cluster, "export", other.url, "--once")[0] == 0
    assert contents(other.port) == expected


@pytest.mark.integration
def test_verification_reports_all_differences_without_overwriting(
    cluster: LocalCluster, other: RedisServer
) -> None:
    fill(other.port, databases=(0, 15), large=1500)
    execute(other.port, "SET", "persistent", "v")
    port = port_of(cluster)
    damage = {
        "'persistent' has a different expiration time": ("PEXPIRE", "persistent", 3_700_000),
        "'empty' is missing": ("DEL", "empty"),
        "'new' exists only on": ("SET", "new", 1),
        "'dated' has a different expiration time": ("PEXPIRE", "dated", 3_700_000),
        "'numbers' is a set on the source but a string": ("SET", "numbers", 1),
        "'long list' has a different value": ("LSET", "long list", 1234, "x"),
        "'long set' has a different value": ("SREM", "long set", "m1234"),
        "'long hash' has a different value": ("HSET", "long hash", "f7", "x"),
        "'scores' has a different value": ("ZADD", "scores", 0.1 + 2e-17, "c"),
        "'jobs' has a different value": ("XACK", "jobs", "workers", "2-1"),
    }
    with CliProcess(cluster, "import", other.url) as command:
        command.until(FOLLOWING)
        for args in damage.values():
            execute(port, *args)
        execute(port, "SET", "stray", 1, database=4)
        assert command.switch_over() == 1
        for text in (*damage, "'stray' in database 4 exists only on", "11 different"):
            assert text in command.output
    damaged = contents(port)
    status, output = run(cluster, "import", other.url, "--compare")
    assert (status, "11 different" in output, execute(port, "GET", "new")) == (1, True, b"1")
    status, output = run(cluster, "import", other.url)
    assert (status, "the target is not empty" in output) == (2, True)
    assert contents(port) == damaged
    assert run(cluster, "import", other.url, "--replace", "--once")[0] == 0
    assert contents(port) == contents(other.port)


@pytest.mark.nightly
def test_import_merge_keeps_target_keys_after_source_flush(
    cluster: LocalCluster, other: RedisServer
) -> None:
    port = port_of(cluster)
    execute(port, "MSET", "own", 1, "both", "old")
    other.execute("MSET", "both", "new", "theirs", 1)
    other.execute("SET", "not wanted", 1, database=1)
    with CliProcess(cluster, "import", f"{other.url}/0", "--merge") as command:
        command.until(FOLLOWING)
        assert execute(port, "MGET", "own", "both", "theirs") == [b"1", b"new", b"1"]
        other.execute("FLUSHDB")
        assert command.switch_over() == 0
        assert "only database 0" in command.output
    assert [*contents(port)] == [(0, b"own")]


@pytest.mark.nightly
@pytest.mark.parametrize("permissions", ["-@dangerous -@admin", "-@all +@read +select"])
def test_import_works_with_restricted_acl_and_hides_password(
    cluster: LocalCluster, other: RedisServer, permissions: str
) -> None:
    fill(other.port, large=0)
    other.execute("ACL", "SETUSER", "ann", "on", ">s3c/ret", "~*", "+@all", *permissions.split())
    tracks = "+@read" not in permissions
    url = other.url.replace("//", "//ann:s3c%2Fret@") if tracks else other.url
    login = {} if tracks else {"REDIS_USERNAME": "ann", "REDIS_PASSWORD": "s3c/ret"}
    with CliProcess(cluster, "import", url, **login) as command:
        with Writer.at(other.port) as writer:
            command.until(FOLLOWING)
            writer.wait_for_writes()
            other.execute("DEL", "jobs")
        wait_until(
            lambda: not execute(port_of(cluster), "EXISTS", "jobs"), "the deletion to be copied"
        )
        assert command.switch_over() == 0
        assert ("repeated full comparisons" not in command.output) == tracks
        assert "s3c" not in command.output
    assert contents(port_of(cluster)) == contents(other.port)


@pytest.mark.nightly
def test_import_errors_are_clear_and_omit_password(
    cluster: LocalCluster, other: RedisServer
) -> None:
    (unused_port,) = free_ports(1)
    for source, status, text in [
        (other.url.replace("//", "//ann:s3cret@"), 2, "authentication failed"),
        ("redis://ann:s3cret/@host", 2, "invalid URL: expected"),
        ("ann:s3cret@host", 2, "neither a readable file"),
        (
            f"redis://:s3cret@127.0.0.1:{unused_port}",
            3,
            f"connection to 127.0.0.1:{unused_port} refused",
        ),
        (f"redis://{cluster.resp[2]}", 2, "are the same"),
    ]:
        exit_code, output = run(cluster, "import", source, "--replace", COLUMNS="300")
        assert (exit_code, text in output, "s3cret" in output) == (status, True, False)


@pytest.mark.integration
def test_import_lists_skipped_keys_and_copies_the_rest(cluster: LocalCluster) -> None:
    with running("--databases", 20) as other:
        other.execute("MSET", "k" * 40_000, 1, "fits", 1)
        other.execute("SETRANGE", "huge", 8 * 2**20, "x")
        other.execute("SET", "far", 1, database=17)
        status, output = run(cluster, "import", other.url, "--once")
    assert status == 1
    assert re.search(r"^'k{40000}' was skipped: .*max_key_bytes", output, re.MULTILINE)
    assert re.search(r"^'huge' was skipped: .*max_value_bytes", output, re.MULTILINE)
    assert "'far' in database 17 was skipped" in output
    assert "4 keys compared, 3 skipped" in output
    assert [*contents(port_of(cluster))] == [(0, b"fits")]


@pytest.mark.integration
def test_import_reports_function_libraries(cluster: LocalCluster, other: RedisServer) -> None:
    other.execute("SET", "plain", 1)
    for name in ("early", "deleted"):
        other.execute("FUNCTION", "LOAD", LIBRARY.format(name))
    with CliProcess(cluster, "import", other.url) as command:
        command.until(FOLLOWING)
        assert "does not support Redis Functions" in command.output
        other.execute("FUNCTION", "DELETE", "deleted")
        other.execute("FUNCTION", "LOAD", LIBRARY.format("late"))
        results = [(command.switch_over(), command.output)]
    other.execute("SAVE")
    results.append(run(cluster, "import", other.folder / "dump.rdb", "--replace"))
    results.append(run(cluster, "import", f"{other.url}/0", "--compare"))
    for status, output in results:
        skipped = re.findall(r"^library '(.*)' was skipped: .*Redis Functions", output, re.M)
        assert (status, sorted(skipped)) == (1, ["early", "late"])
    assert [*contents(port_of(cluster))] == [(0, b"plain")]


@pytest.mark.integration
def test_import_reports_hashes_with_field_ttls(cluster: LocalCluster) -> None:
    def check(status: int, output: str) -> None:
        skipped = re.findall(r"^'(.*)' was skipped: .*hash field TTLs", output, re.M)
        assert (status, sorted(skipped)) == (1, ["early", "late"])
        assert [*contents(port_of(cluster))] == [(0, b"persisted")]

    server = valkey.server_program()
    with running(server=server) as other:
        for key in ("early", "late", "persisted"):
            other.execute("HSET", key, *range(3000))
        for key in ("early", "persisted"):
            other.execute("HEXPIRE", key, 3600, "FIELDS", 1, 0)
        with CliProcess(cluster, "import", other.url) as command:
            command.until(FOLLOWING)
            assert execute(port_of(cluster), "KEYS", "*") == [b"late"]
            other.execute("HEXPIRE", "late", 3600, "FIELDS", 1, 0)
            other.execute("HPERSIST", "persisted", "FIELDS", 1, 0)
            check(command.switch_over(), command.output)
        check(*run(cluster, "import", other.url, "--compare"))
        other.execute("SAVE")
        check(*run(cluster, "import", other.folder / "dump.rdb", "--replace", "--server", server))


@pytest.mark.integration
def test_import_aborts_before_small_target_evicts(
    cluster: LocalCluster, other: RedisServer
) -> None:
    port = port_of(cluster)
    other.execute("MSET", *(arg for n in range(6000) for arg in (n, "x" * 1000)))
    execute(port, "SET", "own", 1)
    execute(port, "CONFIG", "SET", "maxmemory", "4mb")
    try:
        status, output = run(cluster, "import", other.url, "--once", "--merge")
        assert (status, "the target is too small" in output) == (1, True)
        assert "may be too small" in output
        assert b"evicted_keys:0" in execute(port, "INFO", "stats")
    finally:
        execute(port, "CONFIG", "SET", "maxmemory", 0)


@pytest.mark.integration
def test_import_keeps_target_when_source_restarts_empty(
    cluster: LocalCluster, other: RedisServer
) -> None:
    other.execute("MSET", "a", 1, "b", 2)
    with CliProcess(cluster, "import", other.url) as command:
        command.until(FOLLOWING)
        other.kill()
        other.start()
        assert command.process.wait(WAIT_TIMEOUT_S) == 1
        assert "the source restarted" in command.output
    assert execute(port_of(cluster), "DBSIZE") == 2


@pytest.mark.nightly
def test_import_exits_4_if_source_is_still_changing(
    cluster: LocalCluster, other: RedisServer
) -> None:
    with Writer.at(other.port) as writer:
        writer.wait_for_writes()
        status, output = run(cluster, "import", other.url, "--once")
    assert (status, "still receiving writes" in output) == (4, True)


@pytest.mark.nightly
def test_import_rdb_file_uses_compatible_server_and_keeps_file(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    with running(server=valkey.server_program()) as newer:
        fill(newer.port, large=0)
        newer.execute("SAVE")
        expected = contents(newer.port)
        file = tmp_path / "a copy.rdb"
        file.write_bytes(data := (newer.folder / "dump.rdb").read_bytes())
    status, output = run(cluster, "import", file, "--server", "redis-server")
    assert (status, "failed to load the file" in output) == (2, True)
    path = f"{valkey.server_program().parent}:/usr/bin"
    assert run(cluster, "import", file, PATH=path)[0] == 0
    assert contents(port_of(cluster)) == expected
    assert (file.read_bytes(), [*tmp_path.iterdir()]) == (data, [file])


@pytest.mark.nightly
def test_import_of_aof_fails_and_deletes_nothing(cluster: LocalCluster, tmp_path: Path) -> None:
    execute(port_of(cluster), "SET", "kept", "1")
    copy = tmp_path / "dump.rdb"
    with running("--appendonly", "yes", server=valkey.server_program()) as source:
        source.execute("SET", "later", "1")
        (base,) = source.folder.rglob("*.rdb")
        copy.write_bytes(base.read_bytes())
        for path in (copy, base.parent):
            status, output = run(cluster, "import", path, "--replace")
            assert (status, "append-only file" in output) == (2, True), output
    assert execute(port_of(cluster), "EXISTS", "kept") == 1


@pytest.mark.nightly
def test_import_supports_tls_and_passwords_on_both_sides(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    certificates = CaDirectory(tmp_path)
    certificates.init()
    certificates.issue("server", node=True, hosts=["127.0.0.1"])
    ca, cert, key = (tmp_path / name for name in ("ca.crt", "server.crt", "server.key"))
    (port,) = free_ports(1)
    files = "--tls-ca-cert-file", ca, "--tls-cert-file", cert, "--tls-key-file", key
    settings = {"tls_cert_file": str(cert), "tls_key_file": str(key), "password": "s3cret" * 4}
    settings["fixed_membership"] = "true"  # the node bootstraps itself
    with (
        running("--tls-port", port, *files) as other,
        LocalCluster(
            ClusterSpec(nodes=1, groups=1, port=0, memory=True, settings=settings)
        ) as secured,
    ):
        other.execute("SET", "a", 1)
        url = f"rediss://127.0.0.1:{port}"
        status, output = run(cluster, "import", url)
        assert (status, "certificate verification failed" in output) == (2, True)
        cluster_flags = "--url", f"https://{secured.urls[0].partition('//')[2]}", "--cacert", ca
        redis_flags = "--redis-cacert", ca, "--redis-cert", cert, "--redis-key", key
        secure = {"ssl": True, "ssl_ca_certs": ca, "password": settings["password"]}
        with connect(port_of(secured), **secure) as client:

            def is_serving() -> bool:
                with contextlib.suppress(redis.RedisError):
                    return client.dbsize() == 0
                return False

            wait_until(is_serving, "the node to start")
            login = {"RAFTCACHE_PASSWORD": settings["password"]}
            assert (
                run(secured, "import", url, "--once", *cluster_flags, *redis_flags, **login)[0] == 0
            )
            assert client.get("a") == b"1"


@pytest.mark.nightly
def test_import_follows_redis_cluster_during_slot_migration(cluster: LocalCluster) -> None:
    with contextlib.ExitStack() as stack:
        buses = free_ports(2)
        one, two = masters = [
            stack.enter_context(running("--cluster-enabled", "yes", "--cluster-port", bus))
            for bus in buses
        ]
        one.execute("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        two.execute("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
        one.execute("CLUSTER", "MEET", "127.0.0.1", two.port, buses[1])
        wait_until(
            lambda: all(b"state:ok" in x.execute("CLUSTER", "INFO") for x in masters),
            "the Redis Cluster to form",
        )
        ids = [x.execute("CLUSTER", "MYID") for x in masters]
        slot = one.execute("CLUSTER", "KEYSLOT", "b")
        one.execute("MSET", "{b}early", 1, "{b}late", 1)
        two.execute("SET", "{a}", 1)
        port = port_of(cluster)
        clients = [connect(x.port) for x in masters]
        with CliProcess(cluster, "import", one.url) as command:
            with Writer(clients, ("{a}", "{c}", "{d}")) as writer:
                command.until(FOLLOWING)
                two.execute("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[0])
                one.execute("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[1])
                one.execute("MIGRATE", "127.0.0.1", two.port, "{b}early", 0, 10_000)
                with connect(two.port) as client, client.pipeline(transaction=False) as asking:
                    asking.execute_command("ASKING").set("{b}early", 2).execute()
                wait_until(
                    lambda: execute(port, "GET", "{b}early") == b"2",
                    "the import to follow the ASK redirect",
                )
                one.execute("MIGRATE", "127.0.0.1", two.port, "{b}late", 0, 10_000)
                for master in (two, one):
                    master.execute("CLUSTER", "SETSLOT", slot, "NODE", ids[1])
                two.execute("SET", "{b}late", 2)
                writer.wait_for_writes()
            assert command.switch_over() == 0
        expected = contents(one.port, two.port, databases=[0])
        assert contents(port) == expected
        for master in masters:
            master.execute("FLUSHALL")
        assert run(cluster, "export", two.url, "--once")[0] == 0
        assert contents(one.port, two.port, databases=[0]) == expected


@pytest.mark.integration
def test_import_from_valkey_survives_disconnects_and_failover(cluster: LocalCluster) -> None:
    with running(server=valkey.server_program()) as other:
        fill(other.port, large=0)
        with CliProcess(cluster, "import", other.url) as command:
            with Writer.at(other.port) as writer:
                command.until(FOLLOWING)
                cluster.nodes[0].process.kill()
                writer.wait_for_writes()
                with connect(other.port) as client, client.pipeline() as untracked:
                    untracked.client_kill_filter(_type="normal").delete("jobs").set("dated", 2)
                    untracked.execute()
                writer.wait_for_writes()
            assert command.switch_over() == 0
            assert "retrying for up to" in command.output
        assert contents(port_of(cluster, 1)) == contents(other.port)


@pytest.mark.nightly
def test_import_reports_lag_when_source_hangs(cluster: LocalCluster, other: RedisServer) -> None:
    assert other.process is not None
    with CliProcess(cluster, "import", other.url, "--retry-timeout", 1) as command:
        command.until(FOLLOWING)
        other.process.send_signal(signal.SIGSTOP)
        command.until("s behind")
        assert command.process.wait(2 * WAIT_TIMEOUT_S) == 3
        assert "timed out" in command.output


@pytest.mark.integration
def test_difference_ignores_expired_keys() -> None:
    string = RedisValue(b"string", b"1", 100)
    assert difference(string, None, 100, 0) is difference(None, string, 100, 0) is None
    assert difference(string, None, 99, 0) == "is missing on the target"


@pytest.mark.integration
def test_stream_fingerprint_tracks_claims_but_not_delivery_time() -> None:
    def stream(deliveries: int, delivered_at: int) -> Stream:
        group = ConsumerGroupState(
            b"1-1", [b"ann"], {b"1-1": (b"ann", deliveries)}, {b"1-1": delivered_at}, 1
        )
        return Stream(b"1-1", {b"g": group}, [], 1, b"0-0")

    assert stream(1, 5).fingerprint == stream(1, 6).fingerprint != stream(2, 5).fingerprint


@pytest.mark.nightly
def test_large_list_round_trip_survives_node_kill_and_pause(
    cluster: LocalCluster, other: RedisServer
) -> None:
    fill(other.port, large=30_000)
    for start in range(0, 300_000, 10_000):  # more than one command can add
        other.execute("RPUSH", "many elements", *range(start, start + 10_000))
    other.execute("RPUSH", "long elements", *[b"x" * 2**20] * 40)
    with CliProcess(cluster, "import", other.url, "--until-idle", 1) as command:
        wait_until(
            lambda: execute(port_of(cluster, 1), "LLEN", "many elements"),
            "the copy of the list to start",
        )
        cluster.nodes[0].process.kill()
        assert command.process.wait(5 * WAIT_TIMEOUT_S) == 0
    cluster.restart(0)
    cluster.wait_until_ready()
    with running() as export_target, CliProcess(cluster, "export", export_target.url) as command:
        command.until(FOLLOWING)
        cluster.nodes[0].process.send_signal(signal.SIGSTOP)
        try:
            for port in (port_of(cluster, 1), other.port):
                wait_until(lambda port=port: try_write(port), "a write to succeed")
            command.process.send_signal(signal.SIGINT)
            assert command.process.wait(5 * WAIT_TIMEOUT_S) == 0
        finally:
            cluster.nodes[0].process.send_signal(signal.SIGCONT)
        assert contents(export_target.port) == contents(other.port)


def try_write(port: int) -> bool:
    with contextlib.suppress(redis.RedisError):
        return bool(execute(port, "SET", "meanwhile", 1))
    return False


@pytest.mark.nightly
@pytest.mark.parametrize("version", ["6.2", "7.2", "8"])
def test_import_and_export_support_other_redis_versions(
    cluster: LocalCluster, version: str
) -> None:
    server = from_conda_forge("redis-server", f"redis-server={version}")
    with (
        running(server=server) as other,
        running(server=server) as export_target,
        running() as reference,
    ):
        fill(other.port)
        with CliProcess(cluster, "import", other.url) as command:
            with Writer.at(other.port) as writer:
                command.until(FOLLOWING)
                writer.wait_for_writes()
            assert command.switch_over() == 0
        assert run(cluster, "export", export_target.url, "--once")[0] == 0
        if version != "6.2":  # 6.2 lacks commands that ``contents`` uses
            assert (
                contents(other.port) == contents(port_of(cluster)) == contents(export_target.port)
            )
        else:
            assert (
                run(cluster, "import", export_target.url, "--to", reference.url, "--once")[0] == 0
            )
            assert contents(reference.port).keys() == contents(port_of(cluster)).keys()
        if version == "8":
            other.execute("VADD", "vectors", "VALUES", 2, 1, 1, "a")
            status, output = run(cluster, "import", other.url, "--once", "--replace")
            assert (
                status,
                "'vectors' was skipped: unsupported module type vectorset" in output,
            ) == (
                1,
                True,
            )


@pytest.mark.nightly
def test_import_survives_redis_cluster_failover(cluster: LocalCluster) -> None:
    settings = "--cluster-enabled", "yes", "--repl-diskless-sync-delay", 0, "--cluster-port"
    buses = free_ports(2)
    with running(*settings, buses[0]) as master, running(*settings, buses[1]) as replica:
        master.execute("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        master.execute("CLUSTER", "MEET", "127.0.0.1", replica.port, buses[1])
        name = master.execute("CLUSTER", "MYID")
        wait_until(
            lambda: name in replica.execute("CLUSTER", "NODES"), "the nodes to discover each other"
        )
        wait_until(
            lambda: b"state:ok" in master.execute("CLUSTER", "INFO"), "the Redis Cluster to form"
        )
        # before replicating: Redis 7.0 does not replicate entries-read
        fill(master.port, databases=[0])
        replica.execute("CLUSTER", "REPLICATE", name)
        wait_until(
            lambda: len(master.execute("CLUSTER", "SLOTS")[0]) == 4, "the replica to be listed"
        )
        wait_until(
            lambda: replica.execute("DBSIZE") == master.execute("DBSIZE"), "the replica to sync"
        )
        with CliProcess(cluster, "import", master.url) as command:
            with Writer([connect(replica.port)], ["{a}"]) as writer:
                command.until(FOLLOWING)
                master.kill()
                replica.execute("CLUSTER", "FAILOVER", "TAKEOVER")
                writer.wait_for_writes()
            assert command.switch_over() == 0
        assert contents(port_of(cluster)) == contents(replica.port, databases=[0])
