"""A miss must not change what the function does, nor store what it could not observe."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import types
from collections.abc import Generator
from typing import Any

import psycopg
import pytest
from sqlalchemy.exc import InvalidRequestError

from tests.support.postgres import DRIVERS, ERRORS, TOTAL, Reader, Site, elsewhere
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

OTHER = "SELECT sum(n) FROM other"
BUMP = "SELECT bump()"
OPEN = "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in transaction%'"


def ignore_failure(reader: Reader) -> None:
    with contextlib.suppress(*ERRORS):
        reader.sql("SELECT 1 / (n - n) FROM item")


def test_exception_of_function_propagates(site: Site, driver: str, autocommit: bool) -> None:
    reader = site.reader(driver, autocommit=autocommit)
    with pytest.raises(ZeroDivisionError):
        reader.read(BUMP, lambda: 1 / 0)
    reader.commit()
    with pytest.raises(ERRORS, match="division by zero"):
        reader.read(BUMP, "SELECT 1 / 0")
    reader.rollback()
    assert site.sql(TOTAL) == 1 + autocommit
    reader.warm()


def test_autocommit_keeps_its_meaning(site: Site, driver: str) -> None:
    reader = site.reader(driver)
    fail = functools.partial(ignore_failure, reader)
    assert reader.read(reader.write, lambda: site.sql(TOTAL)) == 1
    for steps in [
        [BUMP],
        [BUMP, fail],
        [fail, BUMP],
        [BUMP, "VACUUM item"],
        [BUMP, "BEGIN ISOLATION LEVEL SERIALIZABLE", BUMP, "ROLLBACK"],
        [TOTAL, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", BUMP],
        [BUMP, reader.rollback],
        [TOTAL, reader.commit, BUMP],
    ]:
        before = site.sql(TOTAL)
        reader.read(*steps)
        assert (site.sql(TOTAL), site.sql(OPEN)) == (before + 1, 0), steps


def test_transaction_of_miss_has_no_timeout(site: Site) -> None:
    timeouts = "FROM pg_settings WHERE name ~ 'transaction.*timeout'"
    (reader := site.reader()).sql(f"SELECT set_config(name, '60000', false) {timeouts}")
    assert reader.read(f"SELECT max(setting) {timeouts}") == "0"
    assert reader.sql(f"SELECT min(setting) {timeouts}") == "60000"


def test_function_can_begin_transaction(site: Site, driver: str) -> None:
    reader = site.reader(driver, autocommit=False)

    def block(statement: str = BUMP) -> None:
        db = reader.connection
        with site.entered(db.begin() if "+" in driver else db.transaction()):
            reader.sql(statement)

    for total in 1, 2:
        with pytest.raises(ERRORS, match="division by zero"):
            reader.read(lambda: block("SELECT 1 / 0"))
        reader.read(block)
        assert (site.sql(TOTAL), site.sql(OPEN)) == (total, 0)
        site.package.begin_migration(site.connection)  # the next calls bypass the cache
    reader.write()
    with contextlib.suppress(InvalidRequestError):  # SQLAlchemy's blocks cannot be nested
        reader.read(block)
    assert site.sql(TOTAL) == 2


def test_failed_commit_raises_usual_error(site: Site, driver: str) -> None:
    site.sql("UPDATE item SET n = id; ALTER TABLE item ADD UNIQUE (n) INITIALLY DEFERRED")
    reader = site.reader(driver)
    with pytest.raises(ERRORS) as usual:
        reader.uncached(BUMP)
    for steps in [BUMP], [BUMP, "DELETE FROM other"]:
        with pytest.raises(usual.type):
            reader.read(*steps)
    reader.warm()


def test_released_locks_prevent_storing(site: Site, driver: str) -> None:
    reader = site.reader(driver, autocommit=False)
    ends = ["/* a */ -- b\n rollback TO s", "COMMIT AND CHAIN", reader.commit, reader.rollback]
    for end in ends + ["SELECT 1; ROLLBACK TO s"] * ("asyncpg" not in driver):
        reader.read("SAVEPOINT s", TOTAL, end, OTHER)
        assert reader.outcome.startswith("the function"), end
        reader.commit()


def test_ignored_error_prevents_storing(site: Site, autocommit: bool) -> None:
    reader = site.reader(autocommit=autocommit)
    assert reader.read(OTHER, lambda: ignore_failure(reader), *[OTHER] * autocommit) == 0
    assert "failed" in reader.outcome


def test_other_connection_prevents_storing(site: Site, driver: str) -> None:
    reader, other = site.reader(driver), site.reader(driver)
    if "+" not in driver:
        reader.cache.attach(other.connection)
    reader.read(other.uncached, OTHER)
    assert reader.outcome == "the function uses another connection"


def test_shared_connection_prevents_storing(site: Site) -> None:
    reader = site.reader(autocommit=False)
    reader.call(TOTAL, elsewhere(lambda: reader.call(OTHER, key="result:other")))
    reasons = reader.cache.stats()["result"].reasons
    assert reasons == {"another task or thread uses the connection": 2}


def test_tasks_can_share_connection(site: Site, autocommit: bool) -> None:
    reader, queries = site.reader("async-psycopg", autocommit=autocommit), [TOTAL, OTHER] * 2
    for table in ["item", "other"] * 5:
        site.write(table=table)
        calls = [reader.call(query, key=str(key)) for key, query in enumerate(queries)]
        assert site.wait(asyncio.gather(*calls)) == [*map(site.sql, queries)]
        assert site.sql(OPEN) == (not autocommit)


def test_nested_read_adds_its_tables(site: Site, driver: str) -> None:
    (reader := site.reader(driver)).warm(key="inner")
    for _ in range(2):
        reader.warm(lambda: reader.call(key="inner"), OTHER)
        site.write()


def test_nested_read_needs_its_explicit_keys(site: Site) -> None:
    reader = site.reader()
    inner = functools.partial(reader.call, "TABLE unlisted", key="inner", tags=["tag"])
    assert "nested read" in reader.check(inner, tags=["tag"])
    reader.warm(inner, tags=["tag", "inner"])


def test_lazy_result_is_observed(site: Site) -> None:
    class Lazy(str):
        def __reduce__(self) -> Any:
            return int, (reader.sql(str(self)),)

    reader = site.reader()
    with pytest.raises(psycopg.DataError):
        reader.read(lambda: Lazy("SELECT 1 / 0"))
    for total in range(2):
        assert reader.read(lambda: Lazy(TOTAL), OTHER) == total
        site.write()


def test_lost_connection_raises_usual_error(site: Site, driver: str, autocommit: bool) -> None:
    def kill() -> None:
        statement = f"SELECT pg_terminate_backend({pid})"
        wait_until(lambda: not site.sql(statement), "the backend has exited")

    # In the last case, the miss has delayed a commit, whose loss the caller must notice.
    for steps in [[], [TOTAL, kill, TOTAL], *[[BUMP, kill]] * autocommit]:
        reader = site.reader(driver, autocommit=autocommit)
        pid = reader.sql("SELECT pg_backend_pid()")
        if not steps:
            kill()
        with pytest.raises(ERRORS) as caught:
            reader.read(*steps)
        if "+" in driver:
            assert caught.value.connection_invalidated
            reader.rollback()
            reader.warm(key="next")
        else:
            assert isinstance(caught.value, psycopg.OperationalError)


@types.coroutine
def canceled_after(suspensions: int, coroutine: Any) -> Generator[Any, None, None]:
    """Await a coroutine, and cancel the task while it is suspended."""
    with contextlib.suppress(StopIteration):
        future = coroutine.send(None)
        for count in itertools.count():
            if count == suspensions:
                asyncio.current_task().cancel()
            try:
                yield future
            except BaseException as error:
                future = coroutine.throw(error)
            else:
                future = coroutine.send(None)


@pytest.mark.parametrize("driver", [x for x in DRIVERS if "async" in x])
def test_cancellation_leaves_no_transaction(site: Site, driver: str) -> None:
    (reader := site.reader(driver)).warm()
    for suspensions in itertools.count():
        with contextlib.suppress(asyncio.CancelledError):
            site.wait(canceled_after(suspensions, reader.call(key=f"result:{suspensions}")))
            break
        wait_until(lambda: not site.sql(OPEN), f"no transaction is open after {suspensions}")
        reader.rollback()
        assert reader.check() == "hit"
    assert suspensions
