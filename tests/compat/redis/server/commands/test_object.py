"""``OBJECT FREQ``, in virtual time."""

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end


@pytest.mark.parametrize("native", [False, True])
def test_object_freq_is_rejected_even_under_an_lfu_alias(native: bool) -> None:
    stage = Stage(durable=False, size=4, replication=3, native=native, policy="cache-lfu")
    clients = [Client(stage, x, front_end(stage, x, native)) for x in stage.cluster.names]
    clients[0].pipeline(("SET", "string", "1"), ("SADD", "set", "a"))
    queries = [("OBJECT", "FREQ", key) for key in ("missing", "string", "set")]
    script = "return redis.call('OBJECT', 'FREQ', KEYS[1])"
    for client in clients:
        missing, *errors = client.pipeline(*queries, ("EVAL", script, "1", "set"))
        assert missing == b"$-1\r\n"
        assert all(x.startswith(b"-ERR An LFU maxmemory policy is not selected") for x in errors)
        replies = client.pipeline(("MULTI",), *queries[:2], ("EXEC",))
        assert replies[-1] == b"*2\r\n" + missing + errors[0]
