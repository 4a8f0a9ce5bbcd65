"""``COMMAND`` and ``ACL``, and what is said about commands that are not there."""

from __future__ import annotations

from itertools import groupby

import hiredis
import pytest

from raftcache.server.resp.commands.admin.unsupported import WHY_NOT
from raftcache.server.resp.permissions import key_flags
from raftcache.server.resp.table import TABLE
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire


@pytest.fixture
async def described(redis_port: int) -> dict[str, list[list[str]]]:
    """What Redis says about its commands."""
    redis = await Wire.open(redis_port)
    reader = hiredis.Reader(encoding="utf-8")
    reader.feed(await redis.ask("COMMAND"))
    redis.close()
    return {row[0]: row for row in reader.gets()}


@pytest.mark.integration
def test_a_command_is_there_or_the_error_says_why_not(described: dict[str, object]) -> None:
    known = {name.decode().lower() for name in TABLE}
    assert described.keys() - known - WHY_NOT.keys() == set()
    assert known & WHY_NOT.keys() == set()


async def test_the_error_begins_as_redis_has_it(served: Served) -> None:
    told = b"-ERR unknown command 'LOLWUT': raftcache has no such command\r\n"
    assert await served.ask("LOLWUT", "key", "value") == told
    told = b"ERR Unknown Redis command called from script: raftcache has no such command"
    assert told in await served.ask("EVAL", "return redis.call('lolwut', 'key', 'value')", 0)


@pytest.mark.integration
def test_categories_and_flags_of_keys_are_those_of_redis(
    described: dict[str, list[list[str]]],
) -> None:
    for command in TABLE.values():
        row = described.get(command.name)
        if row is None or command.subcommands:
            continue
        assert {f"@{each}" for each in command.categories(command.name)} == {*row[6]}, command.name
        specs = [dict(zip(each[::2], each[1::2], strict=True)) for each in row[8]]
        # Redis has some twice: for BY and GET of SORT, for STORE and STOREDIST of GEORADIUS.
        flags = ", ".join(each for each, _ in groupby(" ".join(spec["flags"]) for spec in specs))
        if specs and command.name != "set" and flags != "not_key":
            assert key_flags(command) == flags.removesuffix(" variable_flags"), command.name


async def test_the_user_has_the_password_that_redis_would_show(served: Served) -> None:
    assert b"user default on nopass" in await served.ask("ACL", "LIST")
