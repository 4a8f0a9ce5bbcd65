"""A loading node reports its state with every authentication method."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.transport.link import LOADING
from raftcache.raft.transport.loading import LoadingResponder
from raftcache.raft.transport.secure_stream import SecureStream
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.mutual_tls import Credentials
from raftcache.testing.ports import free_ports
from raftcache.tools.ca import CaDirectory


def credentials(method, node, directory):
    if method != "certificate":
        return Credentials((b"s" * 32,) if method == "secret" else (), b"", b"", b"", b"")
    CaDirectory(directory).issue(node, node=True, hosts=["127.0.0.1"])
    files = (directory / name for name in (f"{node}.crt", f"{node}.key", "ca.crt"))
    return Credentials((), *(each.read_bytes() for each in files), b"")


@pytest.mark.parametrize("method", ["plain", "secret", "certificate"])
async def test_dialer_receives_the_loading_frame(method, tmp_path):
    CaDirectory(tmp_path).init()
    (port,) = free_ports(1)
    with closing(AsyncioRuntime()) as runtime:
        tls = {x: runtime.tls(credentials(method, x, tmp_path), "c", x) for x in "ab"}
        dialer = SimpleNamespace(runtime=runtime, node="a", cluster="c", tls=tls["a"])
        with await LoadingResponder(runtime, "b", "c", tls["b"], 30).listen("127.0.0.1", port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                stream = SecureStream(dialer, "b", writer.write, lambda: None)
                stream.open()
                received = b""
                while not received and (data := await reader.read(65536)):
                    received = b"".join(stream.receive(data))
        await writer.wait_closed()
    assert stream.authenticated and received == wire.frame(LOADING)
