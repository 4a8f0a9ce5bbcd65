"""Disable a scenario's guards for the duration of its unguarded run."""

from collections.abc import Iterator

import pytest

from jepsen_like.guards import without
from tests.support.logs import discard_logs

__all__ = ["discard_logs"]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "guards(*names): the guards that the scenario exercises")
    config.addinivalue_line(
        "markers", "avoided_defect(name): the defect that the test shows to be impossible"
    )


@pytest.fixture(autouse=True)
def _guards(request: pytest.FixtureRequest) -> Iterator[None]:
    marker = request.node.get_closest_marker("guards")
    if marker is None or request.getfixturevalue("guarded"):
        yield
    else:
        with without(*marker.args):
            yield
