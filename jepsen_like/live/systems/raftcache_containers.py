"""raftcache in containers: the cluster of ``docker/compose.yaml``, with docker's faults.

The nodes are built, confined and named as the compose file says. Only their networks differ:
instead of one network of all peers there is one for each pair of nodes. So a link is cut by
``docker network disconnect``, and any partition can be made by anybody who may use docker. A link
is always cut in both directions.

``RAFTCACHE_IMAGE`` names an image to use; otherwise one is built. Nothing outlives the run: a shell
that waits for its end takes the containers down.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Final

import raftcache
from jepsen_like.live.system import ANYBODY, FaultKind, Link, Options, StartError
from jepsen_like.live.systems.processes import STOP_TIMEOUT_S
from jepsen_like.live.systems.proxy import free_addresses
from jepsen_like.live.systems.raftcache_processes import (
    LOG_RETENTION,
    SMALL_MEMORY,
    TIMEOUT,
    Raftcache,
    address_text,
)
from raftcache.config.settings import ENV_PREFIX

COMPOSE: Final = Path(raftcache.__file__).parents[1] / "docker" / "compose.yaml"
MOST_NODES: Final = 5
"""The compose file has no more."""
MOST_MACHINES: Final = 7
"""With spares. Docker has addresses for about 30 networks."""
PORTS: Final = {"peer": 7000, "http": 8000, "resp": 6379, "memcached": 11211}
"""Port of each service inside a container."""
MACHINE_FAULTS: Final = frozenset({FaultKind.SLOW_DISK, FaultKind.FULL_DISK, FaultKind.CLOCK})
"""Faults that need direct access to the nodes' processes and files."""
COMMAND_TIMEOUT_S: Final = 60.0
BUILD_TIMEOUT_S: Final = 900.0
ATTEMPTS: Final = 3
_LINK_UNCHANGED: Final = ("is not connected to", "already exists", "already attached")
_PAUSE_UNCHANGED: Final = ("is already paused", "is not paused", "is not running")
"""Docker's errors when a container is already as it should become."""
_TAKE_DOWN: Final = "cat >/dev/null; exec docker compose down --volumes --timeout 0 >/dev/null 2>&1"


class DockerError(Exception):
    """A docker command failed; the message is its error output."""


async def docker(
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    timeout_s: float = COMMAND_TIMEOUT_S,
) -> str:
    """Run a docker command, and return its output. ``DockerError``."""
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
        raise DockerError(f"docker {arguments[0]} hangs") from None
    if process.returncode != 0:
        raise DockerError(errors.decode(errors="replace").strip()[-2000:])
    return output.decode(errors="replace").strip()


class DockerNetwork:
    """Implements ``system.Network``: one docker network for each pair of nodes, and one for
    clients. ``project`` is the name of the compose project."""

    faults: frozenset[FaultKind] = frozenset({FaultKind.CUT})

    def __init__(self, project: str) -> None:
        self._project = project
        self._clients: dict[tuple[str, str], tuple[str, int]] = {}
        self._cut: set[tuple[str, str]] = set()
        """Directions that should be cut."""
        self._disconnected: set[tuple[str, str]] = set()
        """Pairs of nodes without a link."""
        self._lock = asyncio.Lock()

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Find free ports at which clients reach the nodes."""
        places = [(node, service) for node in nodes for service in services if service != "peer"]
        self._clients = free_addresses(places)

    def listen(self, node: str, service: str) -> tuple[str, int]:
        """Implements ``Network.listen``: an address inside the container."""
        del node
        return ("0.0.0.0", PORTS[service])

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        """Implements ``Network.reach``: containers know each other by name."""
        del source
        return (alias(target) if service == "peer" else target, PORTS[service])

    def client(self, node: str, service: str) -> tuple[str, int]:
        """Implements ``Network.client``: the published port."""
        return self._clients[node, service]

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        """Implements ``Network.command``: executes it inside the container."""
        return ["docker", "exec", container(self._project, node), *command]

    async def shape(self, source: str, target: str, link: Link) -> None:
        """Cut a pair while either of its directions should be cut."""
        async with self._lock:
            (self._cut.discard if link.cut is None else self._cut.add)((source, target))
            pair = (min(source, target), max(source, target))
            cut = pair in self._cut or pair[::-1] in self._cut
            if cut == (pair in self._disconnected):
                return
            node, network = container(self._project, pair[0]), f"{self._project}_{between(pair)}"
            if cut:
                await _retried("network", "disconnect", network, node)
                self._disconnected.add(pair)
            else:
                await _retried("network", "connect", "--alias", alias(pair[0]), network, node)
                self._disconnected.discard(pair)

    async def reset(self, a: str, b: str) -> None:
        raise NotImplementedError

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        raise NotImplementedError

    async def close(self) -> None:
        """Nothing to do: the networks end with the project."""


async def _retried(*arguments: str, unchanged: Sequence[str] = _LINK_UNCHANGED) -> None:
    """Change a container, with several attempts, since it may be starting or ending just now. If
    docker says one of ``unchanged``, the container was already as it should become."""
    for attempt in range(ATTEMPTS):
        try:
            await docker(*arguments)
        except DockerError as error:
            if any(words in str(error) for words in unchanged):
                return
            if attempt == ATTEMPTS - 1:
                raise
            await asyncio.sleep(0.5)
        else:
            return


def container(project: str, node: str) -> str:
    """The name that compose gives to a node's container."""
    return f"{project}-{node}-1"


def alias(node: str) -> str:
    """The name by which the other nodes reach a node."""
    return f"{node}.peers"


def between(pair: tuple[str, str]) -> str:
    """The name of the network of a pair of nodes."""
    return f"{pair[0]}-{pair[1]}"


class DockerRaftcache(Raftcache):
    """Implements ``system.System``. A node's process, as ``ProcessSystem`` sees it, is a ``docker
    wait`` that ends with the container."""

    name = "raftcache in docker"

    def __init__(self, options: Options) -> None:
        if options.nodes > MOST_NODES:
            raise StartError(f"--system docker has {MOST_NODES} nodes at most")
        if options.old is not None:
            raise StartError("--system docker has one image: use --old with local or netns")
        options = replace(options, spares=min(options.spares, MOST_MACHINES - options.nodes))
        self._project = f"raftcache-run-{secrets.token_hex(4)}"
        super().__init__(options, DockerNetwork(self._project))
        self.faults -= MACHINE_FAULTS
        self._compose_environment: dict[str, str] = {}
        self._watcher: asyncio.subprocess.Process | None = None
        self._changes = {node: asyncio.Lock() for node in self.machines}

    async def start(self, directory: Path) -> None:
        """Implements ``System.start``."""
        self.directory = directory
        if not COMPOSE.is_file():
            raise StartError(f"--system docker needs the project's source: no {COMPOSE}")
        try:
            await docker("compose", "version")
            await self._network.open(self.machines, self.services)
            await self._create()
            await asyncio.gather(*(self.launch(node) for node in self.nodes))
        except (DockerError, OSError) as error:
            raise StartError(f"--system docker: {error}") from error
        await self.wait_until_served()

    async def _create(self) -> None:
        override = self.directory / "compose.yaml"
        override.write_text(self.override())
        files = os.pathsep.join((str(COMPOSE), str(override)))
        self._compose_environment = {
            "COMPOSE_FILE": files,
            "COMPOSE_PROJECT_NAME": self._project,
            "RAFTCACHE_SECRET": secrets.token_urlsafe(32),
            # The clients of the run do not authenticate.
            "RAFTCACHE_PASSWORD": "",
        }
        # It takes everything down when this process ends, however that happens.
        self._watcher = await asyncio.create_subprocess_exec(
            "sh",
            "-c",
            _TAKE_DOWN,
            stdin=subprocess.PIPE,
            env=os.environ | self._compose_environment,
            start_new_session=True,
        )
        if "RAFTCACHE_IMAGE" not in os.environ:
            await self._compose("build", self.nodes[0], timeout_s=BUILD_TIMEOUT_S)
        await self._compose("create", "--no-build", *self.machines)

    def override(self) -> str:
        """A second compose file, with what differs from the first."""
        pairs = list(combinations(self.machines, 2))
        lines = ["services:"]
        for node in self.machines:
            networks: dict[str, object] = {"clients": {}}
            own = [pair for pair in pairs if node in pair]
            networks |= {between(pair): {"aliases": [alias(node)]} for pair in own}
            ports = [
                "{}:{}:{}".format(*self.network.client(node, service), PORTS[service])
                for service in self.protocols
            ]
            lines += [
                f"  {node}:",
                # A node that ends by itself must not be hidden by a restart.
                '    restart: "no"',
                f"    environment: {json.dumps(self.settings(node))}",
                f"    ports: !override {json.dumps(ports)}",
                f"    networks: !override {json.dumps(networks)}",
            ]
            if node in self.machines[MOST_NODES:]:
                lines += [
                    f"    extends: {json.dumps({'file': str(COMPOSE), 'service': 'n2'})}",
                    "    volumes: !override [/data]",
                ]
        internal = {between(pair): {"internal": True} for pair in pairs}
        return "\n".join([*lines, f"networks: {json.dumps(internal)}", ""])

    def _addresses(self, node: str) -> str:
        reached = (self.network.reach(ANYBODY, node, each) for each in ("peer", "http", "resp"))
        return "/".join(map(address_text, reached))

    def settings(self, node: str) -> dict[str, str]:
        """Environment variables of a node, in addition to those of the compose file."""
        settings = {
            "node": node,
            "members": ",".join(f"{x}={self._addresses(x)}" for x in self._seeds(node)),
            **({} if node in self.founders else {"address": self._addresses(node)}),
            "groups": self._groups,
            "replication": self._replication,
            "default_timeout_s": TIMEOUT,
            "log_retention": LOG_RETENTION,
            **({} if self._durable else {"memory": "true", "data_dir": ""}),
            **(SMALL_MEMORY if self._small_memory else {}),
            **self._own_settings,
        }
        return {f"{ENV_PREFIX}{name.upper()}": str(value) for name, value in settings.items()}

    async def stop(self) -> None:
        """Implements ``System.stop``: saves the logs, and takes everything down."""
        for client in self._status_clients.values():
            await client.close()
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
        with (self.directory / f"{node}.log").open("wb") as log:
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

    async def _compose(self, *arguments: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        return await docker(
            "compose", *arguments, environment=self._compose_environment, timeout_s=timeout_s
        )

    # -- faults

    async def launch(self, node: str) -> None:
        """Implements ``System.launch``: ``docker start``."""
        async with self._changes[node]:
            if self.running(node):
                return
            await docker("start", self._container(node))
            with open(os.devnull, "wb") as nowhere:  # noqa: ASYNC230
                waiting = subprocess.Popen(  # noqa: ASYNC220
                    ["docker", "wait", self._container(node)],
                    stdin=subprocess.DEVNULL,
                    stdout=nowhere,
                    stderr=nowhere,
                    process_group=0,
                )
            self._processes[node] = [waiting]

    async def kill(self, node: str) -> None:
        """Implements ``System.kill``: ``docker kill``."""
        await self.resume(node)
        async with self._changes[node]:
            if self.running(node):
                await self._unless_ended("kill", "--signal", "KILL", self._container(node))
                await self._gone(node)

    async def terminate(self, node: str) -> None:
        """Implements ``System.terminate``: ``docker stop``."""
        await self.resume(node)
        async with self._changes[node]:
            if self.running(node):
                await self._unless_ended(
                    "stop", "--time", str(int(STOP_TIMEOUT_S)), self._container(node)
                )
                await self._gone(node)

    async def pause(self, node: str) -> None:
        """Implements ``System.pause``: ``docker pause``."""
        async with self._changes[node]:
            if self.running(node) and node not in self._paused:
                self._paused.add(node)
                await _retried("pause", self._container(node), unchanged=_PAUSE_UNCHANGED)

    async def resume(self, node: str) -> None:
        """Implements ``System.resume``: ``docker unpause``."""
        async with self._changes[node]:
            if node in self._paused:
                await _retried("unpause", self._container(node), unchanged=_PAUSE_UNCHANGED)
                self._paused.discard(node)

    async def wipe(self, node: str) -> None:
        """Implements ``System.wipe``: another container empties the node's volume."""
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

    async def _unless_ended(self, *arguments: str) -> None:
        """Run a docker command for a container that may have ended by itself already."""
        try:
            await docker(*arguments)
        except DockerError as error:
            if "is not running" not in str(error):
                raise

    def _container(self, node: str) -> str:
        return container(self._project, node)

    def _signal(self, node: str, number: signal.Signals) -> None:
        raise NotImplementedError("docker signals containers")


def docker_system(options: Options) -> DockerRaftcache:
    """Creates the system of ``--system docker``."""
    return DockerRaftcache(options)
