"""Every command and every program of the documentation does what its page says."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import Cluster, is_ready
from tests.support.docs.commands import PYTHON, run, run_python, workplace
from tests.support.docs.pages import PAGES, blocks, read, shell_lines
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import until

pytestmark = pytest.mark.integration

ELSEWHERE = {
    "docker/README.md": "tests/docker/test_readme.py",
    "docs/moving.md": "tests/tools/migrate/test_page.py",
    "docs/operations.md": "tests/docs/test_operations.py",
    "docs/recipes.md": "tests/docs/test_recipes.py",
    "docs/security.md": "tests/test_security.py",
    "docs/testing.md": "tests/testing/test_plugin.py",
    "docs/tls.md": "tests/tls/test_page.py",
}
"""Pages whose commands need more than a cluster on this machine, and their tests."""


def pages_with(language: str) -> list[str]:
    return [page for page in PAGES if page not in ELSEWHERE and blocks(page, language)]


@contextmanager
def further_node(cluster: Cluster, line: str) -> Iterator[None]:
    """Run what the demo prints for that; the page has the same flags."""
    arguments = cluster.joining_arguments()
    assert {*re.findall(r"--[\w-]+", line)} - {"--data-dir"} == {*arguments[1::2]}
    assert f"--node {arguments[2]} " in line
    with subprocess.Popen([PYTHON, "-m", "raftcache", *arguments]) as node:
        try:
            until(lambda: is_ready("http://" + arguments[4].split("/")[1]), "it has joined")
            yield
        finally:
            node.kill()


@pytest.mark.parametrize("page", pages_with("sh"))
def test_every_command_ends_as_its_page_says(page: str, cluster: Cluster, tmp_path: Path) -> None:
    program("curl", "curl")
    program("redis-cli", "redis-tools")
    directory = workplace(tmp_path)
    with ExitStack() as terminals:
        for line in shell_lines(page):
            if line.startswith("docker "):
                assert line.partition(" --")[0] in read("docker/README.md")
            elif line == "kill -9 PID":
                cluster.nodes[0].process.kill()
                cluster.nodes[0].process.wait()
            elif line.startswith(".venv/bin/raftcache serve "):
                terminals.enter_context(further_node(cluster, line))
            else:
                run(cluster, line, directory)


@pytest.mark.parametrize("page", pages_with("python"))
def test_the_python_of_a_page_runs_from_its_first_line_to_its_last(
    page: str, cluster: Cluster
) -> None:
    run_python(cluster, "\n".join(block.text for block in blocks(page, "python")))


def test_the_other_pages_have_tests_of_their_own() -> None:
    for page, test in ELSEWHERE.items():
        assert page in PAGES
        assert Path(page).name in (ROOT / test).read_text()
