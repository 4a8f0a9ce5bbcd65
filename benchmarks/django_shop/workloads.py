"""Prices only rise, so a read is stale if it is less than a total that preceded it."""

from __future__ import annotations

import itertools
import os
import random
import signal
import socket
import statistics
import sys
import time
from collections.abc import Iterator

import psycopg
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import F, Sum

from .models import Product, Visit

CATEGORIES = 10
ROWS = f"""INSERT INTO django_shop_product
    SELECT n, n % {CATEGORIES}, 0 FROM generate_series(0, 99999) n"""
unread_ids = itertools.count(1000)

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


def count_visit() -> None:
    Visit.objects.filter(pk=1).update(count=F("count") + 1)


OPERATIONS = {
    "Repeated read of one row": lambda: product(7),
    "Repeated aggregate of 10,000 rows": lambda: total(0),
    "First read of one row": lambda: product(next(unread_ids)),
    "Transaction that updates 10 rows": lambda: raise_prices(10),
    "Transaction that updates 1,000 rows": lambda: raise_prices(1000),
    "Unlisted table: read": lambda: Visit.objects.get(pk=1),
    "Unlisted table: update in a transaction": transaction.atomic(count_visit),
    "Unlisted table: update in autocommit mode": count_visit,
}


def install() -> list[str]:
    """Create the tables, and return the names of the operations."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    Visit.objects.create(pk=1, count=0)
    connection.cursor().execute(ROWS)
    return [*OPERATIONS]


def vacuum() -> None:
    connection.cursor().execute("VACUUM ANALYZE django_shop_product, django_shop_visit")


def count_requests(operation: str) -> float:
    """Return the median number of writes to Python sockets, which psycopg does not use."""
    counts = []

    def count(frame, event, function):
        if event == "c_call" and function.__name__.startswith("send"):
            counts[-1] += isinstance(function.__self__, socket.socket)

    for _ in range(5):
        counts.append(0)
        sys.setprofile(count)
        OPERATIONS[operation]()
        sys.setprofile(None)
    return statistics.median(counts)


def repeat(operation: str, seconds: float) -> list[float]:
    """Return the duration of each call, in seconds."""
    times = [time.perf_counter()]
    while len(times) <= 3 or times[-1] - times[0] < seconds:
        OPERATIONS[operation]()
        times.append(time.perf_counter())
    return [end - start for start, end in itertools.pairwise(times)]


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
