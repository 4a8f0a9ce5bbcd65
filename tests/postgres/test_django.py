"""Runs the tests of the Django project ``shop``, because a process has only one set of settings."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator

import psycopg
import pytest

from tests.support.clients import packages
from tests.support.paths import ROOT
from tests.support.processes.secure import secure_cluster

pytestmark = pytest.mark.integration

CASES = "pytest", "-x", "--noconftest", "tests/postgres/django_cases.py"
DRIVER_CASES = "behavior or connection or request or wrapper or triggers"


@pytest.fixture(scope="module")
def run(database_url: str) -> Iterator[Callable[..., None]]:
    def run(driver: str, *command: str, url: str = database_url, **variables: str) -> None:
        name = f"{command[0]}_{driver}"
        with psycopg.connect(database_url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
            connection.execute(f"CREATE DATABASE {name}_tenant")
        variables |= cluster.environment | {
            "DJANGO_SETTINGS_MODULE": "tests.support.shop.settings",
            "DATABASE_URL": f"{url.rpartition('/')[0]}/{name}",
            "RAFTCACHE_URLS": cluster.http_url,
            "DRIVER": driver,
        }
        arguments = [sys.executable, "-m", *command]
        subprocess.run(arguments, cwd=ROOT, env=os.environ | variables, check=True, timeout=600)

    with secure_cluster(1, groups=1, memory=True) as cluster:
        yield run


def test_project_passes(run: Callable[..., None]) -> None:
    run("psycopg", *CASES)


@pytest.mark.parametrize("driver", ["pool", "psycopg2"])
def test_other_driver_passes(run: Callable[..., None], driver: str) -> None:
    drivers = packages.directory(
        "postgres-drivers", "psycopg-pool==3.2.6", "psycopg2-binary==2.9.11"
    )
    run(driver, *CASES, "-k", DRIVER_CASES, PYTHONPATH=str(drivers))


def test_project_passes_through_pgbouncer(run: Callable[..., None], pgbouncer_url: str) -> None:
    run("pgbouncer", *CASES, "-k", DRIVER_CASES, url=pgbouncer_url)


def test_parallel_test_runner_passes(run: Callable[..., None]) -> None:
    run(
        "psycopg",
        "django",
        "test",
        "tests.postgres.django_runner_cases",
        "--parallel=2",
        "--noinput",
    )
