"""Tests of the systemd unit.

The pages that lead to a production deployment are followed on three containers that boot a
real systemd.
"""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcache.cli import init
from raftcache.config import Settings
from raftcache.runtime import huge_pages
from tests.support.deploy.namespaces import NamespaceNetwork, network
from tests.support.docs.pages import blocks, match_output, shell_examples, shell_lines
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

GUIDE = "docs/operate/systemd.md"
BACKUP = "docs/operate/backup-restore.md"


def analyze(*arguments: str | Path) -> str:
    command = [program("systemd-analyze", "systemd"), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stderr


@pytest.mark.e2e
def test_systemd_unit_is_valid_and_hardened(tmp_path: Path) -> None:
    unit = tmp_path / "raftcache@n1.service"
    text = init.UNIT.read_text()
    unit.write_text(text.replace("/opt/raftcache/bin/raftcache", shlex.quote(sys.executable)))
    assert unit.name not in analyze("verify", unit)
    analyze("security", "--offline=true", "--threshold=15", unit)  # exposure level 1.5 out of 10
    grace_s = sum(Settings.model_fields[f"{x}_grace"].default for x in ("recovery", "shutdown"))
    assert int(re.search(r"^TimeoutStopSec=(\d+)$", text, re.MULTILINE)[1]) > grace_s


def system_calls(name: str) -> set[str]:
    """Expand an item of ``SystemCallFilter``."""
    if not name.startswith("@"):
        return {name}
    command = [program("systemd-analyze", "systemd"), "syscall-filter", name]
    lines = subprocess.check_output(command, text=True).splitlines()[1:]
    members = [x.strip() for x in lines if x.strip() and "#" not in x]
    return set[str]().union(*map(system_calls, members))


@pytest.mark.e2e
def test_sandbox_permits_what_optional_features_need() -> None:
    """A node silently does without these."""
    unit = init.UNIT.read_text()
    allowed = set[str]()
    for denies, names in re.findall(r"(?m)^SystemCallFilter=(~?)(.*)", unit):
        calls = set[str]().union(*map(system_calls, names.split()))
        allowed = allowed - calls if denies else allowed | calls
    assert {"mincore", "madvise", "prctl", "prlimit64", "memfd_create", "fallocate"} <= allowed
    assert not re.search(r"(?m)^ProcSubset=", unit)


class SystemdContainer:
    """A container that shares only ``/usr`` and explicit bind mounts with the host."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        pid = self._process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split() or ["0"]
        return subprocess.run(
            [
                "nsenter",
                "--all",
                f"--target={children[-1]}",
                "sh",
                "-c",
                f"cd /srv/cluster && {line}",
            ],
            env={"PATH": "/usr/local/bin:/usr/bin:/usr/sbin"},
            capture_output=True,
            text=True,
            timeout=2 * WAIT_TIMEOUT_S,
            check=False,
        )

    def output(self, line: str) -> str:
        result = self.run(line)
        log = result.returncode and self.run("journalctl --unit 'raftcache@*'").stdout
        assert result.returncode == 0, f"{line}\n{result.stdout}{result.stderr}{log}"
        return result.stdout.strip()

    def follow(self, page: str, heading: str) -> None:
        """Run the commands of a section in one shell, and check their output."""
        examples = shell_examples(page, heading)
        output = self.output(" && echo && ".join(x.line for x in examples))
        match_output(tuple(line for x in examples for line in x.output), output)

    def unit_property(self, name: str) -> str:
        return self.output(f"systemctl show 'raftcache@*' --value --property {name}")


@contextlib.contextmanager
def dedicated_cgroup(name: str) -> Iterator[list[str]]:
    """Create a cgroup and yield a command prefix that enters it. Each systemd needs its own
    cgroup.
    """
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    groups = [Path(x[1], name) for x in mounts if x[2] == "cgroup2" or "name=systemd" in x[3]]
    for group in groups:
        group.mkdir()
    try:
        enter_script = "".join(f"echo $$ >{group}/cgroup.procs; " for group in groups)
        yield ["sh", "-ec", f'{enter_script}exec "$@"', "sh"]
    finally:
        subprocess.run(["find", *groups, "-type", "d", "-delete"], check=False)


@contextlib.contextmanager
def boot_container(
    namespaces: NamespaceNetwork, number: int, directory: Path
) -> Iterator[SystemdContainer]:
    command = [program("systemd-nspawn", "systemd-container"), "--quiet", "--register=no"]
    command += ["--keep-unit", "--directory=/", "--volatile=yes", "--link-journal=no"]
    command += [f"--machine={namespaces.name(number)}", "--console=passive"]
    command += [f"--network-namespace-path=/run/netns/{namespaces.name(number)}"]
    command += [f"--bind-ro={directory}/opt:/opt", f"--bind={directory}/cluster:/srv/cluster"]
    command += ["--tmpfs=/usr/local/bin", "--boot", "systemd.firstboot=no", "--unit=basic.target"]
    with (
        dedicated_cgroup(namespaces.name(number)) as cgroup_prefix,
        subprocess.Popen([*cgroup_prefix, *command, "systemd.show_status=no"]) as process,
    ):
        try:
            booted = SystemdContainer(process)
            wait_until(
                lambda: booted.run("systemctl is-active basic.target").returncode == 0,
                "the container has booted",
            )
            yield booted
        finally:
            process.terminate()


def connect_application(host: SystemdContainer) -> None:
    program("openssl", "openssl")
    host.follow(GUIDE, "Create the users")
    host.output("cp certs/ca.crt .")
    (example,) = blocks(GUIDE, "python")
    python = f"/opt/raftcache/bin/python -c {shlex.quote(example.text)}"
    host.output(" && ".join([*shell_lines(GUIDE, "Python and Django"), python]))
    host.follow(GUIDE, "Other clients")


def scrape_metrics(host: SystemdContainer, directory: Path) -> None:
    (config,) = blocks("docs/operate/monitoring.md", "yaml")
    (directory / "prometheus.yml").write_text(config.text)
    shutil.copy(ROOT / "docker/chart/rules.yml", directory)
    command = f"{program('prometheus', 'prometheus')} --config.file=/srv/cluster/prometheus.yml"
    host.output(f"setsid --fork {command} --storage.tsdb.path=/tmp/metrics >prometheus.log 2>&1")
    query = "curl 'http://127.0.0.1:9090/api/v1/query?query=sum(raftcache_ready)'"
    wait_until(lambda: '"3"' in host.run(query).stdout, "Prometheus has scraped all nodes")


def optional_features(host: SystemdContainer, pid: str) -> tuple[set[str], bool]:
    """Return the ``process_*`` metrics of the node n1, and whether it has huge pages."""
    curl = "curl --silent --fail --cacert certs/ca.crt --user default:$(cat n1/password)"
    metrics = host.output(f"{curl} https://10.0.0.1:8001/metrics")
    memory = host.output(f"cat /proc/{pid}/smaps_rollup")
    has_huge_pages = re.search(r"AnonHugePages: +[1-9]", memory) is not None
    return {*re.findall(r"(?m)^process_\w+", metrics)}, has_huge_pages


def compare_with_node_outside_sandbox(host: SystemdContainer) -> None:
    """Run n1 in a unit without restrictions, and then as the service again."""
    serve = "/opt/raftcache/bin/raftcache serve --config /etc/raftcache/n1/node.toml"
    host.output("systemctl stop raftcache@n1")
    host.output(f"systemd-run --unit=plain --uid=raftcache --service-type=notify {serve}")
    host.output(f"raftcache status --wait 60 && sleep {5 * huge_pages.INTERVAL_S}")
    outside = optional_features(host, host.output("systemctl show plain -P MainPID"))
    assert "process_resident_memory_bytes" in outside[0]
    host.output("systemctl stop plain && systemctl start raftcache@n1")
    host.output("raftcache status --wait 60")
    pid = host.unit_property("MainPID")

    def has_the_same_features() -> bool:
        metrics, has_huge_pages = optional_features(host, pid)
        return metrics == outside[0] and has_huge_pages >= outside[1]

    wait_until(has_the_same_features, "the service has the features of a plain process")


def run_with_opt(opt: Path, lines: list[str], cwd: Path) -> None:
    """Run commands in a shell that has ``opt`` mounted at ``/opt``, as the containers do."""
    opt.mkdir(exist_ok=True)
    script = "\n".join([f"mount --bind {opt} /opt", "unset PYTHONPATH", *lines])
    subprocess.run(["unshare", "--mount", "sh", "-ec", script], cwd=cwd, check=True)


@pytest.mark.nightly
def test_wheel_runs_as_service_on_three_hosts(dist: Path, tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("starting containers requires root")
    if shutil.which("micromamba") is None:
        pytest.skip("installing Python for the containers requires micromamba")
    program("curl", "curl")
    program("redis-cli", "redis-tools")
    *install_commands, link_command = shell_lines(
        "docs/getting-started/installation.md", "Install the wheel"
    )
    python_commands = shell_lines("docs/getting-started/installation.md", "Get Python 3.15")
    run_with_opt(tmp_path / "opt", [*python_commands, *install_commands], cwd=dist.parent)
    init_command, _scp = shell_lines(GUIDE, "Generate the configuration")
    run_with_opt(tmp_path / "opt", [f"/opt/raftcache/bin/{init_command}"], cwd=tmp_path)
    with network(3) as namespaces, contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(boot_container(namespaces, x, tmp_path)) for x in (1, 2, 3)]
        for number, node in enumerate(nodes, 1):
            for line in (link_command, *init.install_commands(f"n{number}")):
                node.output(line)
            assert "raftcache bootstrap" in node.unit_property("StatusText")
        first = nodes[0]
        first.follow(GUIDE, "Bootstrap the cluster")
        connect_application(first)
        scrape_metrics(first, tmp_path / "cluster")
        compare_with_node_outside_sandbox(first)
        for line in shell_lines(BACKUP, "Create a backup", "Restore a backup"):
            first.output(line)
        assert first.output("raftcache get greeting") == "hi"
        renew, install = shell_lines(GUIDE, "Renew the certificates every year")
        first.output(f"cd .. && {renew} && cd cluster/certs && {install}")
        # ``gcinfo`` makes the script run in a worker process.
        script = ["EVAL", "gcinfo() return redis.call('INCR', KEYS[1])", "1", "restarts"]
        for number, node in enumerate(nodes, 1):
            node.output("systemctl restart 'raftcache@*' && raftcache ready")
            cli = f"redis-cli --tls --cacert certs/ca.crt -h 10.0.0.{number} {shlex.join(script)}"
            assert node.output(f"REDISCLI_AUTH=$(cat n1/password) {cli}") == str(number)
        workers = "for x in $(pgrep -f lua.py -u raftcache); do grep filters /proc/$x/status; done"
        main = first.output(f"grep filters /proc/{first.unit_property('MainPID')}/status").split()[
            1
        ]
        filters = {int(x) for node in nodes for x in node.output(workers).split()[1::2]}
        assert filters == {int(main) + 1}
        drop_in = "/etc/systemd/system/raftcache@.service.d"
        first.output(f"mkdir {drop_in} && printf '[Service]\\nWatchdogSec=5\\n' >{drop_in}/a.conf")
        first.output("systemctl daemon-reload && systemctl restart 'raftcache@*' && sleep 7")
        assert first.unit_property("NRestarts") == "0"
        first.output("systemctl kill --signal STOP raftcache@n1")
        wait_until(
            lambda: first.unit_property("NRestarts") == "1",
            "the watchdog has restarted the hung node",
        )
        first.output("raftcache status --wait 60")
        assert first.output("raftcache get restarts") == "3"
        for number, node in enumerate(nodes, 1):
            node.output(f"systemctl stop raftcache@n{number}")
            assert node.output(f"systemctl show raftcache@n{number} -P Result") == "success"
