"""Whatever a user may not do, no way does it."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from itertools import count, product
from typing import Any, Final

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from raftcache.native import ENABLED
from raftcache.server.acl import Need
from raftcache.server.acl.user import DEFAULT_USER, Selector
from raftcache.server.http import batch
from raftcache.server.http.connection import Connection as HttpConnection
from raftcache.server.http.endpoint import ENDPOINTS, find
from raftcache.server.http.operations import Operation
from raftcache.server.memcached.connection import COMMANDS
from raftcache.server.memcached.parser import VERBS
from raftcache.server.memcached.permissions import Rights as MemcachedRights
from raftcache.server.net.connection import ClientConnection
from raftcache.server.resp import permissions as redis_rights
from raftcache.server.resp.internal_client import ClientWithin
from raftcache.server.resp.table import TABLE
from tests.support.acl import calls
from tests.support.acl.code_paths import CALLS, FIELDS, WAYS, Attempt, make
from tests.support.acl.oracle import MODES, ONLY_A, Rights, violations
from tests.support.acl.world import AREAS, DATABASES, IN_C, NODES, World, world

NEVER_DENIED: Final = {"", "auth", "hello", "quit", "reset"}
"""Commands that need no right, as in Redis."""


def found(there: World, rights: Rights, attempts: Iterable[Attempt]) -> Iterator[str]:
    """What these attempts do and must not."""
    for attempt in attempts:
        outcome = make(there, rights, attempt)
        for violation in violations(rights, attempt, outcome):
            yield f"{violation}: {attempt} by {rights.rules}: {outcome.reply[:300]!r}"


# -- the calls are those of the code's tables


def test_every_command_and_endpoint_has_a_call() -> None:
    assert {call.lstrip("!").split()[0].upper().encode() for call in calls.REDIS} == {*TABLE}
    verbs = {call.lstrip("!").split()[0].encode() for call in calls.MEMCACHED}
    assert verbs == {*COMMANDS} >= {*VERBS} - {b"", b"quit"}
    asked = set()
    for call in calls.HTTP:
        method, target, *_ = call.lstrip("!").split()
        path, _, query = target.partition("?")
        name = find(method, path)[0].operation_id
        asked |= {(name, each.partition("=")[0]) for each in ("timeout", *query.split("&"))}
    for each in ENDPOINTS:
        assert {(each.operation_id, x) for x in ("timeout", *each.query.__struct_fields__)} <= asked
    for kind in Operation.__args__:
        assert any(f'"op":"{kind.__struct_config__.tag}"' in call for call in calls.HTTP)


def test_every_call_works_for_who_has_the_rights() -> None:
    """Or its refusal would prove nothing."""
    wrong = {"auth nobody nothing", "exec", "discard", "set <s> 0 0 HUGE"}
    wrong |= {"GET /v1/keys/<none>?recache=5s", "GET /metrics"}
    wrong |= {"xreadgroup GROUP streams c STREAMS <x> >"}
    wrong |= {call for call in calls.MEMCACHED if "noreply" in call}
    failed = set()
    for port, way in (("resp", "alone"), ("http", "kept_alive"), ("memcached", "alone")):
        for call in (each for each in CALLS[port] if not each.startswith("!")):
            if make(world(IN_C[-1]), Rights(), Attempt(port, call, way)).failed:
                failed.add(call)
    assert failed == wrong


@pytest.mark.parametrize("native", IN_C)
def test_every_way_works_for_who_has_the_rights(native: bool) -> None:
    writes = {"resp": "incr <n>", "http": "PUT /v1/keys/<s> v", "memcached": "incr <n> 1"}
    for port, ways in WAYS.items():
        for way in sorted(ways.keys() - {"without_a_login"}):
            attempt = Attempt(port, writes[port], way, variant=FIELDS.index("if-match: *"))
            outcome = make(world(native), ONLY_A, attempt)
            assert [*outcome.changed] == attempt.keys, (attempt, outcome)


# -- the property


@st.composite
def _attempts(draw: st.DrawFn) -> Attempt:
    port = draw(st.sampled_from(["resp", *CALLS]))
    return Attempt(
        port,
        draw(st.sampled_from([*CALLS[port]])),
        draw(st.sampled_from([*WAYS[port]])),
        draw(st.tuples(*[st.sampled_from(AREAS)] * 3)),
        draw(st.sampled_from(DATABASES)),
        draw(st.sampled_from(NODES)),
        draw(st.integers(0, len(FIELDS))),
    )


@st.composite
def _cases(draw: st.DrawFn) -> tuple[Rights, list[Attempt]]:
    attempts = draw(st.lists(_attempts(), min_size=1, max_size=8))
    commands = sorted({each.command for each in attempts} - NEVER_DENIED | {"echo"})
    rights = Rights(
        draw(st.tuples(*[st.sampled_from(MODES)] * len(AREAS))),
        draw(st.sampled_from([DATABASES, DATABASES, (0,), (1,)])),
        draw(st.sampled_from([AREAS, ("a",), ("b",), ()])),
        draw(st.frozensets(st.sampled_from(commands), max_size=2)),
        draw(st.sampled_from([True, True, True, False])),
        draw(st.sampled_from([False, False, False, True])),
    )
    return rights, attempts


def _property(examples: int) -> None:
    # Without explaining, which would trace every line of three nodes.
    @settings(max_examples=examples, phases=set(Phase) - {Phase.explain})
    @given(st.sampled_from(IN_C), _cases())
    def holds(native: bool, case: tuple[Rights, list[Attempt]]) -> None:
        assert [*found(world(native), *case)] == []

    holds()


def test_whatever_a_user_may_not_do_no_way_does_it() -> None:
    _property(60)


@pytest.mark.nightly
def test_whatever_a_user_may_not_do_no_way_does_it_exhaustive() -> None:
    _property(2000)


def _sweep(port: str, way: str, chosen: Iterable[str], seed: str) -> Iterator[str]:
    """Each call, with each kind of right missing in turn."""
    draw, chosen = random.Random(seed), [*chosen]
    there = world(draw.choice((*IN_C, IN_C[-1])))
    variants = count(draw.randrange(100))

    def attempts(areas: str, database: int | None = None) -> Iterator[Attempt]:
        for call in chosen:
            where = draw.choice(DATABASES) if database is None else database
            yield Attempt(port, call, way, areas, where, draw.choice(NODES), next(variants))

    yield from found(there, ONLY_A, attempts("abb"))
    yield from found(there, ONLY_A, attempts("baa"))
    for mode, areas in product("RW", ("abb", "baa")):
        yield from found(there, Rights(("RW", mode)), attempts(areas))
    database = draw.choice(DATABASES)
    yield from found(there, Rights(databases=(database,)), attempts("ab"))
    for attempt in attempts("ab"):
        if attempt.command not in NEVER_DENIED:
            yield from found(there, Rights(denied=frozenset({attempt.command})), [attempt])


ALL_WAYS: Final = [(port, way) for port, ways in WAYS.items() for way in ways]


@pytest.mark.nightly
@pytest.mark.parametrize(("port", "way"), ALL_WAYS)
def test_every_call_on_every_way_exhaustive(port: str, way: str) -> None:
    assert [*_sweep(port, way, CALLS[port], way)] == []


def test_every_call_that_names_a_forbidden_key_is_refused_on_some_way() -> None:
    draw = random.Random(0)
    attempts = [
        Attempt(port, call, draw.choice([*WAYS[port]]), draw.choice(("abb", "baa")))
        for port in CALLS
        for call in CALLS[port]
    ]
    assert [*found(world(IN_C[-1]), ONLY_A, attempts)] == []


@pytest.mark.parametrize("mode", "RW")
def test_what_tells_needs_the_right_to_read_and_what_changes_that_to_write(mode: str) -> None:
    """The property has found those on streams. Redis lets them pass."""
    names = ("xclaim", "xautoclaim", "xreadgroup", "zadd <z> INCR")
    for call in (each for each in calls.REDIS if each.startswith(names)):
        outcome = make(world(IN_C[-1]), Rights((mode, mode)), Attempt("resp", call, "alone"))
        assert outcome.reply.startswith(b"-NOPERM")


# -- it can fail

Plant = Callable[[pytest.MonkeyPatch], None]


def _nothing(*arguments: object, **named: object) -> None:
    pass


def _without(owner: object, name: str) -> Plant:
    return lambda patch: patch.setattr(owner, name, _nothing)


def _needs(change: Callable[[Need], Need]) -> Plant:
    need_of = redis_rights.need_of
    return lambda patch: patch.setattr(redis_rights, "need_of", lambda *x: change(need_of(*x)))


def _after(owner: object, name: str, more: Callable[[Any], object]) -> Plant:
    def method(self: object, *arguments: object) -> None:
        original(self, *arguments)
        more(self)

    original = getattr(owner, name)
    return lambda patch: patch.setattr(owner, name, method)


MISTAKES: Final[dict[str, tuple[Plant, Rights, str, str]]] = {
    "only the first key counts": (
        _needs(lambda need: need._replace(keys=need.keys[:1])),
        *(ONLY_A, "resp", "function"),
    ),
    "SORT may follow any pattern": (
        _needs(lambda need: need._replace(all_keys=None) if "sort" in need.command else need),
        *(ONLY_A, "resp", "transaction"),
    ),
    "channels do not count": (
        _needs(lambda need: need._replace(channels=())),
        *(ONLY_A, "resp", "script"),
    ),
    "patterns of channels do not count": (
        _needs(lambda need: need._replace(patterns=())),
        *(ONLY_A, "resp", "alone"),
    ),
    "COPY may go to any database": (
        _needs(lambda need: need._replace(databases=need.databases[:1])),
        *(Rights(databases=(0,)), "resp", "pipeline"),
    ),
    "/v1/commands asks as default": (
        _after(ClientWithin, "__init__", lambda x: x._connection.log_in(DEFAULT_USER)),
        *(ONLY_A, "resp", "by_http"),
    ),
    "batches are not checked": (_without(batch, "_require_rights"), ONLY_A, "http", "bearer"),
    "HTTP misses changes": (_without(HttpConnection, "users_changed"), ONLY_A, "http", "revoked"),
    "memcached checks no keys": (
        _without(MemcachedRights, "check_keys"),
        *(ONLY_A, "memcached", "binary"),
    ),
    "C: any key will do": (
        _after(ClientConnection, "note_front_may_serve", lambda x: setattr(x, "readable", None)),
        *(ONLY_A, "http", "kept_alive"),
    ),
    "C: who may read may write": (
        lambda patch: patch.setattr(Selector, "writable", property(lambda x: x.readable)),
        *(Rights(("RW", "R")), "memcached", "alone"),
    ),
    "C: any command will do": (
        _after(ClientConnection, "note_front_may_serve", lambda x: setattr(x, "denied", 0)),
        *(Rights(denied=frozenset({"get"})), "resp", "alone"),
    ),
}
"""Each with the rights, the port and the way at which it has to show."""
_SUSPECTS: Final = ("get", "set", "copy", "sort", "publish", "psubscribe")


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_found(mistake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if mistake.startswith("C: ") and not ENABLED:
        pytest.skip("the parts in C were not built")
    plant, rights, port, way = MISTAKES[mistake]
    attempts = [Attempt(port, call, way, areas) for call in CALLS[port] for areas in ("ab", "ba")]
    there = world(IN_C[-1])
    plant(monkeypatch)
    suspects = (each for each in attempts if each.command in _SUSPECTS)
    assert next(found(there, rights, suspects), None) is not None
