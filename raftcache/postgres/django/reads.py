"""Cached functions and explicit keys.

A function's key is a digest of its pickled arguments. After a miss, it receives unpickled copies,
so its result cannot depend on any state of an argument that the key omits.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import inspect
import io
import pickle
from collections.abc import Callable, Iterable
from types import CodeType
from typing import Any, Final, TypeVar, overload

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, router, transaction
from django.db.models import Model, QuerySet
from django.db.models.manager import BaseManager
from django.http import HttpRequest
from django.utils import timezone, translation

from raftcache.client.drivers import BLOCKING
from raftcache.client.options import Duration
from raftcache.postgres.cache import DEFAULT_LEASE_S
from raftcache.postgres.connections import current_load
from raftcache.postgres.django.connections import Django, backend, protocol
from raftcache.postgres.django.models import all_models, listed_models

V = TypeVar("V")
F = TypeVar("F", bound=Callable[..., Any])

KEY_VERSION: Final = "db"
"""Replaces ``VERSION``, so that two releases of an application invalidate each other's keys."""


class _Pickler(pickle.Pickler):
    """Pickles equal values alike in all processes, and model instances as references."""

    refetches = True

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, Model) and not self.refetches:
            return None
        if isinstance(value, Model) and value.pk is not None and not value._state.adding:
            return value._meta.label, value.pk, value._state.db
        if isinstance(value, Model | QuerySet | HttpRequest):
            raise TypeError(f"{type(value).__name__} is a request, a query or an unsaved instance")
        if type(value) in (set, frozenset):
            return type(value), sorted(value, key=_dumps), None
        if isinstance(value, CodeType):
            return value.co_code, value.co_consts, value.co_names, inspect.getargs(value)
        return None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, BaseManager) and any(value is x for x in value.model._meta.managers):
            return getattr, (value.model, value.name)  # ``as_manager`` creates a nameless class
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, using: str) -> None:
        super().__init__(io.BytesIO(data))
        self._using = using

    def persistent_load(self, reference: Any) -> Any:
        kind, content, alias = reference
        if kind in (set, frozenset):
            return kind(content)
        model = apps.get_model(kind)
        if alias != self._using:  # a router maps a replica to its primary
            hint = model(pk=content)
            hint._state.db = alias
            alias = router.db_for_write(model, instance=hint)
        return model._base_manager.using(alias).get(pk=content)


def _dumps(value: object, *, refetches: bool = True) -> bytes:
    pickler = _Pickler(file := io.BytesIO(), 5)
    pickler.refetches = refetches
    pickler.fast = True  # otherwise, the result depends on which objects are identical
    try:
        pickler.dump(value)
    except (pickle.PicklingError, AttributeError, TypeError, ValueError, RecursionError) as error:
        message = f"Cannot make a key of the arguments: {error}. Pass only the needed values."
        raise TypeError(message) from error
    return file.getvalue()


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _definition(function: Any) -> str:
    """Distinguish functions of one name: other releases, lambdas, closures and wrappers."""
    try:
        inner = getattr(function, "__wrapped__", None)
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        captured = [cell.cell_contents for name, cell in cells if name != "__class__"]
        captured = [None if each is inner else each for each in captured]
        parts = function.__code__, function.__defaults__, function.__kwdefaults__, captured
        return _digest(_dumps((parts, inner and _definition(inner)), refetches=False))
    except Exception:
        return BLOCKING.urandom(16).hex()  # no other function object shares the results


@functools.cache
def _schema() -> str:
    """Return a digest of what pickled instances depend on."""
    fields = [(x._meta.label, [(f.attname, type(f)) for f in x._meta.fields]) for x in all_models()]
    return _digest(repr((django.VERSION, fields)).encode())


def _full_key(key: str) -> str:
    if not isinstance(key, str):  # make_key would accept a list, and match nothing
        raise TypeError(f"A key must be str, not {type(key).__name__}.")
    return str(backend().make_key(key, version=KEY_VERSION))


def _read(
    key: str,
    load: Callable[[], Any],
    tags: list[str],
    ttl: Duration | None,
    lease: Duration,
    using: str,
) -> Any:
    if "raftcache" not in apps.app_configs:
        raise ImproperlyConfigured('Add "raftcache.postgres.django" to INSTALLED_APPS.')
    if not getattr(settings, "RAFTCACHE_READS", True):
        return load()
    if ttl is None and not (ttl := backend().get_backend_timeout()):
        return load()  # a TIMEOUT of 0 disables the cache
    # A hit runs no query, so it would not notice that a router now selects another tenant.
    models = (all_models() if tags else listed_models()) if router.routers else ()
    routes = [router.db_for_read(model) == using for model in models]
    locale = translation.get_language(), timezone.get_current_timezone_name()
    cache = copy.copy(protocol())
    cache._lease, cache._release = lease, repr((backend().version, _schema(), routes, locale))

    def query(_: object) -> Any:
        result = load()
        if (state := current_load()) and type(result).__module__ == "builtins" and not result:
            state.may_skip_query = True  # as for ``in_bulk([])``, or an early return
        return result

    database = Django(connections[using])
    return cache.read(database, _full_key(key), query, tags=[*map(_full_key, tags)], ttl=ttl)


@overload
def cached(function: F, /) -> F: ...
@overload
def cached(
    *, ttl: Duration | None = ..., lease: Duration = ..., using: str | Callable[[], str] = ...
) -> Callable[[F], F]: ...
def cached(
    function: Any = None,
    /,
    *,
    ttl: Duration | None = None,
    lease: Duration = DEFAULT_LEASE_S,
    using: str | Callable[[], str] = DEFAULT_DB_ALIAS,
) -> Any:
    """Cache the pickled results of a function or method until a table that it read changes.

    The function may be `async`. It receives copies of its arguments, and model instances among them
    are fetched again. Results are separate for each database, language, time zone, `KEY_PREFIX` and
    `VERSION`, and for each version of the function's own code and of the models' fields.

    Args:
        ttl: Seconds or a `timedelta`. Defaults to the cache's `TIMEOUT`.
        lease: See `PostgresCache`.
        using: The entry of `DATABASES` that the function queries, or a function that returns it.

    Raises:
        ImproperlyConfigured: The application or the cache backend is not configured.
        InvalidRequest: The function returned data without a query, or read an unlisted table or
            another database, such as a replica that a router selected.
        TypeError: An argument is a request, a `QuerySet`, an unsaved instance or not picklable, or
            the database is not PostgreSQL.
    """
    if function is None:
        return functools.partial(cached, ttl=ttl, lease=lease, using=using)
    if not (inspect.isfunction(function) and inspect.isfunction(inner := inspect.unwrap(function))):
        raise TypeError(f"cached needs a function, not {function!r}. Pass options by keyword.")
    name, definition = f"{inner.__module__}.{inner.__qualname__}", _definition(function).encode()
    is_async = inspect.iscoroutinefunction(function)

    def call(*args: Any, **kwargs: Any) -> Any:
        alias, arguments = using() if callable(using) else using, _dumps((args, kwargs))

        def load() -> Any:
            args, kwargs = _Unpickler(arguments, alias).load()
            return (async_to_sync(function) if is_async else function)(*args, **kwargs)

        return _read(f"{name}:{_digest(definition + arguments)}", load, [], ttl, lease, alias)

    async def call_in_thread(*args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(call)(*args, **kwargs)  # where the ORM has its connection

    return functools.wraps(function)(call_in_thread if is_async else call)


def read(
    key: str,
    load: Callable[[], V],
    *,
    tags: Iterable[str] = (),
    ttl: Duration | None = None,
    lease: Duration = DEFAULT_LEASE_S,
    using: str = DEFAULT_DB_ALIAS,
) -> V:
    """Return the result of `load()` under an explicit key. See `cached` for options and errors.

    `load` may read unlisted tables, whose writers must pass `key` or one of `tags` to `invalidate`.
    """
    if isinstance(tags, str):
        raise TypeError(f"tags must be a collection of tags, not the single tag {tags!r}.")
    return _read(key, load, [key, *tags], ttl, lease, using)  # type: ignore[no-any-return]


def invalidate(*keys: str, using: str = DEFAULT_DB_ALIAS) -> None:
    """Invalidate explicit keys inside `transaction.atomic()`. See `PostgresCache.invalidate`.

    Args:
        using: The entry of `DATABASES` in which the data changes.
    """
    with transaction.mark_for_rollback_on_error(using):
        protocol().invalidate(Django(connections[using]), *map(_full_key, keys))
