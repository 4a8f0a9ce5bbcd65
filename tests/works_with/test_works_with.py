"""Tests that docs/reference/client-compatibility.md matches the actual results."""

from collections.abc import Iterator
from typing import Final

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.clients.runner import run
from tests.works_with import page
from tests.works_with.uses import find_examples

SELECTED_PROGRAMS: Final = (
    "python/cashews_values",
    "python/django_cache",
    "python/django_redis_cache",
    "python/flask_caching_view",
    "python/flask_limiter_view",
    "python/huey_queue",
    "python/redis_py",
    "python/redis_py_cluster",
    "node/express_session",
    "node/ioredis_client",
    "node/rate_limiter_flexible",
    "debian/redis_cli",
    "failover/ioredis_sentinel",
    "failover/redis_py_sentinel",
)
"""Subset of programs for the test suite. ``python -m tests.works_with`` runs all, in minutes."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Start a three-node cluster like that of ``make demo``."""
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        yield cluster


def test_compatibility_page_lists_every_program() -> None:
    missing = [example.name for example in find_examples() if not page.current_row(example)]
    assert not missing, "run python -m tests.works_with with these names"


@pytest.mark.nightly
@pytest.mark.parametrize(
    "name", [example.name for example in find_examples() if example.category == "jobs"]
)
def test_job_queue_result_matches_compatibility_page(name: str, cluster: LocalCluster) -> None:
    test_program_result_matches_compatibility_page(name, cluster)


@pytest.mark.e2e
@pytest.mark.parametrize("name", SELECTED_PROGRAMS)
def test_program_result_matches_compatibility_page(name: str, cluster: LocalCluster) -> None:
    (example,) = (example for example in find_examples() if example.name == name)
    result = run(example, cluster)
    outcome = page.outcome(example, result)
    row = page.current_row(example)
    assert row.startswith(f"{page.description_cells(example)} {outcome}"), (
        f"{outcome}\n{result.output}"
    )
