"""Unmodified Wagtail under Gunicorn, with a password, TLS, the near cache and a full cache.

Each listing is compared with the result of the test's own SQL. It is stale if they differ although
no transaction ended during the request.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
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

import httpx
import psycopg
import pytest

from raftcache.testing.cluster import Cluster
from tests.support.clients import packages
from tests.support.processes.secure import secure_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.e2e

LIBRARIES = "wagtail==8.1.1", "gunicorn==27.0.1", f"django=={version('django')}"
PUBLIC_ARTICLES = """
    CREATE VIEW public_article AS
    SELECT path, url_path, title FROM wagtailcore_page page JOIN news_article ON page_ptr_id = id
    WHERE live AND NOT EXISTS (
        SELECT FROM wagtailcore_pageviewrestriction JOIN wagtailcore_page private
        ON private.id = page_id WHERE starts_with(page.path, private.path))"""
STATE = """
    SELECT coalesce(array_agg(ARRAY[url_path, title] ORDER BY path), '{}'), pg_current_snapshot()
    FROM public_article"""
CSRF_TOKEN = "x" * 32
FILLER = bytes(20_000)


class Site:
    """An editor and anonymous visitors."""

    def __init__(self, db: psycopg.Connection, editor: httpx.Client, visitor: httpx.Client) -> None:
        self.db, self._editor, self._visitor = db, editor, visitor
        self._loads: set[str] = set()
        self.reads: list[str] = []
        editor.cookies["csrftoken"] = editor.headers["X-CSRFToken"] = CSRF_TOKEN
        self.post("/admin/login/", username="editor", password="secret")
        self.home = self._id("news")

    def _id(self, slug: str) -> int:
        return self.db.execute(
            "SELECT id FROM wagtailcore_page WHERE slug = %s", [slug]
        ).fetchone()[0]

    def post(self, path: str, fault: str = "", **fields: str) -> str:
        """Submit a form that has the fields of all changes, and return its new title and slug."""
        name = uuid.uuid4().hex
        fields |= {"title": name, "slug": name, "action-publish": "1", "restriction_type": "login"}
        response = self._editor.post(path, data=fields, headers={"Fault": fault})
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

    def state(self) -> tuple[list[list[str]], str]:
        return self.db.execute(STATE).fetchone()

    def read(self) -> str:
        """Request the listing, and record and return the verdict."""
        before = self.state()
        page = self._visitor.get("/").raise_for_status().json()
        if page["articles"] != before[0]:
            verdict = "stale" if self.state() == before else "concurrent"
        elif page["load"] in self._loads:
            verdict = "near hit" if page["near"] else "remote hit"
        else:
            verdict = "miss"
        self._loads.add(page["load"])
        self.reads.append(verdict)
        return verdict

    def change(self, path: str, fault: str = "", first: Callable[[], None] | None = None) -> str:
        """Make a change while the listing is in a near cache, and return the next verdict."""

        def is_near() -> bool:
            verdict = self.read()
            assert verdict != "stale"
            return verdict == "near hit"

        wait_until(is_near, "a near cache hit")
        before, _ = self.state()
        if first:
            first()
        with pytest.raises(httpx.TransportError) if "kill" in fault else contextlib.nullcontext():
            self.post(path, fault)
        assert (self.state()[0] == before) == (fault == "kill-before-commit"), path
        while (verdict := self.read()) == "concurrent":  # with autovacuum, for example
            pass
        return verdict


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings = {"near_cache_prefixes": "django:", "max_memory": "2mb"}
    with secure_cluster(groups=2, replication=3, **settings) as running:
        yield running


@pytest.fixture(scope="module")
def site(
    cluster: Cluster, database_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("wagtail") / "site"
    shutil.copytree(Path(__file__).with_name("wagtail_site"), directory)
    with psycopg.connect(database_url, autocommit=True) as db:
        db.execute("CREATE DATABASE wagtail")
    address = psycopg.conninfo.conninfo_to_dict(database_url)
    environment = {
        **os.environ,
        **cluster.environment,
        **{f"PG{name.upper()}": address[name] for name in ("host", "port", "user", "password")},
        "RAFTCACHE_URLS": ",".join(node.http_url for node in cluster.nodes),
        "DJANGO_SETTINGS_MODULE": "news.settings",
        "PYTHONPATH": str(packages.directory("wagtail", *LIBRARIES)),
    }
    options = {"cwd": directory, "env": environment}
    subprocess.run([sys.executable, "install.py"], check=True, timeout=600, **options)
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        db = enter(psycopg.connect(database_url, dbname="wagtail", autocommit=True))
        db.execute(PUBLIC_ARTICLES)
        listener = enter(socket.create_server(("127.0.0.1", 0)))
        command = [sys.executable, "-m", "gunicorn", "django.core.wsgi:get_wsgi_application()"]
        command += "--config=faults.py", "--workers=2", "--preload", "--timeout=0"
        command += "--no-control-socket", "--log-level=warning", f"--bind=fd://{listener.fileno()}"
        server = subprocess.Popen(command, pass_fds=[listener.fileno()], process_group=0, **options)
        stack.callback(os.killpg, enter(server).pid, signal.SIGKILL)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        editor, visitor = (httpx.Client(base_url=url, timeout=WAIT_TIMEOUT_S) for _ in range(2))
        yield Site(db, enter(editor), enter(visitor))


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
            if name in ("move", "make private"):
                assert site.change(path, "kill-before-commit") != "stale", name
            assert site.change(path, "kill-after-commit") != "stale", name
    print(Counter(site.reads), evictions() - evicted, "evictions")
    assert "stale" not in site.reads
    assert evictions() > evicted
    filler.delete_many(written)  # in the next test, an eviction would hide a lost invalidation


def test_lost_invalidation_is_detected_after_each_change(site: Site) -> None:
    for name, path in site.prepare_changes().items():
        assert site.change(path, "lose-invalidation") == "stale", name
        site.post(f"/scripts/{site.home}/save/")


def test_write_by_another_program_is_rejected(site: Site) -> None:
    with pytest.raises(psycopg.Error, match="raftcache"):
        site.db.execute("DELETE FROM wagtailcore_pageviewrestriction")
