"""Tests that a cached result is recomputed after its type has gained a field."""

from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import pytest
from pydantic import BaseModel, Field

from raftcache import Client
from raftcache.client.api.codecs import Declared

pytestmark = pytest.mark.integration


class Model(BaseModel):
    name: str
    is_banned: bool = Field(False, alias="isBanned")
    note: str = Field("", exclude=True)


@dataclass
class Data:
    name: str
    is_banned: bool = False


class Struct(msgspec.Struct):
    name: str
    is_banned: bool = False


class Row(NamedTuple):
    name: str
    is_banned: bool = False


@pytest.fixture
def keys(shared, request):
    with Client(shared.http_url) as client:
        yield client.namespace(request.node.name)


@pytest.mark.parametrize(
    ("kind", "codec", "old", "new"),
    [
        (Model, None, '{"name":"a"}', Model(name="a", isBanned=True)),
        (Model, Model, '{"name":"a"}', Model(name="a", isBanned=True)),
        (Data, None, '{"name":"a","is_barred":false}', Data("a", True)),
        (dict[str, list[Data]], None, '{"k":[{"name":"a"}]}', {"k": [Data("a", True)]}),
        (Row, None, '["a"]', Row("a", True)),
        (Struct, msgspec.json, '{"name":"a"}', Struct("a", True)),
    ],
)
def test_cached_result_without_new_field_is_replaced(keys, kind, codec, old, new):
    calls = []

    @keys.cached("k", codec=codec)
    def load() -> kind:
        calls.append(1)
        return new

    keys.set("k", old)
    assert (load(), load(), len(calls)) == (new, new, 1)


@pytest.mark.parametrize("compress", [None, True])
def test_only_computed_values_need_all_fields(keys, compress):
    users = keys.namespace(codec=Data, compress=compress)
    keys.set("k", '{"name":"a"}')
    assert users.get("k") == Data("a", False)
    assert users.get_or_compute("k", lambda: Data("a", True)) == Data("a", True)
    assert users.get_or_compute("k", pytest.fail) == Data("a", True)


def test_result_of_newer_type_or_in_another_order_is_used():
    assert Declared(None, lambda: [Data]).loads(b'{"x": 1, "is_banned": true, "name": "a"}')
    loads = Declared(None, lambda: [tuple[Data, set[tuple[int, ...]]]]).loads
    for rows in b"[[1],[2,3]]", b"[[2,3],[1]]":
        assert loads(b'[{"name":"a","is_banned":false},%b]' % rows)[1] == {(1,), (2, 3)}
