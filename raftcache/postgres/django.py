"""``PostgresCache`` for Django's connections, and models that invalidate their keys."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from django.apps import apps
from django.core.cache import DEFAULT_CACHE_ALIAS, caches
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, IntegrityError, connections, models, router, transaction
from django.db.models import signals

from raftcache.client import InvalidRequest
from raftcache.client.drivers import BLOCKING
from raftcache.client.options import Duration
from raftcache.django import Cache
from raftcache.postgres.cache import DEFAULT_LEASE_S, PostgresCache
from raftcache.postgres.connections import Database, has_transaction, require_postgres

V = TypeVar("V")

KEY_VERSION: Final = "db"
"""Replaces ``VERSION``, so that two releases of an application invalidate each other's keys."""


class _Django(Database):
    def __init__(self, alias: str) -> None:
        super().__init__(connections[alias], BLOCKING)
        require_postgres(self.connection.vendor)

    def in_transaction(self) -> bool:
        raw = self.connection.connection
        return self.connection.in_atomic_block or bool(raw and has_transaction(raw))

    async def scalar(self, statement: str) -> Any:
        connection = self.connection
        with transaction.mark_for_rollback_on_error(connection.alias), connection.cursor() as rows:
            rows.execute(statement)
            return rows.fetchone()[0]


def _backend(alias: str) -> Cache:
    if not isinstance(backend := caches[alias], Cache):
        raise ImproperlyConfigured(f"CACHES[{alias!r}] needs the backend raftcache.django.Cache.")
    return backend


def _full_keys(backend: Cache, using: str, keys: Iterable[str]) -> Iterable[str]:
    # Only test databases get their own keys: a pooler can give one database several names.
    settings = connections[using].settings_dict
    is_test = str(settings["NAME"]).startswith(settings["TEST"]["NAME"] or "test_")
    version = settings["NAME"] if is_test else KEY_VERSION
    for key in keys:
        if not isinstance(key, str):  # make_key would accept a list, and match nothing
            raise TypeError(f"A key must be str, not {type(key).__name__}.")
        yield backend.make_key(key, version=version)


def _collection(keys: Iterable[str]) -> Iterable[str]:
    if isinstance(keys, str):
        raise TypeError(f"Expected a collection of keys or tags, not the single key {keys!r}.")
    return keys


def _reject_query(execute: Any, sql: str, params: Any, many: bool, context: Any) -> None:
    raise InvalidRequest(
        f"Cannot cache a query of the database {context['connection'].alias!r}."
        " Pass the same database to read(using=...) and to QuerySet.using()."
    )


def read(
    key: str,
    load: Callable[[], V],
    *,
    tags: Iterable[str] = (),
    ttl: Duration | None = None,
    lease: Duration = DEFAULT_LEASE_S,
    using: str = DEFAULT_DB_ALIAS,
    cache: str = DEFAULT_CACHE_ALIAS,
) -> V:
    """Return the cached result of `load()`, which is pickled. See `PostgresCache.read`.

    Args:
        ttl: Seconds or a `timedelta`. Defaults to the cache's `TIMEOUT`.
        lease: See `PostgresCache`.
        using: The entry of `DATABASES` that `load` queries.
        cache: An entry of `CACHES`.

    Raises:
        ImproperlyConfigured: The cache's backend is not `raftcache.django.Cache`.
        InvalidRequest: `load` queried another database, such as a replica that a router selected.
        TypeError: The database is not PostgreSQL.
    """
    backend, database = _backend(cache), _Django(using)
    name, *tag_names = _full_keys(backend, using, [key, *_collection(tags)])
    if ttl is None and not (ttl := backend.get_backend_timeout()):
        return load()  # a TIMEOUT of 0 disables the cache
    with contextlib.ExitStack() as stack:
        for alias in set(connections) - {using}:
            stack.enter_context(connections[alias].execute_wrapper(_reject_query))
        values: PostgresCache[V] = PostgresCache(backend.namespace, lease=lease)
        return values.read(database, name, load, tags=tag_names, ttl=ttl)


def invalidate(*keys: str, using: str = DEFAULT_DB_ALIAS, cache: str = DEFAULT_CACHE_ALIAS) -> None:
    """Invalidate keys or tags inside `transaction.atomic()`. See `PostgresCache.invalidate`.

    Args:
        using: The entry of `DATABASES` in which the data changes.
        cache: An entry of `CACHES`.
    """
    with transaction.mark_for_rollback_on_error(using):
        backend = _backend(cache)
        names = _full_keys(backend, using, keys)
        PostgresCache(backend.namespace).invalidate(_Django(using), *names)


class CachedModel(models.Model):  # type: ignore[misc]
    """An abstract model that invalidates its `cache_keys` when a row is saved or deleted.

    `save` and its signal handlers run in a transaction, also in autocommit mode. `save` and
    `delete` raise the errors of `PostgresCache.invalidate`, and then change nothing.

    Attributes:
        cache_alias: The entry of `CACHES` that holds the keys.
    """

    cache_alias = DEFAULT_CACHE_ALIAS

    class Meta:
        abstract = True

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # Unlike the methods, the signals also cover cascades, QuerySet.delete() and fixtures.
        signals.pre_save.connect(_before_save, cls)
        signals.post_save.connect(_after_save, cls)
        signals.pre_delete.connect(_before_delete, cls)

    def cache_keys(self) -> Iterable[str]:
        """Return the keys and tags that depend on this row. Every subclass defines this method.

        It is called for the stored row both before and after a change, so keys may use any field.
        """
        raise NotImplementedError(f"{type(self).__name__} must define cache_keys().")

    def save_base(self, *, using: str | None = None, **options: Any) -> None:
        using = using or router.db_for_write(type(self), instance=self)
        with transaction.atomic(using, savepoint=False):
            super().save_base(using=using, **options)


def _stored_keys(instance: CachedModel, using: str) -> set[str] | None:
    """Lock the row and return its keys, or None if it is missing. The instance may be outdated."""
    rows = []
    for model in apps.get_models():  # parents, children and proxies can have their own keys
        if issubclass(model, CachedModel) and (lookup := _shared_key(instance, model)):
            query = model._base_manager.using(using).select_related(None).order_by()
            rows += query.select_for_update(no_key=True).filter(**lookup)
    return {key for row in rows for key in _collection(row.cache_keys())} if rows else None


def _shared_key(instance: CachedModel, model: type[CachedModel]) -> dict[str, Any] | None:
    """Return the primary key of the instance in a table that ``model`` also uses."""
    for table in type(instance), *instance._meta.get_parent_list():
        if issubclass(model, table):
            value = getattr(instance, table._meta.pk.attname)
            if value is None and (link := instance._meta.get_ancestor_link(table)):
                value = getattr(instance, link.attname)
            if value is not None and not isinstance(value, models.Expression):
                return {table._meta.pk.name: value}
    return None


def _before_save(instance: CachedModel, using: str, **_: Any) -> None:
    instance._state.old_cache_keys = _stored_keys(instance, using)


def _after_save(instance: CachedModel, using: str, created: bool, **_: Any) -> None:
    old, new = instance._state.old_cache_keys, _stored_keys(instance, using)
    if new is None or (old is None and not created):
        raise IntegrityError(
            f"Cannot save {instance._meta.label} {instance.pk}, because its cache keys are unknown:"
            " the row was created concurrently, or the base manager hides it."
        )
    invalidate(*new.union(old or ()), using=using, cache=instance.cache_alias)


def _before_delete(instance: CachedModel, using: str, **_: Any) -> None:
    keys = _stored_keys(instance, using) or _collection(instance.cache_keys())
    invalidate(*keys, using=using, cache=instance.cache_alias)
