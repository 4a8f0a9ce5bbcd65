"""The Prometheus of ``docker/compose.yaml``, started as its service says."""

from __future__ import annotations

import json
import os
import shutil
import urllib.request
from pathlib import Path

import pytest

from raftcache.testing.ports import free_ports
from tests.support.deploy.compose import NODES, Cluster
from tests.support.programs import program
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

PASSWORD = "open sesame 100%"
IMAGE = """\
FROM {base}
COPY prometheus /bin/prometheus
COPY --chown=65534:65534 data /prometheus
USER 65534:65534
"""
"""Like that of Docker Hub, which cannot be fetched everywhere: the program, a shell, and a user
without rights who owns the data."""


def test_it_finds_all_nodes_and_says_their_password(cluster: Cluster, tmp_path: Path) -> None:
    shutil.copy(program("prometheus", "prometheus"), tmp_path / "prometheus")
    (tmp_path / "data").mkdir()
    (tmp_path / "Dockerfile").write_text(IMAGE.format(base=cluster.environment["RAFTCACHE_BASE"]))
    image, (port,) = f"{cluster.project}-prometheus", free_ports(1)
    cluster.engine.docker("build", "--tag", image, str(tmp_path))
    override = tmp_path / "image.yaml"
    override.write_text(f"services: {{prometheus: {{image: {image}, pull_policy: never}}}}\n")
    environment = cluster.environment | {
        "COMPOSE_FILE": os.pathsep.join([cluster.environment["COMPOSE_FILE"], str(override)]),
        "RAFTCACHE_PASSWORD": PASSWORD,
        "RAFTCACHE_PROMETHEUS_PORT": str(port),
    }
    up = ("compose", "--profile", "monitoring", "up", "--detach", "--no-deps")
    try:
        # The other nodes have none, and take no notice of it.
        cluster.engine.docker(*up, "n5", "prometheus", more=environment)
        assert cluster.get("n5", "/v1/cluster")[0] != 200
        cluster.engine.docker(*up, "--scale", "more=1", "more", more=environment)
        until(lambda: healths(port) == ["up"] * (len(NODES) + 1), "all nodes are scraped")
    finally:
        command = ("compose", "--profile", "monitoring", "rm", "--stop", "--force", "prometheus")
        cluster.engine.docker(*command, more=environment)
        cluster.compose("up", "--detach", "--wait")


def healths(port: int) -> list[str]:
    """The health of each node as Prometheus sees it; empty while it does not answer."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/targets", timeout=5) as answer:
            return [target["health"] for target in json.load(answer)["data"]["activeTargets"]]
    except OSError:
        return []
