"""Every command of docs/moving.md ends well, and does what the page says."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import Cluster
from raftcache.testing.ports import free_ports
from raftcache.tools.ca import Directory
from tests.support.docs.pages import expected_end, read, shell_lines
from tests.support.processes.servers import Redis, Run, ask, contents, port_of, running
from tests.support.waiting import LIMIT_S

pytestmark = pytest.mark.nightly

PAGE = "docs/moving.md"


def test_every_command_of_the_page_makes_its_target_equal(
    cluster: Cluster, other: Redis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Directory(tmp_path).init()
    Directory(tmp_path).issue("old", node=True, hosts=["127.0.0.1"])
    (port,) = free_ports(1)
    tls = "--tls-cert-file", tmp_path / "old.crt", "--tls-key-file", tmp_path / "old.key"
    rights = re.findall(r"\+[@\w|]+", read(PAGE).partition("Its user needs")[2].partition("##")[0])
    with running("--tls-port", port, *tls, "--tls-auth-clients", "no", "--dir", tmp_path) as old:
        old.ask("ACL", "SETUSER", "reader", "on", ">secret", "~*", *rights)
        places = {"10.0.1.1:6379": old.port, "10.0.1.1:6380": port, "10.0.1.2:6379": other.port}
        for number, line in enumerate(shell_lines(PAGE)):
            if "--compare" not in line:
                old.ask("SET", f"key {number}", number)
                old.ask("SAVE")
            if " export " in line:
                ask(port_of(cluster), "SET", f"key {number}", number)
            text = expected_end(line)[0].replace("--until-quiet 10", "--until-quiet 0.1")
            for place, there in places.items():
                text = text.replace(place, f"127.0.0.1:{there}")
            variables, _, arguments = text.partition("raftcache ")
            environment = dict(word.split("=") for word in variables.split())
            with Run(cluster, *shlex.split(arguments), **environment) as command:
                if "--" not in arguments:
                    command.until("Following changes")
                    command.switch_over()
                assert command.process.wait(LIMIT_S) == 0
                assert not re.search("over and over|not copied", command.said)
            assert contents(port_of(cluster)) == contents(old.port)
        assert contents(other.port) == contents(old.port)
