"""An example application that caches PostgreSQL queries without stale reads.

Usage::

    db = psycopg.connect("postgresql://localhost/shop", autocommit=True)
    raftcache.postgres.install(db, "product")  # once, after creating the table

    shop = Shop(db, raftcache.Client().namespace("shop:", codec=json, ttl=300))
    shop.page(0)
    raise_price(db, 3, cents=50)  # or an UPDATE in psql
    shop.page(0)  # has the new price, in every process
"""

from typing import Any

import psycopg

import raftcache
from raftcache.postgres import PostgresCache

SCHEMA = "CREATE TABLE product (id int PRIMARY KEY, price int NOT NULL)"
PAGE = "SELECT id, price FROM product ORDER BY id LIMIT 5 OFFSET 5 * %s"
RAISE_PRICE = "UPDATE product SET price = price + %s WHERE id = %s RETURNING price"


class Shop:
    def __init__(self, db: psycopg.Connection, namespace: raftcache.Namespace[Any]) -> None:
        self.db, self.cache = db, PostgresCache(namespace)

    def page(self, number: int) -> Any:
        return self.cache.read(
            self.db, f"page:{number}", lambda db: db.execute(PAGE, [number]).fetchall()
        )


def raise_price(db: psycopg.Connection, product: int, cents: int) -> Any:
    """Return the new price. A writer needs neither an adapter nor the cache."""
    [(price,)] = db.execute(RAISE_PRICE, [cents, product])
    return price
