"""Tests of ``raftcache backup`` and ``restore`` against real nodes."""

import contextlib
import os
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import redis
from pymemcache.client.base import Client as Memcached

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools import http_client
from raftcache.tools.backup import create
from raftcache.tools.backup import restore as restoring
from raftcache.tools.backup.nodes import FailoverClient
from raftcache.tools.backup.progress import BackupProgress
from raftcache.tools.errors import EXIT_UNKNOWN, BackupError
from tests.support.cli.runner import raftcache
from tests.support.clients import packages
from tests.support.waiting import wait_until

ELEMENTS = 270_000
"""More elements than a single command can add."""
MAX_VALUE_BYTES = 8 * 1024 * 1024
QUIET = BackupProgress(quiet=True)


@pytest.fixture(scope="module")
def running() -> Iterator[tuple[LocalCluster, LocalCluster]]:
    """A four-node cluster in which no node hosts every group, and a single-node cluster."""
    large = ClusterSpec(nodes=4, groups=4, port=0, memory=True)
    small = ClusterSpec(nodes=1, groups=1, port=0, memory=True)
    with LocalCluster(large) as four, LocalCluster(small) as one:
        yield four, one


def reset_cluster(cluster: LocalCluster) -> LocalCluster:
    for index, node in enumerate(cluster.nodes):
        if node.exit_reason is not None:
            cluster.restart(index)
    cluster.wait_until_ready()
    resp(cluster).flushall()
    return cluster


@pytest.fixture
def four(running: tuple[LocalCluster, LocalCluster]) -> LocalCluster:
    return reset_cluster(running[0])


@pytest.fixture
def one(running: tuple[LocalCluster, LocalCluster]) -> LocalCluster:
    return reset_cluster(running[1])


def resp(cluster: LocalCluster, database: int = 0, index: int = -1) -> Any:
    host, port = cluster.resp[index].split(":")
    return redis.Redis(host, int(port), database)


def fill(cluster: LocalCluster) -> None:
    keys = resp(cluster)
    keys.mset({f"key-{number}": number for number in range(3000)})
    keys.set("largest", os.urandom(MAX_VALUE_BYTES))
    keys.set("dated", "1", ex=1000)
    for start in range(0, ELEMENTS, 10_000):
        keys.rpush("list", *range(start, start + 10_000))
    keys.hset("hash", mapping={"a": 1, "b": 2})
    keys.xadd("stream", {"a": 1})
    keys.xgroup_create("stream", "workers", "0")
    keys.xreadgroup("workers", "ann", {"stream": ">"})
    resp(cluster, 15).zadd("key-1", {"member": 0.1})
    with contextlib.closing(Memcached(cluster.memcached[0])) as memcached:
        memcached.set("flagged", b"1", flags=77, noreply=False)


def contents(cluster: LocalCluster) -> list[Any]:
    keys = resp(cluster)
    with contextlib.closing(Memcached(cluster.memcached[0])) as memcached:
        flagged = memcached.raw_command("get flagged", "END\r\n")
    return [
        keys.dbsize(),
        keys.mget([f"key-{number}" for number in range(3000)]),
        hash(keys.get("largest")),
        keys.pexpiretime("dated"),
        keys.lrange("list", 0, -1),
        keys.hgetall("hash"),
        keys.xinfo_stream("stream", full=True),
        resp(cluster, 15).zrange("key-1", 0, -1, withscores=True),
        flagged,
    ]


def back_up(cluster: LocalCluster, path: Path, progress: BackupProgress = QUIET) -> str:
    with FailoverClient(cluster.urls[:1], 60) as nodes:
        return create.create_backup(nodes, str(path), progress)


def restore(
    cluster: LocalCluster, path: Path, progress: BackupProgress = QUIET, **flags: bool
) -> str:
    with FailoverClient(cluster.urls[:1], 60) as nodes:
        return restoring.restore(nodes, str(path), restoring.RestoreOptions(**flags), progress)


class NodeKillingProgress(BackupProgress):
    """A progress display that kills the first node after ``pages`` pages of ``step``."""

    def __init__(self, cluster: LocalCluster, step: str, pages: int) -> None:
        super().__init__(quiet=True)
        self._process = cluster.nodes[0].process
        self._kill_step = step
        self._pages_left = pages
        self.messages: list[str] = []

    def show(self, step: str, keys: int, size: int, total: int | None = None) -> None:
        self._pages_left -= step == self._kill_step
        if self._pages_left == 0:
            self._process.kill()
            self._process.wait()

    def log(self, line: str) -> None:
        self.messages.append(line)


@pytest.mark.integration
def test_backup_to_descriptor_1_contains_no_summary(one: LocalCluster) -> None:
    result = raftcache("backup", "/dev/fd/1", "--url", one.urls[0])
    assert b"Backed up" in result.stderr and b"Backed up" not in result.stdout


@pytest.mark.integration
def test_backup_round_trip_survives_failure_of_contacted_node(
    four: LocalCluster, one: LocalCluster, tmp_path: Path
) -> None:
    fill(one)
    before = contents(one)
    resp(one).set("brief", "1", px=60_000)
    result = raftcache("backup", "-", "--url", one.urls[0])
    assert b"backing up [" in result.stderr
    assert b"Backed up 3,008 keys: " in result.stderr
    resp(one).delete("brief")
    (tmp_path / "first").write_bytes(result.stdout)
    restore(four, tmp_path / "first", NodeKillingProgress(four, "restoring", 10))
    assert four.nodes[0].exit_reason
    four.restart(0)
    four.wait_until_ready()
    assert resp(four).delete("brief") == 1
    assert contents(four) == before

    group = http_client.request_node(four.urls[0], "GET", "/v1/cluster").json["groups"][-1]["id"]
    transfer = f"/v1/cluster/groups/{group}/transfer?to=n1"
    wait_until(
        lambda: http_client.request_node(four.urls[0], "POST", transfer).status == 204, "n1 leads"
    )
    progress = NodeKillingProgress(four, "backing up", 1)
    back_up(four, tmp_path / "second", progress)
    assert progress.messages[0].endswith("restarting the backup")
    assert sorted(os.listdir(tmp_path)) == ["first", "second"]
    resp(one).set("later", "1")
    data = (tmp_path / "second").read_bytes()
    result = raftcache("restore", "-", "--replace", "--url", one.urls[0], stdin=data)
    assert result.stdout.startswith(b"Restored 3,007 keys from"), result.stderr
    assert contents(one) == before


@pytest.mark.integration
def test_restore_into_nonempty_cluster_requires_replace_or_merge(
    one: LocalCluster, tmp_path: Path
) -> None:
    keys = resp(one)
    path = tmp_path / "backup"
    keys.set("both", "old")
    keys.set("brief", "1", px=1000)
    back_up(one, path)
    wait_until(lambda: not keys.exists("brief"), "the key to expire")
    keys.flushall()
    resp(one, 9).set("other", "1")
    with pytest.raises(BackupError, match=r"not empty: it contains 1 key\. Use --replace"):
        restore(one, path)
    keys.rpush("both", "new")
    restore(one, path, merge=True)
    assert (keys.keys(), keys.get("both"), resp(one, 9).get("other")) == ([b"both"], b"old", b"1")
    restore(one, path, replace=True)
    assert (keys.keys(), resp(one, 9).keys()) == ([b"both"], [])


@pytest.mark.integration
def test_restore_deletes_nothing_if_backup_is_corrupt_or_too_large(
    one: LocalCluster, tmp_path: Path
) -> None:
    keys = resp(one)
    path = tmp_path / "backup"
    keys.mset({f"old-{number}": bytes(100_000) for number in range(30)})
    back_up(one, path)
    keys.flushall()
    keys.mset({f"new-{number}": bytes(100_000) for number in range(15)})
    (tmp_path / "cut").write_bytes(path.read_bytes()[:-1])
    with pytest.raises(BackupError, match="is truncated"):
        restore(one, tmp_path / "cut", replace=True)
    try:
        keys.config_set("maxmemory", 2_000_000)
        with pytest.raises(BackupError, match=r"does not fit: node \w+ needs 2\.9 MB"):
            restore(one, path, replace=True)
        keys.config_set("maxmemory", 4_000_000)
        with pytest.raises(BackupError, match=r"does not fit: .*Group \d.* use --evict") as error:
            restore(one, path, merge=True)
        assert error.value.code == EXIT_UNKNOWN
        assert len(keys.keys("new-*")) == 15
        assert "The cluster now has 39 keys" in restore(one, path, merge=True, evict=True)
    finally:
        keys.config_set("maxmemory", 0)


@pytest.mark.integration
@pytest.mark.parametrize("status", [None, 502, 503, 504])
def test_restore_retries_a_flush_only_if_it_was_not_applied(
    one: LocalCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    status: int | None,
) -> None:
    """A flush with an unknown outcome can take effect later and delete the restored data."""
    back_up(one, tmp_path / "backup")
    send = FailoverClient._send

    def fail_once(client: FailoverClient, url: str, method: str, path: str, *rest: Any) -> Any:
        if not path.startswith("/v1/flush"):
            return send(client, url, method, path, *rest)
        monkeypatch.setattr(FailoverClient, "_send", send)
        if status is None:
            raise TimeoutError
        return http_client.HttpResponse(url, status, {}, b"{}")

    monkeypatch.setattr(FailoverClient, "_send", fail_once)
    if status == 503:
        restore(one, tmp_path / "backup", replace=True)
    else:
        with pytest.raises(BackupError, match="may still be applied") as error:
            restore(one, tmp_path / "backup", replace=True)
        assert error.value.code == EXIT_UNKNOWN


@pytest.mark.integration
def test_restore_raises_versions_above_the_backup(
    four: LocalCluster, one: LocalCluster, tmp_path: Path
) -> None:
    def write(cluster: LocalCluster) -> int:
        return int(
            http_client.request_node(cluster.urls[0], "POST", "/v1/keys/k/incr").json["version"]
        )

    ahead = write(one) + 10**12  # as if the wall clock were 11 days ahead
    assert (
        http_client.request_node(one.urls[0], "PUT", f"/v1/restore/version?version={ahead}").status
        == 204
    )
    issued = write(one)
    resp(one).flushall()
    back_up(one, tmp_path / "backup")
    restore(four, tmp_path / "backup")
    assert write(four) > issued > ahead


@pytest.mark.integration
def test_restore_includes_users_only_on_request(one: LocalCluster, tmp_path: Path) -> None:
    keys = resp(one)
    path = tmp_path / "backup"
    keys.execute_command("ACL SETUSER ann on >secret cert=ann ~a:* +get", "(~b:* +set)")
    keys.execute_command("ACL SETUSER default cert=old")
    before = keys.acl_list()
    back_up(one, path)
    keys.acl_deluser("ann")
    keys.execute_command("ACL SETUSER bob")
    keys.execute_command("ACL SETUSER default resetcerts")
    try:
        assert "Skipped 2 users; use --users" in restore(one, path)
        assert keys.acl_users() == ["bob", "default"]
        with pytest.raises(BackupError, match="Add --overwrite-users"):
            restore(one, path, users=True)
        assert (
            http_client.request_node(
                one.urls[0], "PUT", "/v1/restore/users?replace=true", b"[]"
            ).status
            == 409
        )
        assert keys.acl_users() == ["bob", "default"]
        restore(one, path, users=True, overwrite_users=True)
        assert keys.acl_users() == ["ann", "bob", "default"]
        restore(one, path, users=True, overwrite_users=True, replace=True)
        assert keys.acl_list() == before
        assert resp(one).auth("secret", "ann")
    finally:
        keys.execute_command("ACL SETUSER default resetcerts")
        keys.acl_deluser("ann", "bob")


@pytest.mark.integration
def test_restore_of_users_does_not_disable_authentication(
    one: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = resp(one)
    path = tmp_path / "backup"
    keys.execute_command("ACL SETUSER default nopass")
    back_up(one, path)
    keys.execute_command("ACL SETUSER default >secret")
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "secret")
    try:
        restore(one, path, users=True, overwrite_users=True, replace=True)
        with pytest.raises(redis.AuthenticationError):
            resp(one).get("k")
    finally:
        keys.execute_command("ACL SETUSER default nopass")


@pytest.mark.integration
def test_backup_and_restore_enforce_acl_permissions(
    one: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = resp(one)
    path = tmp_path / "backup"
    keys.execute_command("ACL SETUSER ann on >secret %R~* %W~* +backup +restore-backup")
    keys.set("old", "1")
    monkeypatch.setenv("RAFTCACHE_USER", "ann")
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "secret")
    try:
        back_up(one, path)
        with pytest.raises(
            BackupError,
            match="contains no users: it was created without permission to run ACL LIST",
        ):
            restore(one, path, users=True)
        with pytest.raises(BackupError, match=r"also needs \+flushall\. Nothing was written"):
            restore(one, path, replace=True)
        keys.flushall()
        restore(one, path)
        assert keys.get("old") == b"1"
    finally:
        keys.acl_deluser("ann")


@pytest.mark.integration
def test_backup_client_never_fails_over_to_another_cluster(
    four: LocalCluster, one: LocalCluster
) -> None:
    with FailoverClient([four.urls[0], one.urls[0]], 60) as nodes:
        cluster_id = nodes.request_ok("GET", "/v1/cluster").json["cluster_id"]
        four.nodes[0].process.kill()
        four.nodes[0].process.wait()
        assert nodes.request_ok("GET", "/v1/cluster").json["cluster_id"] == cluster_id


@pytest.mark.integration
def test_backup_endpoints_reject_invalid_requests(one: LocalCluster) -> None:
    def status(method: str, path: str, body: bytes | None = None) -> int:
        return http_client.request_node(one.urls[0], method, path, body).status

    assert status("GET", "/v1/backups/%ff?group=0&node=n1&page=0") == 410
    assert status("GET", "/v1/backups/x?group=255&node=nobody&page=0") == 410
    assert status("GET", "/v1/backups/x") == 400
    assert status("POST", "/v1/restore?session=a&time=1", b"\x91\x01") == 400
    assert status("POST", "/v1/restore?session=a&time=1", b"\x90") == 200
    assert status("PUT", "/v1/restore/users", b'[{"line": "bm8="}]') == 400
    assert status("PUT", "/v1/restore/users", b"{") == 400


@pytest.mark.nightly
def test_backup_round_trip_through_s3(
    one: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    libraries = str(packages.s3())
    monkeypatch.setattr(sys, "path", [*sys.path, libraries])
    monkeypatch.setenv("PYTHONPATH", libraries, prepend=os.pathsep)
    s3fs = import_module("s3fs")
    server = import_module("moto.server").ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        monkeypatch.setenv("AWS_ENDPOINT_URL", "http://{}:{}".format(*server.get_host_and_port()))
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        bucket = s3fs.S3FileSystem(use_listings_cache=False)
        url = "s3://backups/cache.backup"
        missing = raftcache("backup", url, "--url", one.urls[0])
        assert (missing.returncode, b"Traceback" in missing.stderr) == (1, False)
        bucket.mkdir("backups")
        values = {f"key-{number}".encode(): os.urandom(MAX_VALUE_BYTES) for number in range(3)}
        for key, value in values.items():
            resp(one).set(key, value)

        def used_bytes() -> int:
            with FailoverClient(one.urls, 60) as nodes, create.freeze_groups(nodes) as backup:
                return int(backup["used_bytes"])

        wait_until(lambda: used_bytes() >= 3 * MAX_VALUE_BYTES, "a backup knows its size")
        assert raftcache("backup", url, "--url", one.urls[0]).returncode == 0
        resp(one).set("later", "1")
        with pytest.raises(KeyboardInterrupt), FailoverClient(one.urls, 60) as nodes:
            create.create_backup(nodes, url, InterruptingProgress(2 * MAX_VALUE_BYTES + 1000))
        assert bucket.ls("backups") == ["backups/cache.backup"]
        assert not bucket.list_multipart_uploads("backups")
        assert raftcache("restore", url, "--replace", "--url", one.urls[0]).returncode == 0
        assert {key: resp(one).get(key) for key in resp(one).keys()} == values  # noqa: SIM118
    finally:
        server.stop()


class InterruptingProgress(BackupProgress):
    """A progress display that simulates Ctrl-C once the file exceeds ``size`` bytes."""

    def __init__(self, size: int) -> None:
        super().__init__(quiet=True)
        self._size = size

    def show(self, step: str, keys: int, size: int, total: int | None = None) -> None:
        if size > self._size:
            raise KeyboardInterrupt
