"""The use of the cache: requests, stampedes, failures and reports."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from typing import Any

import pytest
from cachetools import LRUCache
from pydantic import BaseModel, Field, SecretStr

import raftcache
from raftcache.client.routing.request import Request
from raftcache.postgres import NotCached
from raftcache.testing.cluster import Cluster
from tests.support.clients.spans import Spans
from tests.support.postgres import TOTAL, Site
from tests.support.processes.secure import secure_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

FAILED = "the cache is unavailable or rejected the request"


def test_fast_miss_writes_once_and_hit_queries_once(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    (reader := site.reader()).warm()
    site.write()
    sent, create, cursor = [], Request.__init__, reader.connection.cursor

    def record(request: Request, *arguments: Any, **options: Any) -> None:
        create(request, *arguments, **options)
        if site.prefix.encode() in request.target:
            sent.append(b"lease" if b"recache" in request.target else request.method)

    monkeypatch.setattr(Request, "__init__", record)
    reader.read()
    reader.read(key="result:new")
    assert sent == [b"GET", b"PUT"] * 2
    reader.connection.cursor = lambda **options: sent.append("query") or cursor(**options)
    reader.read()
    assert sent[4:] == ["query", b"GET"]


def test_copy_in_process_is_validated(site: Site, secure: Cluster) -> None:
    with secure.client(timeout=60, near=LRUCache(10)) as site.client:
        site.prefix = "near:"
        reader = site.reader()
        wait_until(lambda: reader.check() and site.client.stats.near_hits, "a near hit occurs")
        site.write()
        assert reader.warm() == "changed: item"


def test_read_has_one_span_with_its_outcome(site: Site, secure: Cluster) -> None:
    spans = Spans()
    with secure.client(timeout=60, near=None, tracer_provider=spans.provider) as site.client:
        (reader := site.reader()).warm()
        site.write()
        reader.read()
        reader.read()
    miss, hit = spans.named("cached query")[-2:]
    assert miss.attributes == {"raftcache.hit": False, "raftcache.miss.reason": "changed: item"}
    assert hit.attributes == {"raftcache.hit": True} and spans.below(hit) == ["get"]
    assert not spans.named("get_or_compute")


def test_ttl_applies(site: Site) -> None:
    site.reader().warm(ttl=100)
    (name,) = site.client.keys(site.prefix)
    assert 0 < site.client.entry(name).ttl <= 100


# -- Stampedes


@pytest.mark.parametrize("driver", ["psycopg", "async-psycopg"])
def test_slow_function_runs_once(site: Site, secure: Cluster, driver: str) -> None:
    site.package.read.SLOW_S = 0.025
    steps, readers = (TOTAL, "SELECT pg_sleep(0.2)"), []
    for _ in range(2):
        site.client = site.stack.enter_context(secure.client(timeout=60, near=None))
        readers += site.reader(driver), site.reader(driver)
    for total in range(3):  # after a cold start, and after writes
        results = [*site.threads.map(lambda reader: reader.call(*steps), readers)]
        if "async" in driver:
            results = site.wait(asyncio.gather(*results))
        assert results == [total] * 4
        assert sum(x.cache.stats()["result"].misses for x in readers) == total + 1
        site.write()


def test_awaited_result_is_validated(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.reader().warm()
    outdated = site.client.get_many(site.client.keys(site.prefix))
    site.client.delete_many(outdated)
    site.write()
    compute = raftcache.client.AsyncNamespace.get_or_compute

    def store_first(*arguments: Any, **options: Any) -> Any:
        site.client.set_many(outdated)
        return compute(*arguments, **options)

    monkeypatch.setattr(raftcache.client.AsyncNamespace, "get_or_compute", store_first)
    assert site.reader().check() == "changed: item"


@pytest.mark.parametrize("case", ["writer", "serializable", "uncacheable", "busy"])
def test_reader_that_must_not_wait_takes_no_lease(
    site: Site, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    site.package.read.SLOW_S = 0
    reader = site.reader(autocommit=False)
    {
        "writer": lambda: reader.write(table="other"),
        "serializable": lambda: reader.sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
        "busy": lambda: [reader.read(TOTAL, site.write) for _ in range(2)],
        "uncacheable": lambda: reader.read("TABLE unlisted"),
    }[case]()
    monkeypatch.setattr(
        raftcache.client.AsyncNamespace, "get_or_compute", lambda *_, **__: pytest.fail("lease")
    )
    reader.check()


def test_result_outlasting_its_lease_is_stored(site: Site) -> None:
    (reader := site.reader(lease=0.05)).read(TOTAL, lambda: time.sleep(0.2))
    assert reader.check() == "hit"


# -- Failures of the cache


def test_outage_causes_only_misses(site: Site, secure: Cluster) -> None:
    (patient := site.reader()).warm()
    site.stack.callback(secure.heal)
    secure.pause(1)
    with secure.client(timeout=0.2, near=None) as site.client:
        for driver in "psycopg", "async-session+asyncpg":
            reader = site.reader(driver, autocommit=False)
            assert reader.check() == FAILED
            reader.write()
            reader.invalidate("tag")
            reader.commit()
    secure.heal()
    assert patient.warm() == "changed: item"
    with secure.client(password="wrong", near=None) as site.client:
        assert site.reader().check() == FAILED


def test_new_and_full_cache_cause_only_misses(site: Site) -> None:
    cluster = secure_cluster(1, groups=1, memory=True, max_memory="1mb", policy="noeviction")
    with cluster, cluster.client(timeout=60) as site.client:
        (reader := site.reader()).warm()
        for size in 20_000, 500, 1:
            with contextlib.suppress(raftcache.OutOfMemory, raftcache.PartiallyApplied):
                site.client.set_many({f"{size}:{x}": bytes(size) for x in range(100)})
        site.write()
        for each in reader, site.reader(release="2"):
            assert each.check("SELECT repeat(sum(n)::text, 50000) FROM item") == FAILED


def test_wiped_or_damaged_result_is_replaced(site: Site) -> None:
    (reader := site.reader()).warm()
    (name,) = site.client.keys(site.prefix)
    injection = b"""[{"1'; DROP TABLE item": 1}, {"1'; DROP TABLE item": ""}, false]\n"""
    for value in b"", b"[1, 2, 3]\n", injection, site.client.get(name)[:-2]:
        site.client.set(name, value)
        assert reader.warm() == "the stored result cannot be decoded"
    site.client.delete(name)
    assert reader.warm() == "no stored result"


def test_unencodable_result_is_returned(site: Site) -> None:
    lock = threading.Lock()
    assert site.reader().check(lambda: lock, TOTAL) == "the codec rejected the result"


class Account(BaseModel):
    token: SecretStr | None = None
    is_blocked: bool = Field(default=False, exclude=True)
    extra: Any = None


class Admin(Account):
    pass


def test_model_that_its_codec_changes_is_not_stored(site: Site) -> None:
    reader = site.reader(codec=Account)
    for model in (
        Account(token=SecretStr("x")),
        Account(is_blocked=True),
        Account(extra=()),
        Admin(),
    ):
        assert reader.check(model.model_copy, TOTAL) == "the result does not survive the codec"
    reader.warm(Account, TOTAL)


# -- Reports


def test_log_omits_values_in_codec_errors(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "raftcache.postgres")
    steps = "SELECT 'private'", TOTAL
    assert site.reader(codec=Account).check(*steps) == "the codec rejected the result"
    site.reader().warm(*steps)
    assert site.reader(codec=Account).check(Account, TOTAL) == "the stored result cannot be decoded"
    assert "ValidationError" in caplog.text and "private" not in caplog.text


def test_each_read_is_counted_once(site: Site) -> None:
    reader, before = site.reader(), site.client.stats
    reader.warm(key="total:1")
    site.write()
    reader.check(key="total:1")
    reader.check(key="total:2")
    stats, after = reader.cache.stats()["total"], site.client.stats
    assert stats[:3] == (1, 3, {"no stored result": 2, "changed: item": 1})
    assert 0 < stats.load_seconds < stats.miss_seconds
    assert (after.remote_hits - before.remote_hits, after.misses - before.misses) == (1, 3)


def test_reason_is_logged_once(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftcache.postgres")
    reader, event = site.reader(), "result not stored: function=result reason="
    for _ in range(3):
        reader.read("TABLE unlisted")
        reader.read(TOTAL, site.write)
    reader.warm()
    assert [(x.levelname, x.message) for x in caplog.records] == [
        ("WARNING", event + "unlisted tables: unlisted"),
        ("INFO", event + "changed during the call: item"),
    ]


def test_strict_mode_tolerates_only_writes(site: Site) -> None:
    (reader := site.reader(autocommit=False, strict=True)).write()
    for _ in range(2):
        with pytest.raises(NotCached, match="result: unlisted tables: unlisted"):
            reader.read(TOTAL, "TABLE unlisted")
        assert reader.read() == 1


def test_disabled_cache_only_invalidates(site: Site) -> None:
    (reader := site.reader()).warm(tags=["tag"])
    disabled = site.reader(enabled=False, strict=True)
    assert disabled.read("SELECT 7", tags=["tag"]) == 7
    disabled.invalidate("tag")
    assert reader.check(tags=["tag"]) == "changed: an explicit key"
