"""Prices only rise, so a read is stale if it is less than a total that preceded it."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Iterator

import psycopg
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import F, Sum

from .models import Product

CATEGORIES = 10
ROWS = f"""INSERT INTO django_shop_product
    SELECT n, n % {CATEGORIES}, 0 FROM generate_series(0, 99999) n"""
UPDATE = "UPDATE django_shop_product SET price = price WHERE id = {}"

if apps.is_installed("raftcache.postgres.django"):
    from raftcache.postgres.django import cached
else:

    def cached(function):
        return function


@cached
def product(pk: int) -> Product:
    return Product.objects.get(pk=pk)


@cached
def total(category: int) -> int:
    return Product.objects.filter(category=category).aggregate(total=Sum("price"))["total"]


@transaction.atomic  # in autocommit mode, django-cachalot invalidates before it writes
def raise_prices(rows: int) -> None:
    Product.objects.filter(pk__lt=rows).update(price=F("price") + 1)


@transaction.atomic
def update_row() -> None:
    Product.objects.filter(pk=7).update(price=F("price"))


def reconnect() -> None:
    connection.close()
    connection.connect()


def execute(statement: str) -> None:
    """Run a statement unnoticed by Django, as another program would."""
    connection.ensure_connection()
    connection.connection.execute(statement)


OPERATIONS = {
    "row": lambda: product(7),
    "total": lambda: total(0),
    "atomic total": transaction.atomic(lambda: total(0)),
    "update": update_row,
    "SQL update": lambda: execute(UPDATE.format(7)),
    "reconnect": reconnect,
}


def install() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    connection.cursor().execute(f"{ROWS}; ANALYZE django_shop_product")


def repeat(seconds: float, *operations: str) -> list[float]:
    """Repeat a sequence of operations, and return the durations of its last one."""
    connection.ensure_connection()
    durations, deadline = [], time.perf_counter() + seconds
    while len(durations) < 3 or time.perf_counter() < deadline:
        for operation in operations:
            started = time.perf_counter()
            OPERATIONS[operation]()
        durations.append(time.perf_counter() - started)
    return durations


def commit_many(count: int) -> None:
    """Fire the trigger in ``count`` transactions, without leaving dead rows in the table itself."""
    execute(
        f"""DO $$ BEGIN FOR n IN 1..{count} LOOP
        SET LOCAL synchronous_commit = off; {UPDATE.format("NULL")}; COMMIT; END LOOP; END $$"""
    )


def _arrivals(rate: float, seconds: float, seed: int) -> Iterator[int]:
    """Yield a category at random times."""
    generator, started = random.Random(seed), time.monotonic()
    for offset in sorted(generator.uniform(0, seconds) for _ in range(round(rate * seconds))):
        time.sleep(max(0, started + offset - time.monotonic()))
        yield generator.randrange(CATEGORIES)


def _committed_total() -> int:
    """Return the total of any category. They are all equal."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sum(price) / %s FROM django_shop_product WHERE id < 1000", [CATEGORIES]
        )
        return cursor.fetchone()[0]


def read(rate: float, seconds: float, seed: int) -> list[tuple[float, int, float]]:
    """Return the start, the result and the end of each read."""
    return [(time.monotonic(), total(x), time.monotonic()) for x in _arrivals(rate, seconds, seed)]


def write(rate: float, seconds: float, seed: int) -> list[tuple[float, int]]:
    """Return the time at which each write returned, and the new total."""
    writes = [(0.0, _committed_total())]
    for _ in _arrivals(rate, seconds, seed):
        raise_prices(CATEGORIES)
        writes.append((time.monotonic(), writes[-1][1] + 1))
    return writes


def is_stale_after_sql() -> bool:
    raise_prices(CATEGORIES)
    before = total(0)
    execute(f"UPDATE django_shop_product SET price = price + 1 WHERE id < {CATEGORIES}")
    return total(0) == before


def is_stale_after_crash() -> bool:
    """Kill a writer as soon as ``COMMIT`` returns, and read."""
    raise_prices(CATEGORIES)
    before = total(0)
    connection.close()
    if not (child := os.fork()):
        commit = psycopg.Connection.commit
        psycopg.Connection.commit = lambda db: commit(db) or signal.raise_signal(signal.SIGKILL)
        try:
            raise_prices(CATEGORIES)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == signal.SIGKILL
    return total(0) == before
