"""Tests that ``raftcache init`` generates a working cluster and never overwrites files."""

import contextlib
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import redis

from raftcache.cli import init
from raftcache.cluster.placement import place_groups
from raftcache.config import load
from raftcache.testing.ports import free_ports
from tests.support.cli.runner import clean_environment, invoke, raftcache
from tests.support.docs.pages import shell_lines


def run_init(directory: Path, *arguments: str) -> Any:
    return invoke("init", "--dir", directory, *arguments)


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("flags", [[], ["--tls"]])
def test_init_secrets_are_unique_private_and_not_printed(flags: list[str], tmp_path: Path) -> None:
    printed = run_init(tmp_path / "a", *flags).output + run_init(tmp_path / "b", *flags).output
    for name in ("password",) if flags else ("password", "secret"):
        (one,), (other,) = ({x.read_text() for x in tmp_path.glob(f"{c}/n?/{name}")} for c in "ab")
        assert one != other
        assert len(one) > 32
        assert one.strip() not in printed
    assert {x.stat().st_mode & 0o777 for x in tmp_path.glob("a/n?/*")} == {0o600}
    assert {x.stat().st_mode & 0o777 for x in tmp_path.glob("a/*/")} == {0o700}
    assert [x.name for x in tmp_path.glob("a/n2/*.key")] == ["n2.key"] * len(flags)


def test_init_uses_given_node_ids_and_hosts(tmp_path: Path) -> None:
    hosts = ["10.0.0.1", "b=cache.example.com", "fd00::3"]
    result = run_init(tmp_path, *hosts, "--name", "lb.example.com", "--max-memory", "1gb")
    assert "b to cache.example.com" in result.output
    n1, b, n3 = (load({}, tmp_path / name / "node.toml") for name in ("n1", "b", "n3"))
    assert n1.members == b.members == n3.members
    assert [x.peer for x in b.members] == [
        "10.0.0.1:7001",
        "cache.example.com:7001",
        "[fd00::3]:7001",
    ]
    assert (n1.peer_listen, b.peer_listen) == (("10.0.0.1", 7001), ("::", 7001))
    assert (n3.data_dir, n3.max_memory, n3.allowed_hosts) == (
        init.DATA_DIR / "n3",
        2**30,
        ("lb.example.com",),
    )


@pytest.mark.parametrize(
    ("arguments", "groups"),
    [
        ("a A b b fd00::3 [fd00::3]", 2),
        ("x=a y=b z=c --nodes-per-host 4", 4),
        ("a a b b c c d d", 8),
    ],
)
def test_init_separates_nodes_that_share_a_host(
    arguments: str, groups: int, tmp_path: Path
) -> None:
    assert run_init(tmp_path, *arguments.split()).exit_code == 0
    nodes = {x.parent.name: load({}, x) for x in tmp_path.glob("*/node.toml")}
    assert len({x.data_dir for x in nodes.values()}) == len(nodes)
    assert len({(x.zone, x.peer_listen) for x in nodes.values()}) == len(nodes)
    assert {x.groups for x in nodes.values()} == {groups}
    (members,) = {x.member_ids for x in nodes.values()}
    zones = [nodes[x].zone for x in members]
    assert len({*map(zones.count, zones)}) == 1
    placement = place_groups(groups, members, 3, tuple(map(zones.index, zones)))
    assert {len({nodes[x].zone for x in voters}) for voters in placement} == {3}
    assert nodes[placement[0][0]].zone != nodes[placement[1][0]].zone
    assert {x for voters in placement for x in voters} == nodes.keys()


def test_init_does_not_overwrite_files(tmp_path: Path) -> None:
    assert run_init(tmp_path, "--nodes", "2").exit_code == 0
    before = files(tmp_path)
    for arguments in ([], ["--tls"], ["a=10.0.0.1"]):
        result = run_init(tmp_path, *arguments)
        assert (result.exit_code, "already exists" in result.output) == (1, True)
        assert files(tmp_path) == before


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("3", "use --nodes 3"),
        ("10.0.0.1:7001", "without a port"),
        ("0.0.0.0", "expected a host name or IP address"),
        ("a b --nodes 3", "--nodes 3 does not match the number of hosts (a, b)"),
        ("--nodes-per-host 2", "requires hosts"),
        ("a b c --nodes-per-host 2 --ports 1/2/5/7", "a:2 would be used twice"),
        ("a localhost", "cannot mix loopback and remote addresses"),
        ("x=a x=b", "id x appears more than once"),
        ("../x=a", "letters, digits"),
        ("a certs=b --tls", "'certs' is reserved"),
        ("a ca=b --tls", "'ca' is reserved"),
        ("--max-memory much", "max_memory: invalid value 'much'"),
        ("--ports 7001", "expected four ports"),
        ("--ports 7001/7002/6379/11211", "127.0.0.1:7002 would be used twice"),
    ],
)
def test_init_with_invalid_arguments_writes_nothing(
    arguments: str, message: str, tmp_path: Path
) -> None:
    result = run_init(tmp_path, *arguments.split())
    assert (result.exit_code, message in result.output) == (1, True), result.output
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("name", ["n3", init.UNIT.name])
def test_init_interrupted_after_creating_a_path_leaves_nothing(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupting(create: Any) -> Any:
        def run(path: Path, *arguments: Any, **options: Any) -> None:
            create(path, *arguments, **options)
            if path.name == name:
                raise KeyboardInterrupt

        return run

    monkeypatch.setattr(Path, "mkdir", interrupting(Path.mkdir))
    monkeypatch.setattr(init, "_create", interrupting(init._create))
    assert run_init(tmp_path).exit_code == 130
    assert not [*tmp_path.iterdir()]


def test_init_prints_documented_install_commands(tmp_path: Path) -> None:
    lines = shell_lines("docs/operate/systemd.md", "Generate the configuration", "Start the nodes")
    (line,) = (each for each in lines if each.startswith("raftcache init "))
    printed = run_init(tmp_path, *line.split()[2:]).output
    for command in init.install_commands("n1"):
        assert command in lines
        assert command in printed


@pytest.mark.integration
@pytest.mark.parametrize("tls", [True, False])
def test_init_output_starts_working_cluster(tls: bool, tmp_path: Path) -> None:
    """The cluster is started with exactly the commands that ``init`` prints."""
    ports = free_ports(4)
    arguments = ["127.0.0.1", "127.0.0.2", "127.0.0.3", "--ports", "/".join(map(str, ports))]
    printed = run_init(tmp_path / "a cluster", *arguments, *["--tls"] * tls).output
    *serving, bootstrap, status = (
        shlex.split(x) for x in re.findall(r"^    raftcache (.*)", printed, re.M)
    )
    assert len(serving) == 3
    with contextlib.ExitStack() as nodes:
        for each in serving:
            command = [sys.executable, "-m", "raftcache", *each]
            node = nodes.enter_context(subprocess.Popen(command, env=clean_environment()))
            nodes.callback(node.kill)
        assert raftcache(*bootstrap).stdout.endswith(b" is bootstrapped.\n")
        assert raftcache(*bootstrap).stdout.endswith(b" was already bootstrapped.\n")
        result = raftcache(*status)
        assert result.returncode == 0, result.stdout + result.stderr
        assert raftcache("ready", *serving[1][1:]).stdout == b"ready\n"
        password = Path(re.search(r"The password is in (.*)\.", printed)[1]).read_text().strip()
        url = re.search(r"rediss?://\S+", printed)[0]
        trust = {"ssl_ca_certs": re.search(r"trust (.*?ca\.crt)", printed)[1]} if tls else {}
        assert redis.from_url(url.replace("PASSWORD", password), **trust).set("a", "b")
        with pytest.raises(redis.AuthenticationError):
            redis.from_url(url, **trust).get("a")


@pytest.mark.e2e
@pytest.mark.parametrize("tls", [True, False])
def test_init_cluster_serves_while_a_host_restarts(tls: bool, tmp_path: Path) -> None:
    hosts = [f"127.0.0.{x}" for x in (11, 12, 13)]
    ports = free_ports(4)
    layout = [*hosts, "--nodes-per-host=2", "--tls"] if tls else sorted(hosts * 2)
    run_init(tmp_path, *layout, "--ports", "/".join(map(str, ports)))
    zones = {str(x): load({}, x).zone for x in tmp_path.glob("*/node.toml")}
    options = {"password": (tmp_path / "n1/password").read_text().strip(), "retry": None}
    options |= {"ssl": tls, "ssl_ca_certs": tmp_path / "certs/ca.crt"}
    keys = [f"key-{x}" for x in range(20)]

    def start(host: str) -> list[subprocess.Popen[bytes]]:
        started = []
        for config in (x for x in zones if zones[x] == host):
            command = [sys.executable, "-m", "raftcache", "serve", "--config", config]
            started.append(stack.enter_context(subprocess.Popen(command, env=clean_environment())))
            stack.callback(started[-1].kill)
        return started

    def placement() -> list[set[str]]:
        result = raftcache("status", "--wait=60", "--json", "--config", min(zones))
        assert result.returncode == 0, result.stdout + result.stderr
        groups = json.loads(result.stdout)["nodes"]["n1"]["placement"]
        assert not any(x["shares_zone"] for x in groups)
        return [{*x["replicas"]} for x in groups]

    with contextlib.ExitStack() as stack:
        running = {host: start(host) for host in hosts}
        assert raftcache("bootstrap", "--config", min(zones)).returncode == 0
        before = placement()
        count = 0
        for number, host in enumerate(hosts):
            for node in running[host]:
                node.terminate()
            with redis.Redis(hosts[number - 1], ports[2] + 1, **options) as client:
                statuses: set[int | None] = {None}
                while None in statuses:
                    statuses = {node.poll() for node in running[host]}
                    count += 1
                    assert {*map(client.incr, keys)} == {count}
            assert statuses == {0}
            start(host)
            assert placement() == before
