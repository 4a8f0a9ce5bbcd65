"""docs/works-with.md tells the truth."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import pytest

from raftcache.testing.local_cluster import Cluster, Plan
from tests.support.clients.runner import run
from tests.works_with import page
from tests.works_with.uses import uses

CHOSEN: Final = (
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
"""All of them take minutes: ``python -m tests.works_with``."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three nodes, as ``make demo`` starts them."""
    with Cluster(Plan(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        yield cluster


def test_the_page_has_every_program() -> None:
    missing = [use.name for use in uses() if not page.written(use)]
    assert not missing, "run python -m tests.works_with with these names"


@pytest.mark.nightly
@pytest.mark.parametrize("name", [use.name for use in uses() if use.room == "jobs"])
def test_a_queue_does_a_thousand_jobs_as_the_page_says(name: str, cluster: Cluster) -> None:
    test_a_program_ends_as_the_page_says(name, cluster)


@pytest.mark.e2e
@pytest.mark.parametrize("name", CHOSEN)
def test_a_program_ends_as_the_page_says(name: str, cluster: Cluster) -> None:
    (use,) = (use for use in uses() if use.name == name)
    result = run(use, cluster)
    ended, row = page.outcome(use, result), page.written(use)
    assert row.startswith(f"{page.program(use)} {ended}"), f"{ended}\n{result.output}"
