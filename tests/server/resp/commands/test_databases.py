"""Redis's databases do not share keys."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

SELECT = ("SELECT", "1"), ("SELECT", "0")


@pytest.mark.parametrize("native", [False, True])
def test_no_key_of_database_0_is_one_of_another(native: bool) -> None:
    stage = Stage(durable=False, size=1)
    client = Client(stage, "n1", front_end(stage, "n1", native))
    client.ask(SELECT[0], ("SET", "u", "old"), ("SET", b"\0db2:u", "odd"), SELECT[1])
    theirs, refusal = b"\0db1:u", b"-ERR keys that begin with \\x00db1: are those of database 1\r\n"
    tries: list[tuple[Any, ...]] = [
        ("GET", theirs),
        ("SET", theirs, "new"),
        ("MSET", "a", "1", theirs, "new"),
        ("DEL", theirs),
        ("WATCH", theirs),
        ("RENAME", theirs, "b"),
        ("EVAL", "return redis.call('GET', KEYS[1])", "1", theirs),
    ]
    for command in tries:
        assert client.ask(command) == [refusal], command
    said = client.ask(("EVAL", "return redis.call('SET', ARGV[1], 'new')", "0", theirs))
    assert b"those of database 1" in said[0]
    client.ask(SELECT[0])
    assert client.ask(("MOVE", b"\0db2:u", "0"))[0].startswith(b"-ERR keys that begin with")
    queued = client.ask(("MULTI",), SELECT[1], ("SET", theirs, "new"), ("EXEC",))
    assert refusal in queued[-1]
    assert client.ask(("DBSIZE",)) == [b":0\r\n"]
    client.ask(SELECT[0])
    assert client.ask(("GET", "u"), ("DBSIZE",)) == [b"$3\r\nold\r\n", b":2\r\n"]
