"""Runs the Django projects in ``tests/postgres/NAME_site``, which use third-party packages."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import psycopg

from raftcache.testing.cluster import Cluster
from tests.support.clients import packages
from tests.support.paths import ROOT

LIBRARIES: Final = {
    "oscar": ["django-oscar==4.2.1", "sorl-thumbnail==13.5.1", "whoosh==2.7.4", "gunicorn==27.0.1"],
    "tenants": ["django-tenants==4.0.1"],
    "wagtail": ["wagtail==8.1.1", "gunicorn==27.0.1"],
}


class Project:
    """A copy of a project in ``directory``, with a new database of the same name."""

    def __init__(self, name: str, cluster: Cluster, database_url: str, directory: Path) -> None:
        shutil.copytree(ROOT / f"tests/postgres/{name}_site", directory, dirs_exist_ok=True)
        with psycopg.connect(database_url, autocommit=True) as db:
            db.execute(f"CREATE DATABASE {name}")
        address = psycopg.conninfo.conninfo_to_dict(database_url)
        libraries = packages.directory(name, *LIBRARIES[name], f"django=={version('django')}")
        (settings,) = directory.glob("*/settings.py")
        environment = {
            **os.environ,
            **cluster.environment,
            **{f"PG{x.upper()}": address[x] for x in ("host", "port", "user", "password")},
            "RAFTCACHE_URLS": ",".join(node.http_url for node in cluster.nodes),
            "DJANGO_SETTINGS_MODULE": f"{settings.parent.name}.settings",
            "PYTHONPATH": f"{libraries}{os.pathsep}{ROOT}",
        }
        self._options: dict[str, Any] = {"cwd": directory, "env": environment}

    def run(self, *command: str) -> None:
        subprocess.run(command, check=True, timeout=600, **self._options)

    @contextlib.contextmanager
    def serve(self, *options: str) -> Iterator[str]:
        """Run Gunicorn with two workers, and yield its URL."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            fd = listener.fileno()
            command = [sys.executable, "-m", "gunicorn", "django.core.wsgi:get_wsgi_application()"]
            command += "--workers=2", "--preload", "--timeout=0", *options
            command += "--no-control-socket", "--log-level=warning", f"--bind=fd://{fd}"
            with subprocess.Popen(
                command, pass_fds=[fd], process_group=0, **self._options
            ) as server:
                try:
                    yield f"http://127.0.0.1:{listener.getsockname()[1]}"
                finally:
                    os.killpg(server.pid, signal.SIGKILL)
