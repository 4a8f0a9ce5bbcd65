"""Commands that expand small inputs are subject to a limit on their total."""

import tracemalloc
from typing import Any

import pytest

from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.dumps import bomb
from tests.support.resp.simulated_client import Client, front_end

SIZE = 8_000_000
TOO_LARGE = (
    b"-ERR transaction exceeds the limit of 33554432 bytes (a third of max_memory_clients); split"
    b" it into smaller transactions\r\n"
)
LIMITS: dict[str, Any] = {
    "max_value_bytes": 2**23,
    "max_work_bytes": 2**27,
    "max_work_steps": 100_000,
}
ABORTED = b"-EXECABORT Transaction discarded because of previous errors.\r\n"


@pytest.fixture(scope="module")
def client() -> Client:
    return Client(Stage(durable=False, size=1, **LIMITS), "n1")


def peak_memory(client: Client, *commands: tuple[bytes | str, ...]) -> tuple[int, list[bytes]]:
    """Run a pipeline, and return its peak memory usage and its replies."""
    tracemalloc.start()
    try:
        replies = client.pipeline(*commands)
        return tracemalloc.get_traced_memory()[1], replies
    finally:
        tracemalloc.stop()


def test_restore_accepts_highly_compressed_payloads(client: Client) -> None:
    for size in (1, 5, 40, 5000, 100_000, SIZE):
        request = ("RESTORE", "k", "0", bomb(size))
        assert client.pipeline(("DEL", "k"), request, request)[1:] == [
            b"+OK\r\n",
            b"-BUSYKEY Target key name already exists.\r\n",
        ]
        assert client.pipeline(("STRLEN", "k"), ("GETRANGE", "k", "-1", "-1"), ("TTL", "k")) == [
            b":%d\r\n" % size,
            b"$1\r\na\r\n",
            b":-1\r\n",
        ]
        assert client.pipeline((*request[:2], "60000", request[3], "REPLACE"), ("TTL", "k")) == [
            b"+OK\r\n",
            b":60\r\n",
        ]


def test_transaction_of_many_restores_has_bounded_memory(client: Client) -> None:
    restores = [("RESTORE", f"k{number}", "0", bomb(SIZE)) for number in range(50)]
    peak, replies = peak_memory(client, ("MULTI",), *restores, ("EXEC",), ("EXISTS", "k0"))
    assert peak < 20 * SIZE
    assert replies[-2].startswith(b"-EXECABORT")
    assert replies[-1] == b":0\r\n"
    replies = client.pipeline(("MULTI",), *restores[:4], ("EXEC",), ("STRLEN", "k3"))
    assert replies[-2:] == [b"*4\r\n" + 4 * b"+OK\r\n", b":%d\r\n" % SIZE]


def test_oversized_transaction_is_not_applied() -> None:
    stage = Stage(durable=False, size=1, **LIMITS)
    client = Client(stage, "n1", front_end(stage, "n1", limits=Limits(max_memory_clients=2**26)))
    sent = [("SET", "new", b"v" * SIZE)] * 5
    replies = client.pipeline(("MULTI",), *sent, ("GET", "new"), ("EXEC",), ("GET", "new"))
    assert replies[-4:] == [TOO_LARGE, b"+QUEUED\r\n", ABORTED, b"$-1\r\n"]


def test_lcs_work_counts_toward_transaction_budget(client: Client) -> None:
    """All 256 byte values have to be located in the long string."""
    client.pipeline(("SET", "{t}a", bytes(range(256))), ("SET", "{t}b", bytes(range(256)) * 256))
    request = ("LCS", "{t}a", "{t}b", "LEN")
    assert client.pipeline(request) == [b":256\r\n"]
    assert client.pipeline(("MULTI",), *[request] * 3, ("EXEC",))[-1].count(b":256\r\n") == 3
    rejected = client.pipeline(("MULTI",), *[request] * 5, ("EXEC",))[-1]
    assert rejected.startswith(b"-EXECABORT") and b"max_work_steps" in rejected
