"""Real PostgreSQL servers and a cache, shared by the tests of this directory."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest

import raftcache.postgres
from jepsen_like.database import postgres
from jepsen_like.database.programs import command
from raftcache.testing.cluster import Cluster
from raftcache.testing.ports import HOST, free_ports
from tests.support.clients import packages
from tests.support.postgres import DRIVERS, SETTINGS, Site
from tests.support.processes.secure import secure_cluster


@pytest.fixture(scope="package")
def database_url() -> Iterator[str]:
    with postgres.postgres(**SETTINGS) as url:
        yield url


@pytest.fixture(scope="package")
def pgbouncer_url(database_url: str) -> Iterator[str]:
    """PgBouncer in transaction mode, which rotates through its connections to ``database_url``."""
    (port,) = free_ports(1)
    with postgres.server_directory() as directory:
        (directory / "users").write_text(f'"postgres" "{postgres.PASSWORD}"\n')
        (configuration := directory / "pgbouncer.ini").write_text(
            f"""
            [databases]
            * = host={HOST} port={urlsplit(database_url).port}
            [pgbouncer]
            listen_addr = {HOST}
            listen_port = {port}
            unix_socket_dir =
            auth_type = scram-sha-256
            auth_file = {directory}/users
            pool_mode = transaction
            min_pool_size = 3
            server_round_robin = 1
            """
        )
        with postgres.serve([*command("pgbouncer", "pgbouncer"), str(configuration)], port) as url:
            yield url


@pytest.fixture(scope="package")
def secure() -> Iterator[Cluster]:
    with secure_cluster(1, groups=1, memory=True, near_cache_prefixes="near:") as cluster:
        yield cluster


@pytest.fixture(scope="package")
def client(secure: Cluster) -> Iterator[raftcache.Client]:
    with secure.client(timeout=60, near=None) as client:
        yield client


@pytest.fixture
def package() -> Any:
    return raftcache.postgres


@pytest.fixture
def site(
    database_url: str, client: raftcache.Client, package: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    monkeypatch.setattr(package.read, "SLOW_S", math.inf)  # also on a busy machine
    with contextlib.ExitStack() as stack:
        yield Site(database_url, client, stack, package)


@pytest.fixture
def libraries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make Alembic and psycopg2 importable."""
    names = "alembic==1.20.1", "mako==1.3.10", "psycopg2-binary==2.9.11"
    directory = packages.directory("postgres-libraries", "--no-deps", *names)
    monkeypatch.setattr(sys, "path", [*sys.path, str(directory)])


@pytest.fixture(params=DRIVERS)
def driver(request: pytest.FixtureRequest) -> str:
    if request.param.endswith("psycopg2"):
        request.getfixturevalue("libraries")
    return request.param


@pytest.fixture(params=[True, False], ids=["autocommit", "transaction"])
def autocommit(request: pytest.FixtureRequest) -> bool:
    return request.param
