"""A cluster of local node processes, used by ``raftcache demo``, tests and benchmarks.

Each node is a ``ServerProcess`` with its own configuration file, data directory and log.
"""

import contextlib
import itertools
import json
import os
import re
import secrets
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from raftcache.config import Settings
from raftcache.config.memory import MB, MIN_BOUND_BYTES
from raftcache.config.tuning import Tuning
from raftcache.runtime.process import cgroup_limit_bytes, memory_file_system_bytes
from raftcache.testing import login
from raftcache.testing.launcher import STOP_TIMEOUT_S, ServerProcess, log_tail
from raftcache.testing.ports import HOST, free_ports
from raftcache.tools import http_client
from raftcache.tools.ca import CaDirectory
from raftcache.tools.errors import CommandError
lazy from raftcache.cluster.placement import shared_leaders
lazy from raftcache.runtime import tls

PYTHON: Final = (sys.executable, "-P")
"""Without ``-P``, a checkout in the working directory would hide the installed package."""
REDIS_PORT: Final = 6379
MEMCACHED_PORT: Final = 11211
START_TIMEOUT_S: Final = 60.0
SETTLE_TIMEOUT_S: Final = 10.0
"""Limits the wait for leaders to settle, because clients or faults can keep them elsewhere."""
DELAY_REPORT_INTERVAL_S: Final = 5.0
SECOND_SIGTERM_DELAY_S: Final = 1.0
"""Delay before a second SIGTERM, which ends a node's wait for its peers."""
_POLL_INTERVAL_S: Final = 0.02
_MANAGED_SETTINGS: Final = frozenset(
    {
        "node",
        "members",
        "fixed_membership",
        "address",
        "data_dir",
        "memory",
        "config",
        "groups",
        "secret",
        "secret_file",
        "peer_bind",
        "http_bind",
        "resp_bind",
        "memcached_bind",
        "tls_cert_file",
        "tls_key_file",
        "tls_ca_file",
        "tls_crl_file",
    }
)
"""Settings that ``LocalCluster`` determines, so nodes do not inherit them from the environment."""
_ADDRESS_FIELDS: Final = ("peer", "http", "resp", "memcached")


class LocalClusterError(CommandError):
    """The cluster cannot be started. The message gives the cause and remedy."""


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """Parameters of a local cluster.

    Attributes:
        nodes: Number of nodes. Defaults to that of an existing cluster in ``directory``, or 3.
        groups: Number of Raft groups. Defaults to that of an existing cluster in ``directory``, or
            4. A higher number splits the groups of an existing cluster.
        directory: Directory for data and logs. Defaults to a temporary directory.
        memory: Whether the nodes keep their data in memory only.
    """

    nodes: int | None = None
    groups: int | None = None
    port: int = 8001
    """HTTP port of the first node. Other nodes use the following ports. 0 selects free ports."""
    resp_port: int | None = None
    """Redis port of the first node. Other nodes use the following ports. 0 selects free ports.

    If None, consecutive ports starting at 6379 are used if available, and any free ports otherwise.
    """
    directory: Path | None = None
    memory: bool = False
    settings: Mapping[str, object] = field(default_factory=dict)
    """Additional settings for every node. A value of None leaves the setting unset.

    ``max_memory`` defaults to ``memory_share``.
    """
    environment: dict[str, str] = field(default_factory=dict)
    """Environment variables for the nodes, in addition to those of this process."""
    peer_address: Callable[[str, str, str], str] = lambda node, other, address: address
    """Function that maps (node, peer, peer's address) to the address that the node connects to.

    Override it to route peer traffic through a proxy.
    """
    tls: bool = False
    """Whether to enable TLS for clients, using a CA in the ``certs`` subdirectory."""


@dataclass(slots=True)
class NodeProcess:
    """A node process, with its addresses and files."""

    id: str
    url: str
    resp: str
    """``host:port`` for Redis clients."""
    memcached: str
    """``host:port`` for memcached clients."""
    config: Path
    log: Path
    process: ServerProcess

    @property
    def exit_reason(self) -> str | None:
        """A description of how the process exited, or None if it is still running."""
        return self.process.exit_reason

    def describe_exit(self) -> str:
        """Return how the process exited, and the command that restarts it."""
        return (
            f"{self.id} (PID {self.process.pid}) stopped: {self.exit_reason}\n"
            f"  Log file: {self.log}\n"
            f"  To restart it, run: {shlex.join(serve_command(self.config))}"
        )


class LocalCluster:
    """A cluster of local node processes.

    As a context manager, it starts the nodes on entry and stops them on exit. Call
    ``wait_until_ready`` before sending requests.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        self.nodes: list[NodeProcess] = []
        self.memory = spec.memory
        self.temporary = spec.directory is None
        self.keep_directory = True
        """Whether to keep a temporary directory on exit, to preserve its logs.

        It is kept if the nodes started but never became ready, or if the context exited with an
        exception.
        """
        self.directory = (
            Path(tempfile.mkdtemp(prefix="raftcache-demo-"))
            if spec.directory is None
            else spec.directory.absolute()
        )
        self.shared_config = self.directory / "cluster.toml"
        """Configuration file with the settings common to all nodes. A new node can join with it."""
        self.certs = CaDirectory(self.directory / "certs") if spec.tls else None
        self.context: ssl.SSLContext | None = None
        """TLS context for clients, or None if TLS is disabled."""
        self._spec = spec
        self._was_ready = False
        self._settings: dict[str, object] = {}
        self._members: list[tuple[str, ...]] = []
        self._bootstrapped = self.directory / "bootstrapped"
        """Marker file that exists once the cluster has been bootstrapped."""

    def __enter__(self) -> LocalCluster:
        try:
            self.start()
        except BaseException as error:
            self.keep_directory = isinstance(error, Exception) and bool(self.nodes)
            self.stop()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None and issubclass(kind, Exception):
            self.keep_directory = True
        self.stop()

    def start(self) -> None:
        """Start all nodes without waiting for them to become ready.

        Nodes that joined an earlier cluster in the same directory are started as well, because they
        host some of its groups.

        Raises:
            LocalClusterError: A port is in use, or the spec conflicts with the existing data.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        existing = _read_existing_counts(self.directory) if not self.memory else {}
        if not (existing and _nodes_with_data(self.directory)):
            self._bootstrapped.unlink(missing_ok=True)
        count = existing.get("nodes") or self._spec.nodes or 3
        if self._spec.nodes not in (None, count):
            raise LocalClusterError(
                f"the data directory belongs to a cluster with {count} nodes; omit --nodes"
                f" {self._spec.nodes}, or use a different --data-dir"
            )
        groups = self._spec.groups or existing.get("groups", 4)
        http_ports = _ports(self._spec.port, count, "--port")
        resp_ports = self._resp_ports(count)
        memcached_ports = self._preferred_ports(MEMCACHED_PORT, count)
        peer_ports = free_ports(count)
        files_in_memory = not self.memory and memory_file_system_bytes(self.directory) > 0
        (self.directory / "demo.toml").write_text(f"nodes = {count}\ngroups = {groups}\n")
        self._members = [
            (f"n{i + 1}", *(f"{HOST}:{port}" for port in ports))
            for i, ports in enumerate(
                zip(peer_ports, http_ports, resp_ports, memcached_ports, strict=True)
            )
        ]
        self._settings = {
            **({"memory": True} if self.memory else {}),
            "groups": groups,
            "max_memory": f"{memory_share(count, files_in_memory) // MB}mb",
            "secret": None if self._spec.settings.get("secret_file") else secrets.token_hex(32),
            **self._make_certificates(),
            **self._inherited_settings(),
            **self._spec.settings,
        }
        write_private(self.shared_config, settings_toml(self._settings, self._members))
        for name, _, *addresses in self._members:
            self._start_node(name, addresses, {})
        for name in _nodes_with_data(self.directory) if existing else ():
            if name not in self.names:
                self.add_node(name=name)

    def _inherited_settings(self) -> dict[str, str]:
        """Return the settings in the environment, such as the password.

        They go into the files, because a node started from another terminal would lack them.
        """
        environment = {**os.environ, **self._spec.environment}
        return {
            name: os.path.abspath(value) if name.endswith("_file") else value
            for name in sorted(Settings.model_fields.keys() - _MANAGED_SETTINGS - {"tuning"})
            if (value := environment.get(f"RAFTCACHE_{name.upper()}"))
        }

    def _make_certificates(self) -> dict[str, object]:
        """Issue certificates and return the TLS settings. All nodes share one certificate."""
        if self.certs is None:
            if environment := self.tls_environment:
                self.context = login.tls_context(environment)
            return {}
        if not self.certs.ca.exists():
            self.certs.init()
        cert, key = self.certs.issue("node", node=True)
        client_files = [file.read_bytes() for file in self.certs.issue("client", node=False)]
        ca = self.certs.ca.read_bytes()
        self.context = tls.context(server=False, cert=client_files[0], key=client_files[1], ca=ca)
        files = {"cert": cert, "key": key, "ca": self.certs.ca, "crl": self.certs.crl}
        settings = {f"tls_{name}_file": str(file) for name, file in files.items()}
        return {**settings, "tls_auth_clients": "optional"}

    @property
    def tls_environment(self) -> dict[str, str]:
        """Environment variables that configure the ``raftcache`` CLI for TLS to this cluster."""
        if self.certs is None:
            return login.tls_environment(self._spec.settings)
        return self.certs.client_environment("client")

    def add_node(
        self, settings: Mapping[str, object] | None = None, *, name: str | None = None
    ) -> NodeProcess:
        """Start an additional node, without waiting for it to join the cluster.

        Args:
            settings: Settings to override for this node. A value of None unsets a setting.
            name: Node ID. Defaults to ``next_name``.
        """
        peer, *addresses = (f"{HOST}:{port}" for port in free_ports(len(_ADDRESS_FIELDS)))
        overrides = {"address": "/".join((peer, *addresses)), **(settings or {})}
        return self._start_node(name or self.next_name, addresses, overrides)

    def join_arguments(self) -> list[str]:
        """Return the ``raftcache`` arguments for starting an additional node manually.

        If possible, the new node's client ports continue the sequence of the existing nodes' ports.
        Otherwise it gets arbitrary free ports.
        """
        name = self.next_name
        count = len(self.nodes)
        spec = self._spec
        ports = free_ports(1)
        for first in (spec.port, spec.resp_port or REDIS_PORT, MEMCACHED_PORT):
            ports += self._preferred_ports(first + count, 1)
        address = "/".join(f"{HOST}:{port}" for port in ports)
        data_dir = [] if self.memory else ["--data-dir", str(self.directory / name)]
        config = str(self.shared_config)
        return ["serve", "--node", name, "--address", address, "--config", config, *data_dir]

    def _start_node(
        self, name: str, addresses: Sequence[str], overrides: Mapping[str, object]
    ) -> NodeProcess:
        data_dir = {} if self.memory else {"data_dir": str(self.directory / name)}
        settings = {"node": name, **data_dir, **self._settings, **overrides}
        settings = {setting: value for setting, value in settings.items() if value is not None}
        config = self.directory / f"{name}.toml"
        members = [
            (
                other,
                peer if other == name else self._spec.peer_address(name, other, peer),
                *client_addresses,
            )
            for other, peer, *client_addresses in self._members
        ]
        write_private(config, settings_toml(settings, members))
        http, resp, memcached = addresses
        url = f"{'https' if self.context else 'http'}://{http}"
        self.nodes.append(self._launch(name, url, resp, memcached, config))
        return self.nodes[-1]

    def _resp_ports(self, count: int) -> list[int]:
        requested = self._spec.resp_port
        if requested is not None:
            return _ports(requested, count, "--resp-port")
        return self._preferred_ports(REDIS_PORT, count)

    def _preferred_ports(self, first: int, count: int) -> list[int]:
        """Return consecutive ports from ``first``, or any if one is in use or ``port`` is 0."""
        if self._spec.port == 0:
            return free_ports(count)
        try:
            return _ports(first, count, "")
        except LocalClusterError:
            # The ports probably belong to a Redis or memcached server.
            return free_ports(count)

    def _launch(self, name: str, url: str, resp: str, memcached: str, config: Path) -> NodeProcess:
        managed = {
            f"RAFTCACHE_{setting.upper()}"
            for setting in _MANAGED_SETTINGS | self._spec.settings.keys()
        }
        environment = {name: value for name, value in os.environ.items() if name not in managed}
        environment |= self._spec.environment
        log = self.directory / f"{name}.log"
        command = serve_command(config, "--until-stdin-closes")
        process = ServerProcess(command, log, environment, watches_stdin=True)
        return NodeProcess(name, url, resp, memcached, config, log, process)

    def restart(self, index: int) -> None:
        """Restart the exited node at ``nodes[index]`` with the same settings and data."""
        old = self.nodes[index]
        assert old.exit_reason is not None
        old.process.release()
        self.nodes[index] = self._launch(old.id, old.url, old.resp, old.memcached, old.config)

    @property
    def names(self) -> list[str]:
        """The node IDs."""
        return [node.id for node in self.nodes]

    @property
    def next_name(self) -> str:
        """The next unused node ID."""
        return next(f"n{i}" for i in itertools.count(1) if f"n{i}" not in self.names)

    @property
    def urls(self) -> list[str]:
        """The HTTP base URLs of the nodes."""
        return [node.url for node in self.nodes]

    @property
    def resp(self) -> list[str]:
        """The ``host:port`` of each node for Redis clients."""
        return [node.resp for node in self.nodes]

    @property
    def memcached(self) -> list[str]:
        """The ``host:port`` of each node for memcached clients."""
        return [node.memcached for node in self.nodes]

    @property
    def pids(self) -> list[int]:
        """The process IDs of the nodes."""
        return [node.process.pid for node in self.nodes]

    def bootstrap(
        self, timeout_s: float = START_TIMEOUT_S, on_delay: Callable[[str], None] | None = None
    ) -> None:
        """Bootstrap the cluster, like ``raftcache bootstrap``.

        Args:
            timeout_s: Maximum time to wait.
            on_delay: Called every ``DELAY_REPORT_INTERVAL_S`` with what is being waited for.

        Raises:
            LocalClusterError: A node exited or rejected the request, or ``timeout_s`` elapsed.
        """
        wait = self._waiter(timeout_s, on_delay)
        path = "/v1/cluster/bootstrap?timeout=500ms"
        while True:
            try:
                response = http_client.request_node(
                    self.urls[0], "POST", path, context=self.context
                )
            except http_client.UnavailableError, http_client.OutcomeUnknownError:
                wait(f"{self.names[0]} to start")
                continue
            if response.status == 200:
                self._bootstrapped.touch()
                return
            if response.status != 503:
                raise LocalClusterError(f"cannot bootstrap the cluster: {response.detail}")
            wait(f"the cluster to form ({response.detail})")

    def wait_until_ready(
        self, timeout_s: float = START_TIMEOUT_S, on_delay: Callable[[str], None] | None = None
    ) -> dict[str, Any]:
        """Wait until every node is ready and all agree on the leader of every group.

        A new cluster is bootstrapped first. The first call also waits for leader placement.

        Args:
            timeout_s: Maximum time for the bootstrap, and for the wait after it.
            on_delay: Called every ``DELAY_REPORT_INTERVAL_S`` with what is being waited for.

        Returns:
            The response to ``GET /v1/cluster``.

        Raises:
            LocalClusterError: A node exited, or ``timeout_s`` elapsed.
        """
        if not self._bootstrapped.exists():
            self.bootstrap(timeout_s, on_delay)
        deadline = time.monotonic() + timeout_s
        wait = self._waiter(timeout_s, on_delay)
        for node in self.nodes:
            while (reason := not_ready_reason(node.url, self.context)) != "ready":
                wait(f"{node.id} to become ready ({reason})")
        # Leaders that are slow to settle are no reason to fail.
        settled_by = min(time.monotonic() + SETTLE_TIMEOUT_S, deadline)
        while True:
            status = cluster_status(self.urls[0], self.context)
            if not (status and all(_leaders(status))):
                wait(f"{self.names[0]} to report a leader for every group")
            elif self._is_settled(status) or time.monotonic() > settled_by:
                self.keep_directory = False
                self._was_ready = True
                return status
            else:
                wait("the leaders to move to their preferred nodes")

    def _is_settled(self, status: Mapping[str, Any]) -> bool:
        placement = tuple(tuple(group["replicas"]) for group in status["placement"])
        spread = self._settings.get("leader_placement") == "spread"
        placed = tuple(voters[0] for voters in placement) if spread else shared_leaders(placement)
        views = (cluster_status(url, self.context) for url in self.urls)
        return (self._was_ready or _leaders(status) == placed) and all(
            view and view["ready"] and _leaders(view) == _leaders(status) for view in views
        )

    def _waiter(
        self, timeout_s: float, on_delay: Callable[[str], None] | None
    ) -> Callable[[str], None]:
        """Return a function that sleeps between two polls, given what is being waited for."""
        deadline, report_at = (time.monotonic() + s for s in (timeout_s, DELAY_REPORT_INTERVAL_S))

        def wait(subject: str) -> None:
            nonlocal report_at
            for node in self.nodes:
                if node.exit_reason is not None:
                    raise LocalClusterError(
                        f"{node.id} failed to start ({node.exit_reason}):\n{log_tail(node.log)}"
                    )
            if time.monotonic() > deadline:
                raise LocalClusterError(
                    f"timed out after {timeout_s:g} s waiting for {subject}; see the logs in"
                    f" {self.directory}"
                )
            if on_delay is not None and time.monotonic() > report_at:
                on_delay(subject)
                report_at = time.monotonic() + DELAY_REPORT_INTERVAL_S
            time.sleep(_POLL_INTERVAL_S)

        return wait

    def stop(self) -> None:
        """Stop all nodes with SIGTERM, and kill any that do not exit within ``STOP_TIMEOUT_S``.

        A temporary directory is removed unless ``keep_directory`` is set.
        """
        self._terminate()
        second_sigterm_at, deadline = (
            time.monotonic() + s for s in (SECOND_SIGTERM_DELAY_S, STOP_TIMEOUT_S)
        )
        try:
            for node in self.nodes:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    node.process.wait(max(0.0, second_sigterm_at - time.monotonic()))
                    continue
                # A memory-only node may be waiting for its peers to come back.
                self._terminate()
                node.process.wait(max(0.0, deadline - time.monotonic()))
        except BaseException as error:  # such as a second Ctrl-C
            self.kill()
            if not isinstance(error, subprocess.TimeoutExpired):
                raise
        finally:
            for node in self.nodes:
                node.process.release()
            if self.temporary and not self.keep_directory:
                shutil.rmtree(self.directory, ignore_errors=True)

    def _terminate(self) -> None:
        for node in self.nodes:
            node.process.shut_down()

    def kill(self) -> None:
        """Kill all nodes with SIGKILL and wait for them to exit."""
        for node in self.nodes:
            node.process.kill()
        for node in self.nodes:
            node.process.wait()


def memory_share(nodes: int, files_in_memory: bool) -> int:
    """Return the ``max_memory`` for each of ``nodes`` nodes that share this process's cgroup.

    By default, each would take the cgroup's whole limit. One share is left for their clients.
    On a tmpfs, a node's files take up to twice as much again.
    """
    limit = cgroup_limit_bytes()
    if limit is None:
        return MIN_BOUND_BYTES
    return min(limit // (nodes + 1) // (3 if files_in_memory else 1), MIN_BOUND_BYTES)


def _leaders(status: Mapping[str, Any]) -> tuple[str | None, ...]:
    return tuple(group["leader"] for group in status["placement"])


def serve_command(config: Path, *extra_args: str) -> list[str]:
    """Return the command line that runs a node with the configuration file ``config``."""
    return [*PYTHON, "-m", "raftcache", "serve", "--config", str(config), *extra_args]


def cluster_status(url: str, context: ssl.SSLContext | None = None) -> dict[str, Any] | None:
    """Return the response to ``GET /v1/cluster``, or None if the request fails."""
    response = try_get(url, "/v1/cluster", context)
    return None if response is None else response.json


def is_ready(url: str, context: ssl.SSLContext | None = None) -> bool:
    """Return whether the node at ``url`` is ready to serve requests."""
    return try_get(url, "/readyz", context) is not None


def not_ready_reason(url: str, context: ssl.SSLContext | None = None) -> str:
    """Query ``/readyz`` and return why the node is not ready, or ``"ready"`` if it is.

    If the request fails, return the error message.
    """
    try:
        response = http_client.request_node(url, "GET", "/readyz", timeout_s=2, context=context)
    except (http_client.UnavailableError, http_client.OutcomeUnknownError) as error:
        return str(error)
    return "ready" if response.status == 200 else response.detail


def try_get(
    url: str, path: str, context: ssl.SSLContext | None, headers: Mapping[str, str] | None = None
) -> http_client.HttpResponse | None:
    """Return the response to a ``GET`` if its status is 200, and otherwise None."""
    try:
        response = http_client.request_node(url, "GET", path, None, headers, 2, context)
    except http_client.UnavailableError, http_client.OutcomeUnknownError:
        return None
    return response if response.status == 200 else None


def _read_existing_counts(directory: Path) -> dict[str, Any]:
    """Return the node and group counts of an existing cluster in ``directory``, if any."""
    try:
        return tomllib.loads((directory / "demo.toml").read_text())
    except FileNotFoundError:
        return {}
    except tomllib.TOMLDecodeError as error:
        raise LocalClusterError(
            f"{directory / 'demo.toml'} is not a valid demo state file: {error}"
        ) from None


def _nodes_with_data(directory: Path) -> list[str]:
    """Return the IDs (``n1``, ``n2``, ...) of the nodes that have data in ``directory``."""
    names = (path.parent.name for path in directory.glob("*/identity.json"))
    return sorted((x for x in names if re.fullmatch(r"n\d+", x)), key=lambda x: int(x[1:]))


def _ports(first: int, count: int, flag: str) -> list[int]:
    if first == 0:
        return free_ports(count)
    ports = list(range(first, first + count))
    for port in ports:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError, OverflowError:
                raise LocalClusterError(
                    f"cannot listen on port {port}, which may be in use; choose another with"
                    f" {flag}, or use {flag} 0 to select free ports"
                ) from None
    return ports


def settings_toml(settings: dict[str, object], members: Sequence[tuple[str, ...]]) -> str:
    """Format a node's settings as TOML.

    Args:
        settings: Settings and ``Tuning`` fields by name. Values of None are omitted.
        members: One tuple per member: its ID, then its peer, HTTP, RESP and memcached addresses.
    """
    values = {
        f"tuning.{name}" if name in Tuning.model_fields else name: value
        for name, value in settings.items()
        if value is not None
    }
    # For these simple values, JSON literals are also valid TOML.
    lines = [f"{name} = {json.dumps(x, ensure_ascii=False)}" for name, x in values.items()]
    for name, *addresses in members:
        lines += ["", "[[members]]", f'id = "{name}"']
        lines += [
            f'{protocol} = "{address}"'
            for protocol, address in zip(_ADDRESS_FIELDS, addresses, strict=False)
        ]
    return "\n".join(lines) + "\n"


def write_private(path: Path, text: str) -> None:
    """Write ``text`` to a file that only its owner can read, as required for secrets."""
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
