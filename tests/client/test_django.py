"""Tests of invalidation and isolation in the Django backend."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.utils.asyncio import async_unsafe

from raftcache import Client
from raftcache.cache.keyspace.protection import protected_keys
from raftcache.client.dispatcher import Dispatcher
from raftcache.django import Cache
from raftcache.testing.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.integration

INVALIDATIONS = {
    "delete": ("k",),
    "delete_many": (["k"],),
    "clear": (),
    "set": ("k", 1, 0),
    "set_many": ({"k": 1}, 0),
    "touch": ("k", 0),
    "incr_version": ("k",),
    "decr_version": ("k",),
}


def backend(cluster: Cluster, prefix: str, function: Any = None) -> Cache:
    params = {"KEY_PREFIX": prefix, "KEY_FUNCTION": function}
    return Cache(cluster.http_url, {**params, "OPTIONS": {"timeout": WAIT_TIMEOUT_S}})


@pytest.fixture
def cache(shared: Cluster, request: pytest.FixtureRequest) -> Cache:
    return backend(shared, request.node.name)


@pytest.fixture(params=["blocking", "asyncio"])
def method(cache: Cache, request: pytest.FixtureRequest) -> Callable[[str], Any]:
    if request.param == "blocking":
        return lambda name: getattr(cache, name)
    return lambda name: async_to_sync(getattr(cache, "a" + name))


@pytest.mark.parametrize("name", INVALIDATIONS)
def test_get_or_set_does_not_store_after_invalidation(method: Any, name: str) -> None:
    def compute() -> str:
        with suppress(ValueError):  # the key is missing
            method(name)(*INVALIDATIONS[name])
        return "outdated"

    assert method("get_or_set")("k", compute) == "outdated"
    assert not method("has_key")("k")


def test_get_or_set_stores_none_and_honors_timeouts(method: Any) -> None:
    assert method("get_or_set")("k", 1, timeout=0) == 1
    assert method("get_or_set")("k", None, timeout=None) is None
    assert method("get_or_set")("k", lambda: 2) is None


def test_incr_version_does_not_restore_deleted_value(
    cache: Cache, method: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Dispatcher.send

    async def delete_after_read(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        response = await send(dispatcher, driver, request)
        monkeypatch.setattr(Dispatcher, "send", send)
        cache.delete("k")
        return response

    cache.set("k", "old")
    monkeypatch.setattr(Dispatcher, "send", delete_after_read)
    with pytest.raises(ValueError, match="not found"):
        method("incr_version")("k")
    assert not cache.has_key("k", version=2)


def test_clear_deletes_only_own_keys(shared: Cluster) -> None:
    caches = [
        backend(shared, prefix, function)
        for prefix in ("", "a", "a:1", "a/", "a%2F", "ab", "lock")
        for function in (None, lambda key, prefix, version: key)
    ]
    foreign = dict.fromkeys(["own", ":1:own", "a:1:own", "lock:1:own"], b"kept")
    caches[0].client.set_many(foreign, ttl=600)
    for each in caches:
        each.set("own", 1, version=3)
    for each in caches:
        assert each.has_key("own", version=3)
        each.clear()
        assert not each.has_key("own", version=3)
    assert caches[0].client.get_many(foreign) == foreign


def test_sessions_are_protected_from_eviction(shared: Cluster) -> None:
    cache = backend(shared, "")
    cache.set("django.contrib.sessions.cache-protected", 1)
    names = cache.client.keys()
    (name,) = (each for each in names if each.endswith("cache-protected"))
    assert name.encode() in protected_keys((), built_in=True)


def test_backend_can_be_created_during_creation_of_another(
    dead_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*args: Any, **options: Any) -> Client:
        monkeypatch.setattr("raftcache.django.Client", Client)
        of_handler.append(Cache(dead_url, params))
        return Client(*args, **options)

    of_handler: list[Cache] = []
    params = {"OPTIONS": {"user": "interrupted"}}
    monkeypatch.setattr("raftcache.django.Client", interrupt)
    assert Cache(dead_url, params).client is of_handler[0].client


class Lazy:
    """Like a queryset, this value cannot be pickled or unpickled on an event loop."""

    @async_unsafe
    def __getstate__(self) -> int:
        return 1

    @async_unsafe
    def __setstate__(self, state: int) -> None:
        pass


async def test_async_methods_pickle_outside_event_loop(cache: Cache) -> None:
    await cache.aset("a", Lazy())
    await cache.aadd("b", Lazy())
    await cache.aset_many({"c": Lazy()})
    await cache.aget_or_set("d", Lazy)
    assert len(await cache.aget_many("abcd")) == 4
    assert isinstance(await cache.aget("a", version=await cache.aincr_version("a")), Lazy)
