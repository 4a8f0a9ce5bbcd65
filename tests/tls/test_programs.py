"""Tests of third-party clients and the ``raftcache`` CLI over TLS."""

import contextlib
import json
import os
import shlex
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import redis
from cachetools import LRUCache
from pymemcache.client.base import Client as Memcached

from raftcache import Client, Forbidden
from raftcache.runtime import certificates
from raftcache.runtime.mutual_tls import read_certificate
from raftcache.testing.ports import HOST, free_ports
from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_UNAVAILABLE
from tests.support.cli.runner import invoke
from tests.support.clients import packages
from tests.support.processes.tls import (
    GREETING,
    PASSWORD,
    RAFTCACHE,
    TlsCluster,
    replaced_files,
    run,
)
from tests.support.programs import program
from tests.support.waiting import wait_until

# -- the Python client


@pytest.mark.integration
async def test_python_client_over_mutual_tls_and_unix_socket(secured: TlsCluster) -> None:
    cert, key = secured.certs.files("client")
    options: Any = {"password": PASSWORD, "ca_file": secured.certs.ca, "timeout": 60}
    near = LRUCache[Any, Any](10)
    with Client(secured.strict.url, cert_file=cert, key_file=key, near=near, **options) as client:
        value = os.urandom(500_000)
        client.set("large", value)
        assert await client.aio.get("large") == value
        assert client.delete("large")
        wait_until(lambda: client._keys.near.holder, "the WebSocket of the near cache")
    with Client(f"unix:{secured.strict.unix['http']}", **options) as client:
        assert client.get("greeting") == GREETING
    with pytest.raises(Forbidden, match="requires a certificate"):
        Client(secured.strict.url, **options).set("k", "v")
    with pytest.raises(Forbidden, match="not signed by a trusted CA"):
        Client(secured.other.url, password=PASSWORD).get("greeting")
    with pytest.raises(Forbidden):
        Client(secured.other.url, **options | {"password": "wrong"}).get("greeting")


# -- third-party clients


@pytest.mark.integration
def test_curl_over_tls(secured: TlsCluster) -> None:
    curl = program("curl", "curl"), "-sS", "-u", f"default:{PASSWORD}"
    url = f"{secured.strict.url}/v1/keys/greeting"
    assert run(*curl, *secured.flags, url).stdout == GREETING.decode()
    assert "certificate required" in run(*curl, *secured.flags[:2], url).stderr
    assert "use https://" in run(*curl, url.replace("https:", "http:")).stdout
    unix = "--unix-socket", secured.strict.unix["http"], "http://localhost/v1/keys/greeting"
    assert run(*curl, *unix).stdout == GREETING.decode()


@pytest.mark.integration
def test_redis_cli_over_tls(secured: TlsCluster) -> None:
    def get(*extra: object) -> str:
        cli = program("redis-cli", "redis-tools")
        result = run(cli, *extra, "get", "greeting", REDISCLI_AUTH=PASSWORD)
        return result.stdout + result.stderr

    port = secured.strict.ports["resp"]
    cert, key = secured.issue("old", age_days=2)
    assert get("-p", port, "--tls", *secured.flags, "-c").strip() == GREETING.decode()
    assert get("-s", secured.strict.unix["resp"]).strip() == GREETING.decode()
    assert "use rediss:// or --tls" in get("-p", port)
    expired = *secured.flags[:2], "--cert", cert, "--key", key
    assert GREETING.decode() not in get("-p", port, "--tls", *expired)  # no reason is printed


@pytest.mark.integration
def test_redis_py_over_tls_in_cluster_and_sentinel_modes(secured: TlsCluster) -> None:
    port = secured.strict.ports["resp"]
    options = secured.options
    with redis.RedisCluster(HOST, port, **options) as cluster:
        assert all(cluster.set(f"key{number}", number) for number in range(20))
    sentinel = redis.Sentinel([(HOST, port)], sentinel_kwargs=options, **options)
    assert sentinel.master_for("mymaster").get("key7") == b"7"


@pytest.mark.integration
def test_pymemcache_over_tls(secured: TlsCluster) -> None:
    node = secured.strict
    over_tls = Memcached((HOST, node.ports["memcached"]), tls_context=secured.context())
    for each in (over_tls, Memcached(f"unix:{node.unix['memcached']}")):
        assert each.set("login", f"default {PASSWORD}", noreply=False)
        assert each.get("greeting") == GREETING
        each.close()


IOREDIS = """
const Redis = require("ioredis"), fs = require("fs");
const [port, password, ...files] = process.argv.slice(1);
const [ca, cert, key] = files.map(file => fs.readFileSync(file));
const node = {host: "127.0.0.1", port: Number(port)}, tls = {ca, cert, key};
const clients = [
  new Redis({...node, password, tls}),
  new Redis.Cluster([node], {redisOptions: {password, tls}, slotsRefreshTimeout: 60000}),
  new Redis({sentinels: [node], name: "any", password, sentinelPassword: password,
             tls, sentinelTLS: tls, enableTLSForSentinelMode: true}),
];
Promise.all(clients.map(each => each.get("greeting"))).then(found => {
  console.log(found.join());
  process.exit();
});
"""


@pytest.mark.e2e
def test_ioredis_over_tls_in_standalone_cluster_and_sentinel_modes(secured: TlsCluster) -> None:
    node, directory = packages.node("ioredis")
    args = secured.strict.ports["resp"], PASSWORD, *secured.flags[1::2]
    result = run(node, "-e", IOREDIS, *args, NODE_PATH=str(directory / "node_modules"))
    assert result.stdout.strip().split(",") == [GREETING.decode()] * 3, result.stderr


@pytest.mark.e2e
def test_prometheus_scrapes_over_tls(secured: TlsCluster, tmp_path: Path) -> None:
    """This also exercises Go's certificate verifier."""
    job = {
        "job_name": "raftcache",
        "scheme": "https",
        "scrape_interval": "1s",
        "tls_config": dict(
            zip(("ca_file", "cert_file", "key_file"), secured.flags[1::2], strict=True)
        ),
        "basic_auth": {"username": "default", "password": PASSWORD},
        "static_configs": [{"targets": [secured.strict.url.removeprefix("https://")]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    address = f"{HOST}:{free_ports(1)[0]}"
    query = f"http://{address}/api/v1/query?query=raftcache_problems"

    def scraped() -> bool:
        with contextlib.suppress(OSError), urllib.request.urlopen(query, timeout=5) as response:
            return b"credentials" in response.read()
        return False

    command = program("prometheus", "prometheus"), "--config.file=prometheus.yml"
    flags = "--storage.tsdb.path=data", f"--web.listen-address={address}"
    with subprocess.Popen([*command, *flags], cwd=tmp_path) as prometheus:
        try:
            wait_until(scraped, "Prometheus has scraped the metrics")
        finally:
            prometheus.kill()


# -- raftcache


@pytest.fixture
def environment(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    variables = {name: os.environ[name] for name in os.environ if not name.startswith("RAFTCACHE")}
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(http_client, "NODE_CONFIG_PATH", Path("/no/such/file"))
    return variables


def raftcache(environment: dict[str, str], *args: object, **extra: str) -> tuple[int, str]:
    """Run a CLI command in this process and return its exit status and output."""
    before = dict(environment)
    environment.update({f"RAFTCACHE_{name}": value for name, value in extra.items()})
    result = invoke(*args)
    environment.clear()
    environment.update(before)
    return result.exit_code, " ".join(result.output.split())


@pytest.mark.integration
def test_cli_configures_tls_from_flags_environment_or_settings(
    secured: TlsCluster, environment: dict[str, str]
) -> None:
    node = secured.strict
    get = ("get", "greeting")
    variables = {
        x.removeprefix("RAFTCACHE_"): y for x, y in secured.cluster.tls_environment.items()
    }
    variables |= {"URLS": node.url.removeprefix("https://")}
    for code, output in (
        raftcache(environment, *get, "--url", node.url, *secured.flags, PASSWORD=PASSWORD),
        raftcache(environment, *get, **variables, PASSWORD_FILE=str(secured.password_file)),
        raftcache(environment, *get, "--config", node.process.config),
        raftcache(environment, *get, "--url", f"unix:{node.unix['http']}", PASSWORD=PASSWORD),
    ):
        assert (code, output) == (0, GREETING.decode())
    code, output = raftcache(environment, "status", "--json", "--config", node.process.config)
    assert all(json.loads(output)["nodes"].values()), "every member must respond"
    assert "n9" in raftcache(environment, "remove-node", "n9", "--config", node.process.config)[1]


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["resp", "http"])
def test_bench_supports_tls(
    secured: TlsCluster, environment: dict[str, str], protocol: str
) -> None:
    short_run = [
        "-s",
        "0.1",
        "--warm-up",
        "0",
        "-c",
        "2",
        "--keys",
        "10",
        "--workload",
        "set",
        "--json",
    ]
    bench = "bench", "--protocol", protocol, *short_run
    code, output = raftcache(environment, *bench, "--config", secured.strict.process.config)
    assert code == 0 and json.loads(output)["set"]["errors"] == 0
    at = f"{protocol.replace('resp', 'redis')}s://{HOST}:{secured.strict.ports[protocol]}"
    assert "specify its CA with --cacert" in raftcache(environment, *bench, "-a", at)[1]
    code, output = raftcache(environment, *bench, "-a", at, *secured.flags[:2], "-s", "0.5")
    assert code and "requires a certificate" in output


@pytest.mark.integration
def test_cli_reports_tls_failure_as_unavailable_with_reason(
    secured: TlsCluster, environment: dict[str, str]
) -> None:
    revoked = secured.certs.issue("gone", node=False)
    since = len(secured.strict.logged())
    secured.certs.revoke("gone")
    secured.strict.wait_for_log("file reloaded", since)
    url = secured.strict.url
    ca = secured.flags[:2]
    plain = f"https://{HOST}:{secured.strict.plain['http']}"

    def args_with_certificate(files: tuple[Path, Path]) -> tuple[object, ...]:
        return url, *ca, "--cert", files[0], "--key", files[1]

    for extra, reason in (
        ((url,), "the node's certificate is not signed by a trusted CA"),
        (
            (url, *ca),
            "the node requires a certificate, but none was presented; provide one with --cert",
        ),
        (
            args_with_certificate(secured.issue("old", age_days=2)),
            "reports that your certificate has expired",
        ),
        (args_with_certificate(revoked), "reports that your certificate was revoked"),
        (
            args_with_certificate(secured.foreign.issue("x", node=False)),
            "does not trust the CA of your",
        ),
        ((plain, *ca), "the node does not use TLS on this port; use http://"),
    ):
        code, output = raftcache(environment, "set", "a", "b" * 1_000_000, "--url", *extra)
        assert code == EXIT_UNAVAILABLE and reason in output, output
        assert http_client.NO_CLUSTER_HINT not in output
    assert "use https://" in raftcache(environment, "status", "--url", url.replace("ps:", "p:"))[1]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "reason", "logged"),
    [
        ("expired", "has expired", "reports that this node's certificate has expired"),
        ("revoked", "was revoked", "reports that this node's certificate was revoked"),
        ("misnamed", "is not valid for the name '127.0.0.1'", "rejected this node's certificate"),
    ],
)
def test_cli_rejects_invalid_node_certificate_with_reason(
    secured: TlsCluster, environment: dict[str, str], kind: str, reason: str, logged: str
) -> None:
    certs = secured.certs
    if kind == "revoked":
        files = certs.issue("spare", node=True)
    else:
        hosts = ["elsewhere"] if kind == "misnamed" else [HOST]
        # A node does not load an expired certificate, so this one expires 10 s from now.
        age_days = (1 - 10 / certificates.DAY_S) * (kind == "expired")
        files = secured.issue(kind, hosts=hosts, age_days=age_days)
    changes = {at: file.read_bytes() for at, file in zip(certs.files("node"), files, strict=True)}
    with replaced_files(secured, changes):
        since = len(secured.other.logged())
        if kind == "revoked":
            certs.revoke("spare")
            secured.other.wait_for_log("file reloaded", since)
        elif kind == "expired":
            expires_at = read_certificate(files[0].read_bytes()).expires
            wait_until(lambda: time.time() > expires_at + 1, "the certificate has expired")
        args = "get", "a", "--url", secured.other.url, *secured.flags, "--crl", certs.crl
        assert f"the node's certificate {reason}" in raftcache(environment, *args)[1]
        secured.other.wait_for_log(logged, since)


@pytest.mark.nightly
def test_jepsen_like_run_supports_tls(tmp_path: Path) -> None:
    command = f"{shlex.join(RAFTCACHE)} set a b && echo $RAFTCACHE_URLS; sleep 8"
    options = "--tls --seconds=10 --rate=50 --concurrency=6 --faults=kill-one --workloads=all"
    result = run(
        sys.executable,
        "-m",
        "jepsen_like",
        "run",
        *options.split(),
        "--command",
        command,
        "--out",
        tmp_path,
    )
    assert result.returncode == 0 and "https://" in result.stdout, result.stdout + result.stderr
