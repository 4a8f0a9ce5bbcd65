"""Distribution of all tests over the workers of pytest-xdist.

``make test`` runs what finds most mistakes in a few minutes, ``make test-slow`` the rest: what is
marked ``slow``, here or where it stands.
"""

from __future__ import annotations

import os
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

SLOW: Final = (
    ("tests/docker/", "tests/benchmarks/"),
    ("tests/live/", "tests/cli/", "tests/server/resp/test_budgets.py"),
    ("tests/processes/",),
)
"""Tests that start clusters of real processes, or keep a processor busy. Those of a line are for
one worker, one after the other. The first two are long; the last is for whichever has time."""
SINGLE: Final = "tests/simulation/test_seeds.py"
"""The file whose tests go to whichever worker has time. Those of any other file stay together, as
do their fixtures."""
UNHURRIED: Final = (
    "tests/cache/",
    "tests/cluster/",
    "tests/guards/",
    "tests/mutants/",
    "tests/native/",
    "tests/raft/",
    "tests/simulation/",
    "tests/storage/",
)
"""Tests that compute, in virtual time or without any. ``.ci/run`` gives them the processor time
that the others leave, which may be a tenth of a processor for a while."""
REAL_TIME: Final = (
    "tests/runtime/test_threads.py",
    "tests/native/test_wal_writer.py",
    "tests/raft/transport/test_peers.py",
    "tests/simulation/test_command.py",
    "tests/storage/test_group_log.py",
)
"""The exceptions: files there that wait for a thread, a socket or a process, with a deadline."""

# A busy machine is no failure: no test of ours says how long an example may take.
settings.register_profile(
    "patient",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    # A change is judged by the same examples each time; everybody else looks for new ones.
    derandomize="CI" in os.environ,
)
settings.load_profile("patient")


class Scheduling(LoadScopeScheduling):
    """Gives a worker all that belongs together, the largest part first."""

    def _split_scope(self, nodeid: str) -> str:
        path = nodeid.partition("::")[0]
        for line in SLOW:
            if path.startswith(line):
                return "+".join(line)
        return nodeid if path == SINGLE else path


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling:
    """Whatever ``--dist`` says."""
    return Scheduling(config, log)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark what is slow, and what is unhurried."""
    slow = tuple(path for line in SLOW for path in line)
    for item in items:
        if item.nodeid.startswith(slow):
            item.add_marker(pytest.mark.slow)
        if item.nodeid.startswith(UNHURRIED) and not item.nodeid.startswith(REAL_TIME):
            item.add_marker(pytest.mark.unhurried)
