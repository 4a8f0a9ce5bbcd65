"""Fixtures for command-line tests. A ``conftest.py`` imports them to make them available."""

import socket
import tempfile
from collections.abc import Iterator

import pytest

from tests.support.cli.stub import Stub, StubFactory


@pytest.fixture(scope="module", autouse=True)
def isolated_tmpdir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Redirect temporary files, because a demo that fails keeps its directory.

    The change must not outlast the module: the path is too long for Docker's Unix sockets.
    """
    directory = str(tmp_path_factory.mktemp("demos"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", directory)
        patch.setattr(tempfile, "tempdir", directory)
        yield


@pytest.fixture
def stub() -> Iterator[StubFactory]:
    """A factory for HTTP stubs, which are closed after the test."""
    stubs: list[Stub] = []

    def make(status: int = 200, body: bytes = b"", **headers: str) -> Stub:
        stubs.append(Stub(status, body, **headers))
        return stubs[-1]

    yield make
    for each in stubs:
        each.close()


@pytest.fixture
def dead_url() -> Iterator[str]:
    """A URL that refuses connections: its port is bound but not listening."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"
