"""Tests that a typed codec preserves a value or rejects it."""

import enum
import math
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from http import HTTPStatus
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    TypeAdapter,
    computed_field,
)
from pydantic.alias_generators import to_camel

from raftcache import Client
from raftcache.client.api.codecs import to_codec

Color = enum.Enum("Color", "RED BLUE")
DAY = date(2027, 1, 9)


class Product(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow")
    unit_cost: float = 0
    note: str = Field("", exclude=True)
    _views: int = 0

    @computed_field
    @cached_property
    def gross(self) -> float:
        return self.unit_cost * 2


class Special(Product):
    pass


class Swapped(BaseModel):
    a: int = Field(alias="b")
    b: int = Field(alias="a")


class Unlimited(BaseModel, ser_json_inf_nan="constants"):
    quota: float


class Page[T](BaseModel):
    items: list[T]


class Pair(NamedTuple):
    a: int
    b: date


class Named(TypedDict):
    name: str


class DriverUUID(UUID):
    pass


@dataclass(slots=True)
class Box:
    width: int
    label: str = field(default="", compare=False)


@dataclass
class Crate(Box):
    depth: int = 1


def viewed():
    product = Product()
    product._views = 1
    return product


def codecs_and_values(annotation, value):
    holder = make_dataclass("Holder", [("content", annotation)])
    return [(to_codec(TypeAdapter(annotation)), value), (to_codec(holder), holder(value))]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((x, y) for x in (float, float | None, Any) for y in (math.inf, -math.inf, math.nan)),
        (dict[str, list[float | None]], {"a": [math.inf]}),
        (SecretStr, SecretStr("hunter")),
        (Product, Special()),
        (Product, Product(note="hunter")),
        (Product, Product(status=HTTPStatus.OK)),
        (Product, viewed()),
        (Box, Crate(1)),
        (Swapped, Swapped(a=1, b=2)),
        (str | date, DAY),
        (list[int] | tuple[int, ...], (1,)),
        (int | Color, Color.RED),
        (dict, {1: 2}),
        (dict[int | str, int], {1: 2, "1": 3}),
        *((Any, x) for x in (DAY, (1,), {1}, b"a", Decimal(1), HTTPStatus.OK, Box(1))),
        (datetime, datetime(2027, 11, 7, 1, 30, fold=1)),
        (Annotated[int, AfterValidator(lambda x: x + 1)], 1),
        (Annotated[int, Field(gt=0)], 0),
    ],
)
def test_changed_value_is_rejected(annotation, value):
    for codec, each in codecs_and_values(annotation, value):
        with pytest.raises(ValueError, match="not stored") as caught:
            codec.dumps(each)
        assert "hunter" not in str(caught.value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((type(x), x) for x in ("é", b"a", 2**70, -0.0, 0.1, True, DAY, time(1), timedelta(1))),
        *((type(x), x) for x in (Decimal("1.50"), UUID(int=1), Color.RED, Box(1, "a"))),
        *((type(x), x) for x in (Pair(1, DAY), HttpUrl("https://example.com"), Path("/a"))),
        *((type(x), x) for x in (IPv4Network("10.0.0.0/8"), RootModel[list[int]]([1]))),
        (Product, Product(unitCost=2, color="red")),
        (Unlimited, Unlimited(quota=math.inf)),
        (float, 1),
        (datetime, datetime(2027, 1, 9, tzinfo=UTC)),
        (datetime, datetime(2027, 1, 9, tzinfo=ZoneInfo("America/Denver"))),
        (Page[Box], Page(items=[Box(1)])),
        (Box | Product | None, Product()),
        (dict[int, set[date]], {1: {DAY}}),
        (deque[int], deque([1])),
        (Named, {"name": "a"}),
        (Any, {"a": [1, 1.5, None, True]}),
        (dict[str, int], defaultdict(int, a=1)),
        (dict[str, int], OrderedDict(a=1)),
        (UUID, DriverUUID(int=1)),
    ],
)
def test_ordinary_value_is_preserved(annotation, value):
    for codec, each in codecs_and_values(annotation, value):
        assert codec.loads(codec.dumps(each)) == each


def test_cached_property_is_not_part_of_the_value():
    product = Product(unitCost=2)
    assert product.gross == 4
    assert to_codec(Product).dumps(product) == b'{"unit_cost":2.0}'


@pytest.mark.parametrize("compress", [None, True])
def test_write_fails_before_it_is_sent(compress):
    products = Client().namespace(codec=Product, compress=compress).namespace("a:")
    with pytest.raises(ValueError, match="field 'note'"):
        products.set("k", Product(note="a"))
    with pytest.raises(ValueError, match="field 'note'"):
        products.set_many({"j": Product(), "k": Product(note="a")})
