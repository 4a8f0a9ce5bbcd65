"""Tests that cached functions return their own results, and of compression."""

import asyncio
import json
import math
import pickle
import sys
import zlib
from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from http import HTTPMethod, HTTPStatus
from typing import Any
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr, TypeAdapter

from raftcache import Error, Forbidden, Uncached
from raftcache.client.api import codecs
from raftcache.testing.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.integration


class Product(BaseModel):
    name: str = Field("tea", serialization_alias="title")
    cost: Decimal = Field(Decimal("1.50"), alias="unitCost")
    note: str = Field("", exclude=True)
    secret: SecretStr | None = None


class Special(Product):
    pass


class Page[T](BaseModel):
    items: list[T]


class DriverUUID(UUID):
    pass


@dataclass(slots=True)
class Point:
    x: Any


class Plain:
    def __init__(self) -> None:
        self.name = "a"
        self.cycle = {self}

    def __repr__(self) -> str:
        return self.name


class Forgetful(Plain):
    def __getstate__(self) -> Any:
        return {"name": "b"}


class Growing(Plain):
    def __setstate__(self, state: Any) -> None:
        vars(self).update(state, _loaded=True)


@pytest.fixture
def keys(shared: Cluster, request: pytest.FixtureRequest) -> Iterator[Any]:
    with shared.client(timeout=WAIT_TIMEOUT_S, near=None) as client:
        yield client.namespace(f"{request.node.name}:")


def call_twice(keys: Any, codec: Any, annotation: Any, result: Any) -> tuple[list[Any], int]:
    """Return the results of a cached function, and how often it ran."""
    calls = []

    def function() -> Any:
        calls.append(None)
        return result

    function.__annotations__["return"] = annotation
    cached = keys.cached("k", codec=codec)(function)
    cached.invalidate()
    return [cached(), cached()], len(calls)


def test_ordinary_results_are_stored(keys: Any) -> None:
    for case in [
        *((None, Any, x) for x in ("tea", b"\xff", None, 1, {"a": [True]})),
        *((None, type(x), x) for x in ("tea", b"\xff", None, (1, 2), Product(), Point(1))),
        *((x, list[Product], [Product(unitCost=2)]) for x in (None, json, pickle)),
        *((x, Any, Product(name="pot")) for x in (Product, TypeAdapter(Product))),
        *((pickle, Any, x) for x in (Plain(), Point(math.nan), {Plain(): 1}, defaultdict(list))),
        (None, dict[int, int] | Uncached[None], {3: 10}),
        (None, Product | None, None),
        (pickle, Any, Growing()),
        (json, Any, [math.nan, None]),
        (msgspec.json, Point, Point(1)),
        (msgspec.msgpack, Any, {3: 10}),
    ]:
        assert repr(call_twice(keys, *case)) == repr(([case[2]] * 2, 1)), case
    result = 0, datetime(2026, 1, 1, tzinfo=UTC)
    assert call_twice(keys, None, tuple[float, datetime], result) == ([result] * 2, 1)


def test_generic_model_needs_no_parameters(keys: Any) -> None:
    page = Page(items=[Product()])
    assert call_twice(keys, None, Page[Product], page) == ([page] * 2, 1)
    assert call_twice(keys, None, Page[Product], Page(items=[Special()]))[1] == 2


def test_value_of_another_codec_is_not_returned_as_bytes(keys: Any, monkeypatch: Any) -> None:
    for compress in True, None:
        assert keys.cached("a", compress=compress)(lambda: [0] * 1000)() == [0] * 1000

    def prices() -> dict[str, float]:
        return {}

    keys.set("b", "{}")  # as by a process with Pydantic
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert keys.cached("b")(prices)() == {}


def test_invalidate_accepts_the_same_value_in_another_type(keys: Any) -> None:
    def function(a: Any, b: int) -> None:
        if not b:
            cached.invalidate(invalidated, "0")

    uuid = UUID(int=1)
    day = date(2026, 1, 2)
    for annotation, *values in [
        *((kind, x, str(x)) for x in (7, 1.5, uuid, day) for kind in (Any, str)),
        *((kind, HTTPMethod.GET, "GET") for kind in (HTTPMethod, str)),
        *((kind, HTTPStatus.OK, 200) for kind in (HTTPStatus, int)),
        (Decimal, Decimal("1.50"), "1.50"),
        (UUID, uuid, DriverUUID(int=1)),
    ]:
        function.__annotations__["a"] = annotation
        cached = keys.cached("{a}:{b}")(function)
        for called, invalidated in values, values[::-1]:
            cached(called, 1)
            assert not cached.invalidate(invalidated, 2)
            assert cached.invalidate(invalidated, 1) is True, (annotation, called)
    cached(called, 0)  # invalidated during its computation
    assert not [*keys.keys()]


def test_invalidate_needs_permission_only_for_its_own_key(shared: Cluster) -> None:
    shared.client().command("ACL", "SETUSER", "seven", "on", ">sesame", "~tenant:7:*", "+@all")
    with shared.client(user="seven", password="sesame", near=None) as user:
        cached = user.cached("tenant:{a}:{b}")(lambda a, b: b)
        assert cached(7, "1") and cached.invalidate(7, 1)
        with pytest.raises(Forbidden):
            cached.invalidate(8, 1)
    shared.client().command("ACL", "DELUSER", "seven")


def test_changed_results_are_returned_and_logged_once(keys: Any, caplog: Any) -> None:
    rows = iter([1])
    for case in [
        *((json, Any, x) for x in ([(1,)], {3: 10}, OrderedDict(), [HTTPStatus.OK], {1}, Point(1))),
        *(
            (None, Product, x)
            for x in (Special(), Product(note="n"), Product(secret="s"), {}, None)
        ),
        *((pickle, Any, x) for x in (Forgetful(), object(), lambda: 0)),
        (None, Point, Point(HTTPStatus.OK)),
        (None, Point, Point({"rows": rows})),
        (None, Plain, Plain()),
        (None, float, math.nan),
        (None, str, b"tea"),
    ]:
        caplog.clear()
        results, calls = call_twice(keys, *case)
        assert calls == 2 and all(x is case[2] for x in results), case
        assert caplog.text.count("result not stored") == 1 and not keys.exists("k")
    assert [*rows] == [1]
    assert keys.get_or_compute("k", lambda: (1,), codec=json) == (1,) and not keys.exists("k")


def test_annotations_do_not_need_pydantic(keys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert call_twice(keys, None, list[bool], [True]) == ([[True]] * 2, 1)


async def test_annotation_can_name_a_later_class(keys: Any, monkeypatch: Any) -> None:
    class Shop:
        @keys.cached("k")
        async def find(self) -> Later:  # noqa: F821
            return Point(1)

    monkeypatch.setitem(globals(), "Later", Point)
    assert await Shop().find() == await Shop().find() == Point(1) and keys.exists("k")


async def test_call_without_a_key_is_not_stored(keys: Any, caplog: Any) -> None:
    echo, broken = (keys.cached(x)(asyncio.sleep) for x in ("{result}", "{result.id}"))
    for value in object(), object():
        assert await echo(0, value) is await broken(0, value) is value
        assert not await echo.invalidate(0, value)
        assert keys.get_or_compute("k" * 40_000, bytes) == b""
    assert caplog.text.count("result not stored") == 3 and not [*keys.keys()]


@pytest.mark.parametrize("refresh", [None, 600])
def test_undecodable_value_is_replaced(keys: Any, refresh: int | None) -> None:
    keys.set("k", "{", ttl=100)
    assert keys.get_or_compute("k", list, codec=json, refresh=refresh) == []
    assert keys.get("k") == b"[]"


def test_compression_keeps_counters_and_existing_values(keys: Any) -> None:
    packed = keys.namespace(compress=True)
    text = b"tea " * 1000
    values = {
        "text": text,
        "n": b"1",
        "zlib": zlib.compress(text),
        "mark": codecs.COMPRESSED + b"x",
    }
    for writer in keys, packed:
        writer.set_many(values)
        assert packed.get_many(values) == keys.namespace(compress=False).get_many(values) == values
        assert packed.incr("n") == 2
    packed.set("nested", stored := keys.get("text"))
    assert len(stored) < 100 and packed.get("nested") == stored
    product = Product(name=text.decode())
    assert call_twice(packed, None, Product, product) == ([product] * 2, 1)
    assert len(keys.get("k")) < 200


def test_decompression_is_bounded(keys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    packed = keys.namespace(compress=True)
    packed.set("bomb", bytes(5001))
    monkeypatch.setattr(codecs, "MAX_DECOMPRESSED_BYTES", 5000)
    with pytest.raises(Error, match="expands"):
        packed.get("bomb")
    for size in 5000, 5001:
        packed.set("k", bytes(size))
        assert packed.get("k") == bytes(size)
