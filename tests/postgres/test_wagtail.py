"""Unmodified Wagtail under Gunicorn, with a password, TLS, the near cache and a full cache.

Each listing is compared with the result of the test's own SQL. It is stale if they differ although
no transaction ended during the request.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import psycopg
import pytest

from raftcache.postgres import install
from raftcache.testing.cluster import Cluster
from tests.support.django_sites import Project
from tests.support.processes.secure import secure_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.e2e

PUBLIC_ARTICLES = """
    CREATE VIEW public_article AS
    SELECT path, url_path, title FROM wagtailcore_page page JOIN news_article ON page_ptr_id = id
    WHERE live AND NOT EXISTS (
        SELECT FROM wagtailcore_pageviewrestriction JOIN wagtailcore_page private
        ON private.id = page_id WHERE starts_with(page.path, private.path))"""
STATE = """
    SELECT coalesce(array_agg(ARRAY[url_path, title] ORDER BY path), '{}'), pg_current_snapshot()
    FROM public_article"""
BREAK_TRIGGER = """
    CREATE OR REPLACE FUNCTION raftcache.record() RETURNS trigger
    LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'"""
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

    def change(self, path: str, fault: str = "", first: Callable[[], object] | None = None) -> str:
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
    project = Project("wagtail", cluster, database_url, tmp_path_factory.mktemp("wagtail"))
    project.run(sys.executable, "install.py")
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        db = enter(psycopg.connect(database_url, dbname="wagtail", autocommit=True))
        db.execute(PUBLIC_ARTICLES)
        url = enter(project.serve("--config=faults.py"))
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
            if name == "move":
                assert site.change(path, "kill-before-commit") != "stale", name
            assert site.change(path, "kill-after-commit") != "stale", name
    print(Counter(site.reads), evictions() - evicted, "evictions")
    assert "stale" not in site.reads
    assert evictions() > evicted
    filler.delete_many(written)  # in the next test, an eviction would hide a lost invalidation


def test_lost_invalidation_is_detected_after_each_change(site: Site) -> None:
    for name, path in site.prepare_changes().items():
        verdict = site.change(path, first=partial(site.db.execute, BREAK_TRIGGER))
        install(site.db)
        # The move changes the home page's number of children, which is part of the key.
        assert verdict == ("miss" if name == "move" else "stale"), name


def test_write_by_another_program_invalidates(site: Site) -> None:
    article = site.add("article", site.home)
    wait_until(lambda: site.read() == "near hit", "a near cache hit")
    site.db.execute("UPDATE wagtailcore_page SET title = 'new' WHERE id = %s", [article])
    assert site.read() == "miss"
