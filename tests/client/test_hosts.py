"""Tests for the client in servers and job queues, under green threads and on emulated systems."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

from raftcache.testing.cluster import Cluster
from tests.support.clients import packages
from tests.support.paths import ROOT
from tests.support.processes.secure import credentials_of, secure_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.e2e
HOSTS = ROOT / "tests/client/hosts"
LIBRARIES = "celery==5.7.0 eventlet==0.41.4 gevent==26.9.0 gunicorn==27.0.1 uvicorn==0.58.0"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings: Any = {"groups": 1, "memory": True, "near_cache_prefixes": "near:"}
    with (
        secure_cluster(1, **settings) as running,
        credentials_of(running),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("RAFTCACHE_URLS", running.node(1).http_url)
        yield running


@contextlib.contextmanager
def python(
    *arguments: str, system: str = "", pass_fds: tuple[int, ...] = (), **variables: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python in the background, and check that it prints no traceback."""
    path = f"{HOSTS / system}:{HOSTS}:{packages.directory('hosts', *LIBRARIES.split())}"
    with tempfile.TemporaryFile("a+") as log:
        process = subprocess.Popen(
            [sys.executable, "-Wignore", *arguments],
            env=os.environ | variables | {"PYTHONPATH": path},
            stderr=log,
            pass_fds=pass_fds,
            process_group=0,
        )
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            log.seek(0)
            print(text := log.read())
    assert "Traceback" not in text


@pytest.mark.parametrize("moment", ["first", "last"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_client_works_under_green_threads(cluster: Cluster, library: str, moment: str) -> None:
    source = "import application; application.exercise_greenlets()"
    with python("-c", source, PATCH=f"{library} {moment}") as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.parametrize("system", ["linux", "macos", "windows"])
def test_client_works_in_successive_loops(cluster: Cluster, dead_url: str, system: str) -> None:
    source = "import application; application.exercise_loops()"
    urls = f"{dead_url.replace('http:', 'https:')},{cluster.node(1).http_url}"
    with python("-c", source, system=system, RAFTCACHE_URLS=urls) as process:
        assert process.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.parametrize(
    ("command", "patch"),
    [
        *(
            (f"gunicorn application:wsgi -b fd://FD -k {kind} {preload}", "")
            for kind in ("sync", "gthread", "gevent")
            for preload in ("", "--preload")
        ),
        ("gunicorn application:wsgi -b fd://FD -k gevent --preload", "gevent first"),
        ("uvicorn application:asgi --fd FD --loop uvloop --lifespan off", ""),
    ],
)
def test_client_works_in_web_server(cluster: Cluster, command: str, patch: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = command.replace("FD", str(listener.fileno())).split()
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with python("-m", *arguments, pass_fds=(listener.fileno(),), PATCH=patch) as process:
            with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as response:
                assert response.read() == b"ok"
            process.terminate()
            process.wait(WAIT_TIMEOUT_S)


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet"])
def test_client_works_in_celery(cluster: Cluster, pool: str) -> None:
    arguments = f"celery -A jobs worker -c 1 -P {pool} --logfile /dev/stdout".split()
    client = cluster.client()
    with python("-m", *arguments, POOL=pool, RESULT=pool):
        wait_until(lambda: client.get(pool) == b"ok", "the result of the job")
