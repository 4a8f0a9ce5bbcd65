"""An example application that caches PostgreSQL queries without stale reads.

Usage::

    shop = Shop(
        psycopg.connect("postgresql://localhost/shop", autocommit=True),
        raftcache.Client().namespace("shop:", codec=json, ttl=300),
    )
    shop.install()  # once, after creating the table
    shop.raise_price(7, cents=50)
    shop.price(7)  # the new price, in every process
"""

from typing import Any

import psycopg

import raftcache
from raftcache.postgres import PostgresCache

SCHEMA = "CREATE TABLE product (id int PRIMARY KEY, price int NOT NULL)"
PRICE = "SELECT price FROM product WHERE id = %s"
PAGE = "SELECT id, price FROM product ORDER BY id LIMIT 5 OFFSET 5 * %s"
RAISE_PRICE = "UPDATE product SET price = price + %s WHERE id = %s"


class Shop:
    def __init__(self, db: psycopg.Connection, namespace: raftcache.Namespace[Any]) -> None:
        self.cache = PostgresCache(namespace)
        self.db = self.cache.attach(db)

    def install(self) -> None:
        self.cache.install(self.db, "product")

    def price(self, product: int) -> Any:
        return self._read(f"product:{product}", PRICE, product)[0][0]

    def page(self, number: int) -> Any:
        return self._read(f"page:{number}", PAGE, number)

    def raise_price(self, product: int, cents: int) -> None:
        with self.db.transaction():  # the commit invalidates all prices and pages, or fails
            self.db.execute(RAISE_PRICE, [cents, product])

    def _read(self, key: str, query: str, argument: int) -> Any:
        return self.cache.read(self.db, key, lambda db: db.execute(query, [argument]).fetchall())
