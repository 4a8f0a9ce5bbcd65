"""Tests that the shell and Python examples in the documentation behave as documented."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import LocalCluster, is_ready
from tests.support.docs.commands import PYTHON, prepare_workdir, run_example, run_python
from tests.support.docs.pages import PAGES, blocks, read, shell_examples
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

DEDICATED_TESTS = {
    "docs/development/code-layout.md": "tests/docs/test_code_layout.py",
    "docs/development/fault-injection.md": "tests/docs/test_harness_pages.py",
    "docs/development/simulator.md": "tests/docs/test_harness_pages.py",
    "docs/development/benchmarking.md": "tests/docs/test_harness_pages.py",
    "docs/getting-started/docker-tutorial.md": "tests/docker/test_tutorial.py",
    "docs/getting-started/installation.md": "tests/packages/test_service.py",
    "docs/develop/client-failover.md": "tests/support/docs/recipes.py",
    "docs/develop/compare-and-set.md": "tests/support/docs/recipes.py",
    "docs/develop/frameworks.md": "tests/support/docs/recipes.py",
    "docs/develop/http.md": "tests/support/docs/recipes.py",
    "docs/develop/recipes.md": "tests/support/docs/recipes.py",
    "docs/develop/tags.md": "tests/docs/test_tags.py",
    "docs/develop/transactions.md": "tests/support/docs/recipes.py",
    "docs/develop/watch.md": "tests/support/docs/recipes.py",
    "docs/develop/write-a-client.md": "tests/support/docs/recipes.py",
    "docs/develop/testing.md": "tests/testing/test_plugin.py",
    "docs/operate/backup-restore.md": "tests/docs/test_operations.py",
    "docs/operate/containers.md": "tests/packages/test_kubernetes.py",
    "docs/operate/disaster-recovery.md": "tests/docs/test_operations.py",
    "docs/operate/migration.md": "tests/compat/redis/migrate/test_docs_examples.py",
    "docs/operate/rolling-upgrades.md": "tests/docs/test_operations.py",
    "docs/operate/scaling.md": "tests/docs/test_operations.py",
    "docs/operate/systemd.md": "tests/packages/test_service.py",
    "docs/operate/tls.md": "tests/tls/test_page.py",
}
"""Pages whose examples need more than a local cluster, mapped to the tests that cover them."""
LOCAL_SECTIONS = {
    "docs/operate/rolling-upgrades.md": ["Check a configuration"],
    "docs/operate/tls.md": ["Create a user"],
}
"""The sections of those pages whose shell examples run here."""


def pages_with(*languages: str) -> list[str]:
    return [page for page in PAGES if page not in DEDICATED_TESTS and blocks(page, *languages)]


@contextmanager
def joining_node(cluster: LocalCluster) -> Iterator[None]:
    """Run an additional node, as the demo's ``add-node.sh`` does."""
    arguments = cluster.join_arguments()
    with subprocess.Popen([PYTHON, "-m", "raftcache", *arguments]) as node:
        try:
            wait_until(
                lambda: is_ready("http://" + arguments[4].split("/")[1]), "the new node has joined"
            )
            yield
        finally:
            node.kill()


@pytest.mark.parametrize("page", [*pages_with("sh", "console"), *LOCAL_SECTIONS])
def test_shell_examples_produce_documented_results(
    page: str, cluster: LocalCluster, tmp_path: Path
) -> None:
    program("curl", "curl")
    program("redis-cli", "redis-tools")
    directory = prepare_workdir(tmp_path)
    numbers: dict[str, str] = {}
    examples = shell_examples(page, *LOCAL_SECTIONS.get(page, ()))
    assert examples
    with ExitStack() as background_nodes:
        for example in examples:
            line = example.line
            if line.startswith("docker "):
                assert line.partition(" --")[0] in read("docker/README.md")
            elif line == "kill -9 PID":
                cluster.nodes[0].process.kill()
                cluster.nodes[0].process.wait()
            elif line == "sh DIR/add-node.sh":
                background_nodes.enter_context(joining_node(cluster))
            else:
                run_example(cluster, example, directory, numbers)


@pytest.mark.parametrize("page", pages_with("python"))
def test_python_examples_run(page: str, cluster: LocalCluster) -> None:
    run_python(cluster, "\n".join(block.text for block in blocks(page, "python")))


def test_excluded_pages_have_dedicated_tests() -> None:
    for page, test in DEDICATED_TESTS.items():
        assert page in PAGES
        assert Path(page).name in (ROOT / test).read_text()
