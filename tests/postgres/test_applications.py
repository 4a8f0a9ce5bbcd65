"""Tests that run the documented examples and a Django project."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg
import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.docs.commands import run_python
from tests.support.docs.pages import blocks

pytestmark = pytest.mark.e2e

GUIDE = "docs/develop/database.md"
ASYNCIO = """
import asyncio
from sqlalchemy.ext.asyncio import create_async_engine

url = os.environ["DATABASE_URL"].replace("postgresql:", "postgresql+psycopg:")
assert asyncio.run(discount(create_async_engine(url))) == get_lowest_price() == 3
"""
OTHER_LANGUAGE = """
import zlib, httpx

N, KEY = zlib.crc32(b"shop:price:7") % 1024, "http://127.0.0.1:8001/v1/keys/shop:price:7"
other = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
may_store = MAY_STORE.replace(", N)", f", {N})")
with db.transaction():
    set_price(7, 2)
    assert other.execute(may_store).fetchone() == (False,)
token = httpx.get(f"{KEY}?recache=5s").headers["Raftcache-Recache-Token"]
assert other.execute(may_store).fetchone() == (True,)
httpx.put(f"{KEY}?ttl=5m&recache_token={token}", content="2").raise_for_status()
assert products.read(db, "price:7", None) == 2
products.read(db, "page", lambda: "old", tags=["price:7"])
assert httpx.delete(KEY).status_code == httpx.delete(f"{KEY}%1Ftag").status_code == 204
assert products.read(db, "page", lambda: "new", tags=["price:7"]) == "new"
"""


@pytest.fixture(scope="module")
def demo(database_url: str) -> Iterator[LocalCluster]:
    """Start a cluster as ``make demo`` does, and put an empty database in ``DATABASE_URL``."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE DATABASE examples")
    spec = ClusterSpec(port=0, memory=True)
    with LocalCluster(spec) as cluster, pytest.MonkeyPatch.context() as patch:
        cluster.wait_until_ready()
        patch.setenv("DATABASE_URL", database_url.rpartition("/")[0] + "/examples")
        patch.setenv("CACHE_URL", cluster.urls[0])
        yield cluster


def test_documented_examples_run(demo: LocalCluster) -> None:
    guide = [block.text for block in blocks(GUIDE, "python") if block.heading != "Django"]
    readme = [block.text for block in blocks("README.md", "python", "py")]
    (sql,) = blocks(GUIDE, "sql")
    parts = [*guide, ASYNCIO, f"MAY_STORE = {sql.text!r}", OTHER_LANGUAGE, *readme]
    run_python(demo, "\n".join(parts))
