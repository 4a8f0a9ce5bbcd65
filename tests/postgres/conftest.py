"""Real PostgreSQL servers and a cluster, shared by the tests of this directory."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from urllib.parse import urlsplit

import psycopg
import pytest

from jepsen_like.database import postgres
from jepsen_like.database.programs import command, run
from raftcache.testing.cluster import Cluster
from raftcache.testing.ports import HOST, free_ports
from tests.support.postgres import SCHEMA, Row
from tests.support.processes.secure import secure_cluster

SETTINGS = {"fsync": "off", "lock_timeout": "60s", "max_prepared_transactions": 4}


@pytest.fixture(scope="package")
def database_url() -> Iterator[str]:
    with postgres.postgres(**SETTINGS) as url:
        with psycopg.connect(url) as connection:
            connection.execute(SCHEMA)
        yield url


@pytest.fixture(scope="package")
def standby_url(database_url: str) -> Iterator[str]:
    """A streaming replica of ``database_url``."""
    with postgres.server_directory() as directory:
        data = directory / "data"
        options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        run(*command("pg_basebackup"), *options, "-d", database_url, "-D", data, user=postgres.USER)
        with postgres.serve_data(data, **SETTINGS) as url:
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
    with secure_cluster(groups=2, near_cache_prefixes="near:") as cluster:
        yield cluster


@pytest.fixture
async def row(secure: Cluster, database_url: str) -> AsyncIterator[Row]:
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(secure.heal)
        row = Row(secure, database_url, stack)
        row.install()
        yield row


@pytest.fixture(scope="module")
def other_cluster() -> Iterator[Cluster]:
    with Cluster(1, memory=True, groups=1) as cluster:
        yield cluster
