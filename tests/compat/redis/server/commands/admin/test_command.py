"""``COMMAND``, ``ACL`` and the errors for unsupported commands."""

import re
from itertools import groupby
from typing import Any

import hiredis
import pytest

from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.commands.admin.unsupported import UNSUPPORTED_REASONS
from raftcache.compat.redis.server.permissions import key_flags
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire


@pytest.fixture
async def redis_commands(redis_port: int) -> dict[str, list[list[str]]]:
    """Return the ``COMMAND`` output of a real Redis, by command name."""
    redis = await Wire.open(redis_port)
    reader = hiredis.Reader(encoding="utf-8")
    reader.feed(await redis.call("COMMAND"))
    redis.close()
    return {row[0]: row for row in reader.gets()}


@pytest.mark.integration
def test_every_redis_command_is_supported_or_explained(redis_commands: dict[str, object]) -> None:
    known = {name.decode().lower() for name in TABLE}
    assert redis_commands.keys() - known - UNSUPPORTED_REASONS.keys() == set()
    assert known & UNSUPPORTED_REASONS.keys() == set()


async def test_unsupported_command_error_has_redis_prefix(served: Served) -> None:
    expected = b"-ERR unknown command 'LOLWUT': not supported by raftcache\r\n"
    assert await served.call("LOLWUT", "key", "value") == expected
    expected = b"ERR Unknown Redis command called from script: not supported by raftcache"
    assert expected in await served.call("EVAL", "return redis.call('lolwut', 'key', 'value')", 0)


@pytest.mark.integration
def test_categories_and_key_flags_match_redis(
    redis_commands: dict[str, list[list[str]]],
) -> None:
    for command in TABLE.values():
        row = redis_commands.get(command.name)
        if row is None or command.subcommands:
            continue
        assert {f"@{each}" for each in command.categories(command.name)} == {*row[6]}, command.name
        specs = [dict(zip(each[::2], each[1::2], strict=True)) for each in row[8]]
        # Redis repeats some flags: for BY and GET of SORT, and STORE and STOREDIST of GEORADIUS.
        flags = ", ".join(each for each, _ in groupby(" ".join(spec["flags"]) for spec in specs))
        if specs and command.name != "set" and flags != "not_key":
            assert key_flags(command) == flags.removesuffix(" variable_flags"), command.name


_BLOCKING_POPS = ("blpop", "brpop", "bzpopmin", "bzpopmax", "blmove", "brpoplpush")
FLAG_DIFFERENCES = {
    **{name: {"noscript"} for name in _BLOCKING_POPS},  # allowed in scripts, as in Redis 7.2
    **{name: {"noscript"} for name in ("readonly", "readwrite")},  # they change the session
    **{f"{kind}{un}subscribe": {"no_multi"} for kind in ("", "p", "s") for un in ("", "un")},
    "shutdown": {"no_multi"},
}
NEWER_ARITY = {"zrank", "zrevrank"}
"""Commands that have gained an option since Redis 7.0."""
SHARD_CHANNELS = {"spublish", "ssubscribe", "sunsubscribe"}
"""Commands whose channels Redis reports as keys. Any raftcache node serves any shard channel."""


@pytest.mark.integration
def test_arity_flags_and_key_positions_match_redis(redis_commands: dict[str, list[Any]]) -> None:
    for command in TABLE.values():
        name = command.name
        row = redis_commands.get(command.name)
        if row is None:
            continue
        assert command.arity == row[1] or name in NEWER_ARITY, name
        arities = {each[0].partition("|")[2]: each[1] for each in row[9]}
        assert all(arities.get(sub, x) == x for sub, x in command.subcommands.items()), name
        if not command.subcommands:  # Redis states the rest for each subcommand instead
            differences = {*command.flags.split()} ^ {*row[2]}
            assert differences <= FLAG_DIFFERENCES.get(name, set()), name
            assert command.keys_at == tuple(row[3:6]) or name in SHARD_CHANNELS, name


async def test_command_docs_has_a_summary_for_every_command(served: Served) -> None:
    reader = hiredis.Reader(encoding="utf-8")
    reader.feed(await served.call("COMMAND", "DOCS"))
    reply = reader.gets()
    assert reply[::2] == [each.name for each in TABLE.values()]
    for command, docs in zip(TABLE.values(), reply[1::2], strict=True):
        assert docs == ["summary", command.summary, "group", command.group]
        assert re.fullmatch(r"[A-Z][a-z]*s\b.{5,80}\.", command.summary), command.name


def test_subcommand_properties_name_declared_subcommands() -> None:
    for command in TABLE.values():
        named = {*command.admin.split(), *command.subcommand_acl, *command.any_key}
        if isinstance(command.current_acls, str):
            named.update(command.current_acls.split())
        assert named <= {each.partition("|")[2] for each in command.names}, command.name


async def test_acl_list_shows_default_user_without_password(served: Served) -> None:
    assert b"user default on nopass" in await served.call("ACL", "LIST")
