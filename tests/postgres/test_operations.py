"""The operators' procedures and the drivers' examples, as documented."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import uuid
from pathlib import Path

import psycopg
import pytest

from jepsen_like.database.programs import ProgramError, command, run
from raftcache.installation import SERVER_MODULES
from raftcache.postgres import InvalidationFailed
from raftcache.testing.cluster import Cluster
from tests.support.docs.pages import blocks
from tests.support.postgres import Row, Session

pytestmark = pytest.mark.e2e

CLIENT_ONLY = f"""import runpy, sys
sys.modules.update(dict.fromkeys({[*SERVER_MODULES, "sqlalchemy", "django"]}))
runpy.run_module("raftcache.postgres", run_name="__main__")"""
RAISE_PRICE = "UPDATE product SET price = price + 1"


@pytest.fixture(autouse=True)
def empty_database(row: Row, monkeypatch: pytest.MonkeyPatch) -> None:
    row.plain.execute(f"CREATE DATABASE x{row.key}")
    row.url = f"{row.url.rpartition('/')[0]}/x{row.key}"
    urls = {"DATABASE_URL": row.url, "RAFTCACHE_URLS": row.cluster.http_url}
    for name, value in (row.cluster.environment | urls).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
async def shop(row: Row) -> Session:
    """An application that has cached the price 1."""
    shop = await row.session(autocommit=True)
    await shop.execute("CREATE TABLE product AS SELECT 1 AS price")
    assert read_twice(shop) == (1, "miss")
    follow("Install")
    assert read_twice(shop) == (1, "hit")
    return shop


def follow(heading: str, number: int = 0) -> None:
    """Run a block of the operators' page, without the server's packages."""
    found = [x for x in blocks("docs/operate/database.md", "sh") if x.heading == heading]
    for line in found[number].text.splitlines():
        program, *arguments = shlex.split(os.path.expandvars(line))
        if program == "python":
            subprocess.run([sys.executable, "-c", CLIENT_ONLY, *arguments[2:]], check=True)
        else:
            run(*command(program), *arguments)


def psql(statement: str) -> None:
    run(*command("psql"), os.environ["DATABASE_URL"], "-c", statement)


def read_twice(session: Session) -> tuple[int, str]:
    """Return the price, and whether a second read is a hit."""

    def load(db: psycopg.Connection) -> tuple[int, str]:
        return db.execute("TABLE product").fetchone()[0], uuid.uuid4().hex

    first, second = (session.cache.read(session.connection, "price", load) for _ in range(2))
    return first[0], "hit" if first == second else "miss"


async def test_psql_and_previous_release_can_write(shop: Session) -> None:
    with pytest.raises(ProgramError, match=r"(?s)changed product.*raftcache.postgres suspend"):
        psql(RAISE_PRICE)
    follow("Write from psql")
    assert read_twice(shop) == (2, "hit")
    follow("Roll back or remove")
    psql(RAISE_PRICE)
    await shop.execute(RAISE_PRICE)
    assert read_twice(shop) == (4, "miss")
    assert await shop.scalar("SELECT to_regnamespace('raftcache')") is None


async def test_suspension_permits_writes_during_outage(row: Row, shop: Session) -> None:
    disabled = await row.session(client=row.client(timeout=0.3), enabled=False)
    assert read_twice(disabled) == (1, "miss")
    row.cluster.pause(1, 2, 3)
    with pytest.raises(InvalidationFailed):
        disabled.cache.suspend(disabled.connection)
    await disabled.commit()
    follow("Write while the cache is down")
    await disabled.execute(RAISE_PRICE)
    await disabled.invalidate()
    await disabled.commit()
    row.cluster.heal()
    assert read_twice(disabled) == (2, "miss")
    row.cluster.leader()
    follow("Write while the cache is down", 1)
    assert read_twice(shop) == (2, "hit")
    with pytest.raises(ProgramError, match="stale"):
        psql(RAISE_PRICE)


async def test_only_suspended_database_adopts_cluster(
    row: Row, shop: Session, other_cluster: Cluster
) -> None:
    with other_cluster.client(timeout=60) as client:
        moved = await row.session(client=client, autocommit=True)
        assert read_twice(moved) == (1, "miss")
        with pytest.raises(InvalidationFailed, match="another cache cluster"):
            moved.cache.resume(moved.connection)
        shop.cache.suspend(shop.connection)
        moved.cache.resume(moved.connection)
        await moved.execute(RAISE_PRICE)
        assert (read_twice(moved), read_twice(shop)) == ((2, "hit"), (2, "miss"))
    with pytest.raises(InvalidationFailed, match="another cache cluster"):
        await shop.execute(RAISE_PRICE)
    with pytest.raises(ProgramError, match="another cache cluster"):
        run(sys.executable, "-m", "raftcache.postgres", "status")


async def test_client_counts_each_read_once(shop: Session) -> None:
    await shop.execute(RAISE_PRICE)
    before = shop.client.stats
    assert read_twice(shop) == (2, "hit")
    near, remote, misses, _ = (
        new - old for new, old in zip(shop.client.stats, before, strict=True)
    )
    assert (near + remote, misses) == (1, 1)


async def test_restored_dump_is_enforced(row: Row, shop: Session, tmp_path: Path) -> None:
    run(*command("pg_dump"), "--format=custom", "--file", tmp_path / "dump", row.url)
    await shop.execute(RAISE_PRICE)
    assert read_twice(shop) == (2, "hit")
    run(*command("pg_restore"), "--clean", "--dbname", row.url, tmp_path / "dump")
    with pytest.raises(ProgramError, match="stale"):
        psql(RAISE_PRICE)
    assert read_twice(await row.session(autocommit=True)) == (1, "hit")
    follow("Restore")
    assert read_twice(shop) == (1, "hit")
    await shop.execute(RAISE_PRICE)
    assert read_twice(shop) == (2, "hit")


def test_driver_examples_run(row: Row) -> None:
    text = "\n".join(x.text for x in blocks("docs/develop/database-drivers.md", "python"))
    subprocess.run(
        [sys.executable, "-c", text.replace('"127.0.0.1:8001"', "timeout=60")], check=True
    )
