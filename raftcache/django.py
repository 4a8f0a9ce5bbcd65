"""A cache backend (``raftcache.django.Cache``) and a session engine for Django."""

import contextlib
import math
import os
import pickle
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping
from importlib import import_module
from typing import Any, Final
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends import cache as sessions
from django.contrib.sessions.backends import cached_db
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func
from django.utils.functional import cached_property
lazy from cachetools import LRUCache

from raftcache.client import (
    Client,
    Conflict,
    Error,
    Forbidden,
    InvalidRequest,
    Namespace,
    OutcomeUnknown,
    OutOfMemory,
    PartiallyApplied,
    TooLarge,
    Transaction,
    Unavailable,
    WrongType,
)
from raftcache.client.api.blocking import view_of
from raftcache.client.api.codecs import COMPRESSED, Trusted, compress, decompress
from raftcache.client.api.tags import TAGGED, Tag, Tagged, Tags, declared, inherit, read_tokens
from raftcache.client.errors import log_warning
from raftcache.client.transport.drivers import run

# Nodes protect these prefixes from eviction. A ``KEY_PREFIX`` has its ``@`` percent-encoded.
_SESSIONS: Final = "@session:"
_LOCKS: Final = "@lock:"
_OUTAGE: Final = (Unavailable, OutcomeUnknown)
_NO_SPACE: Final = (OutOfMemory, TooLarge)
_clients: Final[dict[str, Client]] = {}
"""The clients of this process by their configuration. Django creates a backend per thread."""
_creating: Final[dict[int, threading.RLock]] = {}
"""A lock for each process ID, so that a forked child does not inherit a held lock."""
_MISSING: Final = object
"""A class, because ``update`` copies its default."""


class _Codec(Trusted):
    """As in Django's own backends, ``get_or_set`` stores any pickle, and raises pickling errors."""

    def __init__(self, compresses: bool) -> None:
        self._compresses = compresses

    def dumps(self, value: Any) -> bytes:
        if type(value) is int and value.bit_length() <= 64:
            return b"%d" % value
        if type(value) is Tagged:
            return value.pack()
        data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        return compress(data) if self._compresses else data

    def loads(self, data: bytes) -> Any:
        """Return a result with tags as ``Tagged``, because the caller must check its tokens."""
        if data.startswith(pickle.PROTO):
            return pickle.loads(data)
        if data.startswith(TAGGED) and (stored := Tagged.unpack(data)):
            return stored
        return pickle.loads(decompress(data)) if data.startswith(COMPRESSED) else int(data)


def _create_client(identity: str, urls: str | list[str], near: Any, options: Any) -> None:
    """Add a client to ``_clients``, unless another thread or a signal handler does so first."""
    if isinstance(near, int):
        near = LRUCache(near) if near else None
    with _creating.setdefault(os.getpid(), threading.RLock()):
        if identity not in _clients:
            _clients.setdefault(identity, Client(urls or None, near=near, **options))


def _has_session(*names: str) -> bool:
    return any(name.startswith(_SESSIONS) for name in names)


def _inspect(namespace: Namespace[Any], name: str) -> tuple[int, bool]:
    """Return a key's raftcache version or 0, and whether it is current, without unpickling it."""
    view = view_of(namespace)
    if (entry := run(view.read(view.name(name)))) is None:
        return 0, False
    stored = Tagged.unpack(entry.value)
    return entry.version, stored is not None and run(stored.is_current(view, {}))


def _add(namespace: Namespace[Any], name: str, value: Any, ttl: float) -> bool:
    """Store a value if the key is missing, or was invalidated by tag."""
    if namespace.add(name, value, ttl=ttl):
        return True
    version, is_current = _inspect(namespace, name)
    if is_current or not version:
        return False
    try:
        namespace.set(name, value, ttl=ttl, if_version=version)
    except Conflict:
        return False
    return True


def _in_thread(name: str) -> Callable[..., Awaitable[Any]]:
    """Return the ``async`` form of a method. Pickling can run queries, so it needs a thread."""

    async def method(self: object, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(getattr(self, name))(*args, **kwargs)

    return method


class Cache(BaseCache):  # type: ignore[misc]
    """Django's cache API (`BaseCache`) on a `Client`. The `async` methods run in a thread.

    Values are pickled, as in Django's own backends, except that 64-bit integers are decimal text,
    so that the cluster can increment them. A `timeout` is in seconds: None never expires, and 0 or
    less expires the key at once. `version` is Django's key version, not raftcache's.

    - `add`, `incr` and `incr_version` are atomic. Incrementing a missing key is a `ValueError`.
    - `incr_version`, and `incr` beyond 64-bit integers, can raise `Conflict` like
      `Namespace.update`.
    - `get_or_set` has the guarantees of `Namespace.get_or_compute`, with the default lease. It
      also takes `tags`, and `add_tags` and `invalidate_tags` are those of `Namespace`. A value
      that was invalidated by tag counts as missing, except in the result of `delete`.
    - `set_many` is not atomic. If only some of the values cannot be stored, it deletes and returns
      their keys.
    - `clear` deletes the keys with this cache's `KEY_PREFIX`, in all versions, except for sessions
      and `lock:` keys.
    - `get`, `get_many`, `has_key` and `get_or_set` treat an outage as a miss, except for sessions.

    Args:
        location: `LOCATION`: base URLs, as a list or separated by commas or semicolons. If it is
            empty, the defaults of `Client` apply.
        params: The rest of the `CACHES` entry. `OPTIONS` holds the arguments of `Client`, where
            `near` may also be a number of keys. `MAX_ENTRIES` and `CULL_FREQUENCY` are ignored.
            With the option `ignore_failed_fills`, `set`, `set_many` and `add` return normally if
            the cluster is unavailable or has no room for the value, except for sessions. An older
            value can then be readable after an outage. With `compress`, values of 1 KB to 64 MB are
            compressed. Compressed values are readable without the option.

    Attributes:
        client: The client, for locks and other features. Its keys have no prefix. Backends with the
            same location and options share it within a process.
        namespace: The `Namespace` of this cache's values. Its keys are the results of `make_key`.

    Raises:
        NotApplied: A method failed and stored nothing.
        OutcomeUnknown: A write may have been applied.
        PartiallyApplied: `delete_many` deleted only some of the keys.
    """

    key_func: Callable[[Any, Any, Any], Any]

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        urls = location.replace(";", ",") if isinstance(location, str) else list(location)
        options = dict(params.get("OPTIONS", {}))
        for name in ("MAX_ENTRIES", "CULL_FREQUENCY"):  # the cluster's eviction policy applies
            options.pop(name, None)
        self._ignores_failed_fills = options.pop("ignore_failed_fills", False)
        self._codec = _Codec(options.pop("compress", False))
        # The representation of a ``cachetools`` cache changes with its contents.
        near = options.pop("near", None)
        identity = repr((urls, options, near if isinstance(near, int) else id(near)))
        if identity not in _clients:
            _create_client(identity, urls, near, options)
        self.client = _clients[identity]
        self.namespace = self.client.namespace("django:", codec=self._codec)
        self._optional = Namespace(view_of(self.namespace).optional())
        self._custom_key_func = None if self.key_func is default_key_func else self.key_func
        self.key_func = self._scoped_key

    def _scope(self, key_prefix: Any) -> str:
        """Return the start of this cache's keys. No scope is a prefix of another."""
        return quote(str(key_prefix), safe="") + ("/" if self._custom_key_func else ":")

    @cached_property  # type: ignore[untyped-decorator]
    def _session_prefixes(self) -> tuple[str, str]:
        engine = import_module(settings.SESSION_ENGINE) if settings.configured else sessions
        custom = getattr(engine.SessionStore, "cache_key_prefix", None)
        return "django.contrib.sessions.", custom or sessions.KEY_PREFIX

    def _scoped_key(self, key: Any, key_prefix: Any, version: Any) -> str:
        scope = self._scope(key_prefix)
        text = str(key)
        if text.startswith(self._session_prefixes):
            scope = _SESSIONS + scope
            version = 1  # a new VERSION must not sign users out
        elif text.startswith("lock:"):
            scope = _LOCKS + scope
        if self._custom_key_func:
            return f"{scope}{self._custom_key_func(key, key_prefix, version)}"
        return f"{scope}{version}:{text}"

    def _key(self, key: Any, version: int | None) -> str:
        return str(self.make_and_validate_key(key, version=version))

    def _for_read(self, *names: str) -> Namespace[Any]:
        """Return a namespace that fails early, unless a key is protected."""
        for name in names:
            if name.startswith((_SESSIONS, _LOCKS)):
                return self.namespace
        return self._optional

    def _for_fill(self, *names: str) -> Namespace[Any]:
        return self._for_read(*names) if self._ignores_failed_fills else self.namespace

    def _check_fill(self, error: Error, *names: str) -> None:
        """Raise the error of a write, unless ``ignore_failed_fills`` covers it."""
        is_covered = isinstance(error, _OUTAGE + _NO_SPACE) and not _has_session(*names)
        if not (self._ignores_failed_fills and is_covered):
            raise error
        if isinstance(error, _NO_SPACE):  # the client logs outages
            log_warning("value not stored: key=%.200r error=%s", names[0], error)

    def _discard(self, names: Iterable[str]) -> None:
        """Delete the values that a write has failed to replace."""
        ignored = (Error,) if self._ignores_failed_fills else ()
        with contextlib.suppress(*ignored):
            self.namespace.delete_many(names)

    def _current(self, values: dict[str, Any]) -> dict[str, Any]:
        """Omit the values that were invalidated by tag, and decode the others that have tags."""
        tagged = {name: value for name, value in values.items() if type(value) is Tagged}
        if tags := {tag for stored in tagged.values() for tag in stored.tokens}:
            tokens = run(read_tokens(view_of(self._for_read(*tagged)), tags))
            for name, stored in tagged.items():
                if stored.matches(tokens):
                    inherit(stored.tokens)
                    values[name] = self._codec.loads(stored.data)
                else:
                    del values[name]
        return values

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float:
        """Return the TTL in seconds. It is infinite for None, and 0 if the key expires at once."""
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return math.inf if timeout is None else max(0.0, float(timeout))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        name = self._key(key, version)
        try:
            value = self._for_read(name).get(name, default)
            if type(value) is Tagged:
                return self._current({name: value}).get(name, default)
            return value
        except Unavailable:
            if _has_session(name):
                raise
            return default

    def get_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Tags = (),
    ) -> Any:
        name = self._key(key, version)
        ttl = self.get_backend_timeout(timeout)
        tags = declared(tags() if callable(tags) else tags)
        if not tags and (not ttl or _has_session(name)):
            return super().get_or_set(key, default, timeout, version)
        function = default if callable(default) else lambda: default
        if not ttl:
            self.add_tags(*tags)
            return function()
        return self._for_read(name).get_or_compute(name, function, ttl=ttl, tags=tags)

    def add_tags(self, *tags: Tag) -> None:
        self.namespace.add_tags(*tags)

    def invalidate_tags(self, *tags: Tag) -> None:
        self.namespace.invalidate_tags(*tags)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        if not (ttl := self.get_backend_timeout(timeout)):
            return not self.has_key(key, version)
        name = self._key(key, version)
        try:
            return _add(self._for_fill(name), name, value, ttl)
        except Error as error:
            self._check_fill(error, name)
            return False

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        if not (ttl := self.get_backend_timeout(timeout)):
            self.delete(key, version)
            return
        name = self._key(key, version)
        try:
            self._for_fill(name).set(name, value, ttl=ttl)
        except Error as error:
            # ``cached_db`` has already changed the session in the database.
            is_only_copy = _has_session(name) and "cached_db" not in str(key)
            if isinstance(error, _NO_SPACE) and not is_only_copy:
                self._discard([name])
            self._check_fill(error, name)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if ttl := self.get_backend_timeout(timeout):
            name = self._key(key, version)
            _, is_current = _inspect(self.namespace, name)
            return is_current and self.namespace.expire(name, ttl) is not None
        return self.delete(key, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self.namespace.delete(self._key(key, version))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        name = self._key(key, version)
        try:
            _, is_current = _inspect(self._for_read(name), name)
        except Unavailable:
            if _has_session(name):
                raise
            return False
        return is_current

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        name = self._key(key, version)
        try:
            if type(delta) is int:
                return self.namespace.incr(name, delta, create=False)
        except Conflict:
            raise ValueError(f"Key '{key}' not found.") from None
        except WrongType, InvalidRequest:
            pass  # a float, or a result with more than 64 bits

        def add(value: Any) -> Any:
            if (current := self._current({name: value}).get(name, _MISSING)) is _MISSING:
                raise ValueError(f"Key '{key}' not found.")
            if type(value) is Tagged:
                return Tagged(value.tokens, self._codec.dumps(current + delta))
            return value + delta

        result = self.namespace.update(name, add, default=_MISSING)
        return self._codec.loads(result.data) if type(result) is Tagged else result

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        version = self.version if version is None else version
        old, new = self._key(key, version), self._key(key, version + delta)

        def move(tx: Transaction[Any]) -> bool:
            value = tx.get(old, _MISSING)
            tx.delete(old)  # even a missing key may have a computation in progress
            if value is _MISSING or not self._current({old: value}):
                return False
            if ttl := self.get_backend_timeout():
                tx.set(new, value, ttl=ttl)
            else:
                tx.delete(new)
            return True

        if not self.namespace.transaction(move)():
            raise ValueError(f"Key '{key}' not found.")
        return version + delta

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        try:
            values = self._current(self._for_read(*names).get_many(names))
            return {names[name]: value for name, value in values.items()}
        except Unavailable:
            if _has_session(*names):
                raise
            return {}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        if not (ttl := self.get_backend_timeout(timeout)):
            self.delete_many(data, version)
            return []
        names = {self._key(key, version): key for key in data}
        try:
            self._for_fill(*names).set_many({name: data[names[name]] for name in names}, ttl=ttl)
        except PartiallyApplied as error:
            if _has_session(*error.errors):
                raise
            self._discard(error.errors)
            return [names[name] for name in error.errors]
        except Error as error:
            self._check_fill(error, *names)
            if isinstance(error, _NO_SPACE):
                self._discard(names)
            return [*data]
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self.namespace.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self.namespace.delete_prefix(self._scope(self.key_prefix))

    # ``BaseCache`` composes these of other operations, instead of calling the methods above.
    aget_or_set = _in_thread("get_or_set")
    aadd_tags = _in_thread("add_tags")
    ainvalidate_tags = _in_thread("invalidate_tags")
    ahas_key = _in_thread("has_key")
    aincr = _in_thread("incr")
    aincr_version = _in_thread("incr_version")
    aget_many = _in_thread("get_many")
    aset_many = _in_thread("set_many")
    adelete_many = _in_thread("delete_many")


class SessionStore(sessions.SessionStore):  # type: ignore[misc]
    """Django's `cache` sessions, which survive an outage: `SESSION_ENGINE = "raftcache.django"`.

    Django's own engine treats any error as a missing session, and then deletes the user's cookie.

    Raises:
        Unavailable: The session could not be read.
        Forbidden: The cluster rejected the client's credentials.
    """

    def load(self) -> Any:
        try:
            if (data := self._cache.get(self.cache_key)) is not None:
                return data
        except Unavailable, Forbidden:
            raise
        except Exception:
            pass  # an invalid key, or a value that this release cannot unpickle
        self._session_key = None
        return {}

    aload = _in_thread("load")


def _raise_failed_saves(store: Any) -> None:
    """Since Django 5.1, ``cached_db`` only logs a failed write, and then reads the older value."""
    lenient_save = store.save
    lenient_asave = store.asave

    def save(self: Any, must_create: bool = False) -> Any:
        if not isinstance(self._cache, Cache):
            return lenient_save(self, must_create)
        super(store, self).save(must_create)
        return self._cache.set(self.cache_key, self._session, self.get_expiry_age())

    async def asave(self: Any, must_create: bool = False) -> None:
        method = sync_to_async(save) if isinstance(self._cache, Cache) else lenient_asave
        await method(self, must_create)

    store.save = save
    store.asave = asave


if hasattr(cached_db.SessionStore, "asave"):
    _raise_failed_saves(cached_db.SessionStore)
