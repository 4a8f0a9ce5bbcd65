"""A local cluster with fault injection, for testing how applications handle failures."""

import base64
import contextlib
import itertools
import logging
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Unpack
from urllib.parse import quote

from cachetools import LRUCache

from raftcache.client import Client
from raftcache.client.options import Options
from raftcache.config.load import REDIS_NAMES
from raftcache.testing import local_cluster
from raftcache.testing.launcher import log_tail
from raftcache.testing.login import find_login
from raftcache.testing.ports import HOST, free_ports
from raftcache.testing.relay import RelayProcess
from raftcache.tools import http_client

WAIT_TIMEOUT_S: Final = 60.0
"""Maximum time to wait for nodes to become ready or for a leader to be elected."""
NEAR_CACHE_KEYS: Final = 10_000
_PLACEMENT_WAIT_S: Final = 3.0
_POLL_INTERVAL_S: Final = 0.02
_log: Final = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """The client addresses of a node or of the load balancer.

    Attributes:
        redis_url: ``redis://`` URL, including the password if one is set.
        http_url: Base URL of the HTTP API.
        memcached_address: Host and port for memcached clients.
    """

    redis_url: str
    http_url: str
    memcached_address: tuple[str, int]


class Cluster:
    """A cluster of local node processes that can be killed, paused and partitioned.

    Use it as a context manager. Entering starts the nodes and waits until they are ready, and
    exiting kills them. Nodes are numbered from 1.

    By default, every node replicates every key, so the cluster tolerates the failure of any
    minority. Node 1 initially leads all groups, so a fault on node 1 causes a failover. Fault
    methods do not wait for a new leader, which lets a test observe the application during the
    failover.

    ``redis_url``, ``http_url`` and ``memcached_address`` point to a load balancer. It routes new
    connections to the first available node. Established connections stay on their node, even if
    that node fails.

    Args:
        nodes: Number of nodes.
        directory: Directory for data and logs. Defaults to a temporary directory that is removed on
            exit.
        tls: Whether the client ports use TLS, with a new CA in the subdirectory ``certs``.
        **settings: Settings for every node, such as ``max_memory="64mb"``. See
            docs/reference/configuration.md. ``max_memory`` defaults to 512 MB, or to a share of
            a container that is too small for that. The cluster's URLs and clients use the first
            password, or else an administrator with a plaintext password in ``users_file``.

    Attributes:
        redis_url: Redis URL of the load balancer, including the password if one is set.
        http_url: HTTP base URL of the load balancer.
        memcached_address: Host and port of the load balancer for memcached clients.
        directory: Directory that contains the data and logs.

    Raises:
        RuntimeError: A node failed to start. The message includes the end of its log.
        TimeoutError: A method waited longer than ``WAIT_TIMEOUT_S``.
        ValueError: A node number or the number of nodes is out of range, or a file with
            credentials is invalid.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        directory: Path | None = None,
        tls: bool = False,
        **settings: object,
    ) -> None:
        if nodes < 1:
            raise ValueError(f"nodes must be at least 1, got {nodes}")
        self._numbers = range(1, nodes + 1)
        settings = {REDIS_NAMES.get(name, name): value for name, value in settings.items()}
        for name, value in settings.items():
            if value and (name.endswith("_file") or isinstance(value, os.PathLike)):
                settings[name] = os.path.abspath(str(value))
        if tls and any(name.startswith("tls_") and name.endswith("_file") for name in settings):
            raise ValueError("tls=True generates the tls_*_file settings; omit it to use your own")
        self._user, self._password = find_login(settings)
        token = base64.b64encode(os.fsencode(f"{self._user}:{self._password}")).decode()
        self._headers = {"Authorization": f"Basic {token}"}
        self._is_secure = tls or bool(settings.get("tls_cert_file"))
        self._has_near_keys = bool(settings.get("near_cache_prefixes"))
        self._first_node_leads = not settings.keys() & {"leader_placement", "replication"}
        self._balancer = free_ports(3)
        pairs = list(itertools.permutations(self._numbers, 2))
        self._links = dict(zip(pairs, free_ports(len(pairs)), strict=True))
        """Relay port for each (source, target) pair of nodes."""
        self._peer_ports: dict[int, int] = {}
        self._paused: set[int] = set()
        self._draining: set[int] = set()
        """Nodes that are starting or stopping, which the load balancer avoids if possible."""
        self._partitioned: set[int] = set()
        self._exit_stack = contextlib.ExitStack()
        self._local = local_cluster.LocalCluster(
            local_cluster.ClusterSpec(
                nodes=nodes,
                port=0,
                directory=directory,
                tls=tls,
                memory=bool(settings.pop("memory", False)),
                settings={
                    "replication": nodes,
                    "huge_pages": False,
                    **settings,
                    "fixed_membership": True,
                },
                # Clear variables that the application under test may have set for its own cluster.
                environment={name: "" for name in os.environ if name.startswith("RAFTCACHE_")},
                peer_address=self._peer_address,
            )
        )
        self.directory = self._local.directory
        balancer = self._addresses(*self._balancer)
        self.redis_url = balancer.redis_url
        self.http_url = balancer.http_url
        self.memcached_address = balancer.memcached_address

    def __enter__(self) -> Cluster:
        with contextlib.ExitStack() as stack:
            self._relays = stack.enter_context(contextlib.closing(RelayProcess()))
            stack.enter_context(self._local)
            stack.callback(self._local.kill)
            self._local.keep_directory = False
            self.heal()
            if self._first_node_leads:
                with contextlib.suppress(PermissionError):  # the test knows its users' passwords
                    self._lead_from_first_node()
            self._exit_stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    def client(self, **options: Unpack[Options]) -> Client:
        """Return a new client of all nodes, starting with node 1. It is closed with the cluster.

        Args:
            **options: Arguments for ``Client``. By default, it has the cluster's credentials, and
                a near cache if the cluster has ``near_cache_prefixes``.
        """
        if "token" not in options:
            if self._user != "default" and "password" not in options:
                options.setdefault("user", self._user)
            options.setdefault("password", self._password)
        if not options.keys() & {"ca_file", "cert_file"}:
            options.setdefault("tls", self._local.context)
        if self._has_near_keys:
            options.setdefault("near", LRUCache(NEAR_CACHE_KEYS))
        client = Client([node.http_url for node in self.nodes], **options)
        return self._exit_stack.enter_context(client)

    # -- inspection

    def node(self, number: int) -> NodeAddresses:
        """Return the addresses of a node, bypassing the load balancer.

        Raises:
            ValueError: ``number`` is not between 1 and the number of nodes.
        """
        return self._addresses(*self._ports(number))

    @property
    def nodes(self) -> list[NodeAddresses]:
        """The addresses of all nodes, for Redis Cluster or Sentinel clients."""
        return [self.node(number) for number in self._numbers]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that give a client the password and the TLS files."""
        user = {} if self._user == "default" else {"RAFTCACHE_USER": self._user}
        return {**user, "RAFTCACHE_PASSWORD": self._password, **self._local.tls_environment}

    def log(self, number: int) -> str:
        """Return the log of node ``number`` so far, including output from before any restart."""
        return self._process(number).log.read_text(errors="replace")

    def leader(self) -> int:
        """Wait until every group has an available leader.

        Returns:
            The number of the node that leads the most groups.

        Raises:
            TimeoutError: A group has no leader after 60 seconds, for example without a majority.
            PermissionError: The settings contain no valid password of an administrator.
        """
        found: list[int] = []

        def elected() -> bool:
            found[:] = self._leaders()
            return bool(found) and set(found) <= set(self._available_nodes())

        self._wait(elected, "every group to have a leader")
        return Counter(found).most_common(1)[0][0]

    # -- faults

    def kill(self, *numbers: int) -> None:
        """Kill the given nodes with SIGKILL, and wait for them to exit.

        Their connections are closed, and their data remains on disk. Use ``start`` to restart them.

        Raises:
            TypeError: No node is specified.
        """
        self._terminate(numbers, signal.SIGKILL)

    def stop(self, *numbers: int) -> None:
        """Stop the given nodes gracefully with SIGTERM, and wait for them to exit.

        Use ``start`` to restart them, for example to simulate a rolling upgrade.

        Raises:
            TypeError: No node is specified.
            subprocess.TimeoutExpired: A node is still running after 60 seconds.
        """
        self._terminate(numbers, signal.SIGTERM)

    def pause(self, *numbers: int) -> None:
        """Suspend the given nodes with SIGSTOP.

        Their connections stay open, but requests receive no response until ``resume`` is called.

        Raises:
            TypeError: No node is specified.
        """
        if not numbers:
            raise TypeError("at least one node number is required")
        self._signal(numbers, signal.SIGSTOP)
        self._paused.update(numbers)
        self._route()

    def partition(self, *numbers: int) -> None:
        """Partition the given nodes from the rest, replacing any existing partition.

        With no arguments, isolate the leader. The partitioned nodes can still reach each other, and
        clients can still reach them. Use ``heal`` to remove the partition.
        """
        partitioned = {self._check_number(number) for number in numbers} or {self.leader()}
        _log.info("partition: %s", sorted(partitioned))
        self._partitioned = partitioned
        self._route()

    # -- recovery

    def start(self, *numbers: int) -> None:
        """Restart the given nodes, with their data and addresses, if they are not running.

        Wait until they are ready or, if they cannot reach a majority, until they are listening.
        While another node is unreachable, readiness can take ``restart_wait`` (10 seconds).

        Raises:
            RuntimeError: A node failed to start. The message includes the end of its log.
            TimeoutError: A node took more than 60 seconds.
        """
        for number in numbers:
            if self._process(number).exit_reason is not None:
                _log.info("start: %d", number)
                self._local.restart(number - 1)
        self._draining = set(numbers)
        self._route()
        for number in numbers:
            ready = number in self._available_nodes() and self._has_majority()
            self._wait_for(number, "/readyz" if ready else "/healthz")
        self._draining = set()
        self._route()

    def resume(self, *numbers: int) -> None:
        """Resume the given paused nodes with SIGCONT, without waiting for them to catch up."""
        self._signal(numbers, signal.SIGCONT)
        self._paused.difference_update(numbers)
        self._route()

    def heal(self) -> None:
        """Remove any partition, resume or start all nodes, and wait until they are ready.

        The errors are those of ``start``.
        """
        self._partitioned = set()
        self.resume(*self._paused)
        self.start(*self._numbers)

    # -- processes

    def _check_number(self, number: int) -> int:
        if number not in self._numbers:
            raise ValueError(f"invalid node number {number!r}: expected 1 to {self._numbers[-1]}")
        return number

    def _process(self, number: int) -> local_cluster.NodeProcess:
        return self._local.nodes[self._check_number(number) - 1]

    def _signal(self, numbers: Iterable[int], signum: signal.Signals) -> None:
        for node in [self._process(number) for number in numbers]:
            _log.info("%s: %s", signum.name, node.id)
            node.process.send_signal(signum)

    def _terminate(self, numbers: tuple[int, ...], signum: signal.Signals) -> None:
        if not numbers:
            raise TypeError("at least one node number is required")
        self._draining = {self._check_number(number) for number in numbers}
        self._route()  # reroute first, so that reconnecting clients reach another node
        self._signal(numbers, signum)
        self.resume(*self._paused.intersection(numbers))
        for number in numbers:
            self._process(number).process.wait(WAIT_TIMEOUT_S)
        self._draining = set()
        self._route()

    def _wait_for(self, number: int, path: str) -> None:
        node = self._process(number)

        def responds() -> bool:
            if node.exit_reason is not None:
                lines = log_tail(node.log)
                raise RuntimeError(f"node {number} failed to start ({node.exit_reason}):\n{lines}")
            return number in self._paused or self._get(number, path) is not None

        self._wait(responds, f"node {number} to become ready; see {node.log}")

    def _lead_from_first_node(self) -> None:
        """On a loaded machine, the cluster may avoid node 1 for minutes as starved of CPU."""
        transfer_at = time.monotonic() + _PLACEMENT_WAIT_S

        def leads() -> bool:
            leaders = self._leaders()
            for group, leader in enumerate(leaders):
                if leader != 1 and time.monotonic() > transfer_at:
                    self._transfer(group, 1)
            return set(leaders) == {1}

        self._wait(leads, "node 1 to lead all groups")

    def _transfer(self, group: int, number: int) -> None:
        node = self._process(number)
        path = f"/v1/cluster/groups/{group}/transfer?to={node.id}"
        with contextlib.suppress(http_client.UnavailableError, http_client.OutcomeUnknownError):
            http_client.request_node(
                node.url, "POST", path, headers=self._headers, context=self._local.context
            )

    def _wait(self, condition: Callable[[], bool], description: str) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"timed out after {WAIT_TIMEOUT_S:.0f} s waiting for {description}"
                )
            time.sleep(_POLL_INTERVAL_S)

    def _get(self, number: int, path: str) -> http_client.HttpResponse | None:
        url = self._process(number).url
        return local_cluster.try_get(url, path, self._local.context, self._headers)

    def _leaders(self) -> list[int]:
        """Return the node number of each group's leader, or 0 for a group without one."""
        url = self._process((self._available_nodes() or [1])[0]).url
        try:
            response = http_client.request_node(
                url, "GET", "/v1/cluster", None, self._headers, 2, self._local.context
            )
        except http_client.UnavailableError, http_client.OutcomeUnknownError:
            return []
        if response.status in (401, 403):
            raise PermissionError(
                f"cannot read the leaders as the user {self._user}; give an administrator in"
                " users_file a plaintext password, and keep that password valid"
            )
        groups = response.json["placement"] if response.status == 200 else []
        return [int((group["leader"] or "n0")[1:]) for group in groups]

    # -- network

    def _available_nodes(self) -> list[int]:
        """Return the running, unpaused nodes on the side of any partition that has the most."""
        running = [
            x for x in self._numbers if x not in self._paused and not self._process(x).exit_reason
        ]
        sides = ([x for x in running if (x in self._partitioned) == side] for side in (False, True))
        return max(sides, key=len)

    def _has_majority(self) -> bool:
        return 2 * len(self._available_nodes()) > len(self._numbers)

    def _peer_address(self, source: str, target: str, address: str) -> str:
        self._peer_ports[int(target[1:])] = _port(address)
        return f"{HOST}:{self._links[int(source[1:]), int(target[1:])]}"

    def _route(self) -> None:
        targets = {
            port: self._peer_ports[b]
            if (a in self._partitioned) == (b in self._partitioned)
            else None
            for (a, b), port in self._links.items()
        }
        first = min(self._available_nodes() or [1], key=self._draining.__contains__)
        self._relays.route(targets | dict(zip(self._balancer, self._ports(first), strict=True)))

    def _ports(self, number: int) -> list[int]:
        node = self._process(number)
        return [_port(node.resp), _port(node.url), _port(node.memcached)]

    def _addresses(self, resp: int, http: int, memcached: int) -> NodeAddresses:
        name, password = (quote(os.fsencode(x), safe="") for x in (self._user, self._password))
        user = f"{name}:{password}@" if password else ""
        secure = "s" if self._is_secure else ""
        return NodeAddresses(
            f"redis{secure}://{user}{HOST}:{resp}",
            f"http{secure}://{HOST}:{http}",
            (HOST, memcached),
        )


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])
