"""Isolation between numbered databases."""

from typing import Any

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

SELECT = ("SELECT", "1"), ("SELECT", "0")


@pytest.mark.parametrize("native", [False, True])
def test_database_0_cannot_access_other_databases(native: bool) -> None:
    stage = Stage(durable=False, size=1)
    client = Client(stage, "n1", front_end(stage, "n1", native))
    client.pipeline(SELECT[0], ("SET", "u", "old"), ("SET", b"\0db2:u", "odd"), SELECT[1])
    foreign_key = b"\0db1:u"
    rejection = b"-ERR the key prefix \\x00db1: is reserved for database 1\r\n"
    attempts: list[tuple[Any, ...]] = [
        ("GET", foreign_key),
        ("SET", foreign_key, "new"),
        ("MSET", "a", "1", foreign_key, "new"),
        ("DEL", foreign_key),
        ("WATCH", foreign_key),
        ("RENAME", foreign_key, "b"),
        ("EVAL", "return redis.call('GET', KEYS[1])", "1", foreign_key),
    ]
    for command in attempts:
        assert client.pipeline(command) == [rejection], command
    replies = client.pipeline(
        ("EVAL", "return redis.call('SET', ARGV[1], 'new')", "0", foreign_key)
    )
    assert b"is reserved for database 1" in replies[0]
    client.pipeline(SELECT[0])
    assert client.pipeline(("MOVE", b"\0db2:u", "0"))[0].startswith(b"-ERR the key prefix")
    queued = client.pipeline(("MULTI",), SELECT[1], ("SET", foreign_key, "new"), ("EXEC",))
    assert rejection in queued[-1]
    assert client.pipeline(("DBSIZE",)) == [b":0\r\n"]
    client.pipeline(SELECT[0])
    assert client.pipeline(("GET", "u"), ("DBSIZE",)) == [b"$3\r\nold\r\n", b":2\r\n"]
