"""Tests that run the examples in docs/develop with real clients and frameworks."""

import http.cookiejar
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcache.config import load
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.testing.ports import free_ports
from tests.support.clients import packages
from tests.support.clients.runner import Example
from tests.support.clients.runner import run as run_use
from tests.support.docs.commands import (
    PYTHON,
    prepare_workdir,
    run_example,
    run_python,
    with_cluster_ports,
)
from tests.support.docs.pages import blocks, match_output, read, shell_examples
from tests.support.docs.recipes import (
    CELERY,
    CLIENT_PAGE,
    DATABASE_HEADINGS,
    DJANGO,
    DJANGO_WORKER,
    FRAMEWORKS_PAGE,
    GUIDES,
    LOCK_WORKER,
    PACKAGES,
    PRINTED,
    RATE_LIMIT_WORKER,
    RECIPE_CHECKS,
    RECIPES_PAGE,
    RUN_WORKERS,
    SESSION_WORKER,
    START_TIMEOUT_S,
    TESTING_PAGE,
    recipe,
)
from tests.support.programs import program


def http_program(page: str, language: str) -> str:
    """Join the examples of ``page`` in ``language``, except those that have their own tests."""
    return "\n".join(
        block.text
        for block in blocks(page, language)
        if block.heading not in (*RECIPE_CHECKS, *DATABASE_HEADINGS, "Celery", "Express")
    )


def run_program(cluster: LocalCluster, language: str, text: str) -> None:
    """Run a program and compare its output with the comments on the lines that print."""
    if language == "python":
        command = [PYTHON, "-"]
    elif node := shutil.which("node"):
        command = [node, "--input-type=module"]
    else:
        pytest.skip("node is not installed")
    result = subprocess.run(
        command,
        input=with_cluster_ports(cluster, text),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    expected = tuple(PRINTED.findall(text))
    assert len(result.stdout.splitlines()) == len(expected) > 0, result.stdout
    match_output(expected, result.stdout)


@pytest.mark.integration
@pytest.mark.parametrize("page", [x for x in (*GUIDES, TESTING_PAGE) if shell_examples(x)])
def test_shell_examples_produce_documented_results(
    page: str, cluster: LocalCluster, tmp_path: Path
) -> None:
    program("curl", "curl")
    directory = prepare_workdir(tmp_path)
    numbers: dict[str, str] = {}
    for example in shell_examples(page):
        run_example(cluster, example, directory, numbers)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("page", "language"), [(x, y) for x in GUIDES for y in ("python", "js") if http_program(x, y)]
)
def test_http_examples_produce_documented_results(
    page: str, language: str, cluster: LocalCluster
) -> None:
    run_program(cluster, language, http_program(page, language))


@pytest.mark.integration
def test_retry_loop_survives_failed_node_and_wrong_clock(cluster: LocalCluster) -> None:
    text = http_program(CLIENT_PAGE, "python")
    clock = "time.time_ns()"
    assert clock in text
    text = text.replace(":8001", f":{free_ports(1)[0]}").replace(clock, f"2 * {clock}")
    run_program(cluster, "python", text)


@pytest.mark.integration
@pytest.mark.parametrize("heading", RECIPE_CHECKS)
def test_redis_example_runs(heading: str, cluster: LocalCluster) -> None:
    package, checks = RECIPE_CHECKS[heading]
    pytest.importorskip(package)
    run_python(cluster, recipe(heading) + checks)


@pytest.fixture(scope="module")
def failover_cluster() -> Iterator[LocalCluster]:
    """Start a dedicated cluster for the tests that kill nodes."""
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        yield cluster


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("heading", "worker"),
    [
        ("Django's Redis backend", DJANGO + DJANGO_WORKER),
        ("Locks with a Redis client", LOCK_WORKER),
        ("Rate limits with a Redis client", RATE_LIMIT_WORKER),
        ("Sessions with a Redis client", SESSION_WORKER),
    ],
)
def test_recipe_survives_node_failure(
    heading: str, worker: str, failover_cluster: LocalCluster, tmp_path: Path
) -> None:
    """Under continuous load, no session is lost, no lock has two holders and no limit is
    exceeded.
    """
    path = tmp_path / "failover" / "recipe.py"
    path.parent.mkdir()
    path.write_text(recipe(heading) + worker + RUN_WORKERS)
    result = run_use(Example(path, heading, "", None), failover_cluster)
    assert result.works, result.output


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("password", "signal"), [(False, "SIGKILL"), (True, "SIGKILL"), (True, "SIGSTOP")]
)
def test_celery_recipe_survives_failure_of_its_node(
    password: bool, signal: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = recipe("Celery")
    if password:
        url, option = re.findall(r"`([^`\n]*PASSWORD[^`\n]*)`", read(RECIPES_PAGE))
        text = text.replace("sentinel://", url).replace('kwargs": {', f'kwargs": {{{option}, ')
        monkeypatch.setenv("RAFTCACHE_PASSWORD", "PASSWORD")
    libraries = packages.directory("celery", "celery[redis]==5.7.0")
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        (tmp_path / "tasks.py").write_text(with_cluster_ports(cluster, text))
        monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{libraries}")
        with subprocess.Popen([PYTHON, "-m", "celery", "-A", "tasks", "worker", "-c1"]) as worker:
            try:
                script = CELERY.format(pid=cluster.nodes[0].process.pid, signal=signal)
                run_python(cluster, script, timeout_s=180)
            finally:
                cluster.nodes[0].process.kill()
                worker.terminate()


@pytest.mark.e2e
def test_express_recipe_preserves_session(
    cluster: LocalCluster, pytestconfig: pytest.Config
) -> None:
    assert pytestconfig.cache is not None
    directory = pytestconfig.cache.mkdir("npm")
    install(directory)
    (port,) = free_ports(1)
    (text,) = (x.text for x in blocks(FRAMEWORKS_PAGE, "js") if x.heading == "Express")
    path = directory / "recipe.mjs"
    path.write_text(with_cluster_ports(cluster, text).replace("3000", str(port)))
    process = subprocess.Popen(["node", path], stderr=subprocess.PIPE, text=True)
    try:
        cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
        browser = urllib.request.build_opener(cookies)
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            try:
                first = browser.open(f"http://127.0.0.1:{port}/", timeout=10).read()
                break
            except OSError:
                assert process.poll() is None, process.communicate()[1]
                assert time.monotonic() < deadline
                time.sleep(0.1)
        second = browser.open(f"http://127.0.0.1:{port}/", timeout=10).read()
        assert (first, second) == (b"Visit 1", b"Visit 2")
    finally:
        process.kill()
        process.communicate()


def install(directory: Path) -> None:
    """Install the npm packages listed on the page unless cached. Skip the test if that fails."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node or npm is not installed")
    if all((directory / "node_modules" / name).exists() for name in PACKAGES):
        return
    command = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", *PACKAGES]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        pytest.skip(f"npm install failed: {result.stderr.strip()[-200:]}")


@pytest.mark.integration
def test_recipe_settings_and_install_command_are_valid(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    members = '[[members]]\nid = "n1"\npeer = "127.0.0.1:1"\nhttp = "127.0.0.1:2"\n'
    no_evict_prefixes: list[str] = []
    for settings in blocks(RECIPES_PAGE, "toml"):
        path.write_text(f'node = "n1"\nmemory = true\n{settings.text}{members}')
        no_evict_prefixes += load({}, path).no_evict_prefixes
    assert no_evict_prefixes == ["rate:"]
    assert f"`npm install {' '.join(PACKAGES)}`" in read(FRAMEWORKS_PAGE)
