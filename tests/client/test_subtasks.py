"""Tests of the attempts and probes that a call advances itself."""

from functools import partial

import pytest

from raftcache.client.routing.pool import probe_node
from raftcache.client.transport.connection import Node
from raftcache.client.transport.drivers import BLOCKING
from raftcache.client.transport.subtasks import Subtask


def test_unstarted_probe_is_dropped_without_a_warning(recwarn: pytest.WarningsRecorder) -> None:
    Subtask(BLOCKING, Node("http://127.0.0.1:1", b"", None), partial(probe_node, deadline=0.0))
    assert not recwarn.list
