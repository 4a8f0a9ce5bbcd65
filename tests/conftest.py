"""Test tiers, distribution over pytest-xdist workers, and Hypothesis settings.

Every test belongs to exactly one tier (docs/development/contributing.md). The default tier, which
``make test`` runs, has the unmarked tests of the files in ``default_tier.txt``.
"""

import asyncio
import fcntl
import gc
import os
import warnings
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

pytest.register_assert_rewrite("tests.support")

import raftcache.compat.install  # noqa: E402, F401  (declares all commands and endpoints)
from raftcache.raft import group  # noqa: E402
from raftcache.raft.transport import link  # noqa: E402
from raftcache.storage import group_log, segments  # noqa: E402
from tests.support import programs  # noqa: E402
from tests.support.cluster.busy import Load  # noqa: E402
from tests.support.cluster.stage import Stage  # noqa: E402
from tests.support.default_tier import DEFAULT_FILES  # noqa: E402
from tests.support.repetitions import EXAMPLES  # noqa: E402

TIERS: Final = frozenset({"integration", "e2e", "nightly"})
"""Each marker takes precedence over the previous ones, and over those of ``MARKERS_BY_PATH``."""
MARKERS_BY_PATH: Final = {
    "tests/compat/": "compat",
    "tests/native/compat/": "compat",
    "tests/benchmarks/": "slow",
    "tests/checkers/": "slow",
    "tests/live/": "slow",
    "tests/mutants/": "slow",
    "tests/simulation/": "slow",
    "tests/sweeps/": "slow",
    "": "core",
}
"""The first matching prefix marks a test that is outside ``DEFAULT_FILES`` and ``TIERS``."""
SHARED_FIXTURE_DIRS: Final = (
    "tests/docker/",
    "tests/packages/",
    "tests/tls/",
    "tests/compat/redis/migrate/",
)
"""Directories whose tests share an expensive fixture, and therefore run on one worker."""
LONG_FILES: Final = (
    "tests/processes/test_rolling_upgrade.py",
    "tests/components/test_raft.py",
    "tests/runtime/test_buggify.py",
    "tests/native/test_sanitizers.py",
    "tests/simulation/test_seeds.py",
    "tests/live/test_short_run.py",
    "tests/live/test_soak.py",
    "tests/test_properties.py",
    "tests/benchmarks/test_cluster_memory.py",
    "tests/packages/",
    # Each ``exclusive`` test waits for the running tests, so only short ones may follow them.
    "tests/sweeps/test_transactions.py",
    "tests/works_with/test_backlog.py",
    "tests/live/test_lasting_command.py",
    "tests/processes/test_large_commands.py",
)
"""Work units that start first, in reverse order.

pytest-xdist would start those with a few long tests last, leaving other workers idle.
"""

settings.register_profile(
    "raftcache",
    max_examples=EXAMPLES,
    # Timing on a loaded machine must not fail a test.
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    # CI uses the same examples in every run; local runs search for new ones.
    derandomize="CI" in os.environ,
)
settings.load_profile("raftcache")


def _restore_limits() -> Iterator[None]:
    """Restore the limits that the start of a simulated node overwrites."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(group, "MAX_APPLY_ENTRIES", group.MAX_APPLY_ENTRIES)
        patch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", group_log.SNAPSHOT_AFTER_BYTES)
        patch.setattr(link, "WRITE_HIGH_WATER_BYTES", link.WRITE_HIGH_WATER_BYTES)
        patch.setattr(segments, "SEGMENT_BYTES", segments.SEGMENT_BYTES)
        yield


_test_limits = pytest.fixture(_restore_limits, autouse=True, name="_test_limits")
_module_limits = pytest.fixture(
    _restore_limits, autouse=True, name="_module_limits", scope="module"
)


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> None:
    """Exclude what earlier files left behind, such as simulated nodes, from garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _report_open_connections() -> Iterator[None]:
    """Report a leaked connection when its loop closes. The collector would blame a later test."""
    close = asyncio.SelectorEventLoop.close

    def owner(transport: asyncio.Transport) -> type:
        protocol = transport.get_protocol()
        return type(getattr(protocol, "_app_protocol", protocol))  # the protocol above TLS

    def checked_close(loop: Any) -> None:
        leaked = {x: owner(x) for x in loop._transports.values() if not x.is_closing()}
        for transport in leaked:
            transport.abort()
            loop.run_until_complete(asyncio.sleep(0))
        close(loop)
        for kind in leaked.values():
            message = f"connection left open by {kind.__module__}.{kind.__name__}"
            warnings.warn(message, ResourceWarning, stacklevel=2)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.SelectorEventLoop, "close", checked_close)
        yield


@pytest.fixture(autouse=True)
def busy_run(request: pytest.FixtureRequest) -> Iterator[bool]:
    """Return whether this is the busy run of a test with ``also_busy``, and set that up."""
    if not getattr(request, "param", False):
        yield False
        return
    Stage.loads = loads = list[Load]()
    yield True
    Stage.loads = None
    assert loads, "the test has created no stage"
    for load in reversed(loads):
        load.finish()


class SharedFixtureScheduling(LoadScopeScheduling):
    """Scheduler that assigns each file, or each ``SHARED_FIXTURE_DIRS`` directory, to a single
    worker.
    """

    def _split_scope(self, nodeid: str) -> str:
        path = nodeid.partition("::")[0]
        return next((each for each in SHARED_FIXTURE_DIRS if path.startswith(each)), path)

    def _assign_work_unit(self, node: Any) -> None:
        for path in LONG_FILES:
            if path in self.workqueue:
                self.workqueue.move_to_end(path, last=False)
        super()._assign_work_unit(node)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> SharedFixtureScheduling:
    """Use ``SharedFixtureScheduling`` regardless of ``--dist``."""
    return SharedFixtureScheduling(config, log)


def _tiers(item: pytest.Item) -> frozenset[str]:
    return TIERS & {marker.name for marker in item.iter_markers()}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import only ``DEFAULT_FILES``, unless the command line has a path or selects markers."""
    has_path = config.args_source is pytest.Config.ArgsSource.ARGS
    has_markers = config.option.markexpr not in config.getini("addopts")
    if has_path or has_markers or collection_path.is_dir():
        return None
    return str(collection_path.relative_to(config.rootpath)) not in DEFAULT_FILES or None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Apply ``MARKERS_BY_PATH``."""
    file = item.nodeid.partition("::")[0]
    if file not in DEFAULT_FILES and not _tiers(item):
        item.add_marker(next(x for path, x in MARKERS_BY_PATH.items() if file.startswith(path)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """In the slower tiers, keep other tests from running beside an ``exclusive`` one."""
    if _tiers(item).isdisjoint({"e2e", "nightly"}):
        return (yield)
    mode = fcntl.LOCK_EX if item.get_closest_marker("exclusive") else fcntl.LOCK_SH
    root = item.config.rootpath
    with (root / "pyproject.toml").open() as lock:
        # The turnstile keeps new tests from overtaking a waiting one.
        with (root / "tests" / "conftest.py").open() as turnstile:
            fcntl.flock(turnstile, fcntl.LOCK_EX)
            fcntl.flock(lock, mode)
        try:
            return (yield)
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a forked child may still have the file open


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Allow external programs only in ``TIERS``."""
    programs.forbidden = not _tiers(item)


def pytest_sessionstart() -> None:
    """Collect garbage rarely while importing, which creates little of it."""
    gc.set_threshold(200_000)


def pytest_collection_finish() -> None:
    """Collect garbage less often than by default."""
    gc.set_threshold(10_000)
