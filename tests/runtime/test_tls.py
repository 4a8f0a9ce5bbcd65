"""Decryption of TLS records with OpenSSL."""

import ctypes
import os
import random
import subprocess
import sys
import tempfile

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.runtime.mutual_tls import Credentials, OpenSsl, PeerAuthMethod, TlsSession
from raftcache.runtime.tls import RECORD_BYTES
from tests.support.paths import ROOT


def connect() -> tuple[TlsSession, bytearray, TlsSession]:
    """Complete a handshake, and return the client, the buffer that it writes to, and the server."""
    factory = OpenSsl(Credentials(secrets=(b"a secret for this test",)), "cluster", "n1")
    requests = bytearray()
    responses = bytearray()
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
    assert server.rest == (b"" if closed else None)


class MallocInfo(ctypes.Structure):
    """The result of glibc's ``mallinfo2``."""

    _fields_ = (("heap_bytes", ctypes.c_size_t), ("other", ctypes.c_size_t * 9))


def measure_heap_growth() -> int:
    """Receive small messages while leaking 240 KB in small blocks; return the growth in bytes."""
    libc = ctypes.CDLL(None)
    rng = random.Random(1)
    libc.mallinfo2.restype = MallocInfo
    client, wire, server = connect()
    before = libc.mallinfo2().heap_bytes
    for _ in range(300):
        for _ in range(400):
            client.send(bytes(rng.randint(10, 90)))
        server.receive(bytes(wire))
        wire.clear()
        for _ in range(10):
            libc.malloc(72)  # the size of a Lua table
    return int(libc.mallinfo2().heap_bytes - before)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="requires glibc 2.33")
def test_small_messages_do_not_fragment_the_heap() -> None:
    # The free space in the heap of this process would hide the growth.
    code = f"from {__name__} import measure_heap_growth; print(measure_heap_growth())"
    assert int(subprocess.check_output([sys.executable, "-c", code], cwd=ROOT)) < 2**20


@pytest.mark.skipif(not os.access("/dev/shm", os.W_OK), reason="requires /dev/shm")
def test_handshake_needs_neither_memfd_nor_temporary_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", "/nonexistent")
    connect()
