"""Tests that memcached replies and statistics are identical with and without the fast path."""

from collections.abc import Sequence
from itertools import pairwise, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.ops import PLACEHOLDER, STALE, Set
from raftcache.compat.memcached.text import COMMANDS
from tests.support.native.memcached import CAS, Client, replies
from tests.support.native.shortcuts import comparing
from tests.support.repetitions import EXAMPLES

UNUSUAL_KEYS = ["k" * 251, "\0db1:a", "", "HTTP/1.1"]
"""Keys that are invalid or ambiguous."""


def commands(include_unusual: bool) -> st.SearchStrategy[bytes]:
    """Return a strategy for fast-path commands, including near misses if ``include_unusual``."""

    def tokens(common: Sequence[str], unusual: Sequence[str]) -> st.SearchStrategy[str]:
        return st.sampled_from([*common, *unusual] if include_unusual else common)

    names = tokens(
        ["a", "a", "a", "b", "c", "k" * 250, "a\0b", "a\r", "/a", "noreply"], UNUSUAL_KEYS
    )
    numbers = tokens(["0", "1", "7", "100", "2592000"], ["-3", "07", "x", "", "2592001", "9" * 18])
    flags = tokens(["0", "0", "7", str(STALE - 1)], [str(STALE), "-1", "x"])
    values = tokens(["", "1", "-7", "v" * 20, "\r\nget a\r\n", "x" * 9000], ["x" * 70_000])
    ends = tokens(["\r\n", "\r\n", " noreply\r\n"], ["\n", " \r\n", "  noreply\r\n", " x\r\n"])

    def storage_command(name: str, *parts: str) -> str:
        key, flags, expiry, value, version, end, padding = parts
        fields = [name, key, flags, expiry, str(len(value) + len(padding))]
        return " ".join([*fields, version] if name == "cas" else fields) + end + value + "\r\n"

    stored = st.builds(
        storage_command,
        tokens(["set", "set", "add", "replace", "cas", "cas"], ["append"]),
        *(names, flags, numbers, values, tokens([CAS.decode(), "1"], ["x"]), ends),
        tokens([""], ["x"]),
    )
    read = st.builds(
        lambda name, keys: f"{name} {' '.join(keys)}\r\n",
        st.sampled_from(["get", "get", "gets"]),
        st.lists(names, min_size=not include_unusual, max_size=5),
    )
    changed = st.builds(
        lambda name, key, number, end: f"{name} {key} {number}{end}",
        *(tokens(["incr", "incr", "touch"], ["decr", "delete"]), names, numbers, ends),
    )
    deleted = st.builds(lambda key, end: f"delete {key}{end}", names, ends)
    return st.one_of(stored, stored, read, changed, deleted).map(str.encode)


other_commands = st.sampled_from(
    [b"mg a v\r\n", b"mn\r\n", b"gat 100 a\r\n", b"GET a\r\n", b"\r\n", b"quit\r\n", b"\x16\3"]
)
fast_path_commands = commands(include_unusual=True)
client_inputs = st.lists(
    st.tuples(
        st.one_of(
            st.lists(commands(include_unusual=False), min_size=1, max_size=20),
            st.lists(
                st.one_of(
                    fast_path_commands, fast_path_commands, fast_path_commands, other_commands
                ),
                min_size=1,
                max_size=9,
            ),
        ).map(b"".join),
        st.integers(0, 200),
        st.booleans(),
    ),
    max_size=8,
)
"""Client input: a pipeline, the offset at which to split it, and whether to wait for replies."""


FORMS = {
    **dict.fromkeys((b"get", b"gets"), (b"", b" b")),
    **dict.fromkeys(
        (b"set", b"add", b"replace"),
        (b" 0 0 1\r\nv", b" 9 2592000 0\r\n", b" 0 900 1 noreply\r\nv"),
    ),
    b"cas": (b" 0 0 1 1\r\nv", b" 9 900 1 %b\r\nv" % CAS),
    **dict.fromkeys((b"incr", b"touch"), (b" 0", b" 900", b" 70 noreply")),
    b"delete": (b"", b" noreply"),
}
"""The text after the key."""


@pytest.mark.parametrize("name", [name for name, spec in COMMANDS.items() if spec.native])
def test_shortcut_memcached_command_matches_python(name: bytes) -> None:
    for key, form in product((b"a", b"missing"), FORMS[name]):
        lines = b"%b %b%b\r\n" % (name, key, form), b"mg %b v f t\r\n" % key
        chunks = [(each, 0, True) for each in lines]
        with comparing(COMMANDS[name]):
            assert replies(True, chunks) == replies(False, chunks), lines


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(client_inputs)
@pytest.mark.compat
def test_memcached_fast_path_replies_match_python(chunks: list[tuple[bytes, int, bool]]) -> None:
    assert replies(True, chunks) == replies(False, chunks)


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.lists(fast_path_commands, min_size=1, max_size=4).map(b"".join), st.data())
def test_memcached_value_is_never_executed_as_commands(value: bytes, data: st.DataObject) -> None:
    """This holds for any commands in the value, and wherever the stream is split."""
    client = Client(True)
    stored = b"set stored 0 0 %d\r\n%b\r\n" % (len(value), value)
    start = stored.index(value)
    cuts = data.draw(st.lists(st.integers(0, len(stored)), max_size=3))
    for begin, end in pairwise(sorted({0, start, start + len(value), *cuts, len(stored)})):
        client.send(stored[begin:end])
        client.stage.wait(0.05)
    assert client.transport.data == b"STORED\r\n"
    reply = client.request(b"get stored\r\n")
    assert reply == b"VALUE stored 0 %d\r\n%b\r\nEND\r\n" % (len(value), value)
    client.disconnect()


@pytest.mark.parametrize(
    ("flags", "expected"),
    [(0, 0), (7, 7), (STALE - 1, STALE - 1), (STALE, 0), (STALE + 7, 7), (PLACEHOLDER, 0)],
)
def test_memcached_get_returns_stored_flags(flags: int, expected: int) -> None:
    for native in (False, True):
        client = Client(native)
        client.stage.write(Set(b"marked", b"v", flags=flags))
        assert client.request(b"get marked\r\n") == b"VALUE marked %d 1\r\nv\r\nEND\r\n" % expected
        client.disconnect()


COMMON_REQUESTS = {
    "pymemcache": b"set user:1 0 60 3 noreply\r\nabc\r\nget user:1\r\n",
    "many": b"get " + b" ".join(b"user:%d" % number for number in range(100)) + b"\r\n",
    "counter": b"incr user:1 1\r\n",
    "versions": b"gets user:1 user:2\r\n",
    "compared": b"cas user:1 0 0 3 17\r\nabc\r\n",
    "others": b"add a 0 0 1\r\n1\r\nreplace a 0 0 1\r\n1\r\ntouch a 9\r\ndelete a noreply\r\n",
}


@pytest.mark.parametrize("client", COMMON_REQUESTS)
def test_memcached_fast_path_handles_common_clients(client: str) -> None:
    native_client = Client(True)
    native_client.send(COMMON_REQUESTS[client])
    assert native_client.connection.pending_operations
    native_client.stage.wait(0.1)
    assert (
        not native_client.connection.pending_operations
        and native_client.transport.data.endswith(b"\r\n")
    )
    native_client.disconnect()
