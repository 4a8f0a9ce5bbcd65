"""Request encoding for each protocol, and the driver of the load generator in ``load.c``."""

from __future__ import annotations

import atexit
import functools
import json
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from raftcache.tools.loadgen.protocols import http_message, resp_command

from .machine import cpu_seconds
from .stats import BenchmarkError, RunResult

PROTOCOLS = ("resp", "http", "grpc")
NUMBER = b"########"
"""The generator replaces each occurrence in a request with a random number."""


class Request(NamedTuple):
    data: bytes
    replies: int = 1
    min_reply_bytes: int = 1
    """A shorter reply, such as a miss, counts as an error."""


def read(protocol: str, key: bytes, value_bytes: int) -> Request:
    if protocol == "grpc":
        return Request(_etcd_call(b"Range", key), 1, value_bytes)
    if protocol == "http":
        return Request(http_message("GET", f"/v1/keys/{key.decode()}"), 1, value_bytes)
    return Request(resp_command(b"GET", key), 1, value_bytes)


def write(protocol: str, key: bytes, value: bytes) -> Request:
    if protocol == "grpc":
        return Request(_etcd_call(b"Put", key, value))
    if protocol == "http":
        return Request(http_message("PUT", f"/v1/keys/{key.decode()}", value))
    return Request(resp_command(b"SET", key, value))


def _etcd_call(method: bytes, *fields: bytes) -> bytes:
    """Encode the HEADERS and DATA frames of a call, with the first fields of its message."""

    def sized(data: bytes) -> bytes:
        assert len(data) < 127, "HPACK and Protocol Buffers encode only short lengths alike"
        return bytes([len(data)]) + data

    def frame(kind: int, flags: int, payload: bytes) -> bytes:
        return struct.pack(">IBI", len(payload) << 8 | kind, flags, 0) + payload

    # RFC 7541, appendix A: POST, http, :authority, :path and content-type.
    headers = b"\x83\x86\x01" + sized(b"bench") + b"\x04" + sized(b"/etcdserverpb.KV/" + method)
    headers += b"\x0f\x10" + sized(b"application/grpc") + b"\0" + sized(b"te") + sized(b"trailers")
    message = b"".join(bytes([n << 3 | 2]) + sized(field) for n, field in enumerate(fields, 1))
    return frame(1, 4, headers) + frame(0, 1, struct.pack(">BI", 0, len(message)) + message)


@functools.cache
def _generator() -> Path:
    program = Path(tempfile.mkdtemp(prefix="raftcache-load-"), "load")
    atexit.register(shutil.rmtree, program.parent)
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-O2", source, "-o", program, "-lm"], check=True)
    return program


def generate(
    protocol: str,
    targets: Sequence[tuple[int, Sequence[Request]]],
    pids: Sequence[int],
    clients: int,
    seconds: float = 0,
    *,
    total: int = 0,
    keys: int = 1,
    rate: float = 0,
    pipeline: int = 1,
) -> RunResult:
    """Warm up, and then measure for ``seconds`` and until ``total`` requests have completed.

    Args:
        targets: Local ports, each with the requests that its share of the clients cycles through.
        pids: The servers, whose CPU time is measured.
        keys: The number of different values of ``NUMBER``.
        rate: Requests per second. With 0, each client sends as soon as it has a reply.
        pipeline: The number of operations that each request counts as.
    """
    header = PROTOCOLS.index(protocol), keys, rate, seconds, total, len(targets)
    plan = [b"%f;" % number for number in header]
    for port, requests in targets:
        plan.append(b"%d;%d;%d;" % (port, max(1, clients // len(targets)), len(requests)))
        plan += (b"%d;%d;%d;%b" % (*counts, len(data), data) for data, *counts in requests)
    with tempfile.TemporaryFile() as file:
        file.writelines(plan)
        file.seek(0)
        pipe = subprocess.PIPE
        with subprocess.Popen([_generator()], stdin=file, stdout=pipe, stderr=pipe) as process:
            process.stdout.readline()
            before_s = cpu_seconds(pids)
            process.stdout.readline()
            server_cpu_s = cpu_seconds(pids) - before_s
            output, error = process.stdout.read(), repr(process.stderr.read())[2:-1]
    if process.returncode or not (report := json.loads(output))["requests"]:
        raise BenchmarkError(f"the load failed: {error}")
    operations, own_cpu_s = report["requests"] * pipeline, report["generator_cpu_s"]
    return {
        "ops_per_s": operations / report["seconds"],
        "server_cpu_us_per_op": server_cpu_s / operations * 1e6,
        "generator_percent": 100 * own_cpu_s / (own_cpu_s + server_cpu_s),
        "p50_ms": report["p50_ms"],
        "p99_ms": report["p99_ms"],
        **({"errors": report["errors"], "first_error": error} if report["errors"] else {}),
    }
