"""Tests of the command table."""

import pytest

from raftcache.compat.redis.commands.spec import TABLE
from tests.support.resp.server import Served


async def test_every_command_rejects_wrong_arity(served: Served) -> None:
    wire = await served.connect()
    for name, command in sorted(TABLE.items()):
        if command.arity == -1:
            continue
        wrong_count = abs(command.arity) - 1 if command.arity < 0 else command.arity + 1
        reply = await wire.call(name.lower(), *["x"] * (wrong_count - 1))
        reply_text = f"wrong number of arguments for '{command.name}' command\r\n"
        aborted = "EXECABORT Transaction discarded because of:"
        assert reply.decode() == f"-{aborted if name == b'EXEC' else 'ERR'} {reply_text}"


@pytest.mark.parametrize("command", [c.name for c in TABLE.values() if c.subcommands])
async def test_help_lists_all_subcommands(command: str, served: Served) -> None:
    subcommands = TABLE[command.upper().encode()].subcommands
    wire = await served.connect()
    listed = (await wire.call(command, "help")).decode().split("\r\n")[2:-3]
    assert listed == [f"+{name.upper()}" for name in subcommands]
    for name, arity in subcommands.items():
        reply = await wire.call(command, name, *["x"] * (abs(arity) - 2))
        assert b"unknown subcommand" not in reply and b"wrong number" not in reply


@pytest.mark.parametrize("resp", [2, 3])
async def test_every_command_replies_without_internal_error(resp: int, served: Served) -> None:
    for name, command in TABLE.items():
        for count in range(abs(command.arity) - 1, 6):
            wire = await served.connect()
            await wire.call("HELLO", resp)
            reply = await wire.call(name, *["0"] * count)
            assert reply and b"internal error" not in reply, (name, count, reply)
            if name not in (b"QUIT", b"CLIENT") and not name.endswith(b"SUBSCRIBE"):
                assert await wire.call("ECHO", "still here") in (
                    b"$10\r\nstill here\r\n",
                    b"+QUEUED\r\n",
                )
            wire.close()
    served.close()


async def test_cached_cluster_layout_is_current(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single node owns all slots of all groups. Without a leader, it returns ``CLUSTERDOWN``."""
    all_slots = b"*1\r\n*3\r\n:0\r\n:16383\r\n*4\r\n$9\r\n127.0.0.1\r\n:%d\r\n" % served.port
    assert (await served.call("CLUSTER", "SLOTS")).startswith(all_slots)
    with monkeypatch.context() as patch:
        patch.setattr(served.node.balancer, "advertised_leader", lambda group: None)
        patch.setattr(served.node, "is_isolated", lambda: True)
        for subcommand in ("SLOTS", "SHARDS", "NODES"):
            reply = await served.call("CLUSTER", subcommand)
            assert reply == b"-CLUSTERDOWN no group has a known leader\r\n"
    assert (await served.call("CLUSTER", "SLOTS")).startswith(all_slots)
    assert b"connected 0-" in await served.call("CLUSTER", "NODES")


async def test_oversized_mget_and_exec_replies_are_rejected(served: Served) -> None:
    """Otherwise, a client could request gigabytes by repeating a key."""
    wire = await served.connect()
    value = b"v" * 100_000
    await wire.call("SET", "k", value)
    assert (await wire.call("MGET", "k", "none", "k")).count(value) == 2
    rejected = await wire.call("MGET", "k", "k", "k")
    assert rejected.startswith(b"-ERR the total size of the values exceeds max_response_bytes")
    commands = [("MULTI",), *[("GET", "k")] * 4, ("APPEND", "k", ""), ("EXEC",)]
    reply_text = (await wire.pipeline(*commands))[-1]
    assert reply_text.startswith(b"-EXECABORT") and b"max_response_bytes" in reply_text
    assert b"".join(await wire.pipeline(*[("GET", "k")] * 60)).count(value) == 60, (
        "the limit is per command"
    )
