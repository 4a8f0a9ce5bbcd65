"""The usage report reveals nothing about the keys that a user may not read."""

import pytest

from tests.support.acl.http import body, http_request, status
from tests.support.acl.world import NATIVE_MODES, PASSWORD, World

SECRETS = ("own", "own:hidden:1", "zoo:hidden")


@pytest.fixture(scope="module")
def env() -> World:
    env = World(NATIVE_MODES[-1])
    for database, keys in (1, ["own:visible:hidden"]), (0, [*SECRETS, "own:visible:1", "\0x"]):
        env.run_as_admin(["SELECT", database], *(["SET", key, "v"] for key in keys))
    return env


def usage(env: World, rules: str, prefix: str) -> bytes:
    env.set_user("user", rules.split())
    authorization = f"Authorization: Bearer user:{PASSWORD}"
    return http_request(env, f"GET /v1/usage?prefix={prefix}", authorization)


@pytest.mark.parametrize(
    ("rules", "prefix", "restricted"),
    [
        ("~own:visible:*", "", True),
        ("~own:v* ~own:visible:* %W~* ~zoo:? ~own", "", True),
        ("%R~own:v*", "own:", True),
        ("~*:visible:*", "own:visible:", False),
        ("~*", "%00", False),
    ],
)
def test_report_covers_only_readable_prefixes(
    env: World, rules: str, prefix: str, restricted: bool
) -> None:
    response = usage(env, f"+scan +get db=0 {rules}", prefix)
    report = body(response)
    assert b"hidden" not in response
    assert report["restricted"] == restricted
    for figure in "keys", "writes":
        parts = sum(each[figure] for each in (*report["prefixes"], report["other"]))
        assert report["total"][figure] == parts == 1


@pytest.mark.parametrize(
    ("rules", "prefix"),
    [
        ("+@all %W~*", ""),
        ("+@all ~own:*", "zoo:"),
        ("+@all ~own:*:1", "own:"),
        ("+@all ~* db=0", "%00db1:"),
        ("+@all -get ~*", ""),
        ("+@all -scan ~*", ""),
    ],
)
def test_report_requires_read_access(env: World, rules: str, prefix: str) -> None:
    assert status(usage(env, rules, prefix)) == 403
