"""Tests of ``raftcache demo`` with real processes and sockets."""

import contextlib
import json
import os
import re
import shlex
import signal
import socket
import stat
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from raftcache.config import load
from raftcache.testing import local_cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, LocalClusterError
from tests.support.cli.runner import PYTHON, TIMEOUT_S, clean_environment, raftcache
from tests.support.programs import program
from tests.support.waiting import is_alive, wait_until

pytestmark = pytest.mark.integration

SHELL = f'alias raftcache="{shlex.quote(PYTHON)} -m raftcache"\n'
DEMO = ("demo", "--port", "0")


@pytest.fixture
def demo() -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """A factory that starts demos and terminates any that are still running after the test."""
    started: list[subprocess.Popen[bytes]] = []

    def start(*arguments: str, **environment: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [PYTHON, "-m", "raftcache", *DEMO, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=clean_environment() | environment,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=TIMEOUT_S)


def test_demo_run_passes_urls_and_pids_and_returns_exit_status() -> None:
    command = "echo $RAFTCACHE_URLS; echo $RAFTCACHE_PIDS; exit 7"
    result = raftcache(*DEMO, "--memory", "--nodes", "2", "--run", command)
    urls, pids = result.stdout.decode().splitlines()
    assert result.returncode == 7
    assert [url.rpartition(":")[0] for url in urls.split(",")] == ["http://127.0.0.1"] * 2
    assert len(pids.split(",")) == 2
    assert not any(is_alive(int(pid)) for pid in pids.split(","))


def test_demo_run_starts_when_every_node_serves_every_key() -> None:
    command = SHELL + (
        "IFS=,; for url in $RAFTCACHE_URLS; do\n"
        "raftcache set key-$url value -u $url || exit 9; done\n"
        "for url in $RAFTCACHE_URLS; do for key in $RAFTCACHE_URLS; do\n"
        "raftcache get key-$key -u $url || exit 9; done; done"
    )
    result = raftcache(*DEMO, "--memory", "--nodes", "2", "--groups", "2", "--run", command)
    assert result.returncode == 0, result.stderr
    assert result.stdout.count(b"value") == 4


def test_status_shows_members_groups_and_leaders() -> None:
    command = SHELL + "raftcache status --json && raftcache status >&2"
    result = raftcache(*DEMO, "--memory", "--groups", "5", "--run", command)
    assert result.returncode == 0, result.stderr
    nodes = json.loads(result.stdout)["nodes"]
    assert list(nodes) == ["n1", "n2", "n3"]
    assert [group["leader"] is not None for group in nodes["n2"]["groups"]] == [True] * 5
    output = result.stderr.decode()
    for word in ("n3", "ready", "LEADER", "COMMIT", "MEMORY", "HIT RATE", "cache-lru"):
        assert word in output


def test_status_reports_unreachable_member_and_exits_1() -> None:
    command = SHELL + (
        "pid=${RAFTCACHE_PIDS##*,}; kill -9 $pid; while kill -0 $pid 2>/dev/null; do :; done\n"
        "raftcache status"
    )
    result = raftcache(*DEMO, "--memory", "--groups", "1", "--run", command)
    assert result.returncode == 1
    assert b"unreachable" in result.stdout


@pytest.mark.e2e
def test_status_wait_succeeds_when_member_recovers() -> None:
    command = SHELL + (
        "pid=${RAFTCACHE_PIDS##*,}; kill -STOP $pid\n"
        "raftcache status --wait 0.5; echo =$?=\n"
        "{ sleep 1; kill -CONT $pid; } &\n"
        "raftcache status --wait 40"
    )
    result = raftcache(*DEMO, "--memory", "--groups", "1", "--run", command)
    assert result.returncode == 0, result.stderr
    before, code, after = result.stdout.split(b"=")
    assert (b"unreachable" in before, code, b"unreachable" in after) == (True, b"1", False)


def test_demo_run_returns_128_plus_signal_number() -> None:
    assert raftcache(*DEMO, "--memory", "--nodes", "1", "--run", "kill -9 $$").returncode == 137


@pytest.mark.e2e
def test_demo_data_dir_persists_across_runs(tmp_path: Path) -> None:
    arguments = ("--data-dir", str(tmp_path / "data"), "--nodes", "3", "--run")
    assert raftcache(*DEMO, *arguments, SHELL + "raftcache set k v").returncode == 0
    assert raftcache(*DEMO, *arguments, SHELL + "raftcache get k").stdout == b"v"


def test_demo_rejects_data_dir_of_different_cluster(tmp_path: Path) -> None:
    arguments = ("--data-dir", str(tmp_path), "--run", "true", "--nodes")
    assert raftcache(*DEMO, *arguments, "1").returncode == 0
    result = raftcache(*DEMO, *arguments, "2")
    assert (result.returncode, result.stdout) == (1, b"")
    assert b"a cluster with 1 nodes; omit --nodes 2" in result.stderr


def test_demo_secret_is_private_and_not_on_command_line(tmp_path: Path) -> None:
    command = "cat /proc/$RAFTCACHE_PIDS/cmdline"
    result = raftcache(*DEMO, "--data-dir", str(tmp_path), "--nodes", "1", "--run", command)
    config = tmp_path / "n1.toml"
    secret = next(line for line in config.read_text().splitlines() if line.startswith("secret"))
    assert stat.S_IMODE(config.stat().st_mode) == 0o600
    assert secret.split('"')[1].encode() not in result.stdout
    assert b"serve" in result.stdout


def test_demo_nodes_ignore_conflicting_environment() -> None:
    command = SHELL + "raftcache status --json"
    result = raftcache(
        *DEMO,
        *("--memory", "--nodes", "1", "--policy", "s3fifo", "--run", command),
        RAFTCACHE_NODE="other",
        RAFTCACHE_MEMBERS="other=127.0.0.1:1/127.0.0.1:2",
        RAFTCACHE_DATA_DIR="/nowhere",
        RAFTCACHE_GROUPS="7",
        RAFTCACHE_POLICY="noeviction",
    )
    assert result.returncode == 0, result.stderr
    groups = json.loads(result.stdout)["nodes"]["n1"]["groups"]
    assert [group["policy"] for group in groups] == ["cache-s3fifo"] * 4


def test_demo_node_logs_policy_alias_once(tmp_path: Path) -> None:
    options = "--data-dir", str(tmp_path), "--nodes", "1", "--policy", "allkeys-lfu"
    result = raftcache(*DEMO, *options, "--run", SHELL + "raftcache status")
    assert b"allkeys-s3fifo" in result.stdout, result.stderr
    assert (tmp_path / "n1.log").read_text().count("substituting eviction policy") == 1


def test_demo_reports_port_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        result = raftcache("demo", "--memory", "--nodes", "1", "--port", str(port), "--run", "true")
    assert result.returncode == 1
    assert f"cannot listen on port {port}".encode() in result.stderr
    assert b"Traceback" not in result.stderr
    assert not list(tmp_path.glob("raftcache-demo-*"))


def test_demo_removes_its_directory_if_interrupted_during_startup(
    demo: Callable[..., subprocess.Popen[bytes]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    process = demo("--memory")
    wait_until(lambda: any(tmp_path.glob("raftcache-demo-*/n1.log")), "the first node to start")
    process.send_signal(signal.SIGINT)
    assert process.wait(TIMEOUT_S) == 0
    assert not list(tmp_path.glob("raftcache-demo-*"))


def test_interrupted_stop_removes_the_directory() -> None:
    with LocalCluster(ClusterSpec(nodes=1, port=0, resp_port=0, memory=True)) as cluster:
        cluster.keep_directory = False
        interrupt = patch.object(
            cluster.nodes[0].process, "wait", side_effect=[KeyboardInterrupt, 0]
        )
        with interrupt, pytest.raises(KeyboardInterrupt):
            cluster.stop()
        assert not cluster.directory.exists()


def test_demo_nodes_exit_when_demo_is_killed(
    demo: Callable[..., subprocess.Popen[bytes]],
) -> None:
    process = demo(
        "--memory", "--nodes", "2", "--run", "echo $RAFTCACHE_PIDS; sleep 3600 & echo $!; wait"
    )
    assert process.stdout is not None
    *pids, command = map(
        int, (process.stdout.readline() + b"," + process.stdout.readline()).split(b",")
    )
    process.kill()
    try:
        wait_until(lambda: not any(is_alive(pid) for pid in pids), "the nodes to exit")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(command, signal.SIGKILL)


SLEEPER = """
import os, signal, time
signal.signal(signal.SIGINT, signal.SIG_DFL)  # ignored in a shell's background jobs
print(os.environ["RAFTCACHE_PIDS"], flush=True)
time.sleep(3600)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.e2e
def test_demo_signal_stops_command_and_nodes(
    demo: Callable[..., subprocess.Popen[bytes]], number: signal.Signals
) -> None:
    process = demo("--memory", "--nodes", "2", "--run", shlex.join(["exec", PYTHON, "-c", SLEEPER]))
    assert process.stdout is not None
    pids = list(map(int, process.stdout.readline().split(b",")))
    process.send_signal(number)
    assert process.wait(TIMEOUT_S) == 128 + number
    assert not any(is_alive(pid) for pid in pids)


@pytest.mark.e2e
def test_demo_reports_node_exit_with_restart_command(
    demo: Callable[..., subprocess.Popen[bytes]],
) -> None:
    process = demo("--memory")
    (row,) = (line for line in read_until(process, "Press Ctrl-C") if line.startswith("n2 "))
    pid = int(row.split()[-1])
    os.kill(pid, signal.SIGKILL)
    *_, event, _, advice = read_until(process, "To restart it")
    assert event.endswith(f"n2 (PID {pid}) stopped: killed by SIGKILL")
    command = shlex.split(advice.partition("run: ")[2])
    with subprocess.Popen(command) as node:
        try:
            assert raftcache("status", "--config", command[-1], "--wait", "50").returncode == 0
            process.send_signal(signal.SIGINT)
            read_until(process, "n2 was not started by the demo and must be stopped separately")
        finally:
            node.kill()


def test_demo_workload_runs_with_password_tls_and_reused_data(
    demo: Callable[..., subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    options = "--nodes", "1", "--tls", "--data-dir", str(tmp_path)
    for _ in range(2):
        process = demo(*options, RAFTCACHE_PASSWORD="sesame", RAFTCACHE_TLS_AUTH_CLIENTS="yes")
        read_until(process, r"^[1-9]\d* writes acknowledged, 0 lost, 0 stale")
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0
    assert "demo:" in load({}, tmp_path / "n1.toml").no_evict_prefixes


def test_demo_writes_no_keys_without_workload(demo: Callable[..., subprocess.Popen[bytes]]) -> None:
    options = "--nodes", "1", "--memory"
    process = demo(*options, "--no-workload")
    (row,) = (line for line in read_until(process, "n1 leads") if line.startswith("n1 "))
    assert raftcache(*DEMO, *options, "--run", SHELL + "sleep 1; raftcache keys").stdout == b""
    listed = raftcache("keys", "--url", row.split()[1])
    assert (listed.returncode, listed.stdout) == (0, b"")


def test_demo_stops_when_its_output_is_closed(tmp_path: Path) -> None:
    demo = shlex.join([PYTHON, "-m", "raftcache", *DEMO, "--nodes", "1", "--memory"])
    result = subprocess.run(
        f"{demo} | sed '/Press Ctrl-C/q'",
        shell=True,
        env=clean_environment() | {"TMPDIR": str(tmp_path)},
        capture_output=True,
        timeout=TIMEOUT_S,
    )
    assert (result.stderr, list(tmp_path.iterdir())) == (b"", [])


def test_slow_start_names_what_it_waits_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_cluster, "DELAY_REPORT_INTERVAL_S", 0)
    subjects: list[str] = []
    with LocalCluster(ClusterSpec(nodes=1, port=0, memory=True)) as cluster:
        cluster.nodes[0].process.send_signal(signal.SIGSTOP)
        with pytest.raises(LocalClusterError, match="timed out after 0 s waiting for n1 to start"):
            cluster.wait_until_ready(0)

        def resume(subject: str) -> None:
            subjects.append(subject)
            cluster.nodes[0].process.send_signal(signal.SIGCONT)

        cluster.wait_until_ready(on_delay=resume)
    assert subjects[0] == "n1 to start"


def test_demo_password_from_environment_applies_to_nodes_and_clients() -> None:
    """Both protocols accept the password, and a wrong password is rejected."""
    code = (
        "import os, redis; at = os.environ['RAFTCACHE_RESP'].split(',')[1]; "
        "print(redis.Redis.from_url(f'redis://:sesame@{at}').get('k'))"
    )
    load = "raftcache bench --seconds 0.2 --warm-up 0.1 --keys 10 --protocol"
    lines = ["set -e", "raftcache set k v", f'{shlex.quote(PYTHON)} -c "{code}"', f"{load} resp"]
    lines += [f"{load} http", "raftcache status --wait 10", "export RAFTCACHE_PASSWORD=guess"]
    command = SHELL + "\n".join([*lines, "raftcache get k || exit 9"])
    result = raftcache(*DEMO, "--memory", "--run", command, RAFTCACHE_PASSWORD="sesame")
    assert result.returncode == 9, (result.stdout, result.stderr)
    assert b"b'v'\n" in result.stdout
    assert result.stderr.count(b"invalid RAFTCACHE_PASSWORD") == 1


def test_demo_node_restarted_without_the_environment_keeps_its_settings(tmp_path: Path) -> None:
    variables = {"PASSWORD": "sesame", "TLS_AUTH_CLIENTS": "yes", "MAX_CLIENTS": "77"}
    options = "--nodes", "1", "--tls", "--data-dir", str(tmp_path), "--run", "true"
    result = raftcache(*DEMO, *options, **{f"RAFTCACHE_{k}": v for k, v in variables.items()})
    assert result.returncode == 0, result.stderr
    settings = load({}, tmp_path / "n1.toml")
    assert settings.has_password
    assert (settings.tls_auth_clients, settings.max_clients) == ("yes", 77)


def read_until(process: subprocess.Popen[bytes], pattern: str) -> list[str]:
    """Return the lines that a demo prints, up to the first that matches ``pattern``."""
    assert process.stdout is not None
    lines: list[str] = []
    deadline = time.monotonic() + TIMEOUT_S
    while not (lines and re.search(pattern, lines[-1])):
        line = process.stdout.readline()
        assert line and time.monotonic() < deadline, lines
        lines.append(line.decode().rstrip())
    return lines


@pytest.mark.parametrize("secured", [False, True])
def test_demo_examples_can_be_pasted(
    demo: Callable[..., subprocess.Popen[bytes]], secured: bool
) -> None:
    program("curl", "curl"), program("redis-cli", "redis-tools")
    password = {"RAFTCACHE_PASSWORD": "sesame"} if secured else {}
    process = demo("--nodes", "1", "--memory", *["--tls"] * secured, **password)
    examples = [line for line in read_until(process, "Press Ctrl-C") if line.startswith("  ")]
    environment = clean_environment() | password
    outputs = [subprocess.check_output(x, shell=True, env=environment) for x in examples]
    assert outputs == [b"", b"hello", b"hello\n"]


@pytest.mark.e2e
def test_demo_suggested_node_joins_and_restarts_with_next_demo(
    demo: Callable[..., subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    """The first node is removed, so the second demo can serve the key only from the new one."""
    process = demo("--nodes", "1", "--groups", "2", "--data-dir", str(tmp_path))
    line = read_until(process, "^Add a node")[-1].partition(": ")[2]
    script = Path(shlex.split(line)[-1]).read_text()
    url = "http://" + script.partition("--address ")[2].split("/")[1]
    config = ("--config", str(tmp_path / "cluster.toml"))
    assert raftcache("set", "k", "v", *config).returncode == 0
    with subprocess.Popen(f"exec {line}", shell=True, stderr=subprocess.PIPE) as node:
        try:
            assert raftcache("status", "--url", url, "--wait", "50").returncode == 0
            removal = raftcache(
                "remove-node", "n1", "--allow-under-replication", "--wait", "50", *config
            )
            assert removal.stdout.startswith(
                b"n1 hosts 2 groups; the remaining nodes already replicate them."
            )
            assert removal.returncode == 0, removal.stderr
            process.terminate()
            process.wait(TIMEOUT_S)
        finally:
            node.terminate()
        assert b"not an initial member; joining the cluster" in node.communicate()[1]
    rerun = raftcache(*DEMO, "--data-dir", str(tmp_path), "--run", SHELL + "raftcache get k")
    assert rerun.stdout == b"v", rerun.stderr
