"""Tests of the Prometheus service in ``docker/compose.yaml``."""

import json
import os
import shutil
import urllib.request
from pathlib import Path

import pytest

from raftcache.testing.ports import free_ports
from tests.support.deploy.compose import NODES, ComposeCluster
from tests.support.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PASSWORD = "open sesame 100%"
IMAGE = """\
FROM {base}
COPY prometheus /bin/prometheus
COPY --chown=65534:65534 data /prometheus
USER 65534:65534
"""
"""Stand-in for the Docker Hub image, which is not reachable everywhere. It contains the binary, a
shell, and an unprivileged user who owns the data directory.
"""


def test_prometheus_discovers_all_nodes_and_authenticates(
    cluster: ComposeCluster, tmp_path: Path
) -> None:
    shutil.copy(program("prometheus", "prometheus"), tmp_path / "prometheus")
    (tmp_path / "data").mkdir()
    (tmp_path / "Dockerfile").write_text(IMAGE.format(base=cluster.environment["RAFTCACHE_BASE"]))
    image = f"{cluster.project}-prometheus"
    (port,) = free_ports(1)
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
        # The other nodes have no password and ignore the credentials.
        cluster.engine.docker(*up, "n5", "prometheus", extra_env=environment)
        assert cluster.get("n5", "/v1/cluster")[0] != 200
        cluster.engine.docker(*up, "--scale", "extra=1", "extra", extra_env=environment)
        wait_until(
            lambda: target_health(port) == ["up"] * (len(NODES) + 1), "all nodes are scraped"
        )
    finally:
        command = ("compose", "--profile", "monitoring", "rm", "--stop", "--force", "prometheus")
        cluster.engine.docker(*command, extra_env=environment)
        cluster.compose("up", "--detach", "--wait")


def target_health(port: int) -> list[str]:
    """Return the health of each scrape target, or an empty list if Prometheus is unreachable."""
    try:
        with urllib.request.urlopen(
            f"http://127.0.0.1:{port}/api/v1/targets", timeout=5
        ) as response:
            return [target["health"] for target in json.load(response)["data"]["activeTargets"]]
    except OSError:
        return []
