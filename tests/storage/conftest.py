"""Use small WAL segments, so that a few entries span several of them."""

from collections.abc import Iterator

import pytest

from raftcache.storage import segments


@pytest.fixture(autouse=True, scope="module")
def small_segments() -> Iterator[None]:
    before, segments.SEGMENT_BYTES = segments.SEGMENT_BYTES, 4096  # type: ignore[misc]
    yield
    segments.SEGMENT_BYTES = before  # type: ignore[misc]
