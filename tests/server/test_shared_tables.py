"""Tests that fill the node's tables with the largest and the most entries that input can cause."""

import gc
import tracemalloc
from itertools import product

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, MEMCACHED_PORT, RESP_PORT
from raftcache.cache import Machine
from raftcache.cache.keyspace.refresh_leases import MAX_LEASES, RefreshLeases
from raftcache.cache.ops import Atomic, Incr, Prepare, Status, TakeRefreshLease
from raftcache.compat.redis.scripting import script_cache
from raftcache.compat.redis.server.replies import FAILURES
from raftcache.runtime.counters import MAX_ERROR_CODES, RespCounters
from raftcache.server.acl import Access, LoginFailure, User, audit
from raftcache.server.acl.rules import MAX_PASSWORD_BYTES, PasswordHasher, RuleError, with_rules
from tests.support.acl.simulated_client import OK, Client, set_user
from tests.support.cache.operations import apply_ops
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command

COUNT, LENGTH = 24, 30_000
"""Number and size of the distinct strings that replace ``$`` in a request."""
LOGIN = "Authorization: Bearer shop:secret"
REQUESTS = {
    "host": (HTTP_PORT, "GET /v1/keys/a; Host: $"),
    "host in URL": (HTTP_PORT, "GET http://$/v1/keys/a; Host: a"),
    "path": (HTTP_PORT, "GET /v1/keys/%41$; Host: a"),
    "query": (HTTP_PORT, "GET /healthz?$; Host: a"),
    "HTTP user": (HTTP_PORT, "GET /v1/keys/a; Host: a; Authorization: Bearer $:x"),
    "accepted password": (HTTP_PORT, "GET /v1/keys/a; Host: a; Authorization: Bearer open:$"),
    "media type": (HTTP_PORT, f"POST /v1/batch; Host: a; {LOGIN}; Content-Type: $"),
    "refresh lease": (HTTP_PORT, f"GET /v1/keys/shop:$?recache=9s; Host: a; {LOGIN}"),
    "holder": (HTTP_PORT, f"GET /v1/keys/shop:a?holder={'0' * 32}.$; Host: a; {LOGIN}"),
    "cursor": (HTTP_PORT, f"GET /v1/keys?cursor=$; Host: a; {LOGIN}"),
    "backup": (HTTP_PORT, f"PUT /v1/backups/$; Host: a; {LOGIN}"),
    "memcached command": (MEMCACHED_PORT, "$"),
    "command name": (RESP_PORT, "$; CLIENT $"),
    "ACL log": (RESP_PORT, "GET $; PUBLISH $ a; AUTH $ a"),
    "slow log": (RESP_PORT, "EXISTS shop:$"),
    "client name": (RESP_PORT, "CLIENT SETNAME $; HELLO 2 SETNAME $; CLIENT SETINFO LIB-VER $"),
    "sentinel name": (RESP_PORT, "SENTINEL GET-MASTER-ADDR-BY-NAME $"),
    "pattern": (RESP_PORT, "KEYS $; SCAN 0 MATCH $; HSCAN shop:h 0 MATCH $; PUBSUB CHANNELS $"),
    "setting": (RESP_PORT, "CONFIG GET $; CONFIG SET $ a; COMMAND INFO $"),
    "error code": (RESP_PORT, "EVAL return{err=ARGV[1]} 0 $; EVALSHA $ 0"),
    "user": (RESP_PORT, "ACL SETUSER $; ACL SETUSER a ~$"),
    "connection state": (RESP_PORT, "WATCH shop:$; CLIENT TRACKING ON; GET shop:$; RESET"),
    "subscription": (RESP_PORT, "SUBSCRIBE shop:$; RESET"),
}


@pytest.fixture(scope="module")
def stage() -> Stage:
    stage = Stage(durable=False, size=1, groups=1, memcached_bind=f"0.0.0.0:{MEMCACHED_PORT}")
    set_user(stage, "shop", "~shop:* &shop:* +@all")
    set_user(stage, "open", "nopass")
    setup = ("HSET shop:h a 1", "CONFIG SET slowlog-log-slower-than 0", "ACL SETUSER default off")
    assert Client(stage).pipeline(*setup)[1:] == [OK, OK]
    return stage


def send(stage: Stage, port: int, template: str, number: int) -> Client:
    client = Client(stage, user="shop" if port == RESP_PORT else "", port=port)
    first, *rest = template.replace("$", f"{'A' * LENGTH}{number}").split("; ")
    if port == RESP_PORT:
        data = b"".join(command(*line.split()) for line in (first, *rest))
    else:
        data = "\r\n".join((f"{first} HTTP/1.1", *rest, "", "")).encode()
    stage.node().process.call_soon(client.connection.data_received, data)
    return client


@pytest.mark.slow
@pytest.mark.parametrize("name", REQUESTS)
def test_node_retains_no_long_input_after_a_request(stage: Stage, name: str) -> None:
    clients = [send(stage, *REQUESTS[name], COUNT)]  # creates what is created lazily
    stage.wait(0.1)
    tracemalloc.start()
    try:
        clients += [send(stage, *REQUESTS[name], number) for number in range(COUNT)]
        stage.until(lambda: all(each.data and not each.connection.busy for each in clients), 10)
        stage.wait(0.6)
        for client in clients:
            client.data = b""
        gc.collect()
        retained = [each for each in tracemalloc.take_snapshot().traces if each.size >= LENGTH]
    finally:
        tracemalloc.stop()
    for client in clients:
        stage.node().process.call_soon(client.close)
    assert len(retained) < COUNT / 2, {str(each.traceback) for each in retained}


def test_script_cache_limits_the_number_of_tiny_scripts(stage: Stage) -> None:
    client = Client(stage, user="shop")
    scripts = stage.node().redis.scripts
    sha = client.call("SCRIPT LOAD return(7)").split()[1].decode()
    for number in range(script_cache.MAX_SCRIPTS + 1):
        scripts.add(scripts.source_of(b"--%d" % number))
    assert len(scripts) == script_cache.MAX_SCRIPTS
    assert client.call(f"EVALSHA {sha} 0").startswith(b"-NOSCRIPT")
    assert client.call("EVAL return(7) 0") == b":7\r\n"


def test_invented_error_codes_do_not_hide_those_of_the_server() -> None:
    counters = RespCounters()
    for letters in product(b"ABCDEFGHI", repeat=2):
        counters.record_error(b"-%b\r\n" % bytes(letters))
    for reply in filter(None, FAILURES):
        counters.record_error(reply)
        assert reply[1:].split()[0].decode() in counters.errors
    assert counters.errors["OTHER"] == 81 - MAX_ERROR_CODES


def test_long_password_does_not_enter_the_hashing_queue() -> None:
    access = Access()
    access.set_users({b"a": with_rules(User(b"a"), [b"on", b">a"], PasswordHasher(b"00" * 16))})
    longest = b"x" * MAX_PASSWORD_BYTES
    assert access.check_credentials(b"a", longest) is None
    assert access.check_credentials(b"a", longest + b"x") is LoginFailure.INVALID_CREDENTIALS
    with pytest.raises(RuleError, match="must not exceed"):
        with_rules(User(b"a"), [b">x" + longest])


def test_acl_log_keeps_the_newest_entries(stage: Stage) -> None:
    client = Client(stage, user="shop")
    assert client.call(f"CLIENT SETNAME {'n' * 512}") == OK
    client.pipeline(*(f"GET {number}{'k' * 4000}" for number in range(2 * audit.MAX_ENTRIES)))
    log = client.call("ACL LOG 1000")
    assert log.startswith(b"*%d\r\n" % audit.MAX_ENTRIES) and len(log) < 2000 * audit.MAX_ENTRIES
    assert b"\n%dk" % (2 * audit.MAX_ENTRIES - 1) in log


def test_displaced_refresh_lease_loses_its_token() -> None:
    leases = RefreshLeases()
    table = Machine().cache.table
    for number in range(MAX_LEASES + 1):
        leases.acquire(table, TakeRefreshLease(b"%d" % number, 0, 1000))
    assert len(leases.table) == MAX_LEASES
    assert leases.token(b"0", 0) is None and leases.token(b"1", 0) is not None


def test_full_table_of_prepared_transactions_declines_votes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftcache.cache.engine.participant.MAX_PREPARED", 1)
    votes = apply_ops(Machine(), *(Prepare(x, (), 100, Atomic((Incr(x),))) for x in (b"a", b"b")))
    assert [each.status for each in votes] == [Status.OK, Status.ABORTED]
