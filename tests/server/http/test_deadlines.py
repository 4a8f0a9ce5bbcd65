"""Timeouts of pipelined HTTP requests, which start when the requests arrive."""

import json
import re

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, REQUEST_TIMEOUT_S
from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage
from tests.support.server.connections import MEMCACHED_PORT, PortClient


def encode(line: str) -> bytes:
    """Encode a request that is given as its method, its target and an optional JSON body."""
    method, target, body = [*line.split(" ", 2), ""][:3]
    head = f"{method} {target} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


def batch(*keys: str, atomic: bool = False) -> str:
    operations = [{"op": "incr", "key": key} for key in keys]
    return f"POST /v1/batch {json.dumps({'operations': operations, 'atomic': atomic})}"


def commands(body: object) -> str:
    return f"POST /v1/commands {json.dumps(body)}"


def run(lines: list[str], stall_s: float = 4 * REQUEST_TIMEOUT_S) -> tuple[list[bytes], bool]:
    """Send a pipeline while the group of the key ``STALLED`` accepts no writes for ``stall_s``.

    Returns:
        The status codes, and whether the key ``LAST`` exists.
    """
    stage = Stage(size=1, groups=3, durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")
    client = PortClient(stage, HTTP_PORT)
    text = "\n".join(lines)
    for group, name in enumerate(("LAST", "OTHER", "STALLED")):
        text = text.replace(name, stage.key_of(group).decode())
    stage.node().replicas[2].proposer.pause()
    client.run_in_node(client.connection.data_received, b"".join(map(encode, text.split("\n"))))
    stage.wait(stall_s)
    stage.node().replicas[2].proposer.resume()
    stage.wait(REQUEST_TIMEOUT_S)
    statuses = re.findall(rb"HTTP/1.1 (\d+)", client.received_commands())
    assert len(statuses) == len(lines)
    return statuses, stage.read(stage.key_of(0)).status is Status.OK


WRITES = ["PUT /v1/keys/LAST 1", batch("LAST"), commands(["INCR", "LAST"])]


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize(
    "earlier",
    [
        ["PUT /v1/keys/STALLED 1"],
        ["PUT /v1/keys/STALLED 1", "GET /missing", "GET /healthz"],
        ["PUT /v1/keys/STALLED 1", batch("OTHER"), commands([["INCR", "OTHER"]])],
        [batch("OTHER", "STALLED")],
        [commands([["INCR", "STALLED"]])],
        [commands([["MSET", "OTHER", "1", "STALLED", "1"]]), batch("STALLED")],
        [batch("OTHER", "STALLED", atomic=True), batch("STALLED")],
    ],
)
def test_write_times_out_with_its_pipeline(earlier: list[str], write: str) -> None:
    _, applied = run([*earlier, write])
    assert not applied


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize(
    "earlier",
    [
        [f"GET /v1/keys/OTHER?wait={2 * REQUEST_TIMEOUT_S:g}s"],
        [f"GET /v1/keys/OTHER?wait={2 * REQUEST_TIMEOUT_S:g}s&timeout=5ms"],
        [commands([["BLPOP", "OTHER", 2 * REQUEST_TIMEOUT_S]])],
        ["PUT /v1/keys/STALLED 1", f"PUT /v1/keys/OTHER?timeout={2 * REQUEST_TIMEOUT_S:g}s 1"],
    ],
)
def test_late_success_restarts_the_timeout_of_its_pipeline(earlier: list[str], write: str) -> None:
    statuses, applied = run([*earlier, write])
    assert statuses[-2] in (b"200", b"201", b"404")
    assert applied


@pytest.mark.parametrize("deletion", ["DELETE /v1/keys?prefix=LAST", "DELETE /v1/keys/LAST"])
def test_deletion_times_out_with_its_pipeline(deletion: str) -> None:
    slow = f"PUT /v1/keys/STALLED?timeout={2 * REQUEST_TIMEOUT_S:g}s 1"
    statuses, exists = run(["PUT /v1/keys/LAST 1", slow, deletion], 2.1 * REQUEST_TIMEOUT_S)
    assert statuses == [b"201", b"503", b"503"]
    assert exists


@pytest.mark.parametrize("command", ['["INCR","STALLED"]', '["EVAL","return 1",1,"STALLED"]'])
@pytest.mark.parametrize(("timeout", "stall", "status"), [(0.2, 0.7, b"503"), (3, 2, b"200")])
def test_commands_use_the_timeout_parameter(
    command: str, timeout: float, stall: float, status: bytes
) -> None:
    line = f"POST /v1/commands?timeout={timeout * REQUEST_TIMEOUT_S:g}s {command}"
    assert run([line], stall * REQUEST_TIMEOUT_S)[0] == [status]
