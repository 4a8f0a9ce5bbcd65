"""Tests of invalidation, isolation and failures in the Django backend."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from asgiref.sync import async_to_sync
from django.conf import LazySettings
from django.contrib.sessions.backends import cached_db, db
from django.utils.asyncio import async_unsafe

from raftcache import Client, Error, Forbidden, OutOfMemory, TooLarge, Unavailable
from raftcache.client.api.wire import BATCH_BYTES
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.django import Cache, SessionStore
from raftcache.testing.cluster import Cluster
from tests.support.processes.secure import credentials_of, secure_cluster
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
SESSION = "django.contrib.sessions.cacheabcdefgh"
CACHED_DB_SESSION = "django.contrib.sessions.cached_dbabcdefgh"
OVERSIZED = bytes(BATCH_BYTES)
"""Exceeds ``max_value_bytes``, and is sent in a batch of its own."""


def backend(cluster: Cluster, prefix: str, function: Any = None, **options: Any) -> Cache:
    params = {"KEY_PREFIX": prefix, "KEY_FUNCTION": function}
    return Cache(cluster.http_url, {**params, "OPTIONS": {"timeout": WAIT_TIMEOUT_S} | options})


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


def test_compression_keeps_counters_and_existing_values(shared: Cluster, cache: Cache) -> None:
    compressing = backend(shared, cache.key_prefix, compress=True)
    text = "tea " * 1000
    cache.set("old", text)
    compressing.set_many({"new": text, "count": 1})
    assert compressing.incr("count") == 2
    assert compressing.get("old") == compressing.get("new") == cache.get("new") == text
    assert len(cache.client.get("django:" + cache.make_key("new"))) < 200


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


@pytest.fixture(scope="module")
def small_cluster() -> Iterator[Cluster]:
    limits = {"max_memory": "16mb", "max_value_bytes": "512kb"}
    with secure_cluster(1, groups=1, memory=True, **limits) as cluster:
        yield cluster


@pytest.fixture
def small(small_cluster: Cluster) -> Iterator[Cluster]:
    with credentials_of(small_cluster):
        small_cluster.client().flush()
        yield small_cluster


def test_sessions_and_locks_survive_eviction_and_clear(
    small: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = LazySettings()
    settings.configure(SESSION_ENGINE="raftcache.django")
    monkeypatch.setattr("raftcache.django.settings", settings)
    monkeypatch.setattr(SessionStore, "cache_key_prefix", "custom")
    kept = [SESSION, CACHED_DB_SESSION, "custom1", "lock:a"]
    caches = [
        backend(small, prefix, function)
        for prefix in ("", "shop", "@session")
        for function in (None, lambda *parts: repr(parts).encode().hex())
    ]
    for number, each in enumerate(caches):
        each.set_many(dict.fromkeys([*kept, "page"], number))
    for number in range(64):
        caches[0].set(f"page:{number}", bytes(500_000))
    for number, each in enumerate(caches):
        assert "page" not in each
        each.clear()
        assert each.get_many(kept) == dict.fromkeys(kept, number)
        each.version += 1
        assert each.get(SESSION) == number


@pytest.mark.parametrize("ignore", [False, True])
def test_rejected_value_leaves_no_older_one(small: Cluster, ignore: bool) -> None:
    cache = backend(small, "", ignore_failed_fills=ignore)
    cache.set_many(dict.fromkeys([*"abcde", SESSION, CACHED_DB_SESSION], "old"))
    assert cache.set_many({"a": OVERSIZED, "b": "new"}) == ["a"]
    assert cache.get_many("ab") == {"b": "new"}
    with nullcontext() if ignore else pytest.raises(TooLarge):
        cache.set("c", OVERSIZED)
    assert "c" not in cache
    with nullcontext() if ignore else pytest.raises(TooLarge):
        assert cache.set_many({"d": OVERSIZED}) == ["d"] and "d" not in cache
    with nullcontext() if ignore else pytest.raises(TooLarge):
        assert not cache.add("e", OVERSIZED)
    for key in SESSION, CACHED_DB_SESSION:
        with pytest.raises(Error):
            cache.set_many({key: OVERSIZED, "b": "new"})
        with pytest.raises(TooLarge):
            cache.set(key, OVERSIZED)
    assert cache.get_many(["e", SESSION, CACHED_DB_SESSION]) == {"e": "old", SESSION: "old"}


def test_cache_full_of_sessions_ignores_only_fills(small: Cluster) -> None:
    cache = backend(small, "", ignore_failed_fills=True)
    with pytest.raises(OutOfMemory):
        for number in range(64):
            cache.set(f"{SESSION}{number}", bytes(400_000))
    cache.set("page", "old")
    cache.set("page", bytes(500_000))
    assert "page" not in cache


def test_wrong_password_is_not_an_outage(small: Cluster) -> None:
    cache = backend(small, "", ignore_failed_fills=True, password="wrong")
    for call in cache.get, cache.set:
        with pytest.raises(Forbidden):
            call("k", 1)


@pytest.mark.parametrize("ignore", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_outage_hides_only_reads_and_fills(dead_url: str, ignore: bool, is_async: bool) -> None:
    cache = Cache(dead_url, {"OPTIONS": {"ignore_failed_fills": ignore}})

    def call(name: str, *args: Any) -> Any:
        try:
            method = getattr(cache, "a" * is_async + name)
            return (async_to_sync(method) if is_async else method)(*args)
        except Unavailable:
            return Unavailable

    def reads(key: str) -> list[Any]:
        many = call("get_many", ["other", key])
        return [call("get", key, 7), many, call("has_key", key), call("get_or_set", key, 7)]

    def fills(key: str) -> list[Any]:
        return [call("set", key, 1), call("set_many", {key: 1}), call("add", key, 1)]

    assert reads("k") == [7, {}, False, 7]
    assert fills("k") == ([None, ["k"], False] if ignore else [Unavailable] * 3)
    assert reads(SESSION) + fills(SESSION) == [Unavailable] * 7
    for name, args in [*INVALIDATIONS.items(), ("incr", ["k"]), ("touch", ["k"])]:
        assert call(name, *args) is Unavailable


def test_cached_db_session_reports_failed_write(
    dead_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(db.SessionStore, "save", Mock())
    monkeypatch.setattr(db.SessionStore, "asave", AsyncMock())
    session = object.__new__(cached_db.SessionStore)  # the constructor needs settings
    session._cache = Cache(dead_url, {})
    session._session_key = "a" * 32
    session.clear()
    session.get_expiry_age = lambda: 60
    for save in session.save, async_to_sync(session.asave):
        with pytest.raises(Unavailable):
            save()


@pytest.mark.parametrize("ignore", [False, True])
def test_only_hidden_failures_are_early(
    dead_url: str, ignore: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = Cache(dead_url, {"OPTIONS": {"ignore_failed_fills": ignore}})
    monkeypatch.setattr(Dispatcher, "send_optional", send := Mock(side_effect=Unavailable("")))
    for key in "k", SESSION, "lock:a":
        reads: Any = {"get": [key], "get_many": [[key]], "has_key": [key], "get_or_set": [key, 1]}
        fills = {"set": [key, 1], "set_many": [{key: 1}], "add": [key, 1]}
        for name, args in {**reads, **fills, "delete": [key]}.items():
            send.reset_mock()
            with suppress(Unavailable):
                getattr(cache, name)(*args)
            assert send.called == (key == "k" and (name in reads or (ignore and name in fills)))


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


@pytest.mark.parametrize("timeout", [None, 60])
def test_reads_check_tags_of_get_or_set(cache: Cache, method: Any, timeout: Any) -> None:
    tag = cache.key_prefix

    def page() -> list[str]:
        cache.add_tags(tag + "discovered")
        return [cache.get_or_set("part", lambda: "part", timeout, tags=[tag])]

    for invalidated in tag, tag + "discovered":
        assert method("get_or_set")("page", page, timeout, tags=[tag + "own"]) == ["part"]
        assert method("get_or_set")("page", list, timeout) == method("get")("page") == ["part"]
        assert method("get_many")(["page", "part"]) == {"page": ["part"], "part": "part"}
        method("invalidate_tags")(invalidated)
        assert method("get")("page", "miss") == "miss"
        assert method("get_many")(["page"]) == {}


@pytest.mark.parametrize("timeout", [0, 60])
def test_get_or_set_inherits_tags_of_other_calls(cache: Cache, timeout: int) -> None:
    tag = cache.key_prefix
    cache.get_or_set("part", "old", tags=[tag])
    cache.get_or_set("read", lambda: cache.get("part"))
    cache.get_or_set("computed", lambda: cache.get_or_set("k", "old", timeout, tags=[tag]))
    assert cache.get_many(["read", "computed"]) == {"read": "old", "computed": "old"}
    cache.invalidate_tags(tag)
    assert cache.get_many(["read", "computed"]) == {}


def test_incr_and_incr_version_keep_tags(cache: Cache) -> None:
    cache.get_or_set("n", lambda: 1, tags=[cache.key_prefix])
    assert (cache.incr("n"), cache.incr_version("n"), cache.get("n", version=2)) == (2, 2, 2)
    cache.invalidate_tags(cache.key_prefix)
    assert cache.get("n", version=2) is None
    with pytest.raises(ValueError, match="not found"):
        cache.incr("n", version=2)


def test_value_invalidated_by_tag_counts_as_missing(cache: Cache, method: Any) -> None:
    cache.get_or_set("k", "old", tags=[cache.key_prefix])
    assert method("has_key")("k") and method("touch")("k") and not method("add")("k", "new")
    cache.invalidate_tags(cache.key_prefix)
    assert not method("has_key")("k") and not method("touch")("k")
    with pytest.raises(ValueError, match="not found"):
        method("incr_version")("k")

    cache.get_or_set("k", "old", tags=[cache.key_prefix])
    cache.invalidate_tags(cache.key_prefix)
    assert method("add")("k", "new") and not method("add")("k", "newer")
    assert cache.get("k") == "new"
