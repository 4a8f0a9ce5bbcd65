"""Cached functions and explicit keys.

A function's key is a digest of its code and its pickled arguments.
"""

from __future__ import annotations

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

from raftcache.client.options import Duration
from raftcache.client.transport.drivers import BLOCKING, propagate_interruption, run
from raftcache.postgres.cache import DEFAULT_LEASE_S
from raftcache.postgres.django.connections import Django
from raftcache.postgres.django.models import all_models, backend, listed_models, session_settings
from raftcache.postgres.loads import is_nested
from raftcache.postgres.outcomes import Functions, Miss, QueryStats
from raftcache.postgres.read import Options, Read
from raftcache.postgres.schema import invalidate_keys

V = TypeVar("V")
F = TypeVar("F", bound=Callable[..., Any])

_functions: Final = Functions()
_installed: Final[set[str]] = set()


class _Pickler(pickle.Pickler):
    """Pickles equal values alike in all processes."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, 5)
        self.fast = True  # otherwise, the result depends on which objects are identical
        self._instances: dict[int, tuple[int, Model]] = {}

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, Model):  # related instances refer to each other
            if id(value) in self._instances:
                return self._instances[id(value)][0]
            self._instances[id(value)] = len(self._instances), value
        is_lazy = isinstance(value, QuerySet) and value._result_cache is None
        if is_lazy or isinstance(value, HttpRequest) or type(value) is object:
            raise TypeError(f"{type(value).__name__} has no value. Pass only the needed values.")
        if type(value) in (set, frozenset):
            return type(value), sorted(value, key=_dumps)
        if isinstance(value, CodeType):
            return value.co_code, value.co_consts, value.co_names, inspect.getargs(value)
        return None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, BaseManager) and any(value is x for x in value.model._meta.managers):
            return getattr, (value.model, value.name)  # ``as_manager`` creates a nameless class
        return NotImplemented


def _dumps(value: object) -> bytes:
    _Pickler(file := io.BytesIO()).dump(value)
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
        return _digest(_dumps((parts, inner and _definition(inner))))
    except Exception:
        return BLOCKING.urandom(16).hex()  # no other function object shares the results


@functools.cache
def _schema() -> str:
    """Return a digest of what pickled instances depend on."""
    fields = [(x._meta.label, [(f.attname, type(f)) for f in x._meta.fields]) for x in all_models()]
    return _digest(repr((django.VERSION, fields)).encode())


def _explicit_name(key: str) -> bytes:
    """Omit ``KEY_PREFIX`` and ``VERSION``, so that sites and releases invalidate each other."""
    if not isinstance(key, str):
        raise TypeError(f"A key must be str, not {type(key).__name__}.")
    return f"django:{key}".encode(errors="surrogatepass")


def _options(using: str, lease: Duration, models: list[Any], strict: bool) -> Options:
    if "raftcache" not in apps.app_configs:
        raise ImproperlyConfigured('Add "raftcache.postgres.django" to INSTALLED_APPS.')
    # A hit would not notice that a router now selects another tenant.
    routes = [router.db_for_read(model) == using for model in models] if router.routers else []
    locale = translation.get_language(), timezone.get_current_timezone_name()
    release = repr((backend().version, _schema(), routes, locale))
    values = backend().namespace._keys
    return Options(values, lease, release, session_settings(), strict, installed=_installed)


def _read(
    name: str,
    arguments: object,
    load: Callable[[], Any],
    explicit_keys: set[bytes],
    ttl: Duration | None,
    lease: Duration,
    using: str,
) -> Any:
    if not getattr(settings, "RAFTCACHE_READS", True) or is_nested(explicit_keys):
        return load()
    function, strict = _functions.of(name), getattr(settings, "RAFTCACHE_STRICT", False)
    reason = "the configuration is invalid"
    try:
        options = _options(using, lease, all_models() if explicit_keys else listed_models(), strict)
        ttl = backend().get_backend_timeout() if ttl is None else ttl
        reason = "the arguments cannot be part of a key"
        key = options.values._name(backend().make_key(f"db:{name}:{_digest(_dumps(arguments))}"))
    except Exception as error:
        propagate_interruption(error)
        miss = Miss(reason, error=error)
    else:
        if not ttl:  # a TIMEOUT of 0 disables the cache
            return load()
        db = Django(connections[using])
        return run(Read(options, function, db, key, load, explicit_keys, ttl).get())
    started_at = BLOCKING.monotonic()
    result = load()
    seconds = BLOCKING.monotonic() - started_at
    function.count_miss(miss, seconds, seconds, strict=strict)
    return result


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

    The function may be `async`. Results are separate for each database, role, `search_path`,
    language, time zone, `KEY_PREFIX` and `VERSION`, and for each version of the function's own code
    and of the models' fields. The key covers the pickled arguments, including all fields and loaded
    relations of a model instance. A result that cannot be stored is returned, and the logger
    `raftcache.postgres` reports each reason once.

    An `async` function runs under `async_to_sync`, and has the ORM's thread to itself. It must not
    wait for the queries of tasks that started elsewhere, nor leave tasks that query after it ends.

    Args:
        ttl: Seconds or a `timedelta`. Defaults to the cache's `TIMEOUT`.
        lease: See `PostgresCache`.
        using: The entry of `DATABASES` that the function queries, or a function that returns it.

    Raises:
        NotCached: The result was not stored, and `RAFTCACHE_STRICT` is set.
    """
    if function is None:
        return functools.partial(cached, ttl=ttl, lease=lease, using=using)
    if not (inspect.isfunction(function) and inspect.isfunction(inner := inspect.unwrap(function))):
        raise TypeError(f"cached needs a function, not {function!r}. Pass options by keyword.")
    name, definition = f"{inner.__module__}.{inner.__qualname__}", _definition(function)
    is_async = inspect.iscoroutinefunction(function)

    def call(*args: Any, **kwargs: Any) -> Any:
        alias = using() if callable(using) else using
        load = functools.partial(async_to_sync(function) if is_async else function, *args, **kwargs)
        return _read(name, (definition, args, kwargs), load, set(), ttl, lease, alias)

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
    return _read(key, None, load, {*map(_explicit_name, [key, *tags])}, ttl, lease, using)  # type: ignore[no-any-return]


def invalidate(*keys: str, using: str = DEFAULT_DB_ALIAS) -> None:
    """Invalidate explicit keys inside `transaction.atomic()`. See `PostgresCache.invalidate`.

    Args:
        using: The entry of `DATABASES` in which the data changes.
    """
    with transaction.mark_for_rollback_on_error(using):
        run(invalidate_keys(Django(connections[using]), map(_explicit_name, keys)))


def stats() -> dict[str, QueryStats]:
    """Return the hits and misses in this process, by each function's module and name.

    Explicit keys count under their part before the first colon.
    """
    return _functions.stats()
