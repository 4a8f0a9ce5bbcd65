"""Network namespaces with the addresses 10.0.0.1, 10.0.0.2 and so on; they reach no others."""

from __future__ import annotations

import contextlib
import secrets
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.programs import program


class Network:
    """The namespaces by number; 0 has the bridge."""

    def __init__(self) -> None:
        self._ip, self._prefix = program("ip", "iproute2"), f"raftcache-{secrets.token_hex(3)}"

    def name(self, number: int) -> str:
        return f"{self._prefix}-{number}"

    def on(self, number: int) -> list[str]:
        """The beginning of a command that runs there."""
        return [program("nsenter", "util-linux"), f"--net=/run/netns/{self.name(number)}"]

    def ip(self, *lines: str, at: int | None = None) -> bool:
        """Run commands of ``ip``; false: one has failed."""
        command = [self._ip, *([] if at is None else ["-netns", self.name(at)]), "-batch", "-"]
        return not subprocess.run(
            command, input="\n".join(lines), text=True, check=False
        ).returncode


@contextlib.contextmanager
def network(count: int) -> Iterator[Network]:
    """So many; skips where none can be made."""
    made = Network()
    try:
        if not made.ip(*(f"netns add {made.name(x)}" for x in range(count + 1))):
            pytest.skip("no network namespaces can be made here: that takes root")
        assert made.ip("link add hub up type bridge", at=0)
        for x in range(1, count + 1):
            link = f"link add to{x} up master hub type veth peer name eth0 netns {made.name(x)}"
            assert made.ip(link, at=0)
            address = f"address add 10.0.0.{x}/24 dev eth0"
            assert made.ip(address, "link set eth0 up", "link set lo up", at=x)
        yield made
    finally:
        made.ip(*(f"netns delete {made.name(x)}" for x in range(count + 1)))
