"""A network of Linux network namespaces, one for each node. Needs root.

The namespaces of the nodes are connected by a bridge in one more namespace. A veth pair leads from
there to the run, whose clients reach the nodes by their addresses. Nothing else of the machine is
changed. ``close`` removes everything, and what a killed run has left the next run removes.

- Cuts and losses are nftables rules at the receiver: ``STALL`` drops packets, ``REFUSE`` answers
  them with resets.
- Connections are reset as by ``ss -K``: the socket is destroyed, and its peer is told.

Faults are those of IP packets; what a node sees of them is the work of the kernel's TCP.
Delays, rate limits and half-open connections are not supported, because they need a queueing
discipline that not every kernel has. ``proxy`` injects them.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from jepsen_like.faults.partitions import Cut
from jepsen_like.live.system import HEALTHY, FaultKind, Link, StartError
from jepsen_like.live.systems.processes import missing_program

PROGRAMS: Final = {"ip": "iproute2", "ss": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
"""Programs that are needed, and the Debian packages that contain them."""
FIRST_PORT: Final = 7001
_NAMES: Final = Path("/run/netns")
_PREFIX: Final = "jepsen"
_OURS: Final = re.compile(rf"{_PREFIX}-(\d+)-.+")
_RANGE: Final = ipaddress.IPv4Network("198.18.0.0/15")
"""Addresses reserved for network tests (RFC 2544)."""


def why_not() -> str | None:
    """Why namespaces cannot be used here, in words for the user; ``None``: they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if (missing := missing_program(PROGRAMS)) is not None:
        return missing
    probe = f"{_PREFIX}-{os.getpid()}-probe"
    try:
        _run(["ip", "netns", "add", probe])
        _run(["ip", "netns", "del", probe])
    except StartError as error:
        return f"network namespaces cannot be made: {error}"
    return None


class Namespaces:
    """Implements ``system.Network``."""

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
        """The name of a node's namespace."""
        return f"{_PREFIX}-{os.getpid()}-{node}"

    def address(self, node: str) -> str:
        return str(self._subnet.network_address + 11 + self._names.index(node))

    def listen(self, node: str, service: str) -> tuple[str, int]:
        """Implements ``Network.listen``. Ports are fixed, since each node has its own address."""
        return self.address(node), FIRST_PORT + self._services.index(service)

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        del source
        return self.listen(target, service)

    def client(self, node: str, service: str) -> tuple[str, int]:
        return self.listen(node, service)

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        return ["nsenter", f"--net={_NAMES / self.namespace(node)}", "--", *command]

    # -- creation and removal

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Implements ``Network.open``. ``StartError`` when namespaces cannot be used."""
        reason = why_not()
        if reason is not None:
            raise StartError(reason)
        self._names, self._services = tuple(nodes), tuple(services)
        await asyncio.to_thread(self._build)

    def _build(self) -> None:
        _remove_leftovers()
        self._subnet = _free_subnet()
        switch = self.namespace("switch")
        ours = f"jl{os.getpid()}"
        here = f"{self._subnet.network_address + 1}/{self._subnet.prefixlen}"
        for name in (switch, *map(self.namespace, self._names)):
            _run(["ip", "netns", "add", name])
        _batch(None, [f"link add {ours} type veth peer name run netns {switch}"])
        _batch(None, [f"addr add {here} dev {ours}", f"link set {ours} up"])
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
        """Implements ``Network.close``. Never raises."""
        with contextlib.suppress(StartError):
            await asyncio.to_thread(_remove, os.getpid())

    # -- faults

    async def shape(self, source: str, target: str, link: Link) -> None:
        if link.delay_s or link.jitter_s or link.bytes_per_s is not None:
            raise NotImplementedError("network namespaces do not support delays or rate limits")
        async with self._lock:
            before = self._links.get((source, target), HEALTHY)
            self._links[source, target] = link
            await asyncio.to_thread(self._filter, target)
        if link.cut is Cut.REFUSE and before.cut is not Cut.REFUSE:
            await self.reset(source, target)

    async def reset(self, a: str, b: str) -> None:
        await asyncio.to_thread(self._destroy, a, b)
        await asyncio.to_thread(self._destroy, b, a)

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        raise NotImplementedError("network namespaces do not support half-open connections")

    def _destroy(self, here: str, there: str) -> None:
        """Destroy a node's ends of all connections with another node."""
        # It fails for ends that are closed already.
        command = ["ss", "-K", "-t", "dst", self.address(there)]
        _run(self.command(here, command), lenient=True)

    def _filter(self, target: str) -> None:
        """Replace the nftables rules of a node, in one transaction."""
        # Resets that answer the node's own packets arrive by the loopback interface.
        rules, answers = ["iif lo accept"], []
        for (source, receiver), link in self._links.items():
            if receiver != target:
                continue
            match = f"ip saddr {self.address(source)}"
            if link.cut is Cut.STALL:
                rules.append(f"{match} drop")
            elif link.cut is Cut.REFUSE:
                refuse = "reject with tcp reset"
                rules.append(f"{match} meta l4proto tcp {refuse}")
                # The node cannot connect either, since the answers would be refused.
                other = f"ip daddr {self.address(source)} tcp flags & rst != rst"
                answers.append(f"{other} {refuse}")
            if link.loss > 0:
                rules.append(f"{match} numgen random mod 10000 < {round(link.loss * 10000)} drop")
        text = "table ip faults\ndelete table ip faults\ntable ip faults {\n"
        for hook, lines in (("input", rules), ("output", answers)):
            head = f"type filter hook {hook} priority 0; policy accept;"
            text += "\n".join([f"chain {hook} {{", head, *lines, "}", ""])
        text += "}\n"
        _run(self.command(target, ["nft", "-f", "-"]), text)


def _run(command: Sequence[str], text: str | None = None, lenient: bool = False) -> str:
    """Run a command, and return its output. ``StartError`` with its error output when it fails."""
    done = subprocess.run(
        command,
        input=text,
        stdin=subprocess.DEVNULL if text is None else None,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode != 0 and not lenient:
        raise StartError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def _batch(namespace: str | None, lines: Sequence[str]) -> None:
    """Run several commands of ``ip``, in a namespace or outside of all."""
    where = [] if namespace is None else ["-n", namespace]
    _run(["ip", *where, "-batch", "-"], "\n".join(lines) + "\n")


def _free_subnet() -> ipaddress.IPv4Network:
    taken = _run(["ip", "-4", "-o", "addr"]) + _run(["ip", "-4", "route"])
    subnets = _RANGE.subnets(new_prefix=24)
    return next(x for x in subnets if str(x.network_address).rsplit(".", 1)[0] + "." not in taken)


def _remove_leftovers() -> None:
    """Remove what killed runs have left."""
    for entry in _NAMES.iterdir() if _NAMES.is_dir() else ():
        match = _OURS.fullmatch(entry.name)
        if match is not None and not Path(f"/proc/{match[1]}").exists():
            _remove(int(match[1]))


def _remove(pid: int) -> None:
    """Remove all namespaces of a run, with everything in them."""
    _run(["ip", "link", "del", f"jl{pid}"], lenient=True)
    for entry in list(_NAMES.iterdir()) if _NAMES.is_dir() else ():
        match = _OURS.fullmatch(entry.name)
        if match is not None and int(match[1]) == pid:
            _run(["ip", "netns", "del", entry.name], lenient=True)
