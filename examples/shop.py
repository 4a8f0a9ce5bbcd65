"""An example application that caches PostgreSQL queries without stale reads.

Usage::

    shop = Shop(
        psycopg.connect("postgresql://localhost/shop", autocommit=True),
        raftcache.Client().namespace("shop:", codec=json, ttl=300),
    )
    shop.raise_price(7, cents=50)
    shop.price(7)  # the new price, in every process
"""

from typing import Any

import psycopg

import raftcache
from raftcache.postgres import PostgresCache

SCHEMA = "CREATE TABLE product (id int PRIMARY KEY, price int NOT NULL)"
PRICE = "SELECT price FROM product WHERE id = %s"
PAGE = "SELECT id, price FROM product ORDER BY id LIMIT 10 OFFSET 10 * %s"
RAISE_PRICE = "UPDATE product SET price = price + %s WHERE id = %s"


class Shop:
    def __init__(self, db: psycopg.Connection, namespace: raftcache.Namespace[Any]) -> None:
        self.db = db
        self.cache = PostgresCache(namespace)

    def price(self, product: int) -> Any:
        def load() -> Any:
            return self.db.execute(PRICE, [product]).fetchall()[0][0]

        return self.cache.read(self.db, f"product:{product}", load)

    def page(self, number: int) -> Any:
        def load() -> Any:
            return self.db.execute(PAGE, [number]).fetchall()

        return self.cache.read(self.db, f"page:{number}", load, tags=["catalog"])

    def raise_price(self, product: int, cents: int) -> None:
        with self.db.transaction():
            self.db.execute(RAISE_PRICE, [cents, product])
            self.cache.invalidate(self.db, f"product:{product}", "catalog")  # before COMMIT
