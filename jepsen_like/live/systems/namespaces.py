"""A network of Linux network namespaces, one per node. Requires root.

The node namespaces are connected by a bridge in an additional namespace. A veth pair connects the
bridge to the host, so clients can reach the nodes by address. Nothing else on the host is modified.
``close`` removes everything, and the next run cleans up after a run that was killed.

- Partitions and packet loss are nftables rules on the receiver. ``STALL`` drops packets, and
  ``REFUSE`` rejects them with a TCP reset.
- Connections are reset with ``ss -K``, which destroys the socket and sends a reset to the peer.

Faults are injected at the IP level, so nodes observe the real behavior of the kernel's TCP stack.
Delays, rate limits and half-open connections are not supported, because they need a queueing
discipline that not every kernel has. ``proxy`` supports them.
"""

import asyncio
import contextlib
import ipaddress
import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.system import HEALTHY, FaultKind, Link, StartError
from jepsen_like.live.systems.processes import missing_program

PROGRAMS: Final = {"ip": "iproute2", "ss": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
FIRST_PORT: Final = 7001
_NETNS_DIR: Final = Path("/run/netns")
_PREFIX: Final = "jepsen"
_NAMESPACE_PATTERN: Final = re.compile(rf"{_PREFIX}-(\d+)-.+")
_RANGE: Final = ipaddress.IPv4Network("198.18.0.0/15")
"""Addresses reserved for network tests (RFC 2544)."""


def unavailable_reason() -> str | None:
    """Return why network namespaces are unavailable on this host, or None if they are available."""
    if os.geteuid() != 0:
        return "network namespaces require root"
    if (missing := missing_program(PROGRAMS)) is not None:
        return missing
    probe = f"{_PREFIX}-{os.getpid()}-probe"
    try:
        _run(["ip", "netns", "add", probe])
        _run(["ip", "netns", "del", probe])
    except StartError as error:
        return f"cannot create network namespaces: {error}"
    return None


class NamespaceNetwork:
    """A ``system.Network`` that puts each node in its own network namespace."""

    faults: frozenset[FaultKind] = frozenset(
        {FaultKind.CUT, FaultKind.ONE_WAY, FaultKind.REFUSE, FaultKind.RESET, FaultKind.LOSS}
    )

    def __init__(self) -> None:
        self._names: tuple[str, ...] = ()
        self._services: tuple[str, ...] = ()
        self._subnet = _RANGE
        self._links: dict[tuple[str, str], Link] = {}
        self._lock = asyncio.Lock()

    # -- addresses

    def namespace(self, node: str) -> str:
        return f"{_PREFIX}-{os.getpid()}-{node}"

    def address(self, node: str) -> str:
        return str(self._subnet.network_address + 11 + self._names.index(node))

    def listen(self, node: str, service: str) -> tuple[str, int]:
        return self.address(node), FIRST_PORT + self._services.index(service)

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        del source
        return self.listen(target, service)

    def client(self, node: str, service: str) -> tuple[str, int]:
        return self.listen(node, service)

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        return ["nsenter", f"--net={_NETNS_DIR / self.namespace(node)}", "--", *command]

    # -- setup and teardown

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Create the namespaces. Raise ``StartError`` if they are unavailable."""
        reason = unavailable_reason()
        if reason is not None:
            raise StartError(reason)
        self._names = tuple(nodes)
        self._services = tuple(services)
        await asyncio.to_thread(self._build)

    def _build(self) -> None:
        _remove_leftovers()
        self._subnet = _free_subnet()
        switch = self.namespace("switch")
        host_interface = f"jl{os.getpid()}"
        host_address = f"{self._subnet.network_address + 1}/{self._subnet.prefixlen}"
        for name in (switch, *map(self.namespace, self._names)):
            _run(["ip", "netns", "add", name])
        _batch(None, [f"link add {host_interface} type veth peer name run netns {switch}"])
        _batch(
            None, [f"addr add {host_address} dev {host_interface}", f"link set {host_interface} up"]
        )
        _batch(switch, ["link add bridge type bridge", "link set bridge up"])
        _batch(switch, ["link set run master bridge", "link set run up"])
        for node in self._names:
            name = self.namespace(node)
            _batch(name, [f"link add eth0 type veth peer name {node} netns {switch}"])
            _batch(switch, [f"link set {node} master bridge", f"link set {node} up"])
            _batch(
                name,
                [
                    f"addr add {self.address(node)}/{self._subnet.prefixlen} dev eth0",
                    "link set eth0 up",
                    "link set lo up",
                ],
            )

    async def close(self) -> None:
        """Remove the namespaces. Never raises."""
        with contextlib.suppress(StartError):
            await asyncio.to_thread(_remove, os.getpid())

    # -- faults

    async def shape(self, source: str, target: str, link: Link) -> None:
        if link.delay_s or link.jitter_s or link.bytes_per_s is not None:
            raise NotImplementedError("network namespaces do not support delays or rate limits")
        async with self._lock:
            before = self._links.get((source, target), HEALTHY)
            self._links[source, target] = link
            await asyncio.to_thread(self._update_rules, target)
        if link.cut is CutMode.REFUSE and before.cut is not CutMode.REFUSE:
            await self.reset(source, target)

    async def reset(self, a: str, b: str) -> None:
        await asyncio.to_thread(self._destroy_sockets, a, b)
        await asyncio.to_thread(self._destroy_sockets, b, a)

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        raise NotImplementedError("network namespaces do not support half-open connections")

    def _destroy_sockets(self, node: str, peer: str) -> None:
        # The command fails for sockets that are already closed.
        command = ["ss", "-K", "-t", "dst", self.address(peer)]
        _run(self.command(node, command), lenient=True)

    def _update_rules(self, target: str) -> None:
        """Atomically replace the nftables rules of ``target``."""
        # Resets generated for the node's own packets arrive on the loopback interface.
        rules = ["iif lo accept"]
        output_rules = []
        for (source, receiver), link in self._links.items():
            if receiver != target:
                continue
            match = f"ip saddr {self.address(source)}"
            if link.cut is CutMode.STALL:
                rules.append(f"{match} drop")
            elif link.cut is CutMode.REFUSE:
                reject = "reject with tcp reset"
                rules.append(f"{match} meta l4proto tcp {reject}")
                # Also reject outgoing connections, since their replies would be rejected.
                outgoing = f"ip daddr {self.address(source)} tcp flags & rst != rst"
                output_rules.append(f"{outgoing} {reject}")
            if link.loss > 0:
                rules.append(f"{match} numgen random mod 10000 < {round(link.loss * 10000)} drop")
        text = "table ip faults\ndelete table ip faults\ntable ip faults {\n"
        for hook, lines in (("input", rules), ("output", output_rules)):
            head = f"type filter hook {hook} priority 0; policy accept;"
            text += "\n".join([f"chain {hook} {{", head, *lines, "}", ""])
        text += "}\n"
        _run(self.command(target, ["nft", "-f", "-"]), text)


def _run(command: Sequence[str], text: str | None = None, lenient: bool = False) -> str:
    """Run a command and return its output. Raise ``StartError`` on failure, unless ``lenient``."""
    result = subprocess.run(
        command,
        input=text,
        stdin=subprocess.DEVNULL if text is None else None,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0 and not lenient:
        raise StartError(f"{' '.join(command)}: {result.stderr.strip()}")
    return result.stdout


def _batch(namespace: str | None, lines: Sequence[str]) -> None:
    """Run several ``ip`` commands in ``namespace``, or in the host namespace if it is None."""
    namespace_args = [] if namespace is None else ["-n", namespace]
    _run(["ip", *namespace_args, "-batch", "-"], "\n".join(lines) + "\n")


def _free_subnet() -> ipaddress.IPv4Network:
    taken = _run(["ip", "-4", "-o", "addr"]) + _run(["ip", "-4", "route"])
    subnets = _RANGE.subnets(new_prefix=24)
    return next(x for x in subnets if str(x.network_address).rsplit(".", 1)[0] + "." not in taken)


def _remove_leftovers() -> None:
    """Remove the namespaces left behind by killed runs."""
    for entry in _NETNS_DIR.iterdir() if _NETNS_DIR.is_dir() else ():
        match = _NAMESPACE_PATTERN.fullmatch(entry.name)
        if match is not None and not Path(f"/proc/{match[1]}").exists():
            _remove(int(match[1]))


def _remove(pid: int) -> None:
    """Remove all namespaces and links that belong to the run with process ID ``pid``."""
    _run(["ip", "link", "del", f"jl{pid}"], lenient=True)
    for entry in list(_NETNS_DIR.iterdir()) if _NETNS_DIR.is_dir() else ():
        match = _NAMESPACE_PATTERN.fullmatch(entry.name)
        if match is not None and int(match[1]) == pid:
            _run(["ip", "netns", "del", entry.name], lenient=True)
