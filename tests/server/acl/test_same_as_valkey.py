"""Differential tests of ACL rules, replies and errors against a real Valkey."""

import contextlib
import re
from collections.abc import Iterator

import pytest

from raftcache.compat.redis.commands.spec import TABLE
from raftcache.server.acl import ANY, READ, WRITE
from raftcache.server.acl.categories import CATEGORIES, COMMAND_CATEGORIES
from tests.support.acl.simulated_client import OK, Client, set_user, split_args
from tests.support.cluster.stage import Stage
from tests.support.valkey import Reply, Valkey, run_server

DIGEST = "148de9c5a7a44d19e56cd9ae1a554bf67847afb0c58f6e12fa29ac7ddfca9940"
RULES = rf"""
on #{DIGEST} ~a* %R~b* %W~c* %W~b* &x* +get +@hash -hset +client|list +select|1 db=1,0,5
(+set ~z db=2) () (allkeys allchannels allcommands) '(+get__~a_)
(+get) clearselectors nopass
resetdbs +@all -@dangerous +client -client|kill +get -get +get -@read +@read
+client|list +client|id -client +client|kill +CONFIG|GET +select|1 +select|2 -select +debug|x
~a resetkeys ~b &a resetchannels &b &b db=1 alldbs ON NOCOMMANDS -cluster|failover +psync
%rw~a %WR~b ~a ~[a-c]?\* allchannels db=1 DB=02,2 skip-sanitize-payload
#{DIGEST} #{DIGEST} nopass
nopass #{DIGEST}
#{DIGEST} <p
#{DIGEST} resetpass
>p !{DIGEST}
>p >p >q <p <q
on ~* +@all reset
db=
db=1,
db=x
db=-1
~* ~a
&* &a
%~a
%RR~a
%X~a
'~a_b
+nope
+@nope
+client|nope
-select|1
+get|
+client|list|x
+get|a|x
#x
!x
!{DIGEST}
(+get
(on)
((+get))
+get)
on +get foo
"""
ACL_COMMANDS = """
ACL DELUSER default
ACL DELUSER x y
ACL SETUSER 'a_b
ACL GETUSER nobody
ACL GETUSER default
ACL DRYRUN x get a
ACL DRYRUN default foo a
ACL DRYRUN default get
ACL DRYRUN default client foo x
ACL GENPASS 0
ACL GENPASS x
ACL GENPASS 1 2
ACL CAT nope
ACL CAT a b
ACL LOG a b
ACL LOG x
ACL LOG -1
ACL WHOAMI
CLIENT LIST USER x
CLIENT KILL USER x
AUTH x
AUTH nobody x
AUTH default x
HELLO 2 AUTH nobody x
"""
USERS = (
    "+@all ~a* &c* db=1,2",
    "+@all -@dangerous +sort %R~a* %W~b* ~[c-d]?x &c &d*",
    "+@read +@transaction +@scripting +select|1 +client|id +acl|whoami ~a* (+set +copy ~b* db=0)",
    "+@all -get -multi -publish %R~* %W~* allchannels",
    "-@all",
)
CALLS = """
GET a
GET b
SET a 1
SET b 1
SET b 2 GET
SET cax 1 GET
INCR b
EXISTS b
MGET a b
MSET a 1 b 2
DEL b
BITFIELD a1 GET u8 0
BITFIELD a1 SET u8 0 1
COPY a b
RENAME a2 b
LMPOP 2 a3 b3 LEFT
ZUNIONSTORE b4 2 a4 a5
ZUNIONSTORE a4 2 b4 a5
XREAD STREAMS a6 b6 0 0
PING
CLIENT ID x
CLIENT GETNAME
ACL WHOAMI
ACL USERS
CONFIG GET nothing
PUBLISH c x
PUBLISH dx x
SUBSCRIBE e
PSUBSCRIBE dd*
WATCH b
UNWATCH
SELECT 3
SELECT x
SELECT 99
SELECT 1
GET a
MOVE a7 3
MOVE a7 2
COPY a7 a8 DB 3
COPY a7 a8 DB 2 DB 3
SORT a9 BY x*
SORT a9 BY x
SORT a9 GET x*
SORT a9 STORE b9
EVAL return(1) 1 b
EVAL_RO return(1) 1 a
EVAL return(redis.call('get','b')) 0
EVAL return(redis.call('get',KEYS[1])) 1 a
EVAL return(redis.pcall('set','a','1')) 0
EVAL return(redis.call('publish','e','x')) 0
EVAL return(redis.acl_check_cmd('get','b')) 0
EVAL return(redis.acl_check_cmd('get','a')) 0
MULTI
SELECT 0
GET a
EXEC
RESET
ACL WHOAMI
"""


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    with run_server() as server:
        yield server


@pytest.fixture(scope="module")
def stage() -> Stage:
    return Stage(size=1, durable=False, native=True)


def assert_same(ours: Client, theirs: Valkey, line: str) -> None:
    """Assert that both servers reply identically, ignoring the script hash that Valkey omits in
    errors.
    """
    actual = Reply.parse(re.sub(rb"script: [0-9a-f]{40}, ", b"script: ", ours.call(line)))
    if "GETUSER" in line and actual.items:  # raftcache lists ``databases`` after Redis's fields
        actual = actual._replace(items=actual.items[:10] + actual.items[12:] + actual.items[10:12])
    assert actual == theirs.send(*split_args(line)), line


@pytest.mark.parametrize("rules", RULES.strip().splitlines())
def test_rules_produce_same_user(stage: Stage, valkey: Valkey, rules: str) -> None:
    ours = Client(stage)
    for line in (f"ACL SETUSER u {rules}", "ACL GETUSER u", "ACL LIST", "ACL DELUSER u"):
        assert_same(ours, valkey, line)


@pytest.mark.parametrize("protocol", [2, 3])
def test_acl_commands_return_same_replies(stage: Stage, valkey: Valkey, protocol: int) -> None:
    ours = Client(stage)
    with contextlib.closing(Valkey(valkey.path)) as theirs:
        ours.call(f"HELLO {protocol}")
        theirs.send("HELLO", protocol)
        for line in ACL_COMMANDS.strip().splitlines():
            assert_same(ours, theirs, line)


@pytest.mark.parametrize("permissions", USERS)
def test_same_calls_are_denied_with_same_errors(
    stage: Stage, valkey: Valkey, permissions: str
) -> None:
    admin = Client(stage)
    ours = Client(stage)
    for line in ("FLUSHALL", f"ACL SETUSER u on nopass {permissions}", "ACL LOG RESET"):
        assert_same(admin, valkey, line)
    with contextlib.closing(Valkey(valkey.path)) as theirs:
        for line in ("AUTH u x", *CALLS.strip().splitlines()):
            if not ("SUBSCRIBE" in line and "allchannels" in permissions):
                assert_same(ours, theirs, line)
    for line in ("get b", "set a 1", "publish e x", "select 3", "client list"):
        # Valkey's DRYRUN reply names no database
        if "db=1" not in permissions or line[:3] not in ("get", "set"):
            assert_same(admin, valkey, f"ACL DRYRUN u {line}")
    assert_same(admin, valkey, "ACL DELUSER u")


@pytest.mark.parametrize("revoked", ["-set", "resetkeys", "resetchannels", "db=2", "-exec"])
def test_exec_uses_permissions_at_execution_time(
    stage: Stage, valkey: Valkey, revoked: str
) -> None:
    admin = Client(stage)
    ours = Client(stage)
    for line in ("FLUSHALL", "ACL SETUSER u on nopass +@all ~* &*"):
        assert_same(admin, valkey, line)
    with contextlib.closing(Valkey(valkey.path)) as theirs:
        for line in ("AUTH u x", "MULTI", "SET a 1", "PUBLISH c x", "SELECT 2", "SET b 1"):
            assert_same(ours, theirs, line)
        assert_same(admin, valkey, f"ACL SETUSER u {revoked}")
        assert_same(ours, theirs, "EXEC")
    for line in ("GET a", "ACL DELUSER u"):
        assert_same(admin, valkey, line)


def test_acl_log_has_same_entries(stage: Stage, valkey: Valkey) -> None:
    admin = Client(stage)
    ours = Client(stage)
    for line in ("ACL SETUSER u on nopass +@all -del ~a", "ACL SETUSER v", "ACL LOG RESET"):
        assert_same(admin, valkey, line)
    script = "EVAL return(redis.pcall('get','c')) 0"
    with contextlib.closing(Valkey(valkey.path)) as theirs:
        for line in ("AUTH v x", "AUTH u x", "GET b", "GET b", script, "MULTI", "DEL a", "DISCARD"):
            assert_same(ours, theirs, line)
    logs = Reply.parse(admin.call("ACL LOG")), valkey.send("ACL", "LOG")
    actual, expected = ([(x.texts[:10], x.texts[::2]) for x in log.items] for log in logs)
    assert actual == expected and len(actual) == 4
    assert_same(admin, valkey, "ACL DELUSER u v")


def test_commands_have_same_categories(stage: Stage, valkey: Valkey) -> None:
    known = {name.decode() for name in valkey.send("COMMAND", "LIST").texts}
    ours = Client(stage)
    supported = {x.decode() for x in Reply.parse(ours.call("COMMAND LIST")).texts} & known
    supported.remove("wait")  # WAIT does not block in raftcache
    for category in CATEGORIES:
        replies = Reply.parse(ours.call(f"ACL CAT {category}")), valkey.send("ACL", "CAT", category)
        actual, expected = (
            {name.decode() for name in reply.texts} & supported for reply in replies
        )
        assert actual == expected, category
    assert {
        name for name in known if not name.startswith("commandlog|")
    } <= COMMAND_CATEGORIES.keys()


@pytest.mark.parametrize("mode", [ANY, READ, WRITE])
def test_keys_require_same_permissions(stage: Stage, valkey: Valkey, mode: int) -> None:
    """Covers every command whose keys are at fixed positions."""
    pattern = {ANY: "~other", READ: "%R~*", WRITE: "%W~*"}[mode]
    set_user(stage, "u", f"+@all {pattern}")
    assert valkey.send("ACL", "SETUSER", "u", "+@all", pattern).text == OK[1:3]
    ours = Client(stage)
    different = set()
    for each in TABLE.values():
        if each.keys_at[0] and not each.subcommands:
            line = f"ACL DRYRUN u {each.name}" + " 1" * (abs(each.arity) - 1)
            expected = valkey.send(*split_args(line))
            if not expected.is_error and Reply.parse(ours.call(line)) != expected:
                different.add(each.name)
    assert_same(ours, valkey, "ACL DELUSER u")
    # The first three reveal values, so raftcache requires read permission. Valkey checks no key for
    # a single-key ``PFMERGE``.
    assert different <= {"delifeq", "xclaim", "xautoclaim", "pfmerge"}
