"""Programs that speak TLS to nodes: those of others, and ``raftcache`` itself."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import redis
from pymemcache.client.base import Client as Memcached

from raftcache.testing.ports import HOST, free_ports
from raftcache.tools import http_client
from tests.support.cli.runner import invoke, terminal
from tests.support.clients import packages
from tests.support.processes.tls import GREETING, PASSWORD, RAFTCACHE, Secured, changed, run
from tests.support.programs import program
from tests.support.waiting import until

# -- of others


@pytest.mark.integration
def test_curl(secured: Secured) -> None:
    curl = program("curl", "curl"), "-sS", "-u", f"default:{PASSWORD}"
    url = f"{secured.strict.url}/v1/keys/greeting"
    assert run(*curl, *secured.flags, url).stdout == GREETING.decode()
    assert "certificate required" in run(*curl, *secured.flags[:2], url).stderr
    assert "use https://" in run(*curl, url.replace("https:", "http:")).stdout
    unix = "--unix-socket", secured.strict.unix["http"], "http://localhost/v1/keys/greeting"
    assert run(*curl, *unix).stdout == GREETING.decode()


@pytest.mark.integration
def test_redis_cli(secured: Secured) -> None:
    def get(*more: object) -> str:
        cli = program("redis-cli", "redis-tools")
        done = run(cli, *more, "get", "greeting", REDISCLI_AUTH=PASSWORD)
        return done.stdout + done.stderr

    port, (cert, key) = secured.strict.ports["resp"], secured.issue("old", age_days=2)
    assert get("-p", port, "--tls", *secured.flags, "-c").strip() == GREETING.decode()
    assert get("-s", secured.strict.unix["resp"]).strip() == GREETING.decode()
    assert "use rediss:// or --tls" in get("-p", port)
    expired = *secured.flags[:2], "--cert", cert, "--key", key
    assert GREETING.decode() not in get("-p", port, "--tls", *expired)  # it tells no reason


@pytest.mark.integration
def test_redis_py_alone_as_a_cluster_and_with_sentinels(secured: Secured) -> None:
    port, options = secured.strict.ports["resp"], secured.options
    with redis.RedisCluster(HOST, port, **options) as cluster:
        assert all(cluster.set(f"key{number}", number) for number in range(20))
    sentinel = redis.Sentinel([(HOST, port)], sentinel_kwargs=options, **options)
    assert sentinel.master_for("mymaster").get("key7") == b"7"


@pytest.mark.integration
def test_pymemcache(secured: Secured) -> None:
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
def test_ioredis_alone_as_a_cluster_and_with_sentinels(secured: Secured) -> None:
    node, place = packages.node("ioredis")
    given = secured.strict.ports["resp"], PASSWORD, *secured.flags[1::2]
    done = run(node, "-e", IOREDIS, *given, NODE_PATH=str(place / "node_modules"))
    assert done.stdout.strip().split(",") == [GREETING.decode()] * 3, done.stderr


@pytest.mark.e2e
def test_prometheus(secured: Secured, tmp_path: Path) -> None:
    """Which is Go's verifier, too."""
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
    query = f"http://{address}/api/v1/query?query=raftcache_certificate_expiry_timestamp_seconds"

    def scraped() -> bool:
        with contextlib.suppress(OSError), urllib.request.urlopen(query, timeout=5) as answer:
            return b"tls_cert_file" in answer.read()
        return False

    command = program("prometheus", "prometheus"), "--config.file=prometheus.yml"
    own = "--storage.tsdb.path=data", f"--web.listen-address={address}"
    with subprocess.Popen([*command, *own], cwd=tmp_path) as prometheus:
        try:
            until(scraped, "Prometheus has the metrics")
        finally:
            prometheus.kill()


# -- raftcache


@pytest.fixture
def environment(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    variables = {name: os.environ[name] for name in os.environ if not name.startswith("RAFTCACHE")}
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(http_client, "NODE_SETTINGS", Path("/no/such/file"))
    return variables


def raftcache(environment: dict[str, str], *words: object, **more: str) -> tuple[int, str]:
    """Run a command in this process."""
    before = dict(environment)
    environment.update({f"RAFTCACHE_{name}": value for name, value in more.items()})
    done = invoke(*words)
    environment.clear()
    environment.update(before)
    return done.exit_code, " ".join(done.output.split())


@pytest.mark.integration
def test_commands_speak_tls_by_flags_environment_or_settings(
    secured: Secured, environment: dict[str, str]
) -> None:
    node, get = secured.strict, ("get", "greeting")
    variables = {x.removeprefix("RAFTCACHE_"): y for x, y in secured.cluster.tls_variables.items()}
    variables |= {"URLS": node.url.removeprefix("https://")}
    for code, said in (
        raftcache(environment, *get, "--url", node.url, *secured.flags, PASSWORD=PASSWORD),
        raftcache(environment, *get, **variables, PASSWORD_FILE=str(secured.password_file)),
        raftcache(environment, *get, "--config", node.process.config),
        raftcache(environment, *get, "--url", f"unix:{node.unix['http']}", PASSWORD=PASSWORD),
    ):
        assert (code, said) == (0, GREETING.decode())
    code, said = raftcache(environment, "status", "--json", "--config", node.process.config)
    assert all(json.loads(said)["nodes"].values()), "every member answers"
    assert "n9" in raftcache(environment, "remove-node", "n9", "--config", node.process.config)[1]


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["resp", "http"])
def test_bench_speaks_tls(secured: Secured, environment: dict[str, str], protocol: str) -> None:
    short = [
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
    bench = "bench", "--protocol", protocol, *short
    code, said = raftcache(environment, *bench, "--config", secured.strict.process.config)
    assert code == 0 and json.loads(said)["set"]["errors"] == 0
    at = f"{protocol.replace('resp', 'redis')}s://{HOST}:{secured.strict.ports[protocol]}"
    assert "name its CA with --cacert" in raftcache(environment, *bench, "-a", at)[1]
    code, said = raftcache(environment, *bench, "-a", at, *secured.flags[:2], "-s", "0.5")
    assert code and "asks for a certificate" in said


@pytest.mark.integration
def test_a_refused_write_says_why_and_that_nothing_was_done(
    secured: Secured, environment: dict[str, str]
) -> None:
    revoked, since = secured.certs.issue("gone", node=False), len(secured.strict.logged())
    secured.certs.revoke("gone")
    secured.strict.logs("file reloaded", since)
    url, ca = secured.strict.url, secured.flags[:2]
    plain = f"https://{HOST}:{secured.strict.plain['http']}"

    def showing(files: tuple[Path, Path]) -> tuple[object, ...]:
        return url, *ca, "--cert", files[0], "--key", files[1]

    for more, reason in (
        ((url,), "the node's certificate is not from a CA that is trusted here"),
        ((url, *ca), "the node asks for a certificate, and got none; give one with --cert"),
        (showing(secured.issue("old", age_days=2)), "says that your certificate has expired"),
        (showing(revoked), "says that your certificate was revoked"),
        (showing(secured.foreign.issue("x", node=False)), "does not trust the CA of your"),
        ((plain, *ca), "the node does not speak TLS at this port; use http://"),
    ):
        code, said = raftcache(environment, "set", "a", "b" * 1_000_000, "--url", *more)
        assert code == http_client.EXIT_UNAVAILABLE and reason in said, said
        assert "is a cluster running" not in said
    assert "use https://" in raftcache(environment, "status", "--url", url.replace("ps:", "p:"))[1]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "reason", "logged"),
    [
        ("expired", "has expired", "says that this node's certificate has expired"),
        ("revoked", "was revoked", "says that this node's certificate was revoked"),
        ("misnamed", "is not made for the name '127.0.0.1'", "refuses this node's certificate"),
    ],
)
def test_wrong_certificates_of_nodes_are_refused_in_plain_words(
    secured: Secured, environment: dict[str, str], kind: str, reason: str, logged: str
) -> None:
    certs = secured.certs
    if kind == "revoked":
        files = certs.issue("spare", node=True)
    else:
        hosts = ["elsewhere"] if kind == "misnamed" else [HOST]
        files = secured.issue(kind, hosts=hosts, age_days=2 * (kind == "expired"))
    changes = {at: file.read_bytes() for at, file in zip(certs.files("node"), files, strict=True)}
    with changed(secured, changes):
        since = len(secured.other.logged())
        if kind == "revoked":
            certs.revoke("spare")
            secured.other.logs("file reloaded", since)
        asked = "get", "a", "--url", secured.other.url, *secured.flags, "--crl", certs.crl
        assert f"the node's certificate {reason}" in raftcache(environment, *asked)[1]
        secured.other.logs(logged, since)


@pytest.mark.integration
def test_what_the_demo_shows_under_tls_works() -> None:
    program("curl", "curl"), program("redis-cli", "redis-tools"), program("openssl", "openssl")
    with terminal(*RAFTCACHE, "demo", "--tls", "--nodes", "1", "--port", "0", "--memory") as (
        _,
        tty,
    ):
        tty.until(b"Ctrl-C stops")
        shown = tty.text.decode().partition("Try")[2].partition("Grow")[0].splitlines()
        lines = [line for line in shown if line.startswith("  ") and "# " not in line]
        done = [run("sh", "-c", line, PYTHONPATH=os.getcwd()) for line in lines]
    assert all("ca.crt" in line for line in lines) and len(lines) > 5
    assert [each.returncode for each in done] == [0] * len(lines), done
    assert all("world" in each.stdout for each in done[1:4]), "by all three protocols"


@pytest.mark.nightly
def test_jepsen_like_run_speaks_tls(tmp_path: Path) -> None:
    command = f"{' '.join(RAFTCACHE)} set a b && echo $RAFTCACHE_URLS; sleep 8"
    options = "--tls --seconds=10 --rate=50 --concurrency=6 --faults=kill-one --workloads=all"
    done = run(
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
    assert done.returncode == 0 and "https://" in done.stdout, done.stdout + done.stderr
