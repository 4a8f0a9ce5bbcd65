"""Access to a Docker engine with Compose: the host's engine, or a temporary private one.

A private engine keeps its files and socket in one directory, and creates neither a default bridge
nor firewall rules. Containers communicate over their own bridge networks, clients reach published
ports through Docker's userland proxy, and images are built on the host network.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.deploy.debian import compose_plugin
from tests.support.programs import program

START_TIMEOUT_S = 60.0
TMPFS_SIZE = "4g"
"""Size limit of the private engine's tmpfs. Actual usage is below 1 GB."""
_PLUGINS = "cli-plugins"


@dataclass(frozen=True)
class DockerEngine:
    """The environment for running ``docker``.

    ``private`` is true if the tests started the engine, which then has no default network for
    builds.
    """

    environment: dict[str, str]
    private: bool

    def run(
        self,
        command: str | Sequence[str],
        *,
        timeout_s: float = 120.0,
        extra_env: dict[str, str] | None = None,
        directory: Path | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run a program or shell command in the engine's environment."""
        return subprocess.run(
            command,
            shell=isinstance(command, str),
            cwd=directory,
            env=self.environment | (extra_env or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def docker(
        self, *arguments: str, timeout_s: float = 120.0, extra_env: dict[str, str] | None = None
    ) -> str:
        """Run ``docker``, require success and return its output."""
        result = self.run(["docker", *arguments], timeout_s=timeout_s, extra_env=extra_env)
        assert result.returncode == 0, (
            f"docker {' '.join(arguments)}: {result.stdout}{result.stderr}"
        )
        return result.stdout.strip()


@contextlib.contextmanager
def engine(cache: Path) -> Iterator[DockerEngine]:
    """Yield the host's engine if it has Compose, or else a private engine.

    Skips the test if neither is available. ``cache`` stores the Compose plugin if it has to be
    downloaded.
    """
    host_engine = DockerEngine(dict(os.environ), private=False)
    if shutil.which("docker") and _is_responding(host_engine) and _has_compose(host_engine):
        yield host_engine
        return
    dockerd = program("dockerd", "docker.io")
    _ = program("docker", "docker-cli")
    if os.geteuid() != 0:
        pytest.skip("no Docker engine with Compose is running, and starting one requires root")
    directory = Path(tempfile.mkdtemp(prefix="raftcache-docker-"))
    # Use tmpfs, because images consist of thousands of small, short-lived files.
    mount = ["mount", "-t", "tmpfs", "-o", f"size={TMPFS_SIZE},mode=711", directory.name, directory]
    subprocess.run(mount, capture_output=True, check=False)
    try:
        with _daemon(dockerd, directory) as private_engine:
            if not _has_compose(private_engine):
                plugins = directory / "config" / _PLUGINS
                plugins.mkdir(parents=True)
                compose_plugin(plugins, cache)
                if not _has_compose(private_engine):
                    pytest.skip("Debian's docker compose plugin does not run on this host")
            yield private_engine
    finally:
        _unmount(directory)
        shutil.rmtree(directory, ignore_errors=True)


@contextlib.contextmanager
def _daemon(dockerd: str, directory: Path) -> Iterator[DockerEngine]:
    socket = f"unix://{directory}/socket"
    log = directory / "dockerd.log"
    inherited_env = {k: v for k, v in os.environ.items() if not k.startswith("DOCKER_")}
    docker_env = {"DOCKER_HOST": socket, "DOCKER_CONFIG": str(directory / "config")}
    started = DockerEngine(inherited_env | docker_env, private=True)
    with log.open("wb") as output:
        # The daemon and its containers stop when the test process exits, even on a crash.
        process = subprocess.Popen(
            ["setpriv", "--pdeathsig", "TERM", dockerd, *_flags(directory, socket)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,  # Ctrl-C must not stop the engine before its users have cleaned up
        )
    try:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not _is_responding(started):
            if process.poll() is not None or time.monotonic() > deadline:
                log_tail = log.read_text(errors="replace").splitlines()[-3:]
                pytest.skip(f"cannot start a Docker engine: {log_tail}")
            time.sleep(0.2)
        yield started
    finally:
        with contextlib.suppress(subprocess.TimeoutExpired):
            _remove_networks(started)
        process.terminate()
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _remove_networks(private_engine: DockerEngine) -> None:
    """Remove the containers and networks that an interrupted test has left in a private engine.

    Their bridges would outlive the engine and use up the address pool of the next one.
    """
    if containers := private_engine.run(["docker", "ps", "--all", "--quiet"]).stdout.split():
        private_engine.run(["docker", "rm", "--force", *containers])
    private_engine.run(["docker", "network", "prune", "--force"])


def _flags(directory: Path, socket: str) -> list[str]:
    return [
        f"--host={socket}",
        f"--data-root={directory}/data",
        f"--exec-root={directory}/exec",
        f"--pidfile={directory}/pid",
        "--bridge=none",
        "--iptables=false",
        "--ip6tables=false",
        "--ip-forward=false",
        "--ip-masq=false",
    ]


def _is_responding(docker: DockerEngine) -> bool:
    return docker.run(["docker", "version", "--format", "{{.Server.Version}}"]).returncode == 0


def _has_compose(docker: DockerEngine) -> bool:
    result = docker.run(["docker", "compose", "version", "--short"])
    return result.returncode == 0 and not result.stdout.startswith("1.")


def _unmount(directory: Path) -> None:
    """Unmount ``directory`` and any mounts that a killed engine left below it."""
    mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]
    nested = [mount for mount in mounts if f"{mount}/".startswith(f"{directory}/")]
    for mount in reversed(nested):
        subprocess.run(["umount", "--lazy", mount], capture_output=True, check=False)
