"""Tests of the progress line of ``raftcache import``."""

import contextlib

import pytest

from raftcache.compat.redis.migrate import servers
from raftcache.compat.redis.migrate.mirror import Mirror
from raftcache.compat.redis.migrate.session import _format_progress
from tests.support.processes.servers import running


@pytest.mark.integration
async def test_progress_reports_in_sync_only_after_initial_copy() -> None:
    with running() as other, running() as empty, contextlib.ExitStack() as stack:
        other.execute("SET", "key", 1)
        source, target = (
            servers.RedisServer(
                [servers.RedisAddress("127.0.0.1", each.port)], servers.ServerCredentials(), print
            )
            for each in (other, empty)
        )
        for server in (source, target):
            stack.callback(server.close)
            await server.open(raftcache=False)
        mirror = Mirror(source, target, None, print)
        stack.callback(mirror.changes.close)
        await mirror.preserve_target_keys()
        assert "In sync" not in _format_progress(mirror)
        assert (await mirror.compare()).different
        assert "In sync" not in _format_progress(mirror)
        await mirror.copy(empty=True)
        assert _format_progress(mirror) == "In sync; 0 changes copied."
