"""The tables in ``server.acl`` agree with the declarations of the Redis commands."""

import pytest

from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.permissions import required_permissions
from raftcache.server.acl.categories import CATEGORIES, COMMAND_CATEGORIES
from raftcache.server.acl.user import KEY_MODES


def test_categories_match_command_declarations() -> None:
    declared = {name: spec.categories(name) for spec in TABLE.values() for name in spec.names}
    assert {"get", "config|set", "eval"} <= declared.keys()
    assert {name: COMMAND_CATEGORIES.get(name) for name in declared} == declared
    assert set().union(*COMMAND_CATEGORIES.values()) == set(CATEGORIES)


@pytest.mark.parametrize("command", KEY_MODES)
def test_key_mode_matches_command_declaration(command: str) -> None:
    name = command.upper().encode()
    required = required_permissions(TABLE[name], [name, b"key"], 0)
    assert required.keys == ((KEY_MODES[command], [b"key"]),)
