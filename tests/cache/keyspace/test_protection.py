"""Tests of the keys that each eviction policy protects, in C and in Python."""

import re
from collections.abc import Iterable
from typing import Any, Final

import pytest

from raftcache.cache import Machine
from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.eviction import DEFAULT_POLICY
from raftcache.cache.keyspace.protection import BUILT_IN_NAMES, BUILT_IN_PREFIXES
from raftcache.cache.ops import ConfigOverride, Configure, Expire, LogCommand, Set, Status
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.config import Settings
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cache import overlay
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import at_pace, contents, snapshot_of
from tests.support.docs.pages import PAGES, blocks, read

BUDGET: Final = 100_000
TTL_MS: Final = 3_600_000
Key = tuple[str, str, bool]
"""A key's name, its type, and whether it has a TTL."""


def keys(kind: str, names: str, *, ttl: bool = False) -> list[Key]:
    return [(name, kind, ttl) for name in names.split()]


JOBS: Final = [
    # Recorded while the applications in tests/works_with/full_cache had jobs in every state.
    *keys("string", "bull:mail:id stat:failed stat:processed"),
    *keys("string", "arq:in-progress:1f arq:job:1f arq:retry:1f celery-task-meta-1f", ttl=True),
    *keys("string", "bull:mail:2:lock bull:mail:stalled-check rq:scheduler-lock:mail", ttl=True),
    *keys("string", "rq:clean_groups stat:failed:2026-01-31 stat:processed:2026-01-31", ttl=True),
    *keys("hash", "bull:mail:2 bull:mail:meta unacked huey.results.mail rq:job:1f"),
    *keys("hash", "dramatiq:mail.msgs dramatiq:mail.DQ.msgs"),
    *keys("hash", "rq:execution:1f:2e rq:scheduler:1f rq:worker:1f", ttl=True),
    *keys("set", "_kombu.binding.events _kombu.binding_permanent.events queues processes"),
    *keys("set", "dramatiq:__acks__.1f.mail rq:queues rq:workers rq:workers:mail"),
    *keys("list", "mail queue:mail bull:mail:active bull:mail:wait dramatiq:mail rq:queue:mail"),
    *keys("zset", "arq-mail bull:mail:delayed bull:mail:marker _kombu.binding_deadlines"),
    *keys("zset", "unacked_index dramatiq:__heartbeats__ huey.redis.mail huey.schedule.mail"),
    *keys("zset", "rq:scheduled:mail rq:wip:mail retry schedule"),
    *keys("zset", "rq:executions:1f", ttl=True),
    *keys("stream", "bull:mail:events"),
    # From the libraries' source code.
    *keys("string", "unacked_mutex chord-unlock-1f celery-taskset-meta-1f.t", ttl=True),
    *keys("list", "dramatiq-results:mail:note:1f", ttl=True),
    *keys("hash", "apscheduler.jobs"),
    *keys("zset", "dead apscheduler.run_times"),
    *keys("zset", "asginews", ttl=True),
    *keys("stream", "audit"),
]
LOCKS_AND_SESSIONS: Final = keys(
    "string",
    ":1:lock:report _lockmodule:square|7 redlock:report locked:module:square sess:1f session:1f"
    " :1:django.contrib.sessions.cache1f starsessions.1f _session_id:2::1f rack:session:1f"
    " PHPREDIS_SESSION:1f PHPREDIS_SESSION:1f_LOCK memc.sess.key.1f memc.sess.key.lock.1f",
    ttl=True,
)
ORDINARY: Final = [
    *keys("string", "deadline:1 retry-count:1 scheduled-page:1 schedule:1 queue-length queues:1"),
    *keys("string", "locker:1 sessions-today bulletin:1 celery:price unacked:1 :1:page", ttl=True),
    *keys("hash", "user:1 stat:views page:lock:1 rq"),
    *keys("set", "tags:1"),
    *(key for kind in ("list", "zset", "stream") for key in keys(kind, f"a-{kind}", ttl=True)),
]
_COMMANDS: Final = {
    "hash": "hset f v",
    "set": "sadd v",
    "list": "rpush v",
    "zset": "zadd 1 v",
    "stream": "xadd 1-1 f v",
}
both_paths = pytest.mark.parametrize("shortcuts", [False, True])


def apply(machine: Machine, *ops: Any) -> list[Status]:
    """Apply encoded operations as a node does, so that C executes those that it supports."""
    results = overlay.apply(machine, LogCommand(0, (), ops), encoded=True)
    return [result.status for result in results]


def machine_with(shortcuts: bool, policy: str, prefixes: tuple[bytes, ...] = ()) -> Machine:
    machine = Machine(shortcuts=shortcuts)
    assert apply(
        machine,
        Configure(
            BUDGET, policy, 1000, 10, no_evict_prefixes=prefixes, cluster_version=CLUSTER_VERSION
        ),
    ) == [Status.OK]
    return machine


def write(machine: Machine, written: Iterable[Key], database: int = 0) -> set[bytes]:
    stored = set()
    for name, kind, ttl in written:
        key = PREFIXES[database] + name.encode()
        if kind == "string":
            apply(machine, Set(key, b"v", TTL_MS * ttl))
        else:
            command, *args = _COMMANDS[kind].split()
            argv = [key, *(arg.encode() for arg in args)]
            apply(machine, operation_for(COMMANDS_BY_NAME[command], argv, 0, False, 1))
            if ttl:
                apply(machine, Expire(key, TTL_MS))
        assert key in machine.cache.table
        stored.add(key)
    return stored


def survivors(machine: Machine) -> set[bytes]:
    """Write twice the budget, and return the earlier keys that remain."""
    before = set(contents(machine))
    pages = [Set(b"filler:%d" % n, bytes(1000), TTL_MS) for n in range(2 * BUDGET // 1000)]
    assert set(apply(machine, *pages)) <= {Status.CREATED, Status.OK}
    return {key for key in before & set(contents(machine)) if not key.startswith(b"filler:")}


@both_paths
@pytest.mark.parametrize("database", [0, 11])
@pytest.mark.parametrize("prefixes", [(), (b"mine:",)])
def test_default_policy_evicts_only_ordinary_keys(
    shortcuts: bool, database: int, prefixes: tuple[bytes, ...]
) -> None:
    assert Settings.model_fields["policy"].default == DEFAULT_POLICY
    machine = machine_with(shortcuts, DEFAULT_POLICY, prefixes)
    protected = write(machine, JOBS + LOCKS_AND_SESSIONS, database)
    mine = write(machine, keys("string", "mine:1"), database)
    write(machine, ORDINARY, database)
    assert survivors(machine) == protected | (mine if prefixes else set())


@both_paths
@pytest.mark.parametrize("switched", [False, True])
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
def test_redis_policy_protects_only_no_evict_prefixes(
    shortcuts: bool, policy: str, switched: bool
) -> None:
    machine = machine_with(shortcuts, DEFAULT_POLICY if switched else policy, (b"sess:",))
    written = JOBS + LOCKS_AND_SESSIONS + ORDINARY
    write(machine, written)
    apply(machine, ConfigOverride(policy=policy))
    persistent = {name.encode() for name, _, ttl in written if not ttl}
    assert survivors(machine) == {b"sess:1f"} | (persistent if policy == "volatile-lru" else set())


@both_paths
def test_switch_to_default_policy_protects_existing_keys_across_a_snapshot(
    shortcuts: bool,
) -> None:
    machine = machine_with(shortcuts, "allkeys-lru")
    protected = write(machine, JOBS + LOCKS_AND_SESSIONS)
    write(machine, ORDINARY)
    with at_pace(2):
        apply(machine, ConfigOverride(policy=DEFAULT_POLICY))
        assert machine.cache.table.unclassified > 0
        restored = restore_machine(snapshot_of(machine))
        assert survivors(machine) == survivors(restored) == protected
    assert snapshot_of(machine) == snapshot_of(restored)


@both_paths
def test_policy_switch_does_not_reject_writes_to_a_full_cache(shortcuts: bool) -> None:
    machine = machine_with(shortcuts, DEFAULT_POLICY)
    apply(machine, *(Set(b"small:%d" % n, b"") for n in range(1000)))
    with at_pace(2):
        statuses = apply(
            machine, ConfigOverride(policy="cache-s3fifo"), Set(b"large", bytes(BUDGET // 2))
        )
    assert statuses == [Status.OK, Status.CREATED]
    assert machine.stats.bytes <= BUDGET


@both_paths
def test_set_over_a_protected_list_reports_an_overwrite(shortcuts: bool) -> None:
    machine = machine_with(shortcuts, DEFAULT_POLICY)
    write(machine, keys("list", "mail"))
    assert apply(machine, Set(b"mail", b"v")) == [Status.OK]
    assert survivors(machine) == set()


def test_locks_and_sessions_in_the_documentation_are_protected() -> None:
    code = "".join(
        block.text
        for page in PAGES
        for language in ("sh", "console", "python", "js")
        for block in blocks(page, language)
    )
    patterns = (
        r"""\br\.lock\(f?["']([^"']+)""",  # redis-py; the Python client adds the prefix
        r"(?i)redis-cli [^\n]*\bset (\S+) \S+ nx\b",
        r"If-None-Match: \*[^\n]*/v1/keys/([^\s?']+)",
        r"""(?:["']|/v1/keys/)([\w:-]*(?:\block|session)[\w-]*:[^\s"'?/]*)""",
        r"/v1/keys/([\w:-]*(?:lock|session)[\w:-]*)",
        r'prefix: "([^"]+)"',
    )
    found = [set(re.findall(pattern, code)) for pattern in patterns]
    assert all(found)
    machine = machine_with(True, DEFAULT_POLICY)
    written = write(machine, [(name, "string", True) for names in found for name in names])
    assert survivors(machine) == written


def test_documentation_lists_the_built_in_names() -> None:
    page = read("docs/concepts/eviction.md")
    table = page.partition("| Used by | Keys |")[2].partition("\n\n")[0]
    documented = {name.encode() for name in re.findall(r"`([^`]+)`", table)}
    assert documented == {*BUILT_IN_NAMES, *(prefix + b"*" for prefix in BUILT_IN_PREFIXES)}
