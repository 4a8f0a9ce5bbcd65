"""Processes that run the example application, and check every read.

Prices only rise. A transaction that commits adds 2 cents, and any other adds 1, so an odd price is
uncommitted. Workers publish each committed price that they know in shared memory: a writer as soon
as ``COMMIT`` returns, and a reader after its read. A read is stale if it returns less than a price
that was published before it started.
"""

from __future__ import annotations

import ctypes
import json
import logging
import multiprocessing
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from cachetools import LRUCache

import raftcache
from examples.shop import PRICE, Shop

READERS: Final = 4
WRITERS: Final = 2
PRODUCTS: Final = 10
PAGES: Final = 2
TTL_S: Final = 300
WRITE_INTERVAL_S: Final = 0.2
READ_INTERVAL_S: Final = 0.002
PRICES_PER_PAGE: Final = 20
STALL_S: Final = 0.05
STALL_RATE: Final = 0.05
ROLLBACK_RATE: Final = 0.2
KILL_RATE: Final = 0.1


class Record(ctypes.Structure):
    """The published state of one worker. It has one writer, so no kill can leave it locked."""

    _fields_ = (
        ("prices", ctypes.c_int * PRODUCTS),
        ("reads", ctypes.c_long),
        ("hits", ctypes.c_long),
        ("stale", ctypes.c_long),
        ("uncommitted", ctypes.c_long),
        ("commits", ctypes.c_long),
        ("kills", ctypes.c_long),
    )


class CacheAsideShop(Shop):
    """The usual pattern: store after a miss, and delete after ``COMMIT``."""

    def __init__(self, db: psycopg.Connection, namespace: raftcache.Namespace[Any]) -> None:
        self.db, self._namespace = db, namespace

    def raise_price(self, product: int, cents: int) -> None:
        super().raise_price(product, cents)
        self._namespace.delete_many([f"product:{product}", *(f"page:{n}" for n in range(PAGES))])

    def _read(self, key: str, query: str, argument: int) -> Any:
        if (rows := self._namespace.get(key)) is None:
            rows = self.db.execute(query, [argument]).fetchall()
            self._namespace.set(key, rows)
        return rows


class Connection(psycopg.Connection):
    """A connection that records its use, stalls after some queries, and has commit hooks."""

    was_used = False
    before_commit: Callable[[], None]
    after_end: Callable[[], None]

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        self.was_used = True
        return super().cursor(*args, **kwargs)

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        cursor = super().execute(*args, **kwargs)
        if random.random() < STALL_RATE:
            time.sleep(STALL_S)
        return cursor

    @contextmanager
    def transaction(self, *args: Any, **kwargs: Any) -> Iterator[psycopg.Transaction]:
        with super().transaction(*args, **kwargs) as transaction:
            yield transaction
            self.before_commit()
        self.after_end()


class Worker:
    """One process of the application."""

    def __init__(self, db: Connection, shop: Shop, records: list[Record], number: int) -> None:
        self._db, self._shop, self._record = db, shop, records[number]
        self._published = [record.prices for record in records]

    def browse(self) -> None:
        """Read a page and some prices."""
        floors = [self._floor(product) for product in range(PRODUCTS)]
        page = self._shop.page(random.randrange(PAGES))
        self._check([(product, floors[product], price) for product, price in page])
        for product in random.choices(range(PRODUCTS), k=PRICES_PER_PAGE):
            floor = self._floor(product)
            self._check([(product, floor, self._shop.price(product))])
        time.sleep(READ_INTERVAL_S)

    def _floor(self, product: int) -> int:
        return int(max(prices[product] for prices in self._published))

    def _check(self, results: list[tuple[int, int, int]]) -> None:
        """Record one read, given the ID, the floor and the returned price of each product."""
        record = self._record
        record.stale += any(price < floor for _, floor, price in results)
        record.uncommitted += any(price % 2 for _, _, price in results)
        record.reads += 1
        record.hits += not self._db.was_used
        self._db.was_used = False
        for product, floor, price in results:
            if price > floor and price % 2 == 0:
                record.prices[product] = price

    def write(self) -> None:
        """Run a transaction, and possibly crash directly before or after its ``COMMIT``."""
        product, price = random.randrange(PRODUCTS), 0
        commits = random.random() >= ROLLBACK_RATE

        def before_commit() -> None:
            nonlocal price
            [(price,)] = self._db.execute(PRICE, [product])
            if not commits:
                self._shop.price(product)  # a read of the transaction's own change
                self._maybe_crash()
                raise psycopg.Rollback

        def after_end() -> None:
            if commits:
                self._record.prices[product] = price
                self._record.commits += 1
                self._maybe_crash()

        self._db.before_commit, self._db.after_end = before_commit, after_end
        self._shop.raise_price(product, 2 if commits else 1)

    def _maybe_crash(self) -> None:
        if random.random() < KILL_RATE:
            self._record.kills += 1
            signal.raise_signal(signal.SIGKILL)


class Application:
    """The workers for one strategy: ``aside``, ``remote`` or ``near``."""

    def __init__(
        self, strategy: str, database_url: str, cache_urls: list[str], reads_per_commit: int
    ) -> None:
        self._strategy, self._database_url, self._cache_urls = strategy, database_url, cache_urls
        self._records = multiprocessing.RawArray(Record, READERS + WRITERS)
        self._reads_per_commit = reads_per_commit
        self.stopped = False

    def total(self, counter: str) -> int:
        """Return the sum of a field of ``Record`` over all workers."""
        return sum(getattr(record, counter) for record in self._records)

    def supervise(self) -> None:
        """Run the workers and replace the killed ones, until ``stopped`` is set."""
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        processes: dict[int, multiprocessing.process.BaseProcess] = {}
        try:
            while not self.stopped:
                for number in range(len(self._records)):
                    status = processes[number].exitcode if number in processes else 0
                    if status in (0, -signal.SIGKILL):
                        started = context.Process(target=self._work, args=[number])
                        started.start()
                        processes[number] = started
                    elif status is not None:
                        raise RuntimeError(f"worker {number} failed with exit status {status}")
                time.sleep(0.05)
        finally:
            for process in processes.values():
                process.kill()
                process.join()

    def _work(self, number: int) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        logging.getLogger("raftcache.postgres").setLevel(logging.ERROR)  # faults cause warnings
        db = Connection.connect(self._database_url, autocommit=True)
        client = raftcache.Client(
            random.sample(self._cache_urls, len(self._cache_urls)),
            near=LRUCache(1000) if self._strategy == "near" else None,
        )
        namespace = client.namespace(f"{self._strategy}:", codec=json, ttl=TTL_S)
        shop = (CacheAsideShop if self._strategy == "aside" else Shop)(db, namespace)
        worker = Worker(db, shop, list(self._records), number)
        try:
            while True:
                if number < READERS:
                    worker.browse()
                    continue
                time.sleep(WRITE_INTERVAL_S)
                # Without this limit, the hit ratio would drop on a slow machine.
                if self.total("commits") * self._reads_per_commit <= self.total("reads"):
                    worker.write()
        except raftcache.Error:
            if number < READERS and self._strategy != "aside":
                raise  # the read should have used the database
