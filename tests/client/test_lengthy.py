"""Tests of requests during which a healthy node is silent, against stub servers."""

import asyncio
import threading
import time

import pytest

import raftcache
from raftcache import Client
from tests.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

TIMEOUT_S = 2.0
CALLS = {
    "delete_prefix": lambda client: client.delete_prefix("p"),
    "delete_prefix with timeout": lambda client: client.delete_prefix("p", timeout=600),
    "asyncio": lambda client: asyncio.run(client.aio.delete_prefix("p")),
}


def connect(*nodes):
    return Client([node.url for node in nodes], discover=False, timeout=TIMEOUT_S)


def writes(node):
    return [each for each in node.requests if each.method != "GET"]


@pytest.fixture
def hang():
    """Make a stub hang from ``after_s`` seconds after its first write, which never completes."""
    resumed = threading.Event()

    def hang(node, after_s=0.0):
        hangs_at = []

        def delay(target):
            if target != "/healthz":
                hangs_at.append(time.monotonic() + after_s)
            if target != "/healthz" or (hangs_at and time.monotonic() >= hangs_at[0]):
                resumed.wait(WAIT_TIMEOUT_S)

        node.before_response = delay
        return node

    yield hang
    resumed.set()


@pytest.fixture
def node(stub):
    return lambda: stub(200, b'{"deleted": 3}')


@pytest.mark.parametrize("name", CALLS)
def test_request_leaves_node_that_hangs(node, hang, name):
    hung, healthy = hang(node()), node()
    CALLS[name](connect(hung, healthy))
    assert (len(writes(hung)), len(writes(healthy))) == (1, 1)


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("status", [0, 504])
def test_request_is_repeated_after_unknown_outcome(node, name, status):
    failing, healthy = node(), node()
    failing.before_response = lambda x: setattr(
        failing, "status", 200 if x == "/healthz" else status
    )
    CALLS[name](connect(failing, healthy))
    assert (len(writes(failing)), len(writes(healthy))) == (1, 1)


def test_repeat_supersedes_the_first_attempt(node, hang):
    hung, healthy = hang(node()), node()
    connect(hung, healthy).delete_prefix("p")
    first, second = (writes(x)[0].headers["Deletion-Attempt"] for x in (hung, healthy))
    assert (first[-2:], second) == ("/0", first[:-1] + "1")


def test_flush_is_not_left_with_node_that_already_hangs(node):
    hung, healthy = node(), node()
    resumed = threading.Event()
    hung.before_response = lambda target: resumed.wait(WAIT_TIMEOUT_S)
    connect(hung, healthy).flush()
    resumed.set()
    assert (len(writes(hung)), len(writes(healthy))) == (0, 1)


def test_flush_is_not_repeated_after_its_node_hangs(node, hang):
    hung, healthy = hang(node()), node()
    with pytest.raises(raftcache.OutcomeUnknown):
        connect(hung, healthy).flush()
    assert (len(writes(hung)), len(writes(healthy))) == (1, 0)


def test_long_deletion_on_healthy_node_is_sent_once(node):
    busy, other = node(), node()
    busy.before_response = lambda x: x == "/healthz" or time.sleep(1.2 * TIMEOUT_S)
    assert connect(busy, other).delete_prefix("p") == 3
    assert (len(writes(busy)), len(writes(other))) == (1, 0)


def test_long_deletion_leaves_node_that_hangs_after_the_timeout(node, hang):
    assert connect(hang(node(), 1.2 * TIMEOUT_S), node()).delete_prefix("p") == 3


def test_deletion_fails_if_all_nodes_hang(node, hang):
    with pytest.raises(raftcache.OutcomeUnknown, match="timed out"):
        connect(hang(node()), hang(node())).delete_prefix("p")


def test_deletion_fails_if_group_stays_unavailable(stub):
    node = stub(503, b'{"type": "urn:raftcache:problem:unavailable", "detail": ""}')
    node.before_response = lambda x: x == "/healthz" or time.sleep(TIMEOUT_S / 4)
    with pytest.raises(raftcache.Unavailable):
        connect(node).delete_prefix("p")
