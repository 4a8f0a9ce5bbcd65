"""Tests that no rule uses a setting or a counter of which its shortcut is unaware.

A comparison cannot detect a setting that is off by default, so these tests analyze the code.
"""

import inspect
from collections.abc import Sequence
from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import LIGHT
from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.engine.transaction import Transaction
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import Check, Configure, Inspect
from raftcache.compat.memcached.connection import COMMANDS, Call
from raftcache.compat.memcached.fastpath import MemcachedFastPath
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.compat.redis.server import dispatch
from raftcache.compat.redis.server.commands.transactions import _Planner
from raftcache.compat.redis.server.fastpath import RedisFastPath
from raftcache.compat.redis.server.session import Session
from raftcache.config.limits import Limits, WorkLimits
from raftcache.config.settings import Settings
from raftcache.config.tuning import Tuning
from raftcache.node import Node
from raftcache.server.http import call as http_call
from raftcache.server.http.checks import CHECKS
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.middlewares import MIDDLEWARES, audit
from raftcache.server.http.transport.connection import HttpConnection
from raftcache.server.http.transport.fastpath import HttpFastPath
from raftcache.server.http.transport.protocol import on_response_prepare
from raftcache.server.net.fastpath import FastPath
from tests.support.native import http, memcached, resp
from tests.support.native.shortcuts import GUIDE, describe
from tests.support.native.usage import attributes, reachable, uses

AMBIGUOUS = {"address", "data", "groups", "members", "name", "reads", "service", "settings"}
"""Names that also belong to unrelated attributes, such as ``re.Match.groups``."""
COMPONENTS = {
    *("access", "application", "audit", "balancer", "cache", "clients", "context", "counters"),
    *("fastpath", "hosts", "limits", "redis", "reporter", "tick", "topology", "transactions"),
    *("watches", "web_server"),
}
"""Attributes that only lead to other objects."""
SETTINGS = Settings.model_fields.keys() - AMBIGUOUS

STATE = {
    # C applies these.
    *("changes", "clock_origin_ms", "meter", "size", "table", "protected", "scope"),
    # These affect only operations that fall back to Python.
    *("command_events", "events", "notifies", "seed"),
    *("long_replies", "reader", "refresh_leases"),
    # These belong to splits, policy changes and ``Clear``, which have no shortcut.
    *("arc", "changes_known_from", "discarded", "next_rule", "outgoing", "rule"),
}
"""The state that any operation may use."""
KNOWN_TO_C = {
    "colocate_prefixes": "Cache.divide",
    "evicts_near_keys": "Cache._set_near_prefixes",
    "in_version_6": "Machine._execute Transaction._evaluate Cache._size_ghosts",
    "policy": "Cache.clear",
    "reply_bytes": "charge_entry entry_has_capacity",
    "sessions": "Machine._execute",
    "shortcuts": "Cache.native",
}
"""The settings of the state machine, and the functions whose use of them C applies or avoids."""

Use = tuple[str, str]
Rules = Sequence[tuple[Any, object]]
"""Pairs of a declaration and the code that its shortcuts replace."""


def find_uses(rules: Rules, names: set[str], classes: Sequence[type] = ()) -> dict[Use, list[Any]]:
    """Return the declarations whose code leads to each use of ``names`` or of a setting."""
    found: dict[Use, list[Any]] = {}
    for rule, code in rules:
        functions = reachable(code, [*classes, Limits, Tuning])
        for use in uses(functions, (SETTINGS | names) - AMBIGUOUS - COMPONENTS):
            found.setdefault(use, []).append(rule)
    return found


def node_attributes(node: Node) -> set[str]:
    return {name for name in attributes(node, node.metrics) if not name.startswith("_")}


def reject(unknown: dict[Use, list[Any]], record: str) -> None:
    lines = [
        f"{describe(*rules)}: C runs instead of {function}, and ignores {name}."
        for (name, function), rules in unknown.items()
    ]
    remedy = f"Handle it in C or fall back to Python, and add it to {record}. {GUIDE}"
    if lines:
        pytest.fail("\n".join([*lines, remedy]), pytrace=False)


def assert_known_to(fastpath: type[FastPath], found: dict[Use, list[Any]]) -> None:
    recorded = {
        (name, function)
        for name, functions in (*fastpath.HANDLED.items(), *fastpath.IRRELEVANT.items())
        for function in functions.split()
    }
    unknown = {use: rules for use, rules in found.items() if use not in recorded}
    reject(unknown, f"HANDLED or IRRELEVANT of {fastpath.__name__}")
    assert not recorded - found.keys(), f"{fastpath.__name__} lists uses that no longer exist"
    methods = filter(inspect.isfunction, [*vars(FastPath).values(), *vars(fastpath).values()])
    unread = (SETTINGS & fastpath.HANDLED.keys()) - {name for name, _ in uses(methods, SETTINGS)}
    assert not unread, f"{fastpath.__name__} does not read the settings that it lists as handled"


def test_http_fast_path_knows_the_settings_and_counters() -> None:
    stage, server = http.shared_server(True)
    endpoints = [each for each in ENDPOINTS if each.native]
    middlewares = [each for each in MIDDLEWARES if each is not audit]
    shared = [Endpoint.handle, on_response_prepare, *CHECKS, *middlewares]
    rules: Rules = [*((x, x.handler) for x in endpoints), *((x, x) for x in shared)]
    holders = server, server.context, server.counters
    names = attributes(*holders) | node_attributes(stage.node())
    classes = [*map(type, holders), HttpConnection, Endpoint, http_call.Call]
    classes += (each.query for each in endpoints)
    copied = find_uses([(each, HttpConnection) for each in endpoints], set())
    assert_known_to(HttpFastPath, copied | find_uses(rules, names, classes))


def test_redis_fast_path_knows_the_settings_and_counters() -> None:
    stage, server = resp.shared_server(True)
    rules: Rules = [
        *((spec, spec.handler) for spec in TABLE.values() if spec.native),
        (dispatch.plan, dispatch.plan),
    ]
    holders = server.backend, server.context, server.counters
    names = attributes(*holders) | node_attributes(stage.node())
    classes = [*map(type, holders), Session, CommandSpec, _Planner]
    copied = find_uses([(dispatch.plan, Session)], set())
    assert_known_to(RedisFastPath, copied | find_uses(rules, names, classes))


def test_memcached_fast_path_knows_the_settings_and_counters() -> None:
    stage, server, _ = memcached.shared_server(True)
    rules = [(spec, (spec.run, Call, Call.on_results)) for spec in COMMANDS.values() if spec.native]
    holders = server.backend, server.context, server.backend.counters
    names = attributes(*holders) | node_attributes(stage.node())
    assert_known_to(MemcachedFastPath, find_uses(rules, names, [*map(type, holders), Call]))


def test_state_machine_shortcuts_know_the_settings_and_counters() -> None:
    machine = Machine()
    rules: Rules = [
        *((spec, spec.function) for spec in OPERATIONS.values() if spec.native),
        *((Machine._execute, OPERATIONS[kind].function) for kind in (*LIGHT, Inspect, Check)),
        (Machine._execute, Machine._execute),
        (Transaction._evaluate, Transaction._evaluate),
        (Machine._execute, Overlay._evaluate_one),
    ]
    names = attributes(machine, machine.cache)
    names |= {*Configure.__struct_fields__, *WorkLimits._fields}
    unknown = {
        (name, function): users
        for (name, function), users in find_uses(rules, names - STATE, [Cache]).items()
        if function not in KNOWN_TO_C.get(name, "").split() and not function.endswith(".__init__")
    }
    reject(unknown, "KNOWN_TO_C")
