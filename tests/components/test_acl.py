"""Fuzzer for ACL users: every shortcut agrees with the check of a single request."""

from itertools import permutations, product

from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.keyspace.glob import Glob
from raftcache.server.acl.rules import (
    RuleError,
    describe,
    pack,
    parse_file,
    split_description,
    unpack,
    with_rules,
)
from raftcache.server.acl.user import ANY, READ, WRITE, RequiredPermissions, User
from tests.support.repetitions import EXAMPLES

NAMES = (b"", b"a", b"b", b"aa", b"ab", b"a*", b"aab", b"a*b")
PATTERNS = (b"a", b"a*", b"ab", b"a?", b"*", b"*b", b"aa*", b"a\\*", b"[ab]*", b"?*")
MODES = (ANY, READ, WRITE, READ | WRITE)
DATABASES = (0, 1)
COMMANDS = ("get", "set", "select", "client|id", "client|kill")
COMMAND_RULES = b"+@all +@read -@write -@admin +get -get +select|1 -select +client -client|id"
OTHER_RULES = b"db=0 db=0,1 alldbs resetdbs resetkeys resetchannels allkeys allchannels"
REQUESTS = (
    *(RequiredPermissions(name, argument=x) for name in COMMANDS for x in (b"0", b"1")),
    *(RequiredPermissions("", ((mode, (key,)),)) for mode in MODES for key in NAMES),
    *(RequiredPermissions("get", ((READ, (b"a", b"ab")),), (x,)) for x in DATABASES),
    *(RequiredPermissions("", databases=(x,)) for x in DATABASES),
    *(RequiredPermissions("", channels=(name,)) for name in NAMES),
)

Rules = list[tuple[int, bytes]]
"""Rules, each with the number of the selector that it belongs to."""


@st.composite
def rule_lists(draw: st.DrawFn) -> Rules:
    """Draw rules with few patterns, so that they often overlap."""
    patterns = draw(st.lists(st.sampled_from(PATTERNS), min_size=1, max_size=3))
    grants = [kind + each for each in patterns for kind in (b"~", b"%R~", b"%W~", b"&")]
    others = COMMAND_RULES.split() + OTHER_RULES.split()
    rule = st.sampled_from(grants) | st.sampled_from(others)
    return draw(st.lists(st.tuples(st.sampled_from((0, 0, 1)), rule), max_size=12))


def user_with(rules: Rules) -> User:
    """Return a user with two selectors. A pattern that follows ``*`` is skipped."""
    selectors = [User(b"u"), User(b"u")]
    for number, rule in rules:
        try:
            selectors[number] = with_rules(selectors[number], [rule])
        except RuleError as error:
            assert "after the * pattern" in str(error)
    return User(b"u", selectors=tuple(each.selectors[0] for each in selectors))


def permitted(user: User) -> set[RequiredPermissions]:
    return {request for request in REQUESTS if user.denial(request) is None}


def accessible(user: User, mode: int, *databases: int) -> set[bytes]:
    return {x for x in NAMES if not user.denial(RequiredPermissions("", [(mode, [x])], databases))}


def starting_with(*prefixes: bytes) -> set[bytes]:
    return {name for name in NAMES if name.startswith(prefixes)}


@settings(max_examples=5 * EXAMPLES)
@given(rule_lists())
def test_user_covers_another_only_if_it_has_all_of_its_permissions(rules: Rules) -> None:
    full = user_with(rules)
    for omitted in range(len(rules)):
        partial = user_with(rules[:omitted] + rules[omitted + 1 :])
        for first, second in permutations((full, partial)):
            if first != second and first.covers(second):
                assert permitted(first) >= permitted(second)


@settings(max_examples=5 * EXAMPLES)
@given(rule_lists())
def test_permission_on_many_names_implies_permission_on_each(rules: Rules) -> None:
    user = user_with(rules)
    for mode in MODES:
        keys = accessible(user, mode)
        assert user.denial(RequiredPermissions("", all_keys=mode)) or keys == {*NAMES}
        for prefix in NAMES:
            denial = user.denial(RequiredPermissions("", key_prefixes=[(mode, prefix)]))
            assert denial or keys >= starting_with(prefix)
    for selector in user.selectors:
        assert accessible(user, READ) >= starting_with(*selector.readable)
        assert accessible(user, READ | WRITE) >= starting_with(*selector.writable)
    for pattern in PATTERNS:
        if not user.denial(RequiredPermissions("", patterns=[pattern])):
            channels = [name for name in NAMES if Glob(pattern).matches(name)]
            assert not user.denial(RequiredPermissions("", channels=channels))


@settings(max_examples=2 * EXAMPLES)
@given(rule_lists())
def test_listing_shows_each_accessible_key_once(rules: Rules) -> None:
    user = user_with(rules)
    for database, prefix in product(DATABASES, NAMES):
        scanned = [key for x in user.visible_prefixes(prefix) for key in sorted(starting_with(x))]
        expected = accessible(user, ANY, database) & starting_with(prefix)
        assert user.visible_keys(scanned, database) == sorted(expected)


@given(rule_lists())
def test_user_survives_the_acl_file_and_the_log(rules: Rules) -> None:
    user = user_with(rules)
    assert parse_file(describe(user), "users.acl", split_description) == {user.name: user}
    assert unpack(pack(user)) == user
