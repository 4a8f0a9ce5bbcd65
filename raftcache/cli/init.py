"""The ``init`` command, which generates a configuration directory for each node of a cluster."""

import ipaddress
import json
import math
import os
import re
import secrets
import shlex
import shutil
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from raftcache.common.terminal import echo
from raftcache.tools import ca
from raftcache.tools.errors import CommandError
lazy from raftcache.cache.keyspace.eviction import DEFAULT_POLICY
lazy from raftcache.cluster.control.splitter import automatic_target
lazy from raftcache.common.units import parse_size
lazy from raftcache.config import Settings, validation_errors
lazy from raftcache.config.memory import MB, MIN_BOUND_BYTES

UNIT: Final = Path(__file__).with_name("raftcache@.service")
DATA_DIR: Final = Path("/var/lib/raftcache")
"""The parent of each node's ``StateDirectory``."""
PROTOCOLS: Final = ("peer", "http", "resp", "memcached")
MAX_NODES: Final = 99
_CERTS: Final = "certs"

_Value = str | int | list[str]


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """A node of the new cluster, with a port for each of ``PROTOCOLS``."""

    id: str
    host: str
    ports: Mapping[str, int]

    def address(self, protocol: str) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.ports[protocol]}"

    @property
    def member(self) -> dict[str, str]:
        """The node's entry in the ``members`` setting."""
        return {"id": self.id} | {name: self.address(name) for name in PROTOCOLS}

    @property
    def has_hostname(self) -> bool:
        return ":" not in self.host and not re.fullmatch(r"[\d.]+", self.host)

    @property
    def is_local(self) -> bool:
        if self.has_hostname:
            return f".{self.host}".endswith(".localhost")
        return ipaddress.ip_address(self.host).is_loopback


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """The configuration of a new cluster. ``names`` lists additional host names for clients."""

    directory: Path
    nodes: Sequence[NodeSpec]
    tls: bool
    names: Sequence[str]
    max_memory: str

    @property
    def is_local(self) -> bool:
        """Whether the nodes run on the local machine, directly from ``directory``."""
        return self.nodes[0].is_local

    @property
    def hosts(self) -> dict[str, list[str]]:
        """The IDs of the nodes on each host."""
        return {x.host: [y.id for y in self.nodes if y.host == x.host] for x in self.nodes}

    def config(self, node: NodeSpec) -> Path:
        return self.directory / node.id / "node.toml"

    def settings(self, node: NodeSpec) -> dict[str, _Value]:
        """Return all settings except ``members``, with paths relative to ``node.toml``."""
        data = (
            self.config(node).absolute().with_name("data") if self.is_local else DATA_DIR / node.id
        )
        found: dict[str, _Value] = {"node": node.id, "data_dir": str(data)}
        found |= {"max_memory": self.max_memory, "policy": DEFAULT_POLICY}
        found["groups"] = groups_for(tuple(each.host for each in self.nodes))
        if 1 < len(self.hosts) < len(self.nodes):
            found["zone"] = node.host
        found["password_file"] = "password"
        if self.names:
            found["allowed_hosts"] = [*self.names]
        if node.has_hostname and not self.is_local:
            # On the host itself, its name may resolve to 127.0.1.1.
            found |= {f"{name}_bind": f"[::]:{port}" for name, port in node.ports.items()}
        if not self.tls:
            return found | {"secret_file": "secret"}
        files = {"cert": f"{node.id}.crt", "key": f"{node.id}.key", "ca": "ca.crt", "crl": "ca.crl"}
        for side in ("peer", "tls"):
            found |= {f"{side}_{name}_file": file for name, file in files.items()}
        return found | {"tls_auth_clients": "no"}

    def unit(self) -> str:
        """Return the systemd unit, with the memory limit that bounds each node.

        ``node.toml`` repeats it, so that a node that is started by hand keeps its capacity.
        """
        limit_mb = math.ceil(max(parse_size(self.max_memory), MIN_BOUND_BYTES) / MB)
        return re.sub(r"(?m)^#MemoryMax=.*", f"MemoryMax={limit_mb}M", UNIT.read_text())

    def check(self) -> None:
        """Validate the settings of every node. Raise ``CommandError`` if any are invalid."""
        if len({node.is_local for node in self.nodes}) > 1:
            raise CommandError(
                "cannot mix loopback and remote addresses; use a host name or address that the"
                " other nodes can reach"
            )
        if self.tls and any(node.id == _CERTS for node in self.nodes):
            raise CommandError(f"the id {_CERTS!r} is reserved for the CA's directory; use another")
        addresses = Counter(node.address(name) for node in self.nodes for name in PROTOCOLS)
        if duplicates := [address for address, count in addresses.items() if count > 1]:
            raise CommandError(
                f"{duplicates[0]} would be used twice; choose --ports that are further apart"
            )
        members = [node.member for node in self.nodes]
        for node in self.nodes:
            if problems := validation_errors(self.settings(node) | {"members": members}):
                raise CommandError("\n".join(problems))

    def write(self) -> None:
        """Write all files. On failure, remove those that were already written."""
        names = [node.id for node in self.nodes] + [_CERTS] * self.tls + [UNIT.name]
        paths = [self.directory / name for name in names]
        if existing := [path for path in paths if os.path.lexists(path)]:
            raise CommandError(
                f"{existing[0]} already exists and will not be overwritten; use a different --dir"
            )
        self.directory.mkdir(parents=True, exist_ok=True)
        try:
            for path in paths[:-1]:
                path.mkdir(0o700)
            self._write_nodes()
            _create(paths[-1], self.unit().encode(), 0o644)
        except FileExistsError:
            raise  # the files belong to a concurrent run
        except BaseException:
            for path in paths[:-1]:
                shutil.rmtree(path, ignore_errors=True)
            paths[-1].unlink(missing_ok=True)
            raise

    def _write_nodes(self) -> None:
        shared = {"password": f"{secrets.token_hex(24)}\n".encode()}
        authority = ca.CaDirectory(self.directory / _CERTS)
        if self.tls:
            authority.init()
            shared |= {path.name: path.read_bytes() for path in (authority.ca, authority.crl)}
        else:
            shared["secret"] = f"{secrets.token_hex(32)}\n".encode()
        for node in self.nodes:
            files = shared | {"node.toml": self._toml(node).encode()}
            if self.tls:
                node_files = authority.issue(node.id, node=True, hosts=[node.host, *self.names])
                files |= {path.name: path.read_bytes() for path in node_files}
            for name, content in files.items():
                _create(self.directory / node.id / name, content, 0o600)

    def _toml(self, node: NodeSpec) -> str:
        header = (
            "# See `raftcache serve --help` for all settings. Paths are relative to this file.\n"
        )
        # The first members become the leaders, so the hosts take turns.
        nodes = sorted(self.nodes, key=lambda each: each.ports["peer"])
        members = (f"\n[[members]]\n{_format_toml(each.member)}" for each in nodes)
        return "".join([header, _format_toml(self.settings(node)), *members])

    def next_steps(self) -> str:
        """Return instructions for starting the cluster and connecting to it."""
        first = self.nodes[0]
        s = "s" * self.tls
        lines = [
            f"Wrote the configuration for {', '.join(x.id for x in self.nodes)} to"
            f" {self.directory}.",
            "",
        ]
        if self.is_local:
            configs = [shlex.quote(str(self.config(node))) for node in self.nodes]
            lines += ["Start each node in a separate terminal:", ""]
            lines += [f"    raftcache serve --config {each}" for each in configs]
            program = "raftcache"
            config = f" --config {configs[0]}"
        else:
            lines += [f"Copy {UNIT.name} and each node's directory to its host:", ""]
            lines += [f"    {', '.join(ids)} to {host}" for host, ids in self.hosts.items()]
            lines += [
                "",
                "On each host, install raftcache in /opt/raftcache and run as root (shown for"
                f" {first.host}):",
                "",
            ]
            lines += [f"    {command}" for command in install_commands(*self.hosts[first.host])]
            program = "/opt/raftcache/bin/raftcache"
            config = ""
        lines += ["", "Then bootstrap the cluster. Run this once, on any node:", ""]
        lines += [f"    {program} {x}{config}" for x in ("bootstrap", "status --wait 60")] + [""]
        lines += [
            "Clients can connect to any node, for example"
            f" redis{s}://default:PASSWORD@{first.address('resp')} or"
            f" http{s}://{first.address('http')}.",
            f"The password is in {self.directory / first.id / 'password'}.",
        ]
        if self.tls:
            authority = self.directory / _CERTS
            lines += [
                f"Clients must trust {authority / 'ca.crt'}.",
                f"Node certificates are valid for {ca.CERT_DAYS} days. Renew them with `raftcache"
                f" certs node`, using the CA key in {authority}. Nodes do not need that key.",
            ]
        if len(self.hosts) < 3 and not self.is_local:
            lines.append("With fewer than three hosts, the failure of one can stop the cluster.")
        return "\n".join(lines)


def groups_for(hosts: tuple[str, ...]) -> int:
    """Return the number of groups into which a new cluster of identical nodes would split."""
    groups, replication = (Settings.model_fields[x].default for x in ("groups", "replication"))
    return automatic_target(groups, (2**30,) * len(hosts), replication, hosts)


def install_commands(*nodes: str) -> list[str]:
    """Return the shell commands that install the nodes of one host as systemd services."""
    directories = " ".join(f"/etc/raftcache/{node}" for node in nodes)
    return [
        "useradd --system --user-group --shell /usr/sbin/nologin raftcache",
        f"install -d -o raftcache -m 700 /etc/raftcache {directories}",
        *(f"install -o raftcache -m 600 {node}/* /etc/raftcache/{node}" for node in nodes),
        f"install -m 644 {UNIT.name} /etc/systemd/system",
        "systemctl enable --now " + " ".join(f"raftcache@{node}" for node in nodes),
    ]


def _format_toml(values: Mapping[str, _Value]) -> str:
    """Format ``values`` as TOML key-value lines. JSON string syntax is also valid TOML."""
    return "".join(f"{key} = {json.dumps(x, ensure_ascii=False)}\n" for key, x in values.items())


def _create(path: Path, content: bytes, mode: int) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)


def parse_nodes(hosts: Sequence[str], ports: str, per_host: int = 1) -> list[NodeSpec]:
    """Parse ``HOST`` and ``ID=HOST`` arguments. Nodes on the same host get consecutive ports."""
    if not re.fullmatch(r"(\d{1,5}/){3}\d{1,5}", ports):
        raise CommandError(
            f"invalid --ports {ports!r}: expected four ports, such as 7001/8001/6379/11211"
        )
    first = dict(zip(PROTOCOLS, map(int, ports.split("/")), strict=True))
    nodes: list[NodeSpec] = []
    for number, text in enumerate([*hosts] * per_host, 1):
        name, _, host = text.rpartition("=")
        if name and per_host > 1:
            name += f"-{(number - 1) // len(hosts) + 1}"
        host = host.removeprefix("[").removesuffix("]").lower()
        port_offset = sum(node.host == host for node in nodes)
        node = NodeSpec(
            name or f"n{number}", host, {x: port + port_offset for x, port in first.items()}
        )
        if not _has_valid_host(node):
            hint = (
                f"; to set the number of nodes, use --nodes {text}"
                if text.isdigit()
                else " without a port"
            )
            raise CommandError(f"invalid host {text!r}: expected a host name or IP address{hint}")
        nodes.append(node)
    return nodes


def _has_valid_host(node: NodeSpec) -> bool:
    if node.has_hostname:
        return re.fullmatch(r"\w[\w.-]*", node.host, re.ASCII) is not None
    try:
        return not ipaddress.ip_address(node.host).is_unspecified
    except ValueError:
        return False


def init(
    hosts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[HOST]...",
            help="Host name or IP address of each node. Nodes are named n1, n2 and so on; use"
            " ID=HOST to choose a different ID. Nodes on the same host get consecutive ports, and"
            " the host as their zone.",
        ),
    ] = None,
    nodes: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=MAX_NODES,
            help="Number of local nodes, if no hosts are specified.",
            show_default="3",
        ),
    ] = None,
    nodes_per_host: Annotated[
        int,
        typer.Option(metavar="N", min=1, max=MAX_NODES, help="Number of nodes for each HOST."),
    ] = 1,
    directory: Annotated[
        Path, typer.Option("--dir", metavar="DIR", help="Output directory.")
    ] = Path("cluster"),
    tls: Annotated[
        bool,
        typer.Option(
            "--tls",
            help="Generate a CA and node certificates for client and peer TLS.",
        ),
    ] = False,
    names: Annotated[
        list[str] | None,
        typer.Option(
            "--name",
            metavar="HOST",
            help="Additional host name that clients use to reach the nodes, such as that of a"
            " load balancer. May be repeated.",
        ),
    ] = None,
    max_memory: Annotated[
        str,
        typer.Option(
            metavar="SIZE",
            help="Total memory of each node. It is also the limit of the node's systemd service,"
            " which gets at least 512mb.",
        ),
    ] = "512mb",
    ports: Annotated[
        str,
        typer.Option("--ports", metavar="PORTS", help="Peer, HTTP, Redis and memcached ports."),
    ] = "7001/8001/6379/11211",
) -> None:
    """Generate the configuration, secrets and systemd unit for a new cluster.

    Existing files are never overwritten.

    Exit status: 0 on success; 1 if no files were written.
    """
    if hosts and nodes not in (None, len(hosts)):
        raise CommandError(
            f"--nodes {nodes} does not match the number of hosts ({', '.join(hosts)});"
            " use --nodes-per-host"
        )
    if nodes_per_host > 1 and not hosts:
        raise CommandError("--nodes-per-host requires hosts; for a local cluster, use --nodes")
    planned = parse_nodes(hosts or ["127.0.0.1"] * (nodes or 3), ports, nodes_per_host)
    cluster = ClusterLayout(directory, planned, tls, names or (), max_memory)
    try:
        cluster.check()
        cluster.write()
    except OSError as error:
        raise CommandError(f"{error.filename or directory}: {error.strerror}") from None
    echo(cluster.next_steps())
