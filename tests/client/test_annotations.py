"""Tests of deferred annotations."""

import enum
import functools
import inspect
import json
import pickle
import sys
from annotationlib import get_annotations
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import msgspec
import pytest
from pydantic import AfterValidator, BaseModel

import raftcache
from raftcache import Client, Uncached
from raftcache.client.api.codecs import to_codec
from raftcache.client.api.transactions import position_of_transaction

if TYPE_CHECKING:
    import sqlite3
    from sqlite3 import Connection

cache = Client()


def is_stored(cached, result):
    """Return whether a miss would store ``result``, and a hit would return it."""
    returned, data = cached._recaching._encode(result, cached)
    return data is not None and returned == result


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@dataclass
class User:
    id: int
    manager: User | None = None
    team: Team | None = None

    @classmethod
    @cache.cached("user:{id}")
    def load(cls, id: str, db: Connection | None = None) -> User: ...

    @cache.cached("reports:{self.id}:{role}")
    async def reports(self, role: Role) -> list[User] | Uncached[None]: ...


class Order(BaseModel):
    team: Team
    parent: Order | None = None


EARLY_CODECS = to_codec(User), to_codec(Order)


@cache.cached("team:{id}")
@logged
def early(id: str, db: sqlite3.Connection) -> Team: ...


@dataclass
class Team:
    name: str


class Role(enum.Enum):
    ADMIN = "admin"


def find(id: str, db: Connection | None = None) -> Team: ...


class Finder:
    def __call__(self, id: str, db: Connection | None = None) -> Team: ...


ANN = User(1, User(2), Team("a"))


def test_annotation_names_its_own_class():
    assert is_stored(User.load.__func__, ANN)
    assert is_stored(User.reports, [ANN])
    assert User.load.__func__.key(User, "7") == "user:7"


def test_annotation_names_a_later_class():
    assert is_stored(early, Team("a"))
    assert early.key("7", None) == "team:7"


def test_invalidate_accepts_the_value_of_a_later_enum():
    assert ANN.reports.key(Role.ADMIN) in User.reports._key_format.variants((ANN, "admin"), {})


def test_invalidate_checks_the_receiver():
    with pytest.raises(TypeError, match="needs its instance"):
        User.reports.invalidate(1, Role.ADMIN)


@pytest.mark.parametrize("codec", [None, json, msgspec.json])
@pytest.mark.parametrize(
    "function",
    [
        find,
        logged(find),
        functools.cache(find),
        functools.partial(find, db=None),
        functools.partial(logged(find), db=None),
        logged(functools.partial(find, db=None)),
        Finder(),
        Finder().__call__,
        cache.cached("inner:{id}")(find),
    ],
)
def test_every_callable_has_its_return_type(function, codec):
    cached = cache.cached("team:{id}", codec=codec)(function)
    assert cached.key("a") == "team:a"
    assert is_stored(cached, Team("a"))


def test_annotation_names_local_classes():
    @cache.cached("k")
    def load(db: Connection) -> Annotated[list[Tree], AfterValidator(lambda x: x)]: ...

    @dataclass
    class Tree:
        children: list[Tree]
        leaf: Leaf | None = None

        @cache.cached("k")
        def copy(self, db: Connection) -> Tree: ...

    class Leaf(BaseModel):
        size: int

    tree = Tree([Tree([], Leaf(size=1))])
    assert is_stored(load, [tree])
    assert is_stored(Tree.copy, tree)


def test_invalid_annotation_does_not_affect_the_others():
    @cache.cached("{id}")
    def load(id: str, a: sys.Missing, b: int[str]) -> Team: ...

    assert load.key("7", 0, 0) == "7"
    assert is_stored(load, Team("a"))


@dataclass
class Row:
    db: Connection | None = None


def test_unresolvable_types_need_no_evaluation():
    def load(row: Row) -> Connection: ...

    def load_row() -> Row: ...

    assert cache.cached("{row}")(load).key(Row()).startswith("<Row ")
    assert is_stored(cache.cached("k")(load), {"a": 1})
    assert is_stored(cache.cached("k", codec=pickle)(load_row), Row())


def test_codec_has_fields_that_are_defined_later():
    order = Order(team=Team("a"), parent=Order(team=Team("b")))
    for codec, value in zip(EARLY_CODECS, (ANN, order), strict=True):
        assert codec.loads(codec.dumps(value)) == value


def test_transaction_accepts_deferred_annotations():
    class Account:
        def pay(self, tx: Connection, other: Account) -> Connection: ...

        blocking = cache.transaction(pay)
        asynchronous = cache.aio.transaction(pay)

    assert position_of_transaction(Account.pay) == 1
    assert position_of_transaction(functools.partial(find, db=None)) == 0


@pytest.mark.parametrize("name", raftcache.__all__)
def test_annotations_of_public_class_can_be_evaluated(name):
    for owner in getattr(raftcache, name).__mro__:
        get_annotations(owner)
        for member in vars(owner).values():
            function = getattr(member, "fget", member)
            if inspect.isfunction(function):
                get_annotations(function)  # raises NameError for a name under TYPE_CHECKING
