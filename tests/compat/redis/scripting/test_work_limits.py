"""The commands that a script calls share one limit on work."""

from typing import Any

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

LOOP = "redis.call('SET', 'partial', 1) for i = 1, 1000 do redis.pcall(unpack(ARGV)) end"


def test_commands_of_a_script_share_one_work_limit() -> None:
    limits: dict[str, Any] = {
        "max_value_bytes": 2**17,
        "max_work_bytes": 2**22,
        "max_work_steps": 50_000,
    }
    client = Client(Stage(durable=False, size=1, groups=1, **limits), "n1")
    client.pipeline(("SET", "s", bytes(2**17)), ("SADD", "a", *map(str, range(500))))
    for line in ("SUNIONSTORE d a a", "BITCOUNT s", "BITPOS s 1", "GET s", "GETRANGE s 1 -1"):
        reply, exists = client.pipeline(("EVAL", LOOP, "0", *line.split()), ("EXISTS", "partial"))
        assert b"max_work_steps" in reply or b"processes more than 4194304 bytes" in reply, line
        assert exists == b":0\r\n", line
