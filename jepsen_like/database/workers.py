"""Processes that run the example application, and check every read.

Prices only rise. A writer adds 2 cents, and a transaction that will roll back adds 1, so an odd
price is uncommitted. Workers publish each committed price that they know in shared memory: a writer
as soon as ``COMMIT`` returns, and a reader after its read. A read is stale if it returns less than
a price that was published before it started, or that its own transaction has written.
"""

from __future__ import annotations

import ctypes
import json
import logging
import multiprocessing
import random
import signal
import time
from typing import Any, Final

import psycopg
from cachetools import LRUCache

import raftcache
from examples.shop import PAGE, Shop, raise_price

READERS: Final = 4
WRITERS: Final = 2
PRODUCTS: Final = 10
PAGE_SIZE: Final = 5
TTL_S: Final = 300
CACHE_TIMEOUT_S: Final = 1
WRITE_INTERVAL_S: Final = 0.5
READ_INTERVAL_S: Final = 0.001
READS_PER_COMMIT: Final = 100
"""Limits the writes between faults. The hit ratio would otherwise drop on a slow machine."""
STALL_S: Final = 0.05
STALL_RATE: Final = 0.05
PREVIEW_RATE: Final = 0.002
KILL_RATE: Final = 0.08


class Record(ctypes.Structure):
    """The published state of one worker. It has one writer, so no kill can leave it locked."""

    _fields_ = (
        ("prices", ctypes.c_int * PRODUCTS),
        ("reads", ctypes.c_long),
        ("hits", ctypes.c_long),
        ("stale", ctypes.c_long),
        ("uncommitted", ctypes.c_long),
        ("commits", ctypes.c_long),
        ("failed_writes", ctypes.c_long),
        ("kills", ctypes.c_long),
    )


class CacheAsideShop:
    """The usual pattern: store after a miss, and delete after a write."""

    def __init__(self, db: psycopg.Connection, namespace: raftcache.Namespace[Any]) -> None:
        self._db, self._namespace = db, namespace

    def page(self, number: int) -> Any:
        if (rows := self._namespace.get(f"page:{number}")) is None:
            rows = self._db.execute(PAGE, [number]).fetchall()
            self._namespace.set(f"page:{number}", rows)
        return rows

    def invalidate(self, product: int) -> None:
        self._namespace.delete(f"page:{product // PAGE_SIZE}")


class Connection(psycopg.Connection):
    """Counts the application's statements, and stalls after some. The adapter uses cursors."""

    statements = 0

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        self.statements += 1
        cursor = super().execute(*args, **kwargs)
        if random.random() < STALL_RATE:
            time.sleep(STALL_S)
        return cursor


class Worker:
    """One process of the application. A writer has a ``shop`` only with cache-aside."""

    def __init__(self, db: Connection, shop: Any, records: list[Record], number: int) -> None:
        self._db, self._shop, self._record = db, shop, records[number]
        self._published = [record.prices for record in records]

    def browse(self, product: int, own_price: int = 0) -> None:
        """Check the page of a product, to which the transaction may have given ``own_price``."""
        record, statements = self._record, self._db.statements
        floors = [*map(max, *self._published)]
        floors[product] = max(floors[product], own_price)
        page = self._shop.page(product // PAGE_SIZE)
        record.stale += any(price < floors[x] for x, price in page)
        record.uncommitted += any(price % 2 and price != floors[x] for x, price in page)
        record.reads += 1
        record.hits += self._db.statements == statements
        for x, price in page:
            if price > floors[x] and price % 2 == 0:
                record.prices[x] = price

    def preview(self, product: int) -> None:
        """Read a change in the transaction that makes it, and roll it back."""
        with self._db.transaction(force_rollback=True):
            price = raise_price(self._db, product, 1)
            self._after_write(product)
            self.browse(product, price)

    def write(self, product: int) -> None:
        """Run a transaction, and possibly crash directly before or after its ``COMMIT``."""
        try:
            with self._db.transaction():
                price = raise_price(self._db, product, 2)
                self._maybe_crash()
            self._record.prices[product] = price
            self._record.commits += 1
            self._maybe_crash()
            self._after_write(product)
        except (psycopg.Error, raftcache.Error):
            self._record.failed_writes += 1

    def _after_write(self, product: int) -> None:
        if isinstance(self._shop, CacheAsideShop):
            self._shop.invalidate(product)

    def _maybe_crash(self) -> None:
        if random.random() < KILL_RATE:
            self._record.kills += 1
            signal.raise_signal(signal.SIGKILL)


class Application:
    """The workers for one strategy: ``aside``, ``remote`` or ``near``."""

    def __init__(self, strategy: str, database_url: str, cache_urls: list[str]) -> None:
        self._strategy, self._database_url, self._cache_urls = strategy, database_url, cache_urls
        self._records = multiprocessing.RawArray(Record, READERS + WRITERS)
        self.has_fault = multiprocessing.RawValue(ctypes.c_bool)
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
        logging.getLogger("raftcache").setLevel(logging.ERROR)  # faults cause warnings
        db = Connection.connect(self._database_url, autocommit=True)
        is_reader, is_aside = number < READERS, self._strategy == "aside"
        shop = self._shop(db) if is_reader or is_aside else None
        worker = Worker(db, shop, list(self._records), number)
        try:
            while True:
                product = random.randrange(PRODUCTS)
                if is_reader:
                    (worker.preview if random.random() < PREVIEW_RATE else worker.browse)(product)
                    time.sleep(READ_INTERVAL_S)
                    continue
                time.sleep(WRITE_INTERVAL_S)
                is_due = self.total("commits") * READS_PER_COMMIT <= self.total("reads")
                if is_due or self.has_fault.value:
                    worker.write(product)
        except raftcache.Error:
            if not is_aside:
                raise  # the read should have used the database

    def _shop(self, db: Connection) -> Shop | CacheAsideShop:
        client = raftcache.Client(
            random.sample(self._cache_urls, len(self._cache_urls)),
            timeout=CACHE_TIMEOUT_S,
            near=LRUCache(1000) if self._strategy == "near" else None,
        )
        namespace = client.namespace(f"{self._strategy}:", codec=json, ttl=TTL_S)
        return (CacheAsideShop if self._strategy == "aside" else Shop)(db, namespace)
