"""Tests that the keys of cached functions are distinct, stable and ordinarily spelled."""

import cmath
import enum
import itertools
import math
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, SecretStr, TypeAdapter

from raftcache import Client

Color = enum.Enum("Color", "RED BLUE")
Size = enum.IntEnum("Size", "S M")


@dataclass
class Hidden:
    value: Any = field(repr=False)

    @cached_property
    def derived(self) -> int:
        return 1


class Query(BaseModel):
    page: int = 1
    tags: set[int] = set()


class Named:
    def __init__(self, value: Any) -> None:
        self.value = value

    def __str__(self) -> str:
        return "Ann"


class Text(str):
    pass


class Open(enum.Enum):
    KNOWN = 0

    @classmethod
    def _missing_(cls, value: Any) -> Any:
        member = object.__new__(cls)
        member._name_ = "UNKNOWN"
        member._value_ = value
        return member


class Holiday(date):
    pass


class Forgetful(Named):
    def __getstate__(self) -> Any:
        return {}


class Seasonal(tzinfo):
    def __init__(self, summer_hours: int) -> None:
        self.summer_hours = summer_hours

    def utcoffset(self, moment: Any) -> Any:
        return moment and timedelta(hours=self.summer_hours if moment.month == 7 else -7)


def key_of(template: Any, annotation: Any = Any) -> Any:
    def function(a: Any, b: Any = 0) -> None: ...

    function.__annotations__ = {"a": annotation, "b": "Undefined"}
    return Client().cached(template)(function).key


VALUES = [
    None,
    True,
    1,
    -1,
    1.0,
    1.001,
    1.002,
    1e-7,
    1e30,
    float("nan"),
    Decimal(1),
    b"1",
    Path("1"),
]
VALUES += [
    UUID(int=1),
    date(2026, 1, 1),
    date(2026, 1, 2),
    datetime(2026, 1, 1, tzinfo=UTC),
    time(),
]
VALUES += [Color.RED, Size.S, (1,), [1], ["1"], {1}, frozenset({1}), {1: 1}, {}, set(), Query()]
VALUES += [kind(x) for kind in (Hidden, Named, SecretStr, Text) for x in "12"]


@pytest.mark.parametrize("annotation", [Any, str, Decimal, Color])
@pytest.mark.parametrize("spec", ["", "!r", "!s", ":.2f", ":03d", ":.1", ":>5", ":%Y-%m"])
def test_different_values_have_different_keys(spec: str, annotation: Any) -> None:
    key = key_of(f"{{a{spec}}}", annotation)
    texts = {"", " 1", "é", "\udcc3\udca9", "\ud800", "x" * 2000, "x" * 2001, *map(str, VALUES)}
    values = [*VALUES, *{*texts, *map(key, [*VALUES, *texts])}]
    assert len({key(x).encode() for x in values}) == len(values)


@pytest.mark.parametrize("separator", ["", ":", "::", "'", "1", ":{{"])
def test_fields_do_not_run_together(separator: str) -> None:
    key = key_of(f"{{a}}{separator}{{b}}")
    values = [1, 11, *{*map("".join, itertools.product(["", *":'1"], repeat=3))}]
    assert len({key(a, b) for a in values for b in values}) == len(values) ** 2


@pytest.mark.parametrize(
    ("template", "annotation", "values"),
    [
        ("k:{a}:{b}", Any, [7, -1.5, None, True, "", "Zoë O'Neil", "a@b.c/%20", "007", (1, "a")]),
        ("k:{a}:{b}", Any, [UUID(int=1), date(2026, 1, 1)]),
        ("k:{{{a}}}:x", Any, ["https://a/b?c", datetime(2026, 1, 1, tzinfo=UTC)]),
        ("k:{a}", Annotated[str | None, ""], ["7", None, str(UUID(int=1))]),
        ("k:{a}", Color, [Color.RED]),
        ("k:{a}", Path, [Path("/a")]),
        ("k:{a:.2f}", Decimal, [Decimal("1.5")]),
        ("k:{a:%Y%m%d}:{b:04x}", Any, [date(2026, 1, 2)]),
        ("k:{a.value[0]}:{b!r}", Any, [Named([7])]),
    ],
)
def test_ordinary_keys_keep_their_spelling(template: str, annotation: Any, values: Any) -> None:
    for value in values:
        assert key_of(template, annotation)(value) == template.format(a=value, b=0)


def lookalikes() -> list[Any]:
    """Return different values, of which several have the same text."""
    offset = timedelta(hours=-7)
    zones = [None, timezone(offset), timezone(offset, "MST"), Seasonal(-7), Seasonal(-6)]
    zones += [UTC, *map(ZoneInfo, ("America/Denver", "America/Phoenix", "Europe/London"))]
    values = [0.0, -0.0, Open(1), Open(2), Forgetful(1), Forgetful(2), math.sqrt, cmath.sqrt]
    for zone, fold in itertools.product(zones, (0, 1)):
        values += [datetime(2027, 1, 9, tzinfo=zone, fold=fold), time(tzinfo=zone, fold=fold)]
    for name in "ab":
        values.append(holiday := Holiday(2027, 1, 1))
        holiday.name = name
    return values


@pytest.mark.parametrize("annotation", [Any, datetime, Open])
@pytest.mark.parametrize("spec", ["", "!r", ":z.1f", ":%Y-%m-%d %H", ":%Y-%m-%dT%H%z", ":%H %Z"])
@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: [x], lambda x: {1: (x,)}, Hidden])
def test_values_with_the_same_text_have_different_keys(wrap: Any, spec: str, annotation: Any):
    key = key_of(f"{{a{spec}}}", annotation)
    keys = [key(wrap(x)) for x in lookalikes()]
    assert None not in keys and len({*keys}) == len(keys)
    assert keys == [key(wrap(x)) for x in lookalikes()]


@pytest.mark.parametrize("text", ["2027-01-09 12:00:00+00:00", "2027-01-09 12:00:00-07:00"])
def test_utc_offset_keeps_its_spelling(text: str) -> None:
    for moment in datetime.fromisoformat(text), TypeAdapter(datetime).validate_python(text):
        assert key_of("{a}")(moment) == text
        assert key_of("{a}")([moment]) == f"[<datetime '{text}'>]"
        assert key_of("{a:%Y%m%d%H%z}")(moment) == f"{moment:%Y%m%d%H%z}"


def test_zone_is_named_in_the_key() -> None:
    key = key_of("{a}")
    moment = datetime(2027, 1, 9, tzinfo=ZoneInfo("America/Denver"))
    assert key(moment) == "<datetime '2027-01-09 00:00:00-07:00' 'America/Denver'>"
    assert key(moment.replace(tzinfo=ZoneInfo("UTC"))) == "2027-01-09 00:00:00+00:00"
    assert str(moment) in key.__self__._key_format.variants((moment,), {})


def test_equal_values_have_the_same_key() -> None:
    key = key_of("{a}")
    used = Hidden({8, 0})
    assert used.derived and key(used) == key(Hidden({0, 8}))
    assert key(Query(tags=[0, 8])) == key(Query(page=1, tags=[8, 0]))
    assert "hunter" not in key(SecretStr("hunter"))


def test_identity_is_not_a_key() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)
    for value in (
        object(),
        [object()],
        Hidden(object()),
        lambda: 0,
        iter(()),
        Named(object()),
        cycle,
    ):
        assert key_of("{a}")(value) is None
    assert key_of(lambda a, b: f"k:{a}")([object()]) is None


@pytest.mark.parametrize("order", [1, -1])
def test_key_of_two_templates_belongs_to_the_more_specific(order: int) -> None:
    def function(name: str = "") -> None: ...

    templates = [("", "[u]:{name}"), ("[u]:", "{name}:posts"), ("", "[u]:count")]
    cached = [Client().namespace(prefix).cached(x)(function) for prefix, x in templates[::order]]
    profile, posts, count = cached[::order]
    twin = Client().cached("[u]:{name}")(function)

    assert (posts.key("ann"), count.key()) == ("ann:posts", "[u]:count")
    assert profile.key("ann:posts") is profile.key("count") is None
    assert profile.key("ann:other") == twin.key("ann:other") == "[u]:ann:other"


def test_text_does_not_collide_with_a_number() -> None:
    def function(url: str, n: int = 0) -> None: ...

    page, part = (Client().cached(x)(function) for x in ("web:{url}", "web:{url}:{n}"))
    assert page.key("https://a") == "web:https://a"
    assert page.key(part.key("a", 2).removeprefix("web:")) is None
