"""raftcache in Docker containers, based on ``docker/compose.yaml``.

The containers are built, sandboxed and named as in the Compose file, but their networks differ:
each pair of nodes has its own network instead of one shared peer network. A link is cut with
``docker network disconnect``, so any partition can be created with ordinary Docker access. A link
is always cut in both directions.

If ``RAFTCACHE_IMAGE`` is set, that image is used. Otherwise, one is built. No container outlives
the run, because a watcher shell removes them when the run exits.
"""

import asyncio
import inspect
import json
import os
import secrets
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Final

import raftcache
from jepsen_like.live.system import ANY_NODE, FaultKind, Link, StartError, SystemOptions, Usage
from jepsen_like.live.systems import usage_probe
from jepsen_like.live.systems.proxy import free_addresses
from jepsen_like.live.systems.raftcache_processes import (
    SMALL_MEMORY,
    TIMEOUT,
    RaftcacheSystem,
    format_address,
)
from raftcache.config.settings import ENV_PREFIX
from raftcache.config.tuning import Tuning
from raftcache.testing.launcher import STOP_TIMEOUT_S

COMPOSE: Final = Path(raftcache.__file__).resolve().parents[1] / "docker" / "compose.yaml"
MAX_NODES: Final = 5
"""Number of nodes that the Compose file defines."""
MAX_MACHINES: Final = 7
"""Includes spares. Each pair of nodes needs a network, and Docker's address pool has about 30."""
PORTS: Final = {"peer": 7000, "http": 8000, "resp": 6379, "memcached": 11211}
"""Port of each service inside a container."""
MACHINE_FAULTS: Final = frozenset({FaultKind.SLOW_DISK, FaultKind.FULL_DISK, FaultKind.CLOCK})
"""Faults that require direct access to the nodes' processes and files."""
COMMAND_TIMEOUT_S: Final = 60.0
BUILD_TIMEOUT_S: Final = 900.0
MAX_ATTEMPTS: Final = 3
_LINK_UNCHANGED: Final = ("is not connected to", "already exists", "already attached")
_PAUSE_UNCHANGED: Final = ("is already paused", "is not paused", "is not running")
"""Docker errors that mean that a container does not need to be paused or unpaused."""
_TEARDOWN_SCRIPT: Final = (
    "cat >/dev/null; exec docker compose down --volumes --timeout 0 >/dev/null 2>&1"
)


class DockerError(Exception):
    """A Docker command failed. The message is its error output."""


async def docker(
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    timeout_s: float = COMMAND_TIMEOUT_S,
) -> str:
    """Run a Docker command and return its output. Raise ``DockerError`` on failure."""
    process = await asyncio.create_subprocess_exec(
        "docker",
        *arguments,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, **(environment or {})},
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate()
    except TimeoutError:
        process.kill()
        raise DockerError(f"docker {arguments[0]} timed out") from None
    if process.returncode != 0:
        raise DockerError(errors.decode(errors="replace").strip()[-2000:])
    return output.decode(errors="replace").strip()


class DockerNetwork:
    """A ``system.Network`` with one Docker network per pair of nodes and one for clients."""

    faults: frozenset[FaultKind] = frozenset({FaultKind.CUT})

    def __init__(self, project: str) -> None:
        self._project = project
        self._clients: dict[tuple[str, str], tuple[str, int]] = {}
        self._cut: set[tuple[str, str]] = set()
        """Directed links that should be cut."""
        self._disconnected: set[tuple[str, str]] = set()
        """Pairs of nodes whose Docker network is currently disconnected."""
        self._lock = asyncio.Lock()

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Allocate the host ports that are published for clients."""
        endpoints = [(node, service) for node in nodes for service in services if service != "peer"]
        self._clients = free_addresses(endpoints)

    def listen(self, node: str, service: str) -> tuple[str, int]:
        del node
        return ("0.0.0.0", PORTS[service])

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        del source
        return (peer_alias(target) if service == "peer" else target, PORTS[service])

    def client(self, node: str, service: str) -> tuple[str, int]:
        """Return the host address at which Docker publishes the node's port for ``service``."""
        return self._clients[node, service]

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        return ["docker", "exec", container_name(self._project, node), *command]

    async def shape(self, source: str, target: str, link: Link) -> None:
        """Disconnect two nodes while either direction is cut. Docker cannot cut only one."""
        async with self._lock:
            (self._cut.discard if link.cut is None else self._cut.add)((source, target))
            pair = (min(source, target), max(source, target))
            cut = pair in self._cut or pair[::-1] in self._cut
            if cut == (pair in self._disconnected):
                return
            node = container_name(self._project, pair[0])
            network = f"{self._project}_{pair_network(pair)}"
            if cut:
                await _docker_with_retries("network", "disconnect", network, node)
                self._disconnected.add(pair)
            else:
                await _docker_with_retries(
                    "network", "connect", "--alias", peer_alias(pair[0]), network, node
                )
                self._disconnected.discard(pair)

    async def reset(self, a: str, b: str) -> None:
        raise NotImplementedError

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        raise NotImplementedError

    async def close(self) -> None:
        """Do nothing. The networks are removed with the Compose project."""


async def _docker_with_retries(*arguments: str, unchanged: Sequence[str] = _LINK_UNCHANGED) -> None:
    """Run a Docker command with retries, since the container may be starting or stopping.

    An error that matches ``unchanged`` counts as success: the requested state already holds.
    """
    for attempt in range(MAX_ATTEMPTS):
        try:
            await docker(*arguments)
        except DockerError as error:
            if any(message in str(error) for message in unchanged):
                return
            if attempt == MAX_ATTEMPTS - 1:
                raise
            await asyncio.sleep(0.5)
        else:
            return


def container_name(project: str, node: str) -> str:
    """Return the name that Compose assigns to the container of ``node``."""
    return f"{project}-{node}-1"


def peer_alias(node: str) -> str:
    return f"{node}.peers"


def pair_network(pair: tuple[str, str]) -> str:
    return f"{pair[0]}-{pair[1]}"


class DockerRaftcache(RaftcacheSystem):
    """raftcache in Docker. The process that is tracked for a node is its ``docker wait``."""

    name = "raftcache in docker"

    def __init__(self, options: SystemOptions) -> None:
        if options.nodes > MAX_NODES:
            raise StartError(f"--system docker supports at most {MAX_NODES} nodes")
        if options.old_release is not None:
            raise StartError("--upgrade-from requires --system local or netns")
        options = replace(options, spares=min(options.spares, MAX_MACHINES - options.nodes))
        self._project = f"raftcache-run-{secrets.token_hex(4)}"
        super().__init__(options, DockerNetwork(self._project))
        self.faults -= MACHINE_FAULTS
        self._watcher: asyncio.subprocess.Process | None = None
        self._locks = {node: asyncio.Lock() for node in self.machines}

    async def start(self, directory: Path) -> None:
        self.directory = directory
        if not COMPOSE.is_file():
            raise StartError(
                f"--system docker requires a source checkout: {COMPOSE} does not exist"
            )
        try:
            await docker("compose", "version")
            await self.network.open(self.machines, self.services)
            await self._create()
            await asyncio.gather(*(self.launch(node) for node in self.nodes))
        except (DockerError, OSError) as error:
            raise StartError(f"--system docker: {error}") from error
        await self.wait_until_ready()

    async def _create(self) -> None:
        override_file = self.directory / "compose.yaml"
        override_file.write_text(self.compose_override())
        files = os.pathsep.join((str(COMPOSE), str(override_file)))
        environment = {
            "COMPOSE_FILE": files,
            "COMPOSE_PROJECT_NAME": self._project,
            "RAFTCACHE_SECRET": secrets.token_urlsafe(32),
            # The test clients do not authenticate.
            "RAFTCACHE_PASSWORD": "",
        }
        # The watcher removes the project when this process exits for any reason.
        self._watcher = await asyncio.create_subprocess_exec(
            "sh",
            "-c",
            _TEARDOWN_SCRIPT,
            stdin=subprocess.PIPE,
            env=os.environ | environment,
            start_new_session=True,
        )
        compose = partial(docker, "compose", environment=environment)
        if "RAFTCACHE_IMAGE" not in os.environ:
            await compose("build", self.nodes[0], timeout_s=BUILD_TIMEOUT_S)
        await compose("create", "--no-build", *self.machines)

    def compose_override(self) -> str:
        pairs = list(combinations(self.machines, 2))
        lines = ["services:"]
        for node in self.machines:
            networks: dict[str, object] = {"clients": {}}
            node_pairs = [pair for pair in pairs if node in pair]
            networks |= {pair_network(pair): {"aliases": [peer_alias(node)]} for pair in node_pairs}
            ports = [
                "{}:{}:{}".format(*self.network.client(node, service), PORTS[service])
                for service in self.protocols
            ]
            lines += [
                f"  {node}:",
                # An automatic restart would hide an unexpected exit.
                '    restart: "no"',
                # The harness polls /readyz itself, and each health check would start a process.
                "    healthcheck: !override {disable: true}",
                f"    environment: {json.dumps(self.settings(node))}",
                f"    ports: !override {json.dumps(ports)}",
                f"    networks: !override {json.dumps(networks)}",
            ]
            if node in self.machines[MAX_NODES:]:
                lines += [
                    f"    extends: {json.dumps({'file': str(COMPOSE), 'service': 'n2'})}",
                    "    volumes: !override [/data]",
                ]
        internal = {pair_network(pair): {"internal": True} for pair in pairs}
        return "\n".join([*lines, f"networks: {json.dumps(internal)}", ""])

    def _addresses(self, node: str) -> str:
        addresses = (self.network.reach(ANY_NODE, node, each) for each in ("peer", "http", "resp"))
        return "/".join(map(format_address, addresses))

    def settings(self, node: str) -> dict[str, str]:
        """Return the environment variables that are added to those in the Compose file."""
        settings = {
            "node": node,
            "members": ",".join(f"{x}={self._addresses(x)}" for x in self._seeds(node)),
            **({} if node in self.initial_members else {"address": self._addresses(node)}),
            "groups": self.groups,
            "replication": self._replication,
            "default_timeout": TIMEOUT,
            **({} if self._durable else {"memory": "true", "data_dir": ""}),
            **(SMALL_MEMORY if self._small_memory else {}),
            **self._extra_settings,
        }
        tuned = [name for name in settings if name in Tuning.model_fields]
        settings["tuning"] = " ".join(f"{name}={settings.pop(name)}" for name in tuned)
        return {f"{ENV_PREFIX}{name.upper()}": str(value) for name, value in settings.items()}

    async def stop(self) -> None:
        """Save the container logs and remove the Compose project."""
        await self._close_clients()
        if self._watcher is None:
            return
        for node in self.machines:
            await self._save_log(node)
        assert self._watcher.stdin is not None
        self._watcher.stdin.close()
        await self._watcher.wait()
        for processes in self._processes.values():
            for process in processes:
                process.wait()

    async def _save_log(self, node: str) -> None:
        with self.log_file(node).open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                "docker",
                "logs",
                self._container(node),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            await process.wait()

    # -- faults

    async def launch(self, node: str) -> None:
        async with self._locks[node]:
            if self.running(node):
                return
            await _docker_with_retries("start", self._container(node), unchanged=())
            # The exit status that `docker wait` prints must not end up in the node's log.
            waiter = ["sh", "-c", 'exec docker wait "$0" >/dev/null', self._container(node)]
            self._processes[node] = [self._spawn(node, waiter, os.environ)]

    async def kill(self, node: str) -> None:
        await self._stop_container(node, "kill", "--signal", "KILL")

    async def terminate(self, node: str) -> None:
        await self._stop_container(node, "stop", "--time", str(int(STOP_TIMEOUT_S)))

    async def _stop_container(self, node: str, *command: str) -> None:
        await self.resume(node)
        async with self._locks[node]:
            if self.running(node):
                try:
                    await docker(*command, self._container(node))
                except DockerError as error:
                    if "is not running" not in str(error):
                        raise
                await self._wait_for_exit(node)

    async def pause(self, node: str) -> None:
        async with self._locks[node]:
            if self.running(node) and node not in self._paused:
                self._paused.add(node)
                await _docker_with_retries(
                    "pause", self._container(node), unchanged=_PAUSE_UNCHANGED
                )

    async def resume(self, node: str) -> None:
        async with self._locks[node]:
            if node in self._paused:
                await _docker_with_retries(
                    "unpause", self._container(node), unchanged=_PAUSE_UNCHANGED
                )
                self._paused.discard(node)

    async def wipe(self, node: str) -> None:
        """Empty the node's volume from a temporary container."""
        await docker(
            "run",
            "--rm",
            "--network=none",
            f"--volumes-from={self._container(node)}",
            "--entrypoint=python3",
            os.environ.get("RAFTCACHE_IMAGE", "raftcache"),
            "-c",
            "import shutil, pathlib\n"
            "for path in pathlib.Path('/data').iterdir():\n"
            "    shutil.rmtree(path) if path.is_dir() else path.unlink()\n",
        )

    async def usage(self, node: str) -> Usage | None:
        """Measure the node from inside its container. Return None if it is stopped or paused."""
        probe = ("python3", "-ISc", inspect.getsource(usage_probe), "1", "/data")
        # If a container is paused while `docker exec` starts, `docker unpause` blocks forever.
        async with self._locks[node]:
            if not self.running(node) or node in self._paused:
                return None
            try:
                found = await docker("exec", self._container(node), *probe)
            except DockerError:
                return None
        return Usage(*map(int, found.split())) if found else None

    def _container(self, node: str) -> str:
        return container_name(self._project, node)

    def _signal(self, node: str, signum: signal.Signals) -> None:
        raise NotImplementedError("containers are signaled through Docker")
