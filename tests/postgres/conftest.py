"""Real PostgreSQL servers, shared by the tests of this directory."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from jepsen_like.database import postgres
from jepsen_like.database.programs import command, run
from raftcache.testing.ports import HOST, free_ports

SETTINGS = {"fsync": "off", "max_prepared_transactions": 4}


@pytest.fixture(scope="package")
def database_url() -> Iterator[str]:
    with postgres.postgres(**SETTINGS) as url:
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
            postgres = host={HOST} port={urlsplit(database_url).port}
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
