"""Tests that generated requests are well formed and cover exactly the requested keys."""

import collections
import itertools
import random

import hiredis
from hypothesis import given
from hypothesis import strategies as st

from raftcache.tools.loadgen.protocols import http_request, resp_request
from raftcache.tools.loadgen.workload import Workload, fill_requests, key_numbers, requests


def parse_commands(chunks: list[bytes]) -> list[list[bytes]]:
    reader = hiredis.Reader()
    for chunk in chunks:
        reader.feed(chunk)
    found = []
    while (command := reader.gets()) is not False:
        found.append(command)
    return found


@given(
    st.sampled_from(["set", "get", "mixed", "incr"]),
    st.integers(1, 10**9),
    st.integers(0, 200),
    st.integers(1, 20),
)
def test_pipelines_contain_valid_commands_within_keyspace(
    name: str, keys: int, value_bytes: int, pipeline: int
) -> None:
    workload = Workload(name, keys, value_bytes, 0.0, pipeline)
    chunks = list(itertools.islice(requests(workload, resp_request), 20))
    for chunk in chunks:
        found = parse_commands([chunk])
        assert len(found) == pipeline
        for verb, key, *value in found:
            assert len(key) == 16
            assert int(key[4:]) < keys
            assert (
                verb
                in {
                    "set": (b"SET",),
                    "get": (b"GET",),
                    "incr": (b"INCR",),
                    "mixed": (b"SET", b"GET"),
                }[name]
            )
            assert value == ([workload.value()] if verb == b"SET" else [])


def test_template_preserves_percent_signs() -> None:
    def make(op: str, number: str, value: bytes) -> bytes:
        return f"100% of {number} %d".encode()

    chunk = next(requests(Workload("set", 1, pipeline=2), make))
    assert chunk == b"100% of 000000000000 %d" * 2


@given(st.integers(1, 500), st.integers(1, 64))
def test_fill_requests_store_exactly_the_keyspace(keys: int, pipeline: int) -> None:
    chunks = list(fill_requests(Workload("get", keys), resp_request, pipeline))
    stored = [int(key[4:]) for _, key, _ in parse_commands(chunks)]
    assert set(stored) == set(range(keys))
    assert len(stored) == len(chunks) * pipeline < keys + pipeline


def test_uniform_keys_rarely_repeat_in_large_keyspace() -> None:
    samples = itertools.islice(key_numbers(random.Random(1), 10_000_000, 0.0), 100_000)
    assert len({int(number) for number in samples}) > 99_000


@given(st.integers(1, 1000), st.floats(0.5, 2.0))
def test_zipf_keys_are_within_keyspace(keys: int, zipf: float) -> None:
    samples = itertools.islice(key_numbers(random.Random(1), keys, zipf), 200)
    assert all(0 <= number < keys for number in samples)


def test_zipf_keys_follow_expected_distribution() -> None:
    samples = list(itertools.islice(key_numbers(random.Random(1), 1000, 1.0), 100_000))
    counts = [count for _, count in collections.Counter(samples).most_common()]
    harmonic = sum(1 / n for n in range(1, 1001))
    for rank in (1, 2, 10):
        expected = 100_000 / rank / harmonic
        assert 0.8 * expected < counts[rank - 1] < 1.2 * expected


def test_mixed_workload_is_90_percent_reads() -> None:
    chunks = itertools.islice(requests(Workload("mixed", pipeline=10), resp_request), 1000)
    verbs = collections.Counter(verb for verb, *_ in parse_commands(list(chunks)))
    assert 0.88 < verbs[b"GET"] / 10_000 < 0.92


def test_http_request_has_content_length() -> None:
    chunk = next(requests(Workload("set", 1, 7), http_request))
    head, _, body = chunk.partition(b"\r\n\r\n")
    assert head.startswith(b"PUT /v1/keys/key:000000000000 HTTP/1.1\r\n")
    assert b"Content-Length: 7" in head
    assert body == b"xxxxxxx"
