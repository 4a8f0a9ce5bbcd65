"""Run a command with a Docker engine and an image of this checkout, as the Docker tests do.

    python -m tests.support.deploy python -m jepsen_like run --system docker

If no engine with Compose is running, a private one is started, which requires root. If the base
image cannot be pulled, a substitute is built from Debian packages. The command finds the name of
the image in ``RAFTCACHE_IMAGE``.
"""

import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.deploy.compose import ComposeCluster, ensure_base_image
from tests.support.deploy.docker_engine import engine
from tests.support.paths import ROOT

CACHE = ROOT / ".pytest_cache" / "d" / "docker"
"""The directory in which the Docker tests keep their downloads."""
BUILD_TIMEOUT_S = 900.0


def main(command: list[str]) -> int:
    """Run ``command`` and return its exit status."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with engine(CACHE) as docker, tempfile.TemporaryDirectory() as directory:
        print("building the image", file=sys.stderr)
        project = ComposeCluster(docker, Path(directory), ensure_base_image(docker, CACHE))
        project.compose("build", "n1", timeout_s=BUILD_TIMEOUT_S)
        image = project.environment["RAFTCACHE_IMAGE"]
        # On Ctrl-C, keep the engine until the command has removed its containers.
        signal.signal(signal.SIGINT, lambda *_: None)
        try:
            return subprocess.call(command, env=docker.environment | {"RAFTCACHE_IMAGE": image})
        finally:
            docker.run(["docker", "image", "rm", image])


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]) if sys.argv[1:] else __doc__)
    except pytest.skip.Exception as missing:
        sys.exit(missing.msg)
