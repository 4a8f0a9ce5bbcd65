"""Test fixture for the cluster defined in docker/compose.yaml."""

import contextlib
import itertools
import json
import os
import re
import secrets
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.deploy.debian import base_image
from tests.support.deploy.docker_engine import DockerEngine
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

COMPOSE = ROOT / "docker" / "compose.yaml"
NODES = ("n1", "n2", "n3", "n4", "n5")
GROUPS = 4
_HOST_NETWORK_OVERRIDE = "services: {n1: {build: {network: host}}}\n"
_HEALTHCHECK_OVERRIDE = "".join(
    f"  {node}: {{healthcheck: {{interval: 2s}}}}\n" for node in (*NODES, "extra")
)
"""Compose override that shortens the health check interval, because tests often wait for it."""
_PIP_SETTINGS = ("index-url", "extra-index-url", "trusted-host")


class ComposeCluster:
    """The Compose project, with a unique name and unique ports."""

    def __init__(self, engine: DockerEngine, directory: Path, base: str) -> None:
        self.engine = engine
        self.project = f"raftcache-test-{secrets.token_hex(3)}"
        self.http_ports, self.resp_ports = _port_ranges(2)
        files = [COMPOSE, directory / "checks.yaml"]
        files[-1].write_text(f"services:\n{_HEALTHCHECK_OVERRIDE}")
        if engine.private:
            files.append(directory / "network.yaml")
            files[-1].write_text(_HOST_NETWORK_OVERRIDE)
        self.environment = pip_settings() | {
            "COMPOSE_FILE": os.pathsep.join(map(str, files)),
            "COMPOSE_PROJECT_NAME": self.project,
            "RAFTCACHE_BASE": base,
            "RAFTCACHE_IMAGE": self.project,
            "RAFTCACHE_HTTP_PORTS": self.http_ports,
            "RAFTCACHE_RESP_PORTS": self.resp_ports,
        }

    def compose(self, *arguments: str, timeout_s: float = 180.0) -> str:
        """Run ``docker compose``, require success and return its output."""
        return self.engine.docker(
            "compose", *arguments, timeout_s=timeout_s, extra_env=self.environment
        )

    def container(self, node: str) -> str:
        """Return the container name of ``node``."""
        return f"{self.project}-{node}-1"

    def inspect(self, node: str) -> Any:
        """Return the ``docker inspect`` data for the container of ``node``."""
        return json.loads(self.engine.docker("inspect", self.container(node)))[0]

    def exec(self, node: str, *command: str) -> str:
        """Run a command in the container of ``node`` and return its output."""
        return self.engine.docker("exec", self.container(node), *command)

    def url(self, node: str) -> str:
        """Return the published base URL of ``node``."""
        return f"http://127.0.0.1:{self.http_port(node)}"

    def http_port(self, node: str) -> int:
        """Return the published HTTP port of ``node``."""
        return int(f"{self.http_ports}{NODES.index(node) + 1}")

    def resp_port(self, node: str) -> int:
        """Return the published RESP port of ``node``."""
        return int(f"{self.resp_ports}{NODES.index(node) + 1}")

    def get(self, node: str, path: str, timeout_s: float = 10.0) -> tuple[int, bytes]:
        """Send a GET request and return the status and body. The status is 0 if there is no
        response.
        """
        return self.request("GET", node, path, timeout_s=timeout_s)

    def put(self, node: str, key: str, value: str, timeout_s: float = 10.0) -> int:
        """Write a key and return the HTTP status, or 0 if there is no response."""
        return self.request("PUT", node, f"/v1/keys/{key}", value, timeout_s=timeout_s)[0]

    def request(
        self, method: str, node: str, path: str, body: str | None = None, timeout_s: float = 10.0
    ) -> tuple[int, bytes]:
        """Send a request and return the status and body. The status is 0 if there is no
        response.
        """
        data = body.encode() if body is not None else None
        request = urllib.request.Request(self.url(node) + path, data=data, method=method)
        try:
            with urllib.request.urlopen(request, timeout=timeout_s) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()
        except OSError:
            return 0, b""

    def status(self, node: str) -> Any:
        """Return the parsed response to ``GET /v1/cluster``."""
        code, body = self.get(node, "/v1/cluster")
        assert code == 200, body
        return json.loads(body)

    def leader_of(self, key_group: int, node: str) -> str | None:
        """Return the leader of a group as reported by ``node``, which must host a replica of it."""
        groups = {group["id"]: group["leader"] for group in self.status(node)["groups"]}
        leader: str | None = groups.get(key_group)
        return leader

    def replica_counts(self) -> Counter[str]:
        """Return the replica count of each member, or an empty counter while rebalancing is
        pending.
        """
        status = self.status("n1")
        if status["move"] or status["rebalance_blocked_reason"]:
            return Counter()
        counts = Counter({member["id"]: 0 for member in status["members"]})
        counts.update(node for group in status["placement"] for node in group["replicas"])
        return counts

    def wait_until_ready(self, *nodes: str) -> None:
        """Wait until ``nodes`` (default: all nodes) are ready."""
        for node in nodes or NODES:
            wait_until(
                lambda node=node: self.get(node, "/readyz", 2.0)[0] == 200, f"{node} is ready"
            )


@contextlib.contextmanager
def cluster(engine: DockerEngine, directory: Path, cache: Path) -> Iterator[ComposeCluster]:
    """Build and start the cluster as described in the Docker tutorial.

    Everything except the build cache is removed on exit. ``cache`` stores the base image if it has
    to be built locally.
    """
    running = ComposeCluster(engine, directory, ensure_base_image(engine, cache))
    try:
        running.compose("up", "--build", "--detach", "--wait", timeout_s=600)
        yield running
    finally:
        running.compose("down", "--volumes", "--remove-orphans", "--timeout", "0", "--rmi", "all")


def ensure_base_image(engine: DockerEngine, cache: Path) -> str:
    """Pull the Dockerfile's base image, or build a substitute if that fails, and return its
    name.
    """
    base = default_base()
    try:
        engine.docker("pull", base, timeout_s=120)
    except AssertionError:
        base = "raftcache-test-base"
        base_image(engine, base, cache)
    return base


def default_base() -> str:
    """Return the default base image of the Dockerfile."""
    text = (ROOT / "docker" / "Dockerfile").read_text()
    found = re.search(r"^ARG BASE=(\S+)$", text, re.MULTILINE)
    assert found
    return found.group(1)


def _port_ranges(number: int) -> list[str]:
    """Return ``number`` port prefixes whose ports ending in 1 to 5 are free.

    For example, ``1234`` stands for ports 12341 to 12345. Prefixes are chosen at random because
    minutes pass before the ports are bound, and a concurrent test run would otherwise select the
    same ones.
    """
    candidates = secrets.SystemRandom().sample(range(1200, 3200), 2000)
    free = (str(start) for start in candidates if _all_free(start * 10))
    return list(itertools.islice(free, number))


def _all_free(start: int) -> bool:
    with contextlib.ExitStack() as stack:
        for port in range(start + 1, start + 6):
            listener = stack.enter_context(socket.socket())
            try:
                listener.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True


def pip_settings() -> dict[str, str]:
    """Return the host's pip index settings as environment variables for the image build."""
    found: dict[str, str] = {}
    for setting in _PIP_SETTINGS:
        variable = "PIP_" + setting.upper().replace("-", "_")
        result = subprocess.run(
            [sys.executable, "-m", "pip", "config", "get", f"global.{setting}"],
            capture_output=True,
            text=True,
            check=False,
        )
        value = os.environ.get(variable, result.stdout.strip())
        # Host directories are not available inside the build.
        if value and "file:" not in value:
            found[variable] = value
    return found
