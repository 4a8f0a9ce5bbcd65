"""``SORT`` with patterns that refer to keys in other groups."""

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

SORT = ("ids", "BY", "weight:*", "GET", "user:*->name")
NAMES = b"*8\r\n" + b"".join(b"$2\r\nn%d\r\n" % n for n in reversed(range(8)))


@pytest.mark.parametrize("database", ["0", "3"])
def test_sort_patterns_read_keys_in_all_groups(database: str) -> None:
    client = Client(Stage(durable=False, size=3, groups=4, replication=1), "n2")
    client.pipeline(("SELECT", database))
    for n in range(8):
        client.pipeline(
            ("RPUSH", "ids", f"{n}"),
            ("SET", f"weight:{n}", f"{-n}"),
            ("HSET", f"user:{n}", "name", f"n{n}"),
        )
    assert client.pipeline(("SORT", *SORT), ("SORT_RO", *SORT)) == [NAMES, NAMES]
    for destination in ("{ids}", "a", "b", "c"):
        store = ("SORT", *SORT, "STORE", destination)
        assert client.pipeline(store, ("LRANGE", destination, "0", "-1")) == [b":8\r\n", NAMES]
    script = "return redis.call('SORT_RO', KEYS[1], unpack(ARGV))"
    assert client.pipeline(("EVAL_RO", script, "1", *SORT)) == [NAMES]
    rename = ("HSET", "user:7", "name", "xx")
    changed = NAMES.replace(b"n7", b"xx")
    replies = client.pipeline(("MULTI",), rename, ("SORT_RO", *SORT), ("EXEC",))
    assert replies[-1] == b"*2\r\n:0\r\n" + changed
    rename = ("HSET", "user:7", "name", "n7")
    assert client.pipeline(rename, ("SORT_RO", *SORT))[-1] == NAMES
