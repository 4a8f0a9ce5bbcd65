"""One interface to ``raftcache.postgres`` for all drivers.

With a blocking driver, the coroutines never suspend.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import uuid
from collections.abc import Awaitable, Callable
from typing import Any, Final

import psycopg
import sqlalchemy
from cachetools import LRUCache
from sqlalchemy.ext.asyncio import create_async_engine

import raftcache.postgres
from raftcache.client.drivers import run
from raftcache.testing.cluster import Cluster
from tests.support.waiting import wait_until

DRIVERS: Final = (
    "psycopg",
    "sqlalchemy",
    "psycopg-async",
    "sqlalchemy-async",
    "sqlalchemy-psycopg-async",
)
SCHEMA: Final = """CREATE TABLE versions (key text PRIMARY KEY, version int);
    CREATE TABLE listed (LIKE versions INCLUDING ALL); CREATE TABLE other (n int)"""
SELECT: Final = "SELECT coalesce(max(version), 0) FROM {} WHERE key = '{}'"
UPDATE: Final = """INSERT INTO {} AS versions VALUES ('{}', 1)
    ON CONFLICT (key) DO UPDATE SET version = versions.version + 1 RETURNING version"""

Hook = Callable[[], Awaitable[object]]


async def resolve(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class Row:
    """A new database row, whose version starts at 0, and the way in which it is cached.

    Attributes:
        tagging: What writers invalidate: a listed ``table``, an explicit ``tag``, or the ``key`` of
            a result with tags.
        module: Provides the cache classes.
    """

    def __init__(self, cluster: Cluster, url: str, stack: contextlib.AsyncExitStack) -> None:
        self.cluster, self.url, self._stack = cluster, url, stack
        self.key = uuid.uuid4().hex
        self.driver, self.tagging, self.prefix = "psycopg", "table", "remote:"
        self.module: Any = raftcache.postgres

    @property
    def table(self) -> str:
        return "listed" if self.tagging == "table" else "versions"

    def install(self) -> None:
        """Replace the installation. ``plain`` is the connection of a program without an adapter."""
        self.plain = psycopg.connect(self.url, autocommit=True, prepare_threshold=None)
        self._stack.callback(self.plain.close)
        self.plain.execute("DROP SCHEMA IF EXISTS raftcache CASCADE")
        self.operator = self.module.PostgresCache(self.client(near=None).namespace(self.prefix))
        self.operator.install(self.plain, "listed", "other")

    def client(self, **options: Any) -> raftcache.Client:
        """Return a new client. By default, it has a connected near cache if the row uses one."""
        near = LRUCache(100) if self.prefix == "near:" else None
        options = {"timeout": 60, "near": near, **options}
        client = self._stack.enter_context(self.cluster.client(**options))
        if options["near"] is not None:
            wait_until(lambda: client.get("near:missing") or near, "the near cache has a copy")
        return client

    async def session(
        self,
        url: str = "",
        client: raftcache.Client | None = None,
        autocommit: bool = False,
        **options: Any,
    ) -> Session:
        """Return a new session, which is closed after the test."""
        connection = await resolve(self._connect(url or self.url, autocommit))
        self._stack.push_async_callback(lambda: resolve(connection.close()))
        return Session(self, connection, client or self.client(), **options)

    def _connect(self, url: str, autocommit: bool) -> Any:
        if self.driver.startswith("psycopg"):
            kind = psycopg.Connection if self.driver == "psycopg" else psycopg.AsyncConnection
            # PgBouncer before 1.21 does not support prepared statements.
            return kind.connect(url, autocommit=autocommit, prepare_threshold=None)
        options: dict[str, Any] = {"poolclass": sqlalchemy.NullPool}
        if autocommit:
            options["isolation_level"] = "AUTOCOMMIT"
        if self.driver == "sqlalchemy-async":
            options["connect_args"] = {
                "prepared_statement_cache_size": 0,
                "prepared_statement_name_func": lambda: uuid.uuid4().hex,
            }
            return create_async_engine(url.replace("://", "+asyncpg://"), **options).connect()
        create = sqlalchemy.create_engine if self.driver == "sqlalchemy" else create_async_engine
        options["connect_args"] = {"prepare_threshold": None}
        return create(url.replace("://", "+psycopg://"), **options).connect()


class Session:
    """A database connection and a cache, which read and write one row."""

    def __init__(self, row: Row, connection: Any, client: raftcache.Client, **options: Any) -> None:
        self._row, self.connection, self.client = row, connection, client
        self._is_async = row.driver.endswith("async")
        namespace = client.namespace(row.prefix, codec=json, ttl=600)
        if self._is_async:
            self.cache = row.module.AsyncPostgresCache(namespace.aio, **options)
        else:
            self.cache = row.module.PostgresCache(namespace, **options)
        self.cache.attach(getattr(connection, "engine", connection))
        self.loads = 0

    async def execute(self, statement: str) -> Any:
        execute = getattr(self.connection, "exec_driver_sql", self.connection.execute)
        return await resolve(execute(statement))

    async def scalar(self, statement: str) -> Any:
        return (await resolve((await self.execute(statement)).fetchone()))[0]

    async def select(self) -> int:
        return await self.scalar(SELECT.format(self._row.table, self._row.key))

    async def update(self) -> int:
        return await self.scalar(UPDATE.format(self._row.table, self._row.key))

    async def commit(self) -> None:
        await resolve(self.connection.commit())

    async def rollback(self) -> None:
        await resolve(self.connection.rollback())

    async def invalidate(self) -> None:
        await resolve(self.cache.invalidate(self.connection, self._row.key))

    async def change(self) -> int:
        """Update the row and invalidate its explicit key, if any. Return the new version."""
        version = await self.update()
        if self._row.tagging != "table":
            await self.invalidate()
        return version

    async def write(self) -> int:
        version = await self.change()
        await self.commit()
        return version

    async def read(self, before_query: Hook | None = None, after_query: Hook | None = None) -> int:
        async def load(_: object) -> int:
            self.loads += 1
            if before_query:
                await self._interleave(before_query)
            version = await self.select()
            if after_query:
                await self._interleave(after_query)
            return version

        own, other = self._row.key, self._row.key + ":other"
        key, *tags = {"table": [own], "tag": [other, own], "key": [own, other]}[self._row.tagging]
        function = load if self._is_async else lambda each: run(load(each))
        return await resolve(self.cache.read(self.connection, key, function, tags=tags))

    async def _interleave(self, hook: Hook) -> None:
        """Run ``hook`` as another thread would, so that it does not count as part of ``load``."""
        variable = self._row.module.connections.LOAD
        token = variable.set(None)
        try:
            await hook()
        finally:
            variable.reset(token)

    async def read_until_hit(self) -> set[int]:
        """Return the versions read until the cache provides one."""
        versions = set()
        for _ in range(10):
            loads = self.loads
            versions.add(await self.read())
            if self.loads == loads:
                return versions
        raise RuntimeError("the row is never cached")
