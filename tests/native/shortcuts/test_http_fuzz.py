"""A seeded fuzzer that compares the fast path with aiohttp. ``test_sanitizers`` runs it too.

The requests follow the endpoint declarations, so a new parameter is covered without a change here.
"""

import json
import random
import re
import traceback
from collections import Counter
from itertools import zip_longest
from types import SimpleNamespace

import msgspec
import pytest

from jepsen_like.simulation.cluster import HTTP_PORT
from raftcache.server.http import problems
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.transport.fastpath import HttpFastPath
from tests.support.acl.simulated_client import Client
from tests.support.cluster.stage import Stage
from tests.support.native.http import HttpClient
from tests.support.repetitions import EXAMPLES, seeds

VERSION = "<version------->"
"""Stands for the version that the server returned last, and has its length."""
NUMBERS = ["1", "2", "7", "-3", "0", VERSION, VERSION]
DURATIONS = ["9h", "540m", "32400", "1h30m", "0.25d", "7200000ms"]
VALUES = {
    "timeout": ["2s", "1750ms", "60", "1m1ms"],
    "ttl": [*DURATIONS, "never"],
    "recache": ["30s", "99h"],
    "max_staleness": ["1s"],
    "consistency": ["stale", "linearizable"],
    "keep_ttl": ["true", "false"],
    "encoding": ["auto", "base64"],
    "wait": ["0"],
    "holder": ["a" * 32 + ".n1", "b" * 32 + ".n%31", "c" * 31 + ".n1"],
}
ODD_VALUES = [
    *("", "0", "-0", "01", "+1", "1.0", "1e3", "null", "True", "%31", "1%20", "never", "stale"),
    *("4294901759", "4294901760", str(2**63 - 1), str(2**63), str(-(2**63)), str(-(2**63) - 1)),
    *("9007199254740993ms", "1d1d1d1d1d1d", "1.s"),
]
FIELDS = [
    *("If-Match: *", "If-None-Match: *", f'If-Match: "{VERSION}"', f'If-None-Match: "{VERSION}"'),
    *(f'If-Match: "1", "{VERSION}"', f'if-none-match: W/"{VERSION}"', 'If-Match: "x"'),
    *("Idempotency-Key: <key>", 'idempotency-key: "<key>"', "Idempotency-Key: <key>-2"),
    *("Sec-Fetch-Site: same-origin", "Origin: http://localhost", "Accept: */*", "X-Empty:"),
]
ODD_FIELDS = [
    *("Sec-Fetch-Site: cross-site", "Origin: null", "Host: other.example.com", "If-Match: 1"),
    *("Idempotency-Time: x", "Idempotency-Key:", "If-Modified-Since: x", "If-Unmodified-Since: x"),
    *("Raftcache-Flags: 1", "Content-Type: text/plain", "Content-Length: 0", "Connection: close"),
    *("Authorization: Basic", "Content-Encoding: gzip", "X-Tab:\t a\t", "X-Folded: a\r\n b"),
]
OPERATIONS = [
    *({"op": name} for name in ("get", "get", "delete", "incr")),
    {"op": "set", "value": "5"},
    {"op": "set", "value": "x" * 5000, "flags": 3},
    {"op": "set", "value_base64": "/w==", "if_absent": True},
    {"op": "expire", "ttl": "9h"},
    {"op": "incr", "by": 5, "max": 6},
]
COMMANDS = [
    ["STRLEN", "<key>"],
    ["GET", "<key>"],
    ["HINCRBY", "<key>c", "a", 1],
    ["PING"],
    ["X"],
    [],
]
SERVED = [each for each in ENDPOINTS if each.plan]


def body_for(rng: random.Random, endpoint: Endpoint) -> str:
    if endpoint.path == "/v1/batch/get":
        return json.dumps({"keys_base64": rng.choices(["YQ==", "Yg=="], k=rng.randrange(3))})
    if endpoint.path == "/v1/commands":
        return json.dumps(rng.choice(COMMANDS))
    if endpoint.path != "/v1/batch":
        return rng.choice(["5", "5", "", "text", "x" * 9000, "y" * 20_000])
    atomic = rng.random() < 0.4
    choices = OPERATIONS + [{"op": "check", "if_exists": True}] * (atomic or rng.random() < 0.1)
    operations = [
        each | {"key": "<key>" + rng.choice(["", "", "b", "c"])}
        for each in rng.choices(choices, k=rng.choice([0, 1, 2, 2, 3, 6]))
    ]
    return json.dumps({"operations": operations, "atomic": atomic})


def request_for(rng: random.Random) -> str:
    endpoint = rng.choice(SERVED)
    parameters = []
    for field in msgspec.structs.fields(endpoint.query):
        if rng.random() < (0.95 if field.required else 0.22):
            usual = VALUES.get(field.name, NUMBERS)
            values = ODD_VALUES if rng.random() < 0.15 and field.name != "wait" else usual
            parameters += [f"{field.name}={rng.choice(values)}"] * rng.choice([1] * 30 + [2])
    rng.shuffle(parameters)
    key = "<key>" + rng.choice([""] * 20 + ["%62", "/incr", "%", "/", "k" * 1020])
    target = endpoint.path.replace("{key}", key) + "?" * bool(parameters) + "&".join(parameters)
    fields = ["Host: localhost", *rng.choices(FIELDS, k=rng.choice([0, 0, 0, 1, 1, 2]))]
    fields += rng.choices(ODD_FIELDS, k=rng.random() < 0.1)
    body = ""
    if endpoint.body is not None or rng.random() < 0.02:
        body = body_for(rng, endpoint)
        fields += ["Content-Type: application/json", "Content-Length: <length>"]
    rng.shuffle(fields)
    method = "HEAD" if endpoint.method == "GET" and rng.random() < 0.2 else endpoint.method
    head = "\r\n".join([f"{method} {target} HTTP/1.1", *fields, "", ""])
    return head.replace("<length>", str(len(body))) + body


def damage(rng: random.Random, text: str) -> str:
    """Insert, replace or remove one byte of the head."""
    index = rng.randrange(text.index("\r\n\r\n") + 4)
    byte = rng.choice(["", *' \t\r\n\0\x7f\xff%&=?#/:"-,0'])
    return text[:index] + byte + text[index + rng.randrange(2) :]


class Side:
    """A node with or without the fast path."""

    def __init__(self, native: bool) -> None:
        self.stage = Stage(durable=False, size=1, groups=3, native=native)
        self.server = Client(self.stage, port=HTTP_PORT).connection.server

    def converse(self, chunks: list[tuple[str, int]]) -> list[object]:
        """Send each chunk in two parts. Return the responses, the metrics and the memory in use."""
        client = HttpClient(self.stage, self.server)
        counted = Counter(self.server.counters.requests)
        versions = [b"1" * len(VERSION)]

        def number_version(match: re.Match[bytes]) -> bytes:
            if match[0] not in versions:
                versions.append(match[0])
            return b"version %d" % versions.index(match[0])

        observed: list[object] = []
        for text, split in chunks:
            data = text.encode("latin-1").replace(VERSION.encode(), versions[-1])
            for part in filter(None, (data[:split], data[split:])):
                client.call(client.connection.data_received, part)
            self.stage.wait(0.03)
            output = re.sub(rb"Date: [^\r]*", b"", client.take())
            output = re.sub(rb'Length: \d+(?=\r\n\r\n\{[^\r]*"ttl_ms")', b"", output)
            output = re.sub(rb'(?:TTL-Ms: |"ttl_ms":)(\d+)', round_ttl, output)
            observed += re.sub(rb"(?<!\d)\d{16}(?!\d)", number_version, output).split(b"\r\n")
        observed.append(Counter(self.server.counters.requests) - counted)
        client.close()
        return [*observed, client.connection.account.used_bytes]


def round_ttl(match: re.Match[bytes]) -> bytes:
    return b"ttl of %d minutes" % ((int(match[1]) + 15_000) // 60_000)


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_fast_path_responds_like_aiohttp(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = Counter[bool]()
    plan = HttpFastPath._plan

    def count_plan(*arguments):
        planned = plan(*arguments)
        outcomes[planned is not None] += 1
        return planned

    monkeypatch.setattr(HttpFastPath, "_plan", count_plan)
    errors = list[str]()
    log = SimpleNamespace(exception=lambda *_, **__: errors.append(traceback.format_exc()))
    monkeypatch.setattr(problems, "_log", log)
    rng = random.Random(seed)
    sides = Side(native=True), Side(native=False)
    for number in range(3 * EXAMPLES):
        chunks = []
        for _ in range(rng.randrange(2, 7)):
            requests = [request_for(rng) for _ in range(rng.choice([1, 1, 1, 2, 4]))]
            text = "".join(requests).replace("<key>", f"k{number:04}")
            text = damage(rng, text) if rng.random() < 0.08 else text
            chunks.append((text, rng.choice([0, 0, 0, len(text) - 1, rng.randrange(len(text))])))
        chunks.append((f"GET /v1/keys/k{number:04} HTTP/1.1\r\nHost: localhost\r\n\r\n", 0))
        fast, complete = (side.converse(chunks) for side in sides)
        assert not errors, errors[0]
        for lines in zip_longest(fast, complete):
            if lines[0] != lines[1]:  # pytest would take minutes to explain an assertion
                sent = [(text[:600], split) for text, split in chunks]
                pytest.fail(f"{lines[0]!r:.300} is not {lines[1]!r:.300} after {sent}")
    assert outcomes[True] > EXAMPLES and outcomes[False]
