"""Execution of the commands and settings in ``docs/operate/tls.md``."""

import re
import subprocess
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import is_ready, serve_command
from raftcache.testing.ports import HOST, free_ports
from tests.support.docs.commands import shorten_command
from tests.support.docs.pages import ShellExample, blocks, check, match_output, shell_examples
from tests.support.paths import ROOT
from tests.support.processes.tls import run
from tests.support.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

PAGE = "docs/operate/tls.md"
SECTIONS_WITH_NODE = ("Connect with TLS", "Replace a CA", "Revoke certificates")


def test_tls_documentation_examples_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program("curl", "curl")
    program("redis-cli", "redis-tools")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    ports = dict(zip(("7001", "8001", "6379", "8080"), map(str, free_ports(4)), strict=True))

    def substitute_ports(text: str) -> str:
        return re.sub("|".join(ports), lambda found: ports[found[0]], text)

    def run_example(example: ShellExample) -> None:
        command = example.line.replace("redis-cli ", "redis-cli --no-raw ")  # as in a terminal
        result = run("sh", "-c", shorten_command(substitute_ports(command)))
        check(example.line, result.returncode, result.stdout, result.stderr)
        match_output(example.output, result.stdout)

    for example in shell_examples(PAGE, "Create certificates"):
        run_example(example)
    addresses = f'peer = "{HOST}:7001", http = "{HOST}:8001", resp = "{HOST}:6379"'
    rest = 'node = "n1"\nmemory = true\nfixed_membership = true\n'
    rest += f'members = [{{id = "n1", {addresses}}}]\n'
    Path("node.toml").write_text(substitute_ports(blocks(PAGE, "toml")[0].text + rest))
    with subprocess.Popen(serve_command(Path("node.toml"))) as node:
        try:
            wait_until(
                lambda: is_ready(substitute_ports(f"http://{HOST}:8080")), "the node is ready"
            )
            for example in shell_examples(PAGE, *SECTIONS_WITH_NODE):
                run_example(example)
        finally:
            node.kill()
