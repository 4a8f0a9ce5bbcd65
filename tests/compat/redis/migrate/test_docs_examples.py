"""Tests that the commands in docs/operate/migration.md behave as documented."""

import re
import shlex
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import free_ports
from raftcache.tools.ca import CaDirectory
from tests.support.docs.pages import read, shell_lines, split_expected_result
from tests.support.processes.servers import (
    CliProcess,
    RedisServer,
    contents,
    execute,
    port_of,
    running,
)
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.nightly

PAGE = "docs/operate/migration.md"


def test_documented_migration_commands_synchronize_target(
    cluster: LocalCluster, other: RedisServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    CaDirectory(tmp_path).init()
    CaDirectory(tmp_path).issue("old", node=True, hosts=["127.0.0.1"])
    (port,) = free_ports(1)
    tls = "--tls-cert-file", tmp_path / "old.crt", "--tls-key-file", tmp_path / "old.key"
    section = read(PAGE).partition("### Permissions on the source")[2].partition("\n## ")[0]
    permissions = re.findall(r"\+[@\w|]+", section.replace("&#124;", "|"))
    # tests/docs/test_operations.py runs this section, whose source is another raftcache cluster.
    excluded = shell_lines(PAGE, "Copy to another raftcache cluster")
    lines = [line for line in shell_lines(PAGE) if line not in excluded]
    with running("--tls-port", port, *tls, "--tls-auth-clients", "no", "--dir", tmp_path) as old:
        old.execute("ACL", "SETUSER", "reader", "on", ">secret", "~*", *permissions)
        ports = {"10.0.1.1:6379": old.port, "10.0.1.1:6380": port, "10.0.1.2:6379": other.port}
        for number, line in enumerate(lines):
            if "--compare" not in line:
                old.execute("SET", f"key {number}", number)
                old.execute("SAVE")
            if " export " in line:
                execute(port_of(cluster), "SET", f"key {number}", number)
            text = split_expected_result(line)[0].replace("--until-idle 10", "--until-idle 0.1")
            for address, local_port in ports.items():
                text = text.replace(address, f"127.0.0.1:{local_port}")
            variables, _, arguments = text.partition("raftcache ")
            environment = dict(assignment.split("=") for assignment in variables.split())
            with CliProcess(cluster, *shlex.split(arguments), **environment) as command:
                if "--" not in arguments:
                    command.until("Following changes")
                    command.switch_over()
                assert command.process.wait(WAIT_TIMEOUT_S) == 0
                assert not re.search("repeated full comparisons|not (be )?copied", command.output)
            assert contents(port_of(cluster)) == contents(old.port)
        assert contents(other.port) == contents(old.port)
