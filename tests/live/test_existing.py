"""Tests of ``run --url`` against a full cache that requires a password and a client certificate."""

import asyncio
import base64
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from redis import Redis

from jepsen_like.__main__ import main
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.systems import existing
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools import http_client
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PASSWORD = "a-long-secret-password"
FILLER_KEYS = 200
SMALL_LOAD = ("--rate", "50", "--concurrency", "4")


@pytest.fixture(scope="module")
def server() -> Iterator[LocalCluster]:
    settings = {"policy": "allkeys-lru", "tls_auth_clients": "yes"}
    spec = ClusterSpec(nodes=1, groups=2, port=0, memory=True, tls=True, settings=settings)
    with mock.patch.dict(os.environ, RAFTCACHE_PASSWORD=PASSWORD), LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        redis(cluster, "CONFIG SET maxmemory 4mb")
        redis(cluster, f"ACL SETUSER shop on >{PASSWORD} ~shop:jepsen:* {existing.ACL_RULES}")
        yield cluster


@pytest.fixture(autouse=True)
def environment(server: LocalCluster) -> Iterator[None]:
    with mock.patch.dict(os.environ, server.tls_environment):
        yield


def request(server: LocalCluster, method: str, path: str, body: bytes | None = None) -> Any:
    response = http_client.request_node(server.urls[0], method, path, body, context=server.context)
    assert response.status < 300, response.body
    return response.body and response.json


def redis(server: LocalCluster, command: str) -> None:
    files = server.tls_environment
    with Redis.from_url(
        f"rediss://:{PASSWORD}@{server.resp[0]}",
        ssl_ca_certs=files["RAFTCACHE_TLS_CA_FILE"],
        ssl_certfile=files["RAFTCACHE_TLS_CERT_FILE"],
        ssl_keyfile=files["RAFTCACHE_TLS_KEY_FILE"],
    ) as client:
        client.execute_command(*command.split())


def keys(server: LocalCluster, prefix: str) -> list[str]:
    return list(request(server, "GET", f"/v1/keys?limit=1000&prefix={prefix}")["keys"])


def evict_everything(server: LocalCluster) -> None:
    for number in range(FILLER_KEYS):
        request(server, "PUT", f"/v1/keys/filler{number}", bytes(64_000))
    assert len(keys(server, "filler")) < FILLER_KEYS / 2


@contextmanager
def running(
    server: LocalCluster, out: Path, prefix: str, *flags: str, signum: int = signal.SIGINT
) -> Iterator[subprocess.Popen[bytes]]:
    """Enter once a run has written keys. On exit, signal its process group, like Ctrl-C."""
    command = [sys.executable, "-m", "jepsen_like", "run", "--url", *server.urls, *SMALL_LOAD]
    command += ["--seconds", "600", "--out", str(out / "run"), *flags]
    with (
        (out / "output").open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output, process_group=0) as run,
    ):
        try:
            wait_until(lambda: len(keys(server, prefix)) > 30, "the run has written keys")
            yield run
        finally:
            os.killpg(run.pid, signum)


def test_full_cache_is_valid_and_only_own_keys_are_removed(
    server: LocalCluster, tmp_path: Path
) -> None:
    redis(server, "SET lock:jepsen:other 1")
    with running(server, tmp_path, "lock:") as run:
        evict_everything(server)
    output = (tmp_path / "output").read_text()
    assert run.returncode == 0 and "\nvalid: no lost write" in output, output
    assert keys(server, "lock:") == ["lock:jepsen:other"] and keys(server, "filler")
    written = output + "".join(file.read_text() for file in (tmp_path / "run").glob("*.*"))
    assert PASSWORD not in written
    assert base64.b64encode(f"default:{PASSWORD}".encode()).decode() not in written


def test_data_loss_is_a_violation(server: LocalCluster, tmp_path: Path) -> None:
    with running(server, tmp_path, "lock:", signum=signal.SIGTERM) as run:
        request(server, "DELETE", "/v1/keys?prefix=lock:")
    output = (tmp_path / "output").read_text()
    assert run.returncode == 1 and "lost write on key" in output, output
    assert keys(server, "lock:") == []
    assert main(["check", str(tmp_path / "run"), "--jobs", "1"]) == 1


def test_losses_of_unprotected_keys_are_not_checked(server: LocalCluster, tmp_path: Path) -> None:
    with running(server, tmp_path, "shop:", "--user", "shop", "--prefix", "shop:") as run:
        request(server, "DELETE", "/v1/keys?prefix=shop:")
    output = (tmp_path / "output").read_text()
    assert run.returncode == 0 and "losses were not checked" in output, output
    assert keys(server, "shop:") == []
    assert main(["check", str(tmp_path / "run"), "--jobs", "1"]) == 0


def test_protection_depends_on_policy_and_prefix(server: LocalCluster) -> None:
    prefixes = ("lock:", "session:", "shop:")
    for policy, expected in (
        ("noeviction", [True, True, True]),
        ("volatile-lru", [True, True, True]),
        ("cache-lru", [True, True, False]),
        ("allkeys-lru", [True, False, False]),
    ):
        redis(server, f"CONFIG SET maxmemory-policy {policy}")
        assert [existing.ExistingCluster(server.urls, x).protected for x in prefixes] == expected


async def test_cleanup_removes_late_writes_or_reports_failure(
    server: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = existing.ExistingCluster(server.urls, "lock:")
    cluster.used_keys.add("r1")
    redis(server, f"SET {cluster.prefix}r1 late")
    with monkeypatch.context() as patch:
        patch.setenv("RAFTCACHE_USER", "shop")
        patch.setattr(existing, "CLEANUP_TIMEOUT_S", 0.1)
        await cluster.stop()
    assert "FAILED" in cluster.describe_cleanup() and cluster.prefix in cluster.describe_cleanup()
    await cluster.stop()
    assert cluster.cleaned_up and keys(server, cluster.prefix) == []


def test_suggested_cleanup_works_for_the_documented_user(server: LocalCluster) -> None:
    with mock.patch.dict(os.environ, RAFTCACHE_USER="shop"):
        cluster = existing.ExistingCluster(server.urls, "shop:")
        command = shlex.split(cluster.describe_cleanup().partition("run: ")[2])
    redis(server, f"SET {cluster.prefix}r1 late")
    variables = {x: value for x, value in os.environ.items() if x not in server.tls_environment}
    subprocess.run([sys.executable, "-m", *command], env=variables, check=True)
    assert keys(server, cluster.prefix) == []


def test_password_in_a_command_is_not_saved(server: LocalCluster, tmp_path: Path) -> None:
    flags = [*SMALL_LOAD, "--out", str(tmp_path), "--command", f"true {PASSWORD}"]
    main(["run", "--url", *server.urls, *flags])
    written = "".join(file.read_text() for file in tmp_path.glob("*.*"))
    assert "true ***" in written and PASSWORD not in written


@pytest.mark.parametrize(
    ("status", "content_type", "expected"),
    [
        (404, "text/html", OutcomeUnknown),
        (502, "text/html", OutcomeUnknown),
        (503, "application/json", OutcomeUnknown),
        (507, "application/problem+json", Rejected),
        (500, "application/problem+json", ValueError),
    ],
)
async def test_only_errors_from_nodes_are_definite(
    status: int, content_type: str, expected: type[Exception]
) -> None:
    async def proxy(request: web.BaseRequest) -> web.Response:
        if request.path == "/v1/batch":
            return web.json_response({"results": [{"code": 200}]})
        return web.Response(status=status, text="{}", content_type=content_type)

    async with RawTestServer(proxy) as balancer:
        url = f"http://127.0.0.1:{balancer.port}"
        cluster = await asyncio.to_thread(existing.ExistingCluster, [url], "lock:")
        client = cluster.connect(url, "http")
        with pytest.raises(expected, match=f" {status}"):
            await client.invoke("del", "r1", (), 30.0)
        await client.close()


@pytest.mark.parametrize(
    ("flags", "variables", "message"),
    [
        ("", {"PASSWORD": "wrong"}, "invalid RAFTCACHE_PASSWORD"),
        ("", {"TLS_CA_FILE": ""}, "specify its CA with --cacert"),
        ("--cacert missing.pem", {}, "missing.pem: No such file"),
        ("--user shop", {}, "Grant ~lock:jepsen:* +get"),
        ("--url http://127.0.0.1:1", {}, "refused"),
        (f"--url http://user:{PASSWORD},x@host", {}, "must not contain a password"),
        ("--faults kill", {}, "--faults cannot be used with --url"),
        ("--memory", {}, "--memory cannot be used with --url"),
        ("--workloads eviction", {}, "does not support workload 'eviction'"),
    ],
)
def test_mistake_is_reported_before_the_run(
    flags: str,
    variables: dict[str, str],
    message: str,
    server: LocalCluster,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    os.environ.update({f"RAFTCACHE_{name}": value for name, value in variables.items()})
    assert main(["run", "--url", *server.urls, "--out", str(tmp_path), *flags.split()]) == 2
    errors = capsys.readouterr().err
    assert message in errors and PASSWORD not in errors
    assert not any(tmp_path.iterdir())
