"""The backup endpoints of a node that is still starting."""

from __future__ import annotations

import aiohttp
import pytest

from raftcache.raft.member_list import MemberList
from raftcache.server.http import HttpServer
from tests.support.resp.server import Served, served

__all__ = ["served"]


async def test_restore_target_is_unavailable_without_the_membership_list(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A budget that is not known yet must not let an oversized restore start."""
    monkeypatch.setattr(served.node.topology, "member_list", MemberList())
    server = HttpServer(served.server.context, served.node.metrics.front_end("http"))
    url = f"http://127.0.0.1:{await server.start('127.0.0.1', 0)}/v1/restore"
    try:
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            assert response.status == 503
            assert "membership list" in await response.text()
    finally:
        server.close()
