"""A cache backend for Django: ``"BACKEND": "raftcache.django.Cache"``."""

from __future__ import annotations

import math
import os
import pickle
import threading
from collections.abc import Iterable, Mapping
from typing import Any, Final

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func

from raftcache.client import (
    AsyncNamespace,
    Client,
    Conflict,
    InvalidRequest,
    OutcomeUnknown,
    PartiallyApplied,
    WrongType,
)
from raftcache.client.drivers import run

_clients: Final[dict[str, Client]] = {}
"""The clients of this process by their configuration. Django creates a backend per thread."""
_creating: Final[dict[int, threading.Lock]] = {}
"""A lock for each process ID, so that a forked child does not inherit a held lock."""
_CLEAR_ATTEMPTS: Final = 3


class _Codec:
    @staticmethod
    def dumps(value: Any) -> bytes:
        if type(value) is int and value.bit_length() <= 64:
            return b"%d" % value
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)

    @staticmethod
    def loads(data: bytes) -> Any:
        return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)


def _create_client(identity: str, urls: str | list[str], near: Any, options: Any) -> None:
    """Add a client to ``_clients``, unless another thread does so first."""
    if isinstance(near, int):
        from cachetools import LRUCache

        near = LRUCache(near) if near else None
    with _creating.setdefault(os.getpid(), threading.Lock()):
        if identity not in _clients:
            _clients[identity] = Client(urls or None, near=near, **options)


class Cache(BaseCache):  # type: ignore[misc]
    """Django's cache API (`BaseCache`) on a `Client`. The `async` methods do not use threads.

    Values are pickled, as in Django's own backends, except that 64-bit integers are decimal text,
    so that the cluster can increment them. A `timeout` is in seconds: None never expires, and 0 or
    less expires the key at once. `version` is Django's key version, not raftcache's.

    - `add` and `incr` are atomic. `incr` raises `ValueError` for a missing key.
    - `set_many` is not atomic. If only some of the keys fail, it returns those keys.
    - `clear` deletes the keys with this cache's `KEY_PREFIX`. With a custom `KEY_FUNCTION`, it
      deletes all keys of the cluster.

    Args:
        location: `LOCATION`: base URLs, as a list or separated by commas or semicolons. If it is
            empty, the defaults of `Client` apply.
        params: The rest of the `CACHES` entry. `OPTIONS` holds the arguments of `Client`, where
            `near` may also be a number of keys. `MAX_ENTRIES` and `CULL_FREQUENCY` are ignored.

    Attributes:
        client: The client, for locks and other features. Its keys have no prefix. Backends with the
            same location and options share it within a process.
        namespace: The `Namespace` of this cache's values. Its keys are the results of `make_key`.

    Raises:
        NotApplied: A method failed and changed nothing. Errors are never reported as misses.
        OutcomeUnknown: A write may have been applied.
        PartiallyApplied: `delete_many` deleted only some of the keys.
    """

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        urls = location.replace(";", ",") if isinstance(location, str) else list(location)
        options = dict(params.get("OPTIONS", {}))
        for name in ("MAX_ENTRIES", "CULL_FREQUENCY"):  # the cluster's eviction policy applies
            options.pop(name, None)
        # The representation of a ``cachetools`` cache changes with its contents.
        near = options.pop("near", None)
        identity = repr((urls, options, near if isinstance(near, int) else id(near)))
        if identity not in _clients:
            _create_client(identity, urls, near, options)
        self.client = _clients[identity]
        self.namespace = self.client.namespace(codec=_Codec)
        self._blocking = self.namespace._keys

    def _key(self, key: Any, version: int | None) -> str:
        return str(self.make_and_validate_key(key, version=version))

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float:
        """Return the TTL in seconds. It is infinite for None, and 0 if the key expires at once."""
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return math.inf if timeout is None else max(0.0, float(timeout))

    async def _add(
        self, values: AsyncNamespace[Any], key: Any, value: Any, timeout: Any, version: int | None
    ) -> bool:
        if ttl := self.get_backend_timeout(timeout):
            return await values.add(self._key(key, version), value, ttl=ttl)
        return not await values.exists(self._key(key, version))

    async def _set(
        self, values: AsyncNamespace[Any], key: Any, value: Any, timeout: Any, version: int | None
    ) -> None:
        if ttl := self.get_backend_timeout(timeout):
            await values.set(self._key(key, version), value, ttl=ttl)
        else:
            await values.delete(self._key(key, version))

    async def _touch(
        self, values: AsyncNamespace[Any], key: Any, timeout: Any, version: int | None
    ) -> bool:
        if ttl := self.get_backend_timeout(timeout):
            return await values.expire(self._key(key, version), ttl) is not None
        return await values.delete(self._key(key, version))

    async def _incr(
        self, values: AsyncNamespace[Any], key: Any, delta: Any, version: int | None
    ) -> Any:
        name, missing = self._key(key, version), object
        try:
            if type(delta) is int:
                return await values.incr(name, delta, create=False)
        except Conflict:
            raise ValueError(f"Key '{key}' not found.") from None
        except (WrongType, InvalidRequest):
            pass  # a float, or a result with more than 64 bits

        def add(value: Any) -> Any:
            if value is missing:
                raise ValueError(f"Key '{key}' not found.")
            return value + delta

        return await values.update(name, add, default=missing)

    async def _get_many(
        self, values: AsyncNamespace[Any], keys: Iterable[Any], version: int | None
    ) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        return {names[name]: value for name, value in (await values.get_many(names)).items()}

    async def _set_many(
        self,
        values: AsyncNamespace[Any],
        data: Mapping[Any, Any],
        timeout: Any,
        version: int | None,
    ) -> list[Any]:
        names = {self._key(key, version): key for key in data}
        try:
            if ttl := self.get_backend_timeout(timeout):
                await values.set_many({name: data[key] for name, key in names.items()}, ttl=ttl)
            else:
                await values.delete_many(names)
        except PartiallyApplied as error:
            return [names[name] for name in error.errors]
        return []

    async def _clear(self, client: Any) -> None:
        """Delete the keys with this cache's prefix, or all keys if the prefix is not known."""
        for attempt in range(1, _CLEAR_ATTEMPTS + 1):
            try:
                if self.key_func is default_key_func:
                    await client.delete_prefix(f"{self.key_prefix}:")
                else:
                    await client.flush()
                return
            except OutcomeUnknown:
                if attempt == _CLEAR_ATTEMPTS:
                    raise

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self.namespace.get(self._key(key, version), default)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return await self.namespace.aio.get(self._key(key, version), default)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return run(self._add(self._blocking, key, value, timeout, version))

    async def aadd(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return await self._add(self.namespace.aio, key, value, timeout, version)

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        run(self._set(self._blocking, key, value, timeout, version))

    async def aset(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        await self._set(self.namespace.aio, key, value, timeout, version)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return run(self._touch(self._blocking, key, timeout, version))

    async def atouch(
        self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return await self._touch(self.namespace.aio, key, timeout, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self.namespace.delete(self._key(key, version))

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        return await self.namespace.aio.delete(self._key(key, version))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self.namespace.exists(self._key(key, version))

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await self.namespace.aio.exists(self._key(key, version))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return run(self._incr(self._blocking, key, delta, version))

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return await self._incr(self.namespace.aio, key, delta, version)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return run(self._get_many(self._blocking, keys, version))

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await self._get_many(self.namespace.aio, keys, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return run(self._set_many(self._blocking, data, timeout, version))

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await self._set_many(self.namespace.aio, data, timeout, version)

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self.namespace.delete_many([self._key(key, version) for key in keys])

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await self.namespace.aio.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        run(self._clear(self.client._keys))

    async def aclear(self) -> None:
        await self._clear(self.client.aio)
