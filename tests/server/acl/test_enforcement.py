"""Tests that ACLs are enforced on every code path."""

import random
import re
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from itertools import count, product
from typing import Any, Final

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from raftcache.compat.memcached.connection import COMMANDS
from raftcache.compat.memcached.parser import VERBS
from raftcache.compat.memcached.permissions import PermissionChecker as MemcachedChecker
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server import dispatch
from raftcache.compat.redis.server import permissions as resp_permissions
from raftcache.compat.redis.server.internal_client import InternalClient
from raftcache.server.acl import RequiredPermissions
from raftcache.server.acl.user import DEFAULT_USER, Selector
from raftcache.server.http.api import batch
from raftcache.server.http.api.operations import Operation
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.http.transport.connection import HttpConnection as HttpConnection
from raftcache.server.net.connection import ClientConnection
from tests.support.acl import calls
from tests.support.acl.code_paths import CALLS, CODE_PATHS, FIELDS, Attempt, run_attempt
from tests.support.acl.oracle import MODES, ONLY_A, ModelPermissions, violations
from tests.support.acl.world import AREAS, DATABASES, NATIVE_MODES, NODES, World, world

NEVER_DENIED: Final = {"", "auth", "hello", "quit", "reset"}
"""Commands that require no permission, as in Redis."""


def find_violations(
    env: World, permissions: ModelPermissions, attempts: Iterable[Attempt]
) -> Iterator[str]:
    """Run ``attempts`` and yield a description of each ACL violation."""
    for attempt in attempts:
        outcome = run_attempt(env, permissions, attempt)
        for violation in violations(permissions, attempt, outcome):
            yield f"{violation}: {attempt} by {permissions.rules}: {outcome.reply[:300]!r}"


# -- the sample calls cover the command tables


def test_every_command_and_endpoint_has_a_sample_call() -> None:
    assert {call.lstrip("!").split()[0].upper().encode() for call in calls.REDIS} == {*TABLE}
    verbs = {call.lstrip("!").split()[0].encode() for call in calls.MEMCACHED}
    assert verbs == {*COMMANDS} >= {*VERBS} - {b"", b"quit"}
    covered = set()
    for call in calls.HTTP:
        method, target, *_ = call.lstrip("!").split()
        path, _, query = target.partition("?")
        name = next(
            each.operation_id
            for each in ENDPOINTS
            if each.method == method.replace("HEAD", "GET")
            and fnmatchcase(path, re.sub(r"{\w+}", "*", each.path))
        )
        covered |= {(name, each.partition("=")[0]) for each in ("timeout", *query.split("&"))}
    for each in ENDPOINTS:
        assert {
            (each.operation_id, x) for x in ("timeout", *each.query.__struct_fields__)
        } <= covered
    for kind in Operation.__args__:
        assert any(f'"op":"{kind.__struct_config__.tag}"' in call for call in calls.HTTP)


@pytest.mark.slow
def test_every_call_succeeds_with_sufficient_permissions() -> None:
    """Otherwise its rejection would prove nothing."""
    expected_failures = {"auth nobody nothing", "exec", "discard", "set <s> 0 0 HUGE"}
    expected_failures |= {"GET /v1/keys/<none>?recache=5s&recache_owner=1", "GET /metrics"}
    expected_failures |= {"xreadgroup GROUP streams c STREAMS <x> >"}
    expected_failures |= {call for call in calls.MEMCACHED if "noreply" in call}
    expected_failures |= {
        call for call in calls.HTTP if "_token=" in call and "/release" not in call
    }
    failed = set()
    for port, code_path in (("resp", "alone"), ("http", "kept_alive"), ("memcached", "alone")):
        for call in (each for each in CALLS[port] if not each.startswith("!")):
            if run_attempt(
                world(NATIVE_MODES[-1]), ModelPermissions(), Attempt(port, call, code_path)
            ).failed:
                failed.add(call)
    assert failed == expected_failures


@pytest.mark.parametrize("native", NATIVE_MODES)
def test_every_code_path_succeeds_with_sufficient_permissions(native: bool) -> None:
    writes = {"resp": "incr <n>", "http": "PUT /v1/keys/<s> v", "memcached": "incr <n> 1"}
    for port, code_paths in CODE_PATHS.items():
        for code_path in sorted(code_paths.keys() - {"unauthenticated"}):
            attempt = Attempt(port, writes[port], code_path, variant=FIELDS.index("if-match: *"))
            attempt = attempt._replace(node="n2")  # the leader of the counter's group
            outcome = run_attempt(world(native), ONLY_A, attempt)
            assert [*outcome.changed] == attempt.keys, (attempt, outcome)


# -- the property


@st.composite
def _attempts(draw: st.DrawFn) -> Attempt:
    port = draw(st.sampled_from(["resp", *CALLS]))
    return Attempt(
        port,
        draw(st.sampled_from([*CALLS[port]])),
        draw(st.sampled_from([*CODE_PATHS[port]])),
        draw(st.tuples(*[st.sampled_from(AREAS)] * 3)),
        draw(st.sampled_from(DATABASES)),
        draw(st.sampled_from(NODES)),
        draw(st.integers(0, len(FIELDS))),
    )


@st.composite
def _cases(draw: st.DrawFn) -> tuple[ModelPermissions, list[Attempt]]:
    attempts = draw(st.lists(_attempts(), min_size=1, max_size=8))
    commands = sorted({each.command for each in attempts} - NEVER_DENIED | {"echo"})
    permissions = ModelPermissions(
        draw(st.tuples(*[st.sampled_from(MODES)] * len(AREAS))),
        draw(st.sampled_from([DATABASES, DATABASES, (0,), (1,)])),
        draw(st.sampled_from([AREAS, ("a",), ("b",), ()])),
        draw(st.frozensets(st.sampled_from(commands), max_size=2)),
        draw(st.sampled_from([True, True, True, False])),
        draw(st.sampled_from([False, False, False, True])),
    )
    return permissions, attempts


def _property(examples: int) -> None:
    # Skip the explain phase, which would trace every line on three nodes.
    @settings(max_examples=examples, phases=set(Phase) - {Phase.explain})
    @given(st.sampled_from(NATIVE_MODES), _cases())
    def check(native: bool, case: tuple[ModelPermissions, list[Attempt]]) -> None:
        assert [*find_violations(world(native), *case)] == []

    check()


@pytest.mark.slow
def test_acls_are_enforced_on_every_code_path() -> None:
    _property(60)


@pytest.mark.nightly
def test_acls_are_enforced_on_every_code_path_exhaustive() -> None:
    _property(300)


def _sweep(port: str, code_path: str, chosen: Iterable[str], seed: str) -> Iterator[str]:
    """Run each call with each kind of permission missing in turn, and yield the violations."""
    draw = random.Random(seed)
    chosen = [*chosen]
    env = world(draw.choice((*NATIVE_MODES, NATIVE_MODES[-1])))
    variants = count(draw.randrange(100))

    def attempts(areas: str, database: int | None = None) -> Iterator[Attempt]:
        for call in chosen:
            target_database = draw.choice(DATABASES) if database is None else database
            yield Attempt(
                port, call, code_path, areas, target_database, draw.choice(NODES), next(variants)
            )

    yield from find_violations(env, ONLY_A, attempts("abb"))
    yield from find_violations(env, ONLY_A, attempts("baa"))
    for mode, areas in product("RW", ("abb", "baa")):
        yield from find_violations(env, ModelPermissions(("RW", mode)), attempts(areas))
    database = draw.choice(DATABASES)
    yield from find_violations(env, ModelPermissions(databases=(database,)), attempts("ab"))
    for attempt in attempts("ab"):
        if attempt.command not in NEVER_DENIED:
            yield from find_violations(
                env, ModelPermissions(denied=frozenset({attempt.command})), [attempt]
            )


ALL_CODE_PATHS: Final = [
    (port, code_path) for port, code_paths in CODE_PATHS.items() for code_path in code_paths
]


@pytest.mark.nightly
@pytest.mark.parametrize(("port", "code_path"), ALL_CODE_PATHS)
def test_every_call_on_every_code_path_exhaustive(port: str, code_path: str) -> None:
    assert [*_sweep(port, code_path, CALLS[port], code_path)] == []


@pytest.mark.slow
def test_every_call_on_forbidden_key_is_denied_on_a_random_path() -> None:
    draw = random.Random(0)
    attempts = [
        Attempt(port, call, draw.choice([*CODE_PATHS[port]]), draw.choice(("abb", "baa")))
        for port in CALLS
        for call in CALLS[port]
    ]
    assert [*find_violations(world(NATIVE_MODES[-1]), ONLY_A, attempts)] == []


@pytest.mark.parametrize("mode", "RW")
def test_commands_that_read_and_write_require_both_permissions(mode: str) -> None:
    """The property test found the stream commands in this list. Redis allows them."""
    names = ("xclaim", "xautoclaim", "xreadgroup", "zadd <z> INCR")
    for call in (each for each in calls.REDIS if each.startswith(names)):
        outcome = run_attempt(
            world(NATIVE_MODES[-1]), ModelPermissions((mode, mode)), Attempt("resp", call, "alone")
        )
        assert outcome.reply.startswith(b"-NOPERM")


# -- the property detects injected bugs

Injector = Callable[[pytest.MonkeyPatch], None]


def _noop(*arguments: object, **kwargs: object) -> None:
    pass


def _disable(owner: object, name: str) -> Injector:
    return lambda patch: patch.setattr(owner, name, _noop)


def _alter_permissions(change: Callable[[RequiredPermissions], RequiredPermissions]) -> Injector:
    need_of = resp_permissions.required_permissions
    return lambda patch: patch.setattr(
        resp_permissions, "required_permissions", lambda *x: change(need_of(*x))
    )


def _after(owner: object, name: str, hook: Callable[[Any], object]) -> Injector:
    def method(self: object, *arguments: object) -> None:
        original(self, *arguments)
        hook(self)

    original = getattr(owner, name)
    return lambda patch: patch.setattr(owner, name, method)


BUGS: Final[dict[str, tuple[Injector, ModelPermissions, str, str]]] = {
    "only the first key is checked": (
        _alter_permissions(lambda required: required._replace(keys=required.keys[:1])),
        *(ONLY_A, "resp", "script"),
    ),
    "SORT patterns are not checked": (
        _alter_permissions(
            lambda required: (
                required._replace(all_keys=None) if "sort" in required.command else required
            )
        ),
        *(ONLY_A, "resp", "transaction"),
    ),
    "channels are not checked": (
        _alter_permissions(lambda required: required._replace(channels=())),
        *(ONLY_A, "resp", "script"),
    ),
    "channel patterns are not checked": (
        _alter_permissions(lambda required: required._replace(patterns=())),
        *(ONLY_A, "resp", "alone"),
    ),
    "the COPY destination database is not checked": (
        _alter_permissions(lambda required: required._replace(databases=required.databases[:1])),
        *(ModelPermissions(databases=(0,)), "resp", "pipeline"),
    ),
    "/v1/commands runs as default": (
        _after(InternalClient, "__init__", lambda x: x._connection.log_in(DEFAULT_USER)),
        *(ONLY_A, "resp", "by_http"),
    ),
    "direct commands are not checked": (
        lambda patch: patch.setattr(dispatch, "is_allowed", lambda *_: True),
        *(ONLY_A, "resp", "by_http_kept_alive"),
    ),
    "batches are not checked": (_disable(batch, "_require_permissions"), ONLY_A, "http", "bearer"),
    "HTTP ignores user changes": (
        _disable(HttpConnection, "on_users_changed"),
        ONLY_A,
        "http",
        "revoked",
    ),
    "memcached keys are not checked": (
        _disable(MemcachedChecker, "check_keys"),
        *(ONLY_A, "memcached", "binary"),
    ),
    "C: keys are not checked": (
        _after(ClientConnection, "update_fastpath", lambda x: setattr(x, "readable", None)),
        *(ONLY_A, "http", "kept_alive"),
    ),
    "C: read permission allows writes": (
        lambda patch: patch.setattr(Selector, "writable", property(lambda x: x.readable)),
        *(ModelPermissions(("RW", "R")), "memcached", "alone"),
    ),
    "C: commands are not checked": (
        _after(ClientConnection, "update_fastpath", lambda x: setattr(x, "denied", None)),
        *(ModelPermissions(denied=frozenset({"get"})), "resp", "alone"),
    ),
}
"""Bugs to inject, each with the permissions, protocol and code path that must expose it."""
_AFFECTED_COMMANDS: Final = ("get", "set", "copy", "sort", "publish", "psubscribe")


@pytest.mark.parametrize("bug", BUGS)
def test_injected_acl_bug_is_detected(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    inject, permissions, port, code_path = BUGS[bug]
    attempts = [
        Attempt(port, call, code_path, areas) for call in CALLS[port] for areas in ("ab", "ba")
    ]
    env = world(NATIVE_MODES[-1])
    inject(monkeypatch)
    affected = (each for each in attempts if each.command in _AFFECTED_COMMANDS)
    assert next(find_violations(env, permissions, affected), None) is not None
