"""Tests of the reading order and the debugging commands in code-layout.md."""

import pkgutil
import re
import shlex
import subprocess
import sys

import pytest

from raftcache.testing.local_cluster import is_ready
from raftcache.testing.ports import free_ports
from tests.support.docs.pages import blocks, read
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import wait_until

PAGE = "docs/development/code-layout.md"


def test_reading_order_names_existing_definitions() -> None:
    steps = re.findall(r"^\| \d+ \| `(\S+)\.py` \| `(\S+)` ", read(PAGE), re.MULTILINE)
    assert steps
    for path, name in steps:
        assert pkgutil.resolve_name(f"{path.replace('/', '.')}:{name}")


def test_reading_order_names_existing_c_functions() -> None:
    functions = re.findall(r"`(\w+)` in `(\S+\.[ch])`", read(PAGE))
    assert functions
    for name, path in functions:
        source = (ROOT / "raftcache/native" / path).read_text()
        assert re.search(rf"^\w.*\b{name}\([^;]*?\)\n{{", source, re.MULTILINE), name


@pytest.mark.integration
def test_debugging_commands_store_a_key() -> None:
    program("curl", "curl")
    peer, http = free_ports(2)
    put, serve = (
        block.text.strip().replace(":7001", f":{peer}").replace(":8001", f":{http}")
        for block in blocks(PAGE, "sh")
    )
    serve = serve.replace(".venv/bin/python", shlex.quote(sys.executable))
    with subprocess.Popen(f"exec {serve}", shell=True) as node:
        try:
            wait_until(lambda: is_ready(f"http://127.0.0.1:{http}"), "the node is ready")
            assert subprocess.check_output(f"{put} -si", shell=True).startswith(b"HTTP/1.1 201")
        finally:
            node.kill()
