"""The process in which sweeps run."""

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor

import pytest


@pytest.fixture(scope="module")
def forker() -> Iterator[Executor]:
    """Start a process that can fork safely. Unlike a pytest-xdist worker, it has no threads."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        yield executor
