"""Tests for message decoding: any input yields typed messages or a ``WireError``."""

import contextlib
import os
import pickle
import typing
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.member_list import MemberEntry, MemberList, NodeProfile
from raftcache.raft.messages import WireError
from raftcache.raft.replication.replication import check_commands
from tests.support.raft.harness import GROUP, RaftCluster
from tests.support.raft.peers import PickleBomb

MESSAGES: tuple[type, ...] = wire.MESSAGE_TYPES
NUMBERS = st.integers(0, 2**63)
NAMES = st.text(max_size=10)
PROFILES = st.builds(NodeProfile, NAMES, st.just("host:7000"), st.just("[::1]:8000"))
FIELDS: dict[Any, st.SearchStrategy[Any]] = {
    int: NUMBERS,
    wire.ReplicaStop | None: st.none()
    | st.builds(wire.ReplicaStop, st.integers(0, 2**62), st.sampled_from(wire.StopCause)),
    float: st.floats(allow_nan=False),
    bool: st.booleans(),
    bytes: st.binary(max_size=200),
    str: st.text(max_size=20),
    list[bytes]: st.lists(st.binary(max_size=50), max_size=5),
    list[tuple[int, int]]: st.lists(st.tuples(NUMBERS, NUMBERS), max_size=5),
    list[tuple[int, int, int]]: st.lists(st.tuples(NUMBERS, NUMBERS, NUMBERS), max_size=5),
    list[tuple[int, int, dict[str, int]]]: st.lists(
        st.tuples(NUMBERS, NUMBERS, st.dictionaries(NAMES, NUMBERS, max_size=3)), max_size=5
    ),
    list[tuple[bytes, int]]: st.lists(st.tuples(st.binary(max_size=50), NUMBERS), max_size=5),
    dict[str, int]: st.dictionaries(st.text(max_size=10), NUMBERS, max_size=5),
    dict[str, tuple[str, int]]: st.dictionaries(NAMES, st.tuples(NAMES, NUMBERS), max_size=3),
    tuple[int, int]: st.tuples(NUMBERS, NUMBERS),
    tuple[int, ...]: st.lists(NUMBERS, max_size=3).map(tuple),
    tuple[str, ...]: st.lists(NAMES, max_size=3).map(tuple),
    tuple[str, int] | None: st.none() | st.tuples(NAMES, NUMBERS),
    Configuration: st.builds(Configuration, NUMBERS, st.lists(NAMES, max_size=3).map(tuple)),
    MemberList: st.builds(
        MemberList,
        NUMBERS,
        st.lists(st.builds(MemberEntry, PROFILES), max_size=2).map(tuple),
    ),
}


def instances(kind: type) -> st.SearchStrategy[Any]:
    hints = typing.get_type_hints(kind)
    return st.builds(kind, **{name: FIELDS[hints[name]] for name in kind.__struct_fields__})  # type: ignore[attr-defined]


DECODERS = (
    wire.decode_messages,
    wire.decode_hello,
    wire.decode_introduction,
)
ANY_MESSAGE = st.one_of([instances(kind) for kind in MESSAGES])


@given(st.lists(ANY_MESSAGE, max_size=8))
def test_messages_round_trip(messages: list[Any]) -> None:
    body = wire.encode_body(messages)
    for view in (body, bytearray(body), memoryview(body)):
        decoded = wire.decode_messages(view)
        assert decoded == messages
        assert [type(message) for message in decoded] == [type(message) for message in messages]


@given(instances(wire.Hello), instances(wire.Introduction))
def test_handshake_round_trips(hello: wire.Hello, introduction: wire.Introduction) -> None:
    hello.magic = wire.MAGIC
    hello.version = wire.PROTOCOL_VERSION
    assert wire.decode_hello(wire.encode_body(hello)) == hello
    assert wire.decode_introduction(wire.encode_body(introduction)) == introduction


def test_message_tags_are_unique() -> None:
    tags = [msgspec.inspect.type_info(kind).tag for kind in MESSAGES]  # type: ignore[attr-defined]
    assert len(set(tags)) == len(tags)
    assert all(isinstance(tag, int) for tag in tags)


def decode_all(body: bytes) -> None:
    for decode in DECODERS:
        with contextlib.suppress(WireError):
            decode(body)


@settings(max_examples=1000)
@given(st.binary(max_size=300))
def test_arbitrary_bytes_decode_or_raise_wire_error(body: bytes) -> None:
    decode_all(body)


@pytest.mark.slow
@settings(max_examples=500)
@given(st.lists(ANY_MESSAGE, min_size=1, max_size=3), st.data())
def test_corrupt_frame_decodes_or_raises_wire_error(messages: list[Any], data: Any) -> None:
    body = bytearray(wire.encode_body(messages))
    for _ in range(data.draw(st.integers(1, 4))):
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    decode_all(bytes(body))
    decode_all(bytes(body[: data.draw(st.integers(0, len(body)))]))


@pytest.mark.parametrize("depth", [1_000, 100_000])
@pytest.mark.parametrize("opening", [b"\x91", b"\x81\xa1x", b"\xdd\x00\x00\x00\x01"])
def test_deep_nesting_raises_wire_error(depth: int, opening: bytes) -> None:
    """Cover nesting as the frame, a message, a field and an unknown field."""
    nested = opening * depth + b"\xc0"
    decode_all(nested)
    for prefix in (b"\x91", b"\x91\x93\x04\x01", b"\x91\x94\x0a\x01\x01", b"\x91\x93\x0f"):
        decode_all(prefix + nested)


def test_huge_declared_length_raises_wire_error() -> None:
    for huge in (b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"):
        for body in (huge, b"\x91\x96\x0f" + huge, b"\x91\x97\x01\x01\x01\x01\x01\x01" + huge):
            decode_all(body)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc0",
        b"\x90\x90",
        msgspec.msgpack.encode([[99, 1, 1]]),
        msgspec.msgpack.encode([[4, 1]]),
        msgspec.msgpack.encode([[4, "1", 1, {}]]),
        msgspec.msgpack.encode([[4, 1, None, {}]]),
        msgspec.msgpack.encode([[1, 1, 1, 1, 1, 1, [["not bytes", 1]]]]),
        msgspec.msgpack.encode([{"group": 1}]),
        msgspec.msgpack.encode("text"),
        b"\x91\x94\x04\x01\x01\x81\xa2\xff\xfe\x01",
    ],
)
def test_wrong_structure_raises_wire_error(body: bytes) -> None:
    with pytest.raises(WireError, match="malformed frame"):
        wire.decode_messages(body)


# -- pickles are never loaded


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_pickle_frame_is_rejected_without_loading(protocol: int, tmp_path: Any) -> None:
    marker = str(tmp_path / "exploded")
    for value in (PickleBomb(marker), [PickleBomb(marker)], ("append_entries", PickleBomb(marker))):
        body = pickle.dumps(value, protocol)
        for decode in DECODERS:
            with pytest.raises(WireError):
                decode(body)
    assert not os.path.exists(marker)


def test_pickle_entry_is_rejected_or_treated_as_opaque(tmp_path: Any) -> None:
    """PySyncObj's regular (type 0), membership and version commands are rejected.

    As the payload of a raftcache command, a pickle is replicated like any other bytes.
    """
    marker = str(tmp_path / "exploded")
    bomb = pickle.dumps((0, (PickleBomb(marker),)))
    for kind in range(256):
        command = bytes([kind]) + bomb
        if kind == 0x40:
            check_commands([(command, 1)])
        else:
            with pytest.raises(WireError):
                check_commands([(command, 1)])
    c = RaftCluster()
    leader = c.elect()
    c.write(leader.name, bomb)
    c.converge()
    assert c["b"].state == [bomb]
    assert not os.path.exists(marker)


def test_pickle_snapshot_is_rejected_without_loading(tmp_path: Any) -> None:
    marker = str(tmp_path / "exploded")
    bomb = pickle.dumps(PickleBomb(marker))
    c = RaftCluster()
    c.elect("a")
    term = c["b"].term
    voters = Configuration(1, c.names).encode()
    chunk = wire.SnapshotChunk(GROUP, term, 50, term, term, b"\x40x", 0, bomb, True, voters)
    c["b"].group.on_message("a", chunk)
    c.run_for(0.1)
    regular = wire.SnapshotChunk(GROUP, term, 60, term, term, b"\x00" + bomb, 0, b"", True, voters)
    with pytest.raises(WireError):
        c["b"].group.on_message("a", regular)
    c.run_for(0.1)
    assert c["b"].group.snapshots.received == 0
    assert not os.path.exists(marker)
