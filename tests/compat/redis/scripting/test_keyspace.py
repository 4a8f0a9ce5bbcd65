"""Commands without keys, such as ``DBSIZE`` and ``PUBSUB``, in scripts and transactions."""

import pytest

from raftcache.compat.redis.commands.spec import TABLE
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

CALL = "return redis.call(unpack(ARGV))"
ARGUMENTS = {
    "keys": ["*"],
    "scan": ["0"],
    "config|set": ["maxmemory-policy", "allkeys-lru"],
    "client|tracking": ["on"],
    "acl|setuser": ["ann"],
    "script|load": ["return 1"],
}
"""Arguments for the commands that would reject the argument ``0``, or do nothing with it."""
DISRUPTIVE = {"shutdown", "monitor", "client|pause", "client|reply", "client|kill"}


@pytest.fixture(params=[1, 3])
def client(request: pytest.FixtureRequest) -> Client:
    """Return a client of a cluster with 1 or 3 groups."""
    return Client(Stage(durable=False, groups=request.param), "n2")


def test_keyspace_commands_in_transaction_see_its_writes(client: Client) -> None:
    client.pipeline(("MSET", "a", "1", "b", "2"), ("SELECT", "1"), ("SET", "z", "1"))
    commands = [
        *(("SELECT", "0"), ("DEL", "a"), ("SADD", "c", "x"), ("DBSIZE",), ("KEYS", "[ac]")),
        *(("SCAN", "0", "TYPE", "string"), ("FLUSHDB",), ("RANDOMKEY",), ("SET", "d", "1")),
        *(("RANDOMKEY",), ("DBSIZE",)),
    ]
    assert client.pipeline(("MULTI",), *commands, ("EXEC",))[-1].split() == (
        b"*11 +OK :1 :1 :2 *1 $1 c *2 $1 0 *1 $1 b +OK $-1 +OK $1 d :1".split()
    )
    assert client.pipeline(("KEYS", "*")) == [b"*1\r\n$1\r\nd\r\n"]
    assert client.pipeline(("SELECT", "1"), ("DBSIZE",))[1] == b":1\r\n"


def test_script_can_call_commands_without_keys(client: Client) -> None:
    client.another().pipeline(("SUBSCRIBE", "news"))
    script = """
        redis.call('SET', 'a', 0) redis.call('SELECT', 1) redis.call('SET', 'b', 1)
        local call = redis.call
        return {call('DBSIZE'), call('RANDOMKEY'), call('PUBSUB', 'NUMSUB', 'news')}
    """
    reply, *exists = client.pipeline(("EVAL", script, "0"), ("EXISTS", "a"), ("EXISTS", "b"))
    assert reply.split() == b"*3 :1 $1 b *2 $4 news :1".split()
    assert exists == [b":1\r\n", b":0\r\n"]
    flush = ("EVAL", CALL, "0", "FLUSHALL")
    assert client.pipeline(flush, ("SELECT", "1"), ("DBSIZE",))[::2] == [b"+OK\r\n", b":0\r\n"]


@also_busy
def test_time_in_script_matches_expiration_times(client: Client) -> None:
    script = """
        redis.call('SET', KEYS[1], 1, 'PX', 5000)
        local now = redis.call('TIME')
        return redis.call('PEXPIRETIME', KEYS[1]) - now[1] * 1000 - now[2] / 1000
    """
    assert client.pipeline(("EVAL", script, "1", "k")) == [b":5000\r\n"]


def test_every_command_works_in_transaction_or_is_rejected_when_queued() -> None:
    first = Client(Stage(size=1, durable=False, groups=2), "n1")
    rejected = set()
    for spec in [each for each in TABLE.values() if each.queued]:
        for subcommand, arity in spec.subcommands.items() or [("", spec.arity)]:
            name = f"{spec.name}|{subcommand}".rstrip("|")
            if name in DISRUPTIVE:
                continue
            args = [*name.split("|"), *ARGUMENTS.get(name, ())]
            args += ["0"] * (abs(arity) - len(args))
            client = first.another()
            _, _, queued, reply = client.pipeline(("MULTI",), ("PING",), (*args,), ("EXEC",))
            if queued == b"+QUEUED\r\n":
                assert reply.startswith(b"*2\r\n+PONG\r\n"), name
                assert b"MULTI" not in reply and b"internal error" not in reply, name
            else:
                assert reply.startswith(b"-EXECABORT"), name
                rejected.add(spec.name)
            client.close()
    assert {name for name in rejected if not name.endswith("subscribe")} == set()


def test_postponed_command_does_not_run_if_transaction_fails(client: Client) -> None:
    sha = client.pipeline(("SCRIPT", "LOAD", "return 1"), ("WATCH", "k"))[0].split()[1]
    client.another().pipeline(("SET", "k", "1"))
    commands = ("MULTI",), ("SCRIPT", "FLUSH"), ("INCR", "k"), ("EXEC",), ("SCRIPT", "EXISTS", sha)
    assert client.pipeline(*commands)[-2:] == [b"*-1\r\n", b"*1\r\n:1\r\n"]
    assert client.pipeline(*commands)[-2:] == [b"*2\r\n+OK\r\n:2\r\n", b"*1\r\n:0\r\n"]


def test_keyspace_commands_in_script_see_its_writes(client: Client) -> None:
    script = """redis.call('SELECT', 1) redis.call('SET', 'a', 1) redis.call('FLUSHDB')
    redis.call('SET', 'b', 1) return {redis.call('DBSIZE'), redis.call('KEYS', '*')}"""
    _, reply, kept = client.pipeline(("SET", "a", "kept"), ("EVAL", script, "0"), ("GET", "a"))
    assert reply.split() == b"*2 :1 *1 $1 b".split()
    assert kept == b"$4\r\nkept\r\n"


def test_script_keeps_its_writes_in_all_groups_after_an_error(client: Client) -> None:
    script = "redis.call('RPUSH', KEYS[1], 1) redis.call('SET', KEYS[2], 1) error('failed')"
    reply, count = client.pipeline(("EVAL", script, "2", "a", "b"), ("EXISTS", "a", "b"))
    assert reply.startswith(b"-ERR") and count == b":2\r\n"
