"""Tests that a multi-key call sends one request per batch."""

import asyncio
import json
from functools import partial
from typing import Any

import pytest
from cachetools import LRUCache

from raftcache import WrongType
from raftcache.client.api.wire import BATCH_BYTES, BATCH_OPERATIONS
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.config.limits import Limits
from raftcache.testing.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return a list that receives the requests for keys."""
    requests = []
    send = Dispatcher.send

    def record(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        if driver is not dispatcher.background:
            requests.append(request)
        return send(dispatcher, driver, request)

    monkeypatch.setattr(Dispatcher, "send", record)
    return requests


@pytest.mark.parametrize("near", [False, True])
@pytest.mark.parametrize(
    ("count", "length"), [(BATCH_OPERATIONS + 1, 5), (BATCH_BYTES // 30_000 + 1, 30_000)]
)
def test_batches_are_bounded_by_number_and_size_of_keys(
    shared: Cluster, sent: list[Any], near: bool, count: int, length: int
) -> None:
    values = {(b"%d\n" % number).ljust(length, b"\xff"): [number] for number in range(count)}
    with shared.client(timeout=WAIT_TIMEOUT_S, near=LRUCache(1) if near else None) as client:
        keys: Any = client.namespace("near:trips:", codec=json)
        for call, expected in (
            (lambda: keys.set_many(values), None),
            (lambda: keys.get_many(values), values),
            (lambda: asyncio.run(keys.aio.get_many(["missing", *values, "x" * length])), values),
            (lambda: keys.delete_many(values), count),
        ):
            sent.clear()
            assert call() == expected and len(sent) == 2


@pytest.mark.parametrize("near", [False, True])
def test_values_beyond_the_response_limit_are_read_in_a_batch(
    shared: Cluster, sent: list[Any], near: bool
) -> None:
    size = Limits().max_response_bytes // 16
    names = [f"near:large:{number}" for number in range(19)]
    with shared.client(timeout=WAIT_TIMEOUT_S, near=LRUCache(1) if near else None) as client:
        for name in names:
            client.command("SETRANGE", name, size - len(name), name)
        sent.clear()
        found = client.get_many(names)
        requests = len(sent)
        client.delete_many(names)
    assert [(len(x), x.lstrip(b"\0").decode()) for x in found.values()] == [
        (size, x) for x in names
    ]
    assert requests == 2


def test_get_many_caches_permitted_keys_with_versions_and_ttls(shared: Cluster) -> None:
    rules = "on", ">secret", "+get", "~*", "(+lease ~near:{mixed}a*)"
    names = [*(f"near:{{mixed}}{x}" for x in ("a", "absent", "b")), "{mixed}"]
    copies = LRUCache[Any, Any](8)
    with shared.client(timeout=WAIT_TIMEOUT_S, near=None) as admin:
        admin.command("ACL", "SETUSER", "mixed", *rules)
        admin.command("SADD", "{mixed}set", 1)
        version = admin.set(names[0], "v", ttl=600)
        with shared.client(
            user="mixed", password="secret", timeout=WAIT_TIMEOUT_S, near=copies
        ) as client:

            def is_cached() -> bool:
                assert client.get_many(names) == {names[0]: b"v"}
                return {*copies} == {name.encode() for name in names[:2]}

            wait_until(is_cached, "copies of the permitted keys")
            copy = copies[names[0].encode()]
            assert copy.version == version and 300 < copy.ttl <= 600
            with pytest.raises(WrongType):
                client.get_many([*names, "{mixed}set"])
        admin.command("ACL", "DELUSER", "mixed")


def test_get_many_keeps_no_copy_that_was_revoked_in_transit(
    shared: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Dispatcher.send
    copies = LRUCache[Any, Any](8)

    async def revoke(dispatcher: Any, driver: Any, request: Any) -> Any:
        response = await send(dispatcher, driver, request)
        dispatcher.near.cache._revoke({b"near:{transit}a"})
        return response

    def is_cached() -> bool:
        client.get_many(["near:{transit}a", "near:{transit}b"])
        return bool(copies)

    with shared.client(timeout=WAIT_TIMEOUT_S, near=copies) as client:
        dispatcher = client._keys.dispatcher
        monkeypatch.setattr(dispatcher, "send", partial(revoke, dispatcher))
        wait_until(is_cached, "a copy")
        assert [*copies] == [b"near:{transit}b"]
