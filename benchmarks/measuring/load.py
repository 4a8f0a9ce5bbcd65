"""Request encoding for each protocol, and the driver of the load generator in ``load.c``."""

import atexit
import base64
import functools
import json
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from raftcache.runtime.process import allow_clients
from raftcache.tools.loadgen.protocols import http_message, resp_command

from .machine import cpu_seconds
from .stats import BenchmarkError, RunResult
from .systems import System

PROTOCOLS = ("resp", "http", "grpc", "memcached")
NUMBER = b"########"
"""The generator replaces each occurrence in a request with a random number."""
TIMEOUT_S = 1.0
RETRIES = 2


class Request(NamedTuple):
    data: bytes
    replies: int = 1
    min_reply_bytes: int = 1
    """A shorter reply, such as a miss, counts as an error."""


Targets = Sequence[tuple[int, Sequence[Request]]]
"""Local ports, each with the requests that its share of the clients cycles through."""


def read(protocol: str, key: bytes, value_bytes: int) -> Request:
    if protocol == "grpc":
        return etcd_call(b"Range", protobuf({1: key}), value_bytes)
    if protocol == "http":
        return Request(http_message("GET", f"/v1/keys/{key.decode()}"), 1, value_bytes)
    if protocol == "memcached":
        return Request(b"get %b\r\n" % key, 1, value_bytes)
    return Request(resp_command(b"GET", key), 1, value_bytes)


def write(protocol: str, key: bytes, value: bytes, ttl_s: int = 0) -> Request:
    """Encode a write. etcd ignores ``ttl_s``, because its keys expire only through leases."""
    if protocol == "grpc":
        return etcd_call(b"Put", protobuf({1: key, 2: value}))
    if protocol == "http":
        query = f"?ttl={ttl_s}s" if ttl_s else ""
        return Request(http_message("PUT", f"/v1/keys/{key.decode()}{query}", value))
    if protocol == "memcached":
        return Request(b"set %b 0 %d %d\r\n%b\r\n" % (key, ttl_s, len(value), value))
    options = (b"EX", b"%d" % ttl_s) if ttl_s else ()
    return Request(resp_command(b"SET", key, value, *options))


def _varint(number: int) -> bytes:
    """Encode a Protocol Buffers varint. HPACK encodes lengths below 127 in the same way."""
    high, low = divmod(number, 128)
    assert high < 128, "the number needs more than 2 bytes"
    return bytes([low | 128, high] if high else [low])


def _sized(data: bytes) -> bytes:
    return _varint(len(data)) + data


def protobuf(fields: Mapping[int, bytes | int]) -> bytes:
    """Encode a message, given its fields by number. To repeat a field, concatenate messages."""
    return b"".join(
        _varint(number << 3) + _varint(value)
        if isinstance(value, int)
        else _varint(number << 3 | 2) + _sized(value)
        for number, value in fields.items()
    )


def etcd_call(method: bytes, message: bytes, min_reply_bytes: int = 1) -> Request:
    """Encode the HEADERS and DATA frames of a call to etcd's KV service."""

    def frame(kind: int, flags: int, payload: bytes) -> bytes:
        return struct.pack(">IBI", len(payload) << 8 | kind, flags, 0) + payload

    # RFC 7541, appendix A: POST, http, :authority, :path and content-type.
    headers = b"\x83\x86\x01" + _sized(b"bench") + b"\x04" + _sized(b"/etcdserverpb.KV/" + method)
    headers += b"\x0f\x10" + _sized(b"application/grpc")
    headers += b"\0" + _sized(b"te") + _sized(b"trailers")
    data = frame(1, 4, headers) + frame(0, 1, struct.pack(">BI", 0, len(message)) + message)
    return Request(data, 1, min_reply_bytes)


@functools.cache
def _generator() -> Path:
    program = Path(tempfile.mkdtemp(prefix="raftcache-load-"), "load")
    atexit.register(shutil.rmtree, program.parent)
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-O2", source, "-o", program, "-lm", "-lssl", "-lcrypto"], check=True)
    return program


def _plan(
    protocol: str,
    targets: Targets,
    clients: int,
    keys: int,
    password: bytes,
    tls: bool,
    *,
    pooled: bool,
) -> bytes:
    """Encode the input that the generator's ``main`` reads."""

    def encode(request: Request) -> bytes:
        data, *counts = request
        if password and protocol == "http":
            token = base64.b64encode(b"default:" + password)
            data = data.replace(b"\r\n", b"\r\nAuthorization: Basic %b\r\n" % token, 1)
        return b"%d;%d;%d;%b" % (*counts, len(data), data)

    login = Request(b"")
    if password and protocol == "resp":
        login = Request(resp_command(b"AUTH", password))
    elif password and protocol == "memcached":
        login = write(protocol, b"login", b"default " + password)
    patience = (TIMEOUT_S, RETRIES) if pooled else (0, 0)
    plan = [b"%f;" % x for x in (PROTOCOLS.index(protocol), keys, *patience, tls, len(targets))]
    for port, requests in targets:
        plan.append(b"%d;%d;%d;" % (port, max(1, clients // len(targets)), len(requests)))
        plan += map(encode, requests)
    return b"".join([*plan, encode(login)])


def generate(
    protocol: str,
    targets: Targets,
    pids: Sequence[int],
    clients: int,
    seconds: float = 0,
    *,
    total: int = 0,
    keys: int = 1,
    rate: float = 0,
    pipeline: int = 1,
    password: bytes = b"",
    tls: bool = False,
) -> RunResult:
    """Warm up, and then measure for ``seconds`` and until ``total`` requests have completed.

    Args:
        pids: The servers, whose CPU time is measured.
        keys: The number of different values of ``NUMBER``.
        rate: Requests per second. With 0, each client sends as soon as it has a reply.
        pipeline: The number of operations that each request counts as.
    """
    with tempfile.TemporaryFile() as file:
        file.write(_plan(protocol, targets, clients, keys, password, tls, pooled=False))
        file.write(b"%f;%f;%d;" % (rate, seconds, total))
        file.seek(0)
        pipe = subprocess.PIPE
        with subprocess.Popen([_generator()], stdin=file, stdout=pipe, stderr=pipe) as process:
            process.stdout.readline()
            before_s = cpu_seconds(pids)
            process.stdout.readline()
            server_cpu_s = cpu_seconds(pids) - before_s
            output = process.stdout.read()
            error = repr(process.stderr.read())[2:-1]
    if process.returncode or not (report := json.loads(output))["requests"]:
        raise BenchmarkError(f"the load failed: {error}")
    operations = report["requests"] * pipeline
    own_cpu_s = report["generator_cpu_s"]
    return {
        "ops_per_s": operations / report["seconds"],
        "server_cpu_us_per_op": server_cpu_s / operations * 1e6,
        "generator_percent": 100 * own_cpu_s / (own_cpu_s + server_cpu_s),
        "p50_ms": report["p50_ms"],
        "p99_ms": report["p99_ms"],
        **({"errors": report["errors"], "first_error": error} if report["errors"] else {}),
    }


class Pool:
    """Ordinary clients: a bounded pool of connections, with one request in flight on each.

    Requests arrive at random times, and fail at once if the pool is exhausted. Half of them are
    writes. An attempt that exceeds ``TIMEOUT_S``, including the handshake and the login, closes its
    connection. A failed request is retried at once, ``RETRIES`` times. gRPC clients instead share
    one connection per port, and cancel only the call. The clients run only during a method call.
    """

    KEYS = 1000
    VALUE = b"v" * 100

    def __init__(
        self, stack: ExitStack, system: System, size: int, password: bytes, tls: bool = False
    ) -> None:
        """Store the keys, and start a generator that runs until ``stack`` closes."""
        protocol = system.protocol
        ports = system.ports()
        self.size = size
        writes = [write(protocol, b"%08d" % n, self.VALUE) for n in range(self.KEYS)]
        for port in ports:  # each node verifies the password once, which is slow by design
            generate(
                protocol, [(port, writes)], (), 16, total=self.KEYS, password=password, tls=tls
            )
        update = write(protocol, NUMBER, self.VALUE)
        if system.needs_wait:
            update = Request(update.data + resp_command(b"WAIT", b"1", b"0"), replies=2)
        targets = [(port, [read(protocol, NUMBER, len(self.VALUE)), update]) for port in ports]
        allow_clients(size)
        pipe = subprocess.PIPE
        self.process = stack.enter_context(
            subprocess.Popen([_generator()], stdin=pipe, stdout=pipe)
        )
        stack.callback(self.process.kill)
        self.process.stdin.write(
            _plan(protocol, targets, size, self.KEYS, password, tls, pooled=True)
        )

    def saturate(self, clients: int, seconds: float) -> float:
        """Keep ``clients`` requests in flight, and return the successes per second."""
        return self._step(0, seconds, clients)[0]

    def offer(self, rate: float, seconds: float) -> float:
        """Offer ``rate`` requests per second, and return the successes per second."""
        return self._step(rate, seconds, self.size)[0]

    def success_share(self, rate: float, seconds: float) -> float:
        """Offer requests, wait for their outcomes, and return the fraction that succeeded."""
        return self._step(rate, seconds, self.size, awaits=True)[1]

    def _step(self, rate: float, seconds: float, limit: int, awaits: bool = False) -> list[float]:
        self.process.stdin.write(b"%f;%f;%d;%d;" % (rate, seconds, limit, awaits))
        self.process.stdin.flush()
        if not (line := self.process.stdout.readline()):
            raise BenchmarkError("the load generator exited; see its standard error")
        return [*map(float, line.split())]
