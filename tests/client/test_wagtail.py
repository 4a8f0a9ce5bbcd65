"""Unmodified Wagtail under Gunicorn, with a password, TLS, the near cache and a full cache.

Each listing is compared with the result of the test's own SQL. It is stale if they differ although
no change was in progress during the request.
"""

import contextlib
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import httpx
import pytest

from raftcache.testing.cluster import Cluster
from tests.support.clients import packages
from tests.support.paths import ROOT
from tests.support.processes.secure import secure_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.e2e

LIBRARIES = "wagtail==8.1.1", "gunicorn==27.0.1", f"django=={version('django')}"
PUBLIC_ARTICLES = """
    SELECT url_path, title FROM wagtailcore_page page JOIN news_article ON page_ptr_id = id
    WHERE live AND NOT EXISTS (
        SELECT 1 FROM wagtailcore_pageviewrestriction JOIN wagtailcore_page private
        ON private.id = page_id WHERE page.path LIKE private.path || '%')
    ORDER BY path"""
CSRF_TOKEN = "x" * 32
FILLER = bytes(20_000)


class Site:
    """An editor and anonymous visitors."""

    def __init__(self, database: Path, editor: httpx.Client, visitor: httpx.Client) -> None:
        self._database = database
        self._editor = editor
        self._visitor = visitor
        self._started_posts = self._ended_posts = 0
        self._loads: set[str] = set()
        self.reads: list[str] = []
        editor.cookies["csrftoken"] = editor.headers["X-CSRFToken"] = CSRF_TOKEN
        self.post("/admin/login/", username="editor", password="secret")
        self.home = self._id("news")

    def query(self, statement: str, *parameters: object) -> list[list[Any]]:
        with contextlib.closing(sqlite3.connect(self._database, timeout=WAIT_TIMEOUT_S)) as db:
            return [*map(list, db.execute(statement, parameters))]

    def _id(self, slug: str) -> int:
        return self.query("SELECT id FROM wagtailcore_page WHERE slug = ?", slug)[0][0]

    def post(self, path: str, fault: str = "", **fields: str) -> str:
        """Submit a form that has the fields of all changes, and return its new title and slug."""
        name = uuid.uuid4().hex
        fields |= {"title": name, "slug": name, "action-publish": "1", "restriction_type": "login"}
        self._started_posts += 1
        try:
            response = self._editor.post(path, data=fields, headers={"Fault": fault})
        finally:
            self._ended_posts += 1
        assert response.status_code in (200, 302), path
        assert "/login/" not in response.headers.get("Location", ""), "the session was lost"
        return name

    def add(self, model: str, parent: int) -> int:
        return self._id(self.post(f"/admin/pages/add/news/{model}/{parent}/"))

    def prepare_changes(self) -> dict[str, str]:
        """Create pages, and return the URLs of ten changes that each alter the listing."""
        section = self.add("section", self.home)
        first, second, third = (self.add("article", section) for _ in range(3))
        return {
            "create": f"/admin/pages/add/news/article/{section}/",
            "edit": f"/admin/pages/{first}/edit/",
            "Page.save()": f"/scripts/{first}/save/",
            "reorder": f"/admin/pages/{third}/set_position/?position=0",
            "move": f"/admin/pages/{second}/move/{self.home}/confirm/",
            "rename the parent": f"/admin/pages/{section}/edit/",
            "make private": f"/admin/pages/{first}/privacy/",
            "unpublish": f"/admin/pages/{second}/unpublish/",
            "delete": f"/admin/pages/{third}/delete/",
            "bulk unpublish": f"/scripts/{section}/unpublish-children/",
        }

    def read(self) -> str:
        """Request the listing, and record and return the verdict."""
        ended_posts = self._ended_posts
        expected = self.query(PUBLIC_ARTICLES)
        page = self._visitor.get("/").raise_for_status().json()
        if page["articles"] != expected:
            verdict = "stale" if self._started_posts == ended_posts else "concurrent"
        elif page["load"] in self._loads:
            verdict = "near hit" if page["near"] else "remote hit"
        else:
            verdict = "miss"
        self._loads.add(page["load"])
        self.reads.append(verdict)
        return verdict

    def change(self, path: str, fault: str = "", first: Callable[[], object] | None = None) -> str:
        """Make a change while the listing is in a near cache, and return the next verdict."""

        def is_near() -> bool:
            verdict = self.read()
            assert verdict != "stale"
            return verdict == "near hit"

        wait_until(is_near, "a near cache hit")
        before = self.query(PUBLIC_ARTICLES)
        if first:
            first()
        with pytest.raises(httpx.TransportError) if fault else contextlib.nullcontext():
            self.post(path, fault)
        assert (self.query(PUBLIC_ARTICLES) == before) == (fault == "kill-before-commit"), path
        return self.read()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings = {"near_cache_prefixes": "django:", "max_memory": "2mb"}
    with secure_cluster(groups=2, replication=3, **settings) as running:
        yield running


@contextlib.contextmanager
def gunicorn(**options: Any) -> Iterator[str]:
    """Run two workers, and yield their URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        command = [sys.executable, "-m", "gunicorn", "news.wsgi", "--workers=2", "--preload"]
        command += "--timeout=0", "--no-control-socket", "--log-level=warning", f"--bind=fd://{fd}"
        with subprocess.Popen(command, pass_fds=[fd], process_group=0, **options) as server:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                os.killpg(server.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("wagtail")
    shutil.copytree(Path(__file__).with_name("wagtail_site"), directory, dirs_exist_ok=True)
    environment = {
        **os.environ,
        **cluster.environment,
        "RAFTCACHE_URLS": ",".join(node.http_url for node in cluster.nodes),
        "DJANGO_SETTINGS_MODULE": "news.settings",
        "PYTHONPATH": f"{packages.directory('wagtail', *LIBRARIES)}{os.pathsep}{ROOT}",
    }
    options = {"cwd": directory, "env": environment}
    subprocess.run([sys.executable, "install.py"], check=True, timeout=600, **options)
    with gunicorn(**options) as url:
        editor, visitor = (httpx.Client(base_url=url, timeout=WAIT_TIMEOUT_S) for _ in range(2))
        with editor, visitor:
            yield Site(directory / "news.db", editor, visitor)


@contextlib.contextmanager
def repeating(action: Callable[[], object], interval_s: float) -> Iterator[None]:
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(interval_s):
            action()

    with ThreadPoolExecutor() as executor:
        future = executor.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        future.result()


def test_listing_is_never_stale(site: Site, cluster: Cluster) -> None:
    filler = cluster.client(timeout=WAIT_TIMEOUT_S).namespace("django:filler:", ttl=3600)
    written: list[str] = []

    def fill(count: int) -> None:
        values = {uuid.uuid4().hex: FILLER for _ in range(count)}
        filler.set_many(values)
        written.extend(values)

    def evictions() -> int:
        return len(written) - len(list(filler.keys()))

    site.reads.clear()
    wait_until(lambda: fill(20) or evictions(), "the cache is full")
    evicted = evictions()
    with repeating(site.read, 0.1), repeating(partial(fill, 3), 0.3):
        for name, path in site.prepare_changes().items():
            first = partial(cluster.kill, cluster.leader()) if name == "make private" else None
            assert site.change(path, first=first) != "stale", name
        for name, path in site.prepare_changes().items():
            if name == "move":
                assert site.change(path, "kill-before-commit") != "stale", name
            assert site.change(path, "kill-after-deletion") != "stale", name
    print(Counter(site.reads), evictions() - evicted, "evictions")
    assert "stale" not in site.reads
    assert evictions() > evicted
    filler.delete_many(written)  # in the next test, an eviction would hide a lost invalidation


def test_lost_invalidation_is_detected_after_each_change(site: Site, cluster: Cluster) -> None:
    client = cluster.client(timeout=WAIT_TIMEOUT_S)
    for name, path in site.prepare_changes().items():
        assert site.change(path, "kill-before-deletion") == "stale", name
        assert client.delete("django::1:listing")
