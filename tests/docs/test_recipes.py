"""Tests that run the examples in docs/develop with real clients and frameworks."""

from __future__ import annotations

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
from tests.support.programs import program

CLIENT_PAGE = "docs/develop/write-a-client.md"
FAILOVER_PAGE = "docs/develop/client-failover.md"
FRAMEWORKS_PAGE = "docs/develop/frameworks.md"
RATE_LIMITS_PAGE = "docs/develop/rate-limits.md"
TESTING_PAGE = "docs/develop/testing.md"
"""Only its shell example runs here. tests/testing/test_plugin.py runs its Python examples."""
GUIDES = (
    "docs/develop/http.md",
    "docs/develop/compare-and-set.md",
    "docs/develop/idempotent-retries.md",
    "docs/develop/transactions.md",
    "docs/develop/cache-stampedes.md",
    RATE_LIMITS_PAGE,
    "docs/develop/sessions.md",
    "docs/develop/queues.md",
    "docs/develop/watch.md",
    FRAMEWORKS_PAGE,
)
CACHE_IMPORT = re.compile(r"^from cache import .*\n", re.MULTILINE)
PRINTED = re.compile(r"(?:print|console\.log)\(.* (?:#|//) (.+)")
"""A line that prints, with the expected output in its comment."""
START_TIMEOUT_S = 60.0
PACKAGES = ("express", "express-session", "connect-redis", "redis")
DJANGO = """
import django
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["*"],
    CACHES=CACHES,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="x",
    SESSION_ENGINE=SESSION_ENGINE,
)
django.setup()
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

for i in range(20):
    cache.set("count", i, 30)
    assert cache.get("count") == i
cache.set_many({"a": 1, "b": [2]})
assert cache.get_many(["a", "b"]) == {"a": 1, "b": [2]}
session = SessionStore()
session["user"] = "ann"
session.save()
assert SessionStore(session.session_key)["user"] == "ann"

import redis

prefix = ":1:django.contrib.sessions.cache"
assert list(redis.Redis(port=6379).scan_iter(f"*{prefix}*"))
"""
DJANGO_WORKER = """
from django.http import HttpResponse
from django.test import Client
from django.urls import path


def page(request):
    if "user" in request.GET:
        request.session["user"] = request.GET["user"]
    request.session["pages"] = request.session.get("pages", 0) + 1
    return HttpResponse(request.session.get("user", "anonymous"))


urlpatterns = [path("", page)]


def use(number):
    browser = Client()
    browser.get("/", {"user": f"user {number}"})
    while busy:
        assert browser.get("/").content.decode() == f"user {number}"
"""
LOCK_WORKER = """
import threading

written, holder = [0], threading.Lock()


def write(what, token):
    assert holder.acquire(blocking=False), "the lock has two holders"
    assert token > written[-1]
    written.append(token)
    holder.release()


def use(number):
    while busy:
        create_invoices(write)
"""
RATE_LIMIT_WORKER = """
passed = []


def use(number):
    while busy:
        if allowed(str(number % 2), 50):
            passed.append(number % 2)
        assert passed.count(number % 2) <= 50
"""
SESSION_WORKER = """
def use(number):
    token = sign_in(f"user {number}")
    while busy:
        assert current_user(token) == f"user {number}"
        revoked = sign_in("another")
        sign_out(revoked)
        assert current_user(revoked) is None
"""
RUN_WORKERS = """
from concurrent.futures import ThreadPoolExecutor

busy = True
with ThreadPoolExecutor(10) as pool:
    users = [pool.submit(use, number) for number in range(10)]
    input("Now kill the node.")
    busy = False
for user in users:
    user.result()
"""
FLASK = """
client = app.test_client()
assert client.get("/report/bees").json == {"report": "Report on bees"}
cache.set("report:bees", '{"report": "kept"}')
assert client.get("/report/bees").json == {"report": "kept"}
assert client.delete("/report/bees").json == {"deleted": True}
"""
FASTAPI = """
from fastapi.testclient import TestClient

with TestClient(app) as client:
    assert [client.post("/visits/home").json() for _ in range(3)] == [1, 2, 3]
    assert client.get("/report/bees").json() == {"title": "Report on bees"}
    assert client.portal.call(cache.exists, "report:bees")
    client.portal.call(cache.set, "report:bees", '{"title": "Stored"}')
    assert client.portal.call(report, "bees") == Report(title="Stored")
    assert client.put("/report/bees").is_success
    assert client.get("/report/bees").json() == {"title": "Report on bees"}
    assert client.get("/authors").json() == [{"name": "Ann"}]
    assert client.portal.call(cache.exists, "authors")
    assert client.portal.call(authors) == [Author("Ann")]
"""
LOCK = """
written = []


def write(what, token):
    assert not create_invoices(None)
    written.append(token)


assert create_invoices(write)
assert create_invoices(write)
assert written[0] < written[1]
"""
STAMPEDE = """
calls = []


def compute():
    calls.append(1)
    if len(calls) > 1:
        assert cached("report", None) == "report 1"
    return f"report {len(calls)}"


assert cached("report", compute) == cached("report", None) == "report 1"
cache.expire("report", 5)
assert cached("report", compute) == cached("report", None) == "report 2"
assert cached("slow", lambda: cache.delete("slow") and "outdated") == "outdated"
assert cached("slow", lambda: "new") == "new"
"""
RATE_LIMIT = """
assert [allowed("ann", 3) for _ in range(5)] == [True] * 3 + [False] * 2
assert allowed("bob", 3)
assert 50 < cache.ttl("rate:ann") <= 60
cache.expire("rate:ann", 0)
assert allowed("ann", 3)
"""
SESSION = """
token = sign_in("ann")
assert current_user(token) == "ann"
sign_out(token)
assert current_user(token) is None
"""
QUEUE = """
import contextlib

done = []
enqueue("first")
enqueue("second")
with contextlib.suppress(ZeroDivisionError):
    work_once("ann", lambda job: 1 / 0)
while work_once("ann", done.append, 0.01):
    pass
assert done == ["first", "second"]
"""
CELERY = """
import os, signal, time
from tasks import add, result_of

assert result_of(add.delay(2, 3), 60) == 5
os.kill({pid}, signal.{signal})
deadline, sent = time.monotonic() + 70, []
while "{signal}" == "SIGSTOP" and not any(task.ready() for task in sent):  # some may be lost
    assert time.monotonic() < deadline, "the worker has not resumed"
    sent.append(add.delay(0, 0))
    time.sleep(1)
assert [result_of(add.delay(n, n), 30) for n in range(20)] == [*range(0, 40, 2)]
"""
TRANSFER = """
import contextlib

cache.set("ann", 100)
transfer("ann", "bob", 70)
with contextlib.suppress(ValueError):
    transfer("ann", "bob", 70)
assert cache.mget("ann", "bob") == ["30", "70"]
"""
RECIPE_CHECKS = {
    "Django": ("django", DJANGO),
    "Django's Redis backend": ("django", DJANGO),
    "Flask": ("flask", FLASK),
    "FastAPI": ("fastapi", FASTAPI),
    "Locks with a Redis client": ("redis", LOCK),
    "Transactions with a Redis client": ("redis", TRANSFER),
    "Stampede protection with a Redis client": ("redis", STAMPEDE),
    "Rate limits with a Redis client": ("redis", RATE_LIMIT),
    "Sessions with a Redis client": ("redis", SESSION),
    "Build a reliable queue": ("redis", QUEUE),
    # Only the settings are evaluated. tests/works_with/failover runs django-redis itself.
    "django-redis": ("redis", "assert cache.set('greeting', 'hello')"),
}
"""The required package and the checks for each framework or redis-py example, by heading."""


def cache_module() -> str:
    """Return ``cache.py``, which the redis-py examples import."""
    (text,) = (x.text for x in blocks(FAILOVER_PAGE, "python") if x.heading == "redis-py")
    return text


def recipe(heading: str) -> str:
    """Return the example under ``heading``, with ``cache.py`` inlined if it imports it."""
    pages = *GUIDES, FAILOVER_PAGE
    (text,) = (x.text for page in pages for x in blocks(page, "python") if x.heading == heading)
    return cache_module() + CACHE_IMPORT.sub("", text) if CACHE_IMPORT.search(text) else text


def http_program(page: str, language: str) -> str:
    """Join the examples of ``page`` in ``language``, except those that have their own tests."""
    return "\n".join(
        block.text
        for block in blocks(page, language)
        if block.heading not in (*RECIPE_CHECKS, "Celery", "Express")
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
        url, option = re.findall(r"`([^`\n]*PASSWORD[^`\n]*)`", read("docs/develop/queues.md"))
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
    for settings in blocks(RATE_LIMITS_PAGE, "toml"):
        path.write_text(f'node = "n1"\nmemory = true\n{settings.text}{members}')
        no_evict_prefixes += load({}, path).no_evict_prefixes
    assert no_evict_prefixes == ["rate:"]
    assert f"`npm install {' '.join(PACKAGES)}`" in read(FRAMEWORKS_PAGE)
