"""Configuration for the live harness tests, which use uvloop like real runs."""

import os
from asyncio import AbstractEventLoop
from collections.abc import Callable, Mapping

import pytest
import uvloop

from jepsen_like.live.large.cgroup import Cgroup
from jepsen_like.live.system import StartError


def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], AbstractEventLoop]]:
    """Return the event loop factory that live runs use."""
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture
def _cgroups() -> None:
    cgroup = Cgroup(f"raftcache-{os.getpid()}")
    try:
        cgroup.create(2**29)
    except StartError as error:
        pytest.skip(str(error))
    cgroup.remove()
