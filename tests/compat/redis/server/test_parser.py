"""Parsing of inline and array commands, with the input split at arbitrary offsets."""

import tracemalloc

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftcache.compat.redis.server.parser import MAX_BATCH_ARGUMENTS, MAX_BATCH_COMMANDS, Parser
from raftcache.compat.redis.server.replies import ProtocolError, RedisError
from tests.support.resp.wire import command

MAX_BYTES = 100_000
ARGUMENTS = st.lists(
    st.binary(max_size=12) | st.just(b"\r\n*1\r\n$4\r\nPING\r\n"), min_size=1, max_size=4
)
ARRAY = ARGUMENTS.map(lambda args: (command(*args), [args]))
LINE = st.sampled_from(
    [
        (b"\r\n", []),
        (b"\n", []),
        (b"PING\r\n", [[b"PING"]]),
        (b"  SET a\t1 \n", [[b"SET", b"a", b"1"]]),
        (b'SET a "x y"\r\n', [[b"SET", b"a", b"x y"]]),
    ]
)
EMPTY_ARRAY = st.sampled_from([(b"*0\r\n", []), (b"*-1\r\n", [])])


LONG = st.builds(
    lambda pattern, size: [command(b"ECHO", value := (pattern * size)[:size]), [[b"ECHO", value]]],
    st.sampled_from([b"x", b"\r\n*9999999\r\n", b"\r\n$5\r\n", b"$99999999999"]),
    st.integers(0, 9000),
)


def commands(parser: Parser) -> list[list[bytes]]:
    """Return all commands that the parser has buffered."""
    found: list[list[bytes]] = []
    while parser.has_input:
        found += parser.commands()
    return found


@given(
    st.lists(ARRAY | LINE | EMPTY_ARRAY | LONG, max_size=12),
    st.lists(st.integers(1, 9000), max_size=20),
)
@example([(command(b"SET", b"a", b"1"), [[b"SET", b"a", b"1"]]), (b"\r\n", [])], [])
def test_parser_result_is_independent_of_chunking(
    sent: list[tuple[bytes, list[list[bytes]]]], chunk_sizes: list[int]
) -> None:
    parser = Parser(MAX_BYTES, MAX_BYTES)
    found = list[list[bytes]]()
    stream = b"".join(part for part, _ in sent)
    for chunk_size in [*chunk_sizes, len(stream)]:
        parser.feed(stream[:chunk_size])
        stream = stream[chunk_size:]
        if chunk_size % 3:  # otherwise simulate a client that keeps sending before it gets a reply
            found += commands(parser)
    found += commands(parser)
    assert found == [args for _, expected in sent for args in expected]


def test_parser_splits_long_pipeline_into_batches() -> None:
    parser = Parser(MAX_BYTES, 2 * MAX_BYTES)
    parser.feed(
        command(b"PING") * 100_000 + b"*0\r\n" * 100_000 + command(b"DEL", *[b"a"] * 100_000)
    )
    parts = []
    while parser.has_input:
        parts.append([len(args) for args in parser.commands()])
    assert sum(parts, []) == [1] * 100_000 + [100_001]  # noqa: RUF017
    assert max(map(len, parts)) < 2 * MAX_BATCH_COMMANDS
    assert parts.count([]) > 200_000 // MAX_BATCH_ARGUMENTS - 3


def test_parser_reassembles_command_with_many_arguments() -> None:
    parser = Parser(MAX_BYTES, MAX_BYTES)
    args = [b"DEL", *[b"a"] * 2 * MAX_BATCH_ARGUMENTS]
    stream = command(*args)
    found: list[list[bytes]] = []
    for start in range(0, len(stream), 9999):
        parser.feed(stream[start : start + 9999])
        found += commands(parser)
    assert found == [args]


def test_parser_does_not_preallocate_declared_length() -> None:
    parser = Parser(2**30, 2**30)
    tracemalloc.start()
    try:
        parser.feed(b"*262144\r\n$500000000\r\nabc")
        assert parser.commands() == []
        assert tracemalloc.get_traced_memory()[1] < 10_000
    finally:
        tracemalloc.stop()


def test_parser_discards_oversized_value_without_buffering() -> None:
    parser = Parser(MAX_BYTES, MAX_BYTES)
    parser.feed(b"*2\r\n$4\r\nECHO\r\n$100000000\r\n")
    tracemalloc.start()
    try:
        for _ in range(1000):
            parser.feed(bytes(100_000))
            assert parser.commands() == []
        assert tracemalloc.get_traced_memory()[1] < 300_000
    finally:
        tracemalloc.stop()
    parser.feed(b"\r\n" + command(b"PING"))
    with pytest.raises(RedisError, match=r"of 100000000 bytes exceeds max_value_bytes \(100000\)"):
        parser.commands()
    assert parser.commands() == [[b"PING"]]


def test_parser_returns_valid_commands_before_protocol_error() -> None:
    parser = Parser(MAX_BYTES, MAX_BYTES)
    parser.feed(command(b"PING") + b"\r\nPING\r\n*1\r\n:1\r\n")
    assert parser.commands() == [[b"PING"], [b"PING"]]
    with pytest.raises(ProtocolError, match=r"Protocol error: expected '\$', got ':'"):
        parser.commands()
