"""Fixtures for command-line tests. A ``conftest.py`` imports them to make them available."""

from __future__ import annotations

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
    """Makes stubs, and ends them after the test."""
    made: list[Stub] = []

    def make(status: int = 200, body: bytes = b"", **headers: str) -> Stub:
        made.append(Stub(status, body, **headers))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def dead_url() -> Iterator[str]:
    """A URL where nobody listens: the port is bound but not listened on."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"
