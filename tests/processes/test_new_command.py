"""Adding a command takes only one function in one new file."""

import shutil
from pathlib import Path

import pytest
import redis

import raftcache
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.processes.cluster import kill, until_replicated

pytestmark = pytest.mark.integration

FAMILY = '''
"""Words."""

from raftcache.compat.redis.commands import Args, StringUpdate, Reply, CommandSpec


@CommandSpec("string", "reverse", 2, "write denyoom fast", bytes, summary="Reverses a string.")
def reverse(value: bytes | None, args: Args) -> Reply | StringUpdate:
    return None if value is None else StringUpdate(len(value), value[::-1])
'''


def test_new_command_needs_only_one_function(tmp_path: Path) -> None:
    package = tmp_path / "raftcache"
    shutil.copytree(Path(raftcache.__file__).parent, package)
    (package / "compat/redis/commands" / "words.py").write_text(FAMILY)
    environment = {"PYTHONPATH": str(tmp_path), "PYTHONSAFEPATH": "1"}
    plan = ClusterSpec(
        nodes=3, groups=4, port=0, directory=tmp_path / "data", environment=environment
    )
    with LocalCluster(plan) as cluster:
        cluster.wait_until_ready()
        host, port = cluster.nodes[0].resp.rsplit(":", 1)
        with redis.Redis(host=host, port=int(port), protocol=3) as client:
            assert client.execute_command("REVERSE", "missing") is None
            assert client.execute_command("COMMAND", "INFO", "reverse")["reverse"]["arity"] == 2
            assert client.command_getkeys("REVERSE", "key") == [b"key"]

            keys = [f"key{number}" for number in range(8)]
            """Keys that span several groups."""
            client.mset(dict.fromkeys(keys, "abc"))
            with client.pipeline() as transaction:
                for key in keys:
                    transaction.execute_command("REVERSE", key)
                assert transaction.execute() == [3] * len(keys)
            assert client.mget(keys) == [b"cba"] * len(keys)

            client.set("key", "abcd", ex=1000)
            assert client.execute_command("REVERSE", "key") == 4
            script = "return redis.call('REVERSE', KEYS[1]) + redis.call('STRLEN', KEYS[1])"
            assert client.eval(script, 1, "key") == 8
            assert client.execute_command("REVERSE", "key") == 4
            assert client.ttl("key") > 900
        expected = {**dict.fromkeys(keys, "cba"), "key": "dcba"}
        for url in cluster.urls:
            until_replicated(expected, url)
        for position in range(3):
            kill(cluster, position)
        for position in range(3):
            cluster.restart(position)
        cluster.wait_until_ready()
        for url in cluster.urls:
            until_replicated(expected, url)
