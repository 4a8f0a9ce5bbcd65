"""memcached clients get the same replies whether their commands take the way in C or not, and are
counted alike."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.ops import Set
from raftcache.server.recaching import PLACEHOLDER, STALE
from tests.support.native.memcached import CAS, Client, replies
from tests.support.native.settings import EXAMPLES

STRANGE = ["k" * 251, "\0db1:a", "", "HTTP/1.1"]
"""Keys that are none, or may be something else."""


def commands(odd: bool) -> st.SearchStrategy[bytes]:
    """Commands that the front knows, and, if ``odd``, some that only look so."""

    def words(usual: Sequence[str], unusual: Sequence[str]) -> st.SearchStrategy[str]:
        return st.sampled_from([*usual, *unusual] if odd else usual)

    names = words(["a", "a", "a", "b", "c", "k" * 250, "a\0b", "a\r", "/a", "noreply"], STRANGE)
    numbers = words(["0", "1", "7", "100", "2592000"], ["-3", "07", "x", "", "2592001", "9" * 18])
    flags = words(["0", "0", "7", str(STALE - 1)], [str(STALE), "-1", "x"])
    values = words(["", "1", "-7", "v" * 20, "\r\nget a\r\n", "x" * 9000], ["x" * 70_000])
    ends = words(["\r\n", "\r\n", " noreply\r\n"], ["\n", " \r\n", "  noreply\r\n", " x\r\n"])

    def storing(name: str, *parts: str) -> str:
        key, flags, expiry, value, version, end, more = parts
        given = [name, key, flags, expiry, str(len(value) + len(more))]
        return " ".join([*given, version] if name == "cas" else given) + end + value + "\r\n"

    stored = st.builds(
        storing,
        words(["set", "set", "add", "replace", "cas", "cas"], ["append"]),
        *(names, flags, numbers, values, words([CAS.decode(), "1"], ["x"]), ends),
        words([""], ["x"]),
    )
    read = st.builds(
        lambda name, keys: f"{name} {' '.join(keys)}\r\n",
        st.sampled_from(["get", "get", "gets"]),
        st.lists(names, min_size=not odd, max_size=5),
    )
    changed = st.builds(
        lambda name, key, number, end: f"{name} {key} {number}{end}",
        *(words(["incr", "incr", "touch"], ["decr", "delete"]), names, numbers, ends),
    )
    deleted = st.builds(lambda key, end: f"delete {key}{end}", names, ends)
    return st.one_of(stored, stored, read, changed, deleted).map(str.encode)


others = st.sampled_from(
    [b"mg a v\r\n", b"mn\r\n", b"gat 100 a\r\n", b"GET a\r\n", b"\r\n", b"quit\r\n", b"\x16\3"]
)
known = commands(odd=True)
sent = st.lists(
    st.tuples(
        st.one_of(
            st.lists(commands(odd=False), min_size=1, max_size=20),
            st.lists(st.one_of(known, known, known, others), min_size=1, max_size=9),
        ).map(b"".join),
        st.integers(0, 200),
        st.booleans(),
    ),
    max_size=8,
)
"""Pipelines; where each is cut in two; whether the client waits for replies before the next one."""


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(sent)
def test_the_replies_are_the_same(pieces: list[tuple[bytes, int, bool]]) -> None:
    assert replies(True, pieces) == replies(False, pieces)


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.lists(known, min_size=1, max_size=4).map(b"".join), st.data())
def test_a_value_is_never_run(value: bytes, data: st.DataObject) -> None:
    """Whatever commands it is made of, and wherever the network or the client cuts it."""
    client = Client(True)
    stored = b"set stored 0 0 %d\r\n%b\r\n" % (len(value), value)
    start = stored.index(value)
    cuts = data.draw(st.lists(st.integers(0, len(stored)), max_size=3))
    for begin, end in pairwise(sorted({0, start, start + len(value), *cuts, len(stored)})):
        client.send(stored[begin:end])
        client.stage.wait(0.05)
    assert client.transport.data == b"STORED\r\n"
    got = client.ask(b"get stored\r\n")
    assert got == b"VALUE stored 0 %d\r\n%b\r\nEND\r\n" % (len(value), value)
    client.leave()


@pytest.mark.parametrize(
    ("flags", "shown"),
    [(0, 0), (7, 7), (STALE - 1, STALE - 1), (STALE, 0), (STALE + 7, 7), (PLACEHOLDER, 0)],
)
def test_both_ways_show_the_flags_that_a_client_has_stored(flags: int, shown: int) -> None:
    for native in (False, True):
        client = Client(native)
        client.stage.write(Set(b"marked", b"v", flags=flags))
        assert client.ask(b"get marked\r\n") == b"VALUE marked %d 1\r\nv\r\nEND\r\n" % shown
        client.leave()


COMMON = {
    "pymemcache": b"set user:1 0 60 3 noreply\r\nabc\r\nget user:1\r\n",
    "many": b"get " + b" ".join(b"user:%d" % number for number in range(100)) + b"\r\n",
    "counter": b"incr user:1 1\r\n",
    "versions": b"gets user:1 user:2\r\n",
    "compared": b"cas user:1 0 0 3 17\r\nabc\r\n",
    "others": b"add a 0 0 1\r\n1\r\nreplace a 0 0 1\r\n1\r\ntouch a 9\r\ndelete a noreply\r\n",
}


@pytest.mark.parametrize("client", COMMON)
def test_the_front_knows_what_common_clients_send(client: str) -> None:
    there = Client(True)
    there.send(COMMON[client])
    assert there.connection.waiting
    there.stage.wait(0.1)
    assert not there.connection.waiting and there.transport.data.endswith(b"\r\n")
    there.leave()
