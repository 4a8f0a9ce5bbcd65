"""Decryption of TLS records with OpenSSL."""

from __future__ import annotations

import random
import tracemalloc

from hypothesis import given
from hypothesis import strategies as st

from raftcache.runtime.mutual_tls import Credentials, OpenSsl, PeerAuthMethod, TlsSession
from raftcache.runtime.tls import RECORD_BYTES


def connect() -> tuple[TlsSession, bytearray, TlsSession]:
    """Complete a handshake, and return the client, the buffer that it writes to, and the server."""
    factory = OpenSsl(Credentials(secrets=(b"a secret for this test",)), "cluster", "n1")
    requests, responses = bytearray(), bytearray()
    client = factory.session(PeerAuthMethod.SECRET, False, requests.extend)
    server = factory.session(PeerAuthMethod.SECRET, True, responses.extend)
    for session, buffer in 2 * [(client, responses), (server, requests)]:
        session.receive(bytes(buffer))
        buffer.clear()
    assert client.peer and server.peer
    return client, requests, server


@given(
    sizes=st.lists(st.integers(1, 3 * RECORD_BYTES), min_size=1, max_size=4),
    segment_bytes=st.integers(16, 2 * RECORD_BYTES),
    closed=st.booleans(),
)
def test_all_data_is_returned_for_any_segmentation(
    sizes: list[int], segment_bytes: int, closed: bool
) -> None:
    client, wire, server = connect()
    messages = [random.Random(size).randbytes(size) for size in sizes]
    for message in messages:
        client.send(message)
    if closed:
        client.end()
    chunks = []
    for start in range(0, len(wire), segment_bytes):
        chunks += server.receive(bytes(wire[start : start + segment_bytes]))
    assert b"".join(chunks) == b"".join(messages)
    assert len(chunks) <= 2 * sum(size // RECORD_BYTES + 1 for size in sizes)
    assert server.rest == (b"" if closed else None)


def test_small_message_allocates_small_buffer() -> None:
    """A large buffer that is shrunk in place leaves a hole in the ``malloc`` heap."""
    client, wire, server = connect()
    client.send(b"heartbeat")
    tracemalloc.start()
    try:
        assert server.receive(bytes(wire)) == [b"heartbeat"]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < RECORD_BYTES / 4
