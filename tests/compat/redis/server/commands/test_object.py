"""``OBJECT FREQ``, in virtual time."""

from __future__ import annotations

import pytest

from raftcache.native import ENABLED
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end


@pytest.mark.parametrize("native", sorted({False, ENABLED}))
def test_object_freq_counts_accesses_on_every_node(native: bool) -> None:
    stage = Stage(durable=False, size=4, replication=3, native=native, policy="cache-lfu")
    hot, cold = stage.key_of(0), stage.key_of(1)
    clients = [Client(stage, x, front_end(stage, x, native)) for x in stage.cluster.names]
    first = clients[0]
    first.pipeline(
        ("SET", hot, "1"), ("SET", hot, "2"), ("SADD", cold, "a"), ("SET", "lock:a", "1")
    )
    first.pipeline(("GET", hot))
    queries = [("OBJECT", "FREQ", key) for key in (hot, cold, "lock:a", "missing")]
    expected = [b":7\r\n", b":5\r\n", b":4\r\n", b"$-1\r\n"]
    for client in clients:
        stage.wait(2.5)  # a query that counted as an access would show by now
        assert client.pipeline(*queries) == expected
    assert first.pipeline(("INCR", hot), queries[0])[1] == b":8\r\n"
    assert first.pipeline(("MULTI",), *queries[:2], ("EXEC",))[-1] == b"*2\r\n:8\r\n:5\r\n"
    script = "return redis.call('OBJECT', 'FREQ', KEYS[1])"
    assert first.pipeline(("EVAL", script, "1", cold)) == [b":5\r\n"]
    first.pipeline(("CONFIG", "SET", "maxmemory-policy", "allkeys-lru"))
    stage.wait(2.5)
    assert first.pipeline(queries[0])[0].startswith(b"-ERR An LFU maxmemory policy is not selected")
