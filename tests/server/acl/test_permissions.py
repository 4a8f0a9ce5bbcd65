"""Tests for RESP permission checks, including those on operations already in progress."""

import base64
import re
from fnmatch import fnmatch
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.keyspace.glob import Glob, as_regex
from raftcache.compat.redis.commands.spec import TABLE
from tests.support.acl.http import body
from tests.support.acl.simulated_client import NO_KEY, OK, Client, set_user
from tests.support.cluster.stage import Stage
from tests.support.http.wire import request
from tests.support.resp.wire import strings


@pytest.fixture(scope="module")
def stage() -> Stage:
    return Stage(size=1, durable=False, native=True, notify_keyspace_events="KEA")


def user(stage: Stage, rules: str) -> Client:
    set_user(stage, "app", rules)
    return Client(stage, user="app")


def revoke(stage: Stage, rules: str) -> None:
    assert Client(stage).call(f"ACL SETUSER app {rules}") == OK


@given(st.text("ab*?[]^-\\\n.", max_size=8), st.text("ab]^-\\\n.", max_size=5))
def test_rule_patterns_match_like_key_patterns(pattern: str, key: str) -> None:
    found = re.fullmatch(as_regex(pattern.encode()), key.encode(), re.DOTALL)
    assert bool(found) == Glob(pattern.encode()).matches(key.encode())


@pytest.mark.parametrize(
    "command", ["SUNIONSTORE a b c", "ZUNION 3 a b", "DEL a b", "SORT a STORE"]
)
def test_last_key_of_a_command_is_checked(stage: Stage, command: str) -> None:
    assert user(stage, "~? +@all").call(f"{command} hidden") == NO_KEY


def test_user_without_permissions_can_run_nothing(stage: Stage) -> None:
    unprivileged = user(stage, "~* &*")
    for each in TABLE.values():
        calls = {f"{each.name} {sub}": arity for sub, arity in each.subcommands.items()}
        for name, arity in (calls or {each.name: each.arity}).items():
            if not each.no_auth:
                reply = unprivileged.call(name + " 1" * (abs(arity) - len(name.split())))
                assert b"no permissions to run the '%b'" % name.replace(" ", "|").encode() in reply


def test_restricted_users_stay_on_fast_path(stage: Stage) -> None:
    app = user(stage, "~app:* %R~shared:* +@all -@dangerous -incr")
    fast_commands = (
        "SET app:1 x",
        "GET app:1",
        "MGET app:1 shared:1",
        "MULTI",
        "DEL app:1",
        "EXEC",
    )
    seen: list[bytes] = []
    receive = app.connection.receive
    app.connection.receive = lambda data: (seen.append(data), receive(data))
    assert not any(
        reply.startswith(b"-") for reply in app.pipeline(*fast_commands[:2], *fast_commands[3:])
    )
    assert not app.call(fast_commands[2]).startswith(b"-") and not seen
    for line in ("GET other", "SET shared:1 x", "MGET app:1 ap", "MSET app:1 x b y", "HSET b f v"):
        assert app.pipeline("GET app:1", line, "GET app:1")[1] == NO_KEY
    assert b"'incr'" in app.call("INCR app:n")
    assert app.pipeline("MULTI", "SET app:2 x", "SET b x", "EXEC")[3].startswith(b"-EXECABORT")
    revoke(stage, "db=1")
    assert b"access database" in app.call("GET app:1")
    assert app.pipeline("SELECT 1", "SET app:1 x") == [OK, OK]
    assert app.call("AUTH default x") == OK and app.call("SET b x") == OK


def test_large_key_lists_are_fully_checked_before_execution(stage: Stage) -> None:
    app = user(stage, "~a* +@all (~b* +@all)")
    admin = Client(stage)
    many = " ".join(f"a{number}" for number in range(10_000))
    assert admin.pipeline("FLUSHALL", "MSET a1 x b1 x") == [OK, OK]
    assert app.pipeline(f"DEL {many} b1", f"MSET {many} c x") == [NO_KEY, NO_KEY]
    assert admin.call("DBSIZE") == b":2\r\n"
    assert app.pipeline(f"DEL {many}", f"EXISTS {many.replace('a', 'b')}") == [b":1\r\n"] * 2


def test_denial_in_pipeline_is_logged_once(stage: Stage) -> None:
    app = user(stage, "~a* +@all")
    admin = Client(stage)
    assert admin.call("ACL LOG RESET") == OK
    app.pipeline("GET a", "GETDEL b", "PING")
    assert admin.call("ACL LOG").startswith(b"*1\r\n*20\r\n$5\r\ncount\r\n:1\r\n")


def test_hidden_keys_are_not_listed_and_flush_requires_all_keys(stage: Stage) -> None:
    admin = Client(stage)
    app = user(stage, "~a* (%W~b*) (~c* db=1) +@all")
    assert admin.pipeline("FLUSHALL", "MSET a1 x b1 x c1 x") == [OK, OK]
    for line in ("KEYS *", "SCAN 0 COUNT 100", "EVAL return(redis.call('keys','*')) 0"):
        assert {*strings(app.call(line))} - {b"0"} == {b"a1", b"b1"}
    for line in ("FLUSHALL", "FLUSHDB", "RANDOMKEY", "CLUSTER GETKEYSINSLOT 1 1"):
        assert app.call(line) == NO_KEY
    assert admin.call("DBSIZE") == b":3\r\n"


def test_notifications_and_invalidations_omit_hidden_keys(stage: Stage) -> None:
    subscriber = user(stage, "~a* &* +@all")
    tracker = Client(stage, user="app")
    subscriber.call("PSUBSCRIBE __key*")
    assert tracker.pipeline("HELLO 3", "CLIENT TRACKING ON BCAST")[1] == OK
    assert Client(stage).pipeline("SET hidden 1", "SET a-seen 1") == [OK, OK]
    stage.wait(1)
    assert subscriber.data.count(b"a-seen") == 2 and b"a-seen" in tracker.data
    assert b"hidden" not in subscriber.data + tracker.data


def test_revocation_ends_blocking_commands_subscriptions_and_monitor(stage: Stage) -> None:
    waiting = user(stage, "~* &news &other +@all")
    subscriber, other, monitor = (Client(stage, user="app") for _ in range(3))
    waiting.send("BLPOP queue 0")
    subscriber.call("SUBSCRIBE news")
    other.call("SUBSCRIBE other")
    assert monitor.call("MONITOR") == OK
    revoke(stage, "resetkeys resetchannels &other -monitor")
    assert waiting.reply() == NO_KEY
    assert subscriber.closed and monitor.closed and not other.closed
    admin = Client(stage)
    assert admin.pipeline("RPUSH queue x", "LLEN queue") == [b":1\r\n"] * 2


def test_connections_survive_disable_but_not_deletion_of_user(stage: Stage) -> None:
    app = user(stage, "~* +@all")
    waiting = Client(stage, user="app")
    waiting.send("BLPOP nothing 0")
    revoke(stage, "off resetpass")
    assert app.call("PING") == b"+PONG\r\n"
    assert app.pipeline("ACL DELUSER app", "SET after 1") == [b":1\r\n", b""]
    assert waiting.reply() == b"" and Client(stage).call("EXISTS after") == b":0\r\n"


def test_client_list_and_kill_filter_by_user(stage: Stage) -> None:
    set_user(stage, "victim", "+ping")
    victim = Client(stage, user="victim")
    admin = Client(stage)
    assert admin.call("CLIENT LIST USER victim").count(b" user=") == 1
    assert admin.call("CLIENT KILL USER victim") == b":1\r\n" and victim.closed


def test_monitor_and_logs_omit_denied_commands_and_passwords(stage: Stage) -> None:
    app = user(stage, "~a +@all")
    monitor = Client(stage)
    admin = Client(stage)
    assert monitor.call("MONITOR") == admin.call("CONFIG SET slowlog-log-slower-than 0") == OK
    replies = app.pipeline("GET refused", "GET a", "AUTH sesame x", "ACL SETUSER app <sesame")
    replies += app.pipeline("ACL SETUSER app (>sesame)", "ACL SETUSER app (>sesame")
    stage.wait(0.1)
    assert b'"GET" "a"' in monitor.data and b"refused" not in monitor.data
    assert b"sesame" not in b"".join([*replies, *admin.pipeline("ACL LOG", "SLOWLOG GET")])
    assert b"sesame" not in monitor.data
    monitor.call("RESET")


def test_zadd_incr_requires_read_permission_with_many_options(stage: Stage) -> None:
    writer = user(stage, "%W~* +@all")
    assert writer.call("ZADD scores XX CH 1 incr") == b":0\r\n"
    assert writer.call("ZADD scores" + " XX" * 20 + " incr 0 m") == NO_KEY


def test_client_connecting_during_user_change_gets_new_permissions() -> None:
    """The event loop creates the protocol in one tick and calls ``connection_made`` in the next."""
    stage = Stage(size=1, durable=False)
    listener = stage.cluster.network.listeners("n1")[RESP_PORT]
    admin = Client(stage)
    created = []
    stage.node().process.call_soon(lambda: created.append(listener.factory()))
    assert admin.call("ACL SETUSER default off") == OK
    listener.factory = created.pop
    assert Client(stage).call("GET a").startswith(b"-NOAUTH")


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_script_limits_ignore_hidden_keys(node: str) -> None:
    """An error that depends on hidden keys would reveal their names, one guess at a time."""
    stage = Stage(durable=False, groups=1, max_script_keys=1)
    stage.lead(0, "n1")
    set_user(stage, "app", "~a* (~* db=1) +@all")
    assert Client(stage).call("MSET a 1 one 1 many1 1 many2 1 many3 1 many4 1") == OK
    app = Client(stage, node, "app")
    call = "EVAL 'redis.call('exists','a')_return_redis.call(unpack(ARGV)) 1 a"
    for listing in ("KEYS", "SCAN 0 MATCH"):
        replies = [
            (
                app.call(f"{call} {listing} {pattern}"),
                app.pipeline("MULTI", f"{call} {listing} {pattern}", "EXEC")[-1],
            )
            for pattern in ("none*", "one*", "many*")
        ]
        assert replies[0][0].endswith(b"*0\r\n")
        assert replies[0] == replies[1] == replies[2]


def test_script_limits_ignore_hidden_keys_written_concurrently() -> None:
    stage = Stage(size=1, durable=False, groups=1, max_script_keys=2)
    set_user(stage, "app", "~a* +@all")
    admin = Client(stage)
    app = Client(stage, user="app")
    writers = [Client(stage) for _ in range(8)]
    for number, writer in enumerate(writers):
        writer.send(*[f"EVAL return(redis.call('incr',KEYS[1])) 1 hidden{number}"] * 8)
    assert (
        app.call("EVAL redis.call('exists','a')return(redis.call('keys','hidden*')) 1 a")
        == b"*0\r\n"
    )
    assert admin.call("EXISTS hidden0") == b":1\r\n"


def list_keys(stage: Stage, query: str) -> Any:
    """Return a page of ``GET /v1/keys`` for the user ``app``."""
    client = Client(stage, port=HTTP_PORT)
    login = {"Authorization": "Basic " + base64.b64encode(b"app:secret").decode()}
    data = request("GET", f"/v1/keys?{query}", None, login)
    stage.node().process.call_soon(client.connection.data_received, data)
    stage.until(lambda: client.data.rstrip().endswith(b"}"))
    return body(client.data)


@pytest.mark.parametrize("values", ["false", "true"])
@pytest.mark.parametrize("rules", ["~*7 ~{*", "~2?7 ~1* ~12* (~{t}1* +get)"])
def test_listing_merges_groups_into_full_pages_of_visible_keys(rules: str, values: str) -> None:
    stage = Stage(size=1, durable=False, groups=3)
    admin = Client(stage)
    user(stage, f"{rules} +@all")
    keys = [*map(str, range(300)), *(f"{{t}}{number}" for number in range(100))]
    assert admin.call("MSET " + " ".join(f"{key} x" for key in keys)) == OK
    patterns = re.findall(r"~(\S+)", rules)
    visible = sorted(x for x in keys if any(fnmatch(x, each) for each in patterns))
    cursor = ""
    for start in range(0, len(visible), 65):
        page = list_keys(stage, f"limit=65&values={values}&cursor={cursor}")
        assert page["keys"] == visible[start : start + 65]
        cursor = page["cursor"]
    assert cursor is None


def test_slow_listing_ends_pages_only_at_visible_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.server.http.api.keyspace.SEARCH_TIME_FRACTION", -1)
    stage = Stage(size=1, durable=False, groups=1)
    admin = Client(stage)
    user(stage, "~*50 +@all")
    assert admin.call("MSET " + " ".join(f"{number} x" for number in range(100, 300))) == OK
    first = list_keys(stage, "limit=2")
    assert (first["keys"], base64.b64decode(first["cursor"] + "==")) == (["150"], b"150\0")
    assert list_keys(stage, f"limit=2&cursor={first['cursor']}")["keys"] == ["250"]


def test_scan_pages_do_not_depend_on_the_names_of_hidden_keys() -> None:
    stage = Stage(size=1, durable=False, groups=1)
    admin = Client(stage)
    app = user(stage, "~a* +@all")
    visible = [b"a%d" % number for number in range(7)]

    def resp_pages(options: str) -> list[list[bytes]]:
        pages = [strings(app.call(f"SCAN 0 {options}"))]
        while pages[-1][0] != b"0":
            pages.append(strings(app.call(f"SCAN {pages[-1][0].decode()} {options}")))
        return pages

    def http_pages(limit: int) -> list[list[bytes]]:
        pages = []
        cursor = ""
        while cursor is not None:
            page = list_keys(stage, f"limit={limit}&cursor={cursor}")
            cursor = page["cursor"]
            pages.append([str(cursor).encode(), *map(str.encode, page["keys"])])
        return pages

    observed = []
    for hidden in ("hidden", "secret"):
        keys = [*map(bytes.decode, visible), *(f"{hidden}{number}" for number in range(70))]
        assert admin.call("FLUSHALL") == OK
        assert admin.call("MSET " + " ".join(f"{key} x" for key in keys)) == OK
        options = ("COUNT 1", "COUNT 2 MATCH *", "COUNT 3 TYPE string", "COUNT 7", "COUNT 100")
        observed.append([*map(resp_pages, options), *map(http_pages, (1, 7))])
    assert observed[0] == observed[1]
    for pages in observed[0]:
        assert sorted(name for page in pages for name in page[1:]) == visible


def test_pubsub_omits_notification_channels_of_hidden_keys() -> None:
    stage = Stage(size=1, durable=False)
    visible = "__keyspace@0__:a"
    hidden = "__keyspace@0__:secret"
    Client(stage).call(f"SUBSCRIBE {visible} {hidden}")
    app = user(stage, "~a* &* +@all")
    assert strings(app.call("PUBSUB CHANNELS")) == [visible.encode()]
    assert app.call(f"PUBSUB NUMSUB {visible}").endswith(b":1\r\n")
    assert app.call(f"PUBSUB NUMSUB {hidden}").endswith(b":0\r\n")
