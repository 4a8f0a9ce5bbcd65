"""Network namespaces on an isolated bridge, with addresses 10.0.0.1, 10.0.0.2 and so on."""

import contextlib
import secrets
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.programs import program


class NamespaceNetwork:
    """A set of numbered network namespaces. Namespace 0 contains the bridge."""

    def __init__(self) -> None:
        self._ip = program("ip", "iproute2")
        self._prefix = f"raftcache-{secrets.token_hex(3)}"

    def name(self, number: int) -> str:
        return f"{self._prefix}-{number}"

    def command_prefix(self, number: int) -> list[str]:
        """Return a command prefix that enters namespace ``number``."""
        return [program("nsenter", "util-linux"), f"--net=/run/netns/{self.name(number)}"]

    def ip(self, *lines: str, namespace: int | None = None) -> bool:
        """Run ``ip`` commands, in ``namespace`` if given, and return whether all of them
        succeeded.
        """
        command = [
            self._ip,
            *([] if namespace is None else ["-netns", self.name(namespace)]),
            "-batch",
            "-",
        ]
        return not subprocess.run(
            command, input="\n".join(lines), text=True, check=False
        ).returncode


@contextlib.contextmanager
def network(count: int) -> Iterator[NamespaceNetwork]:
    """Create ``count`` connected namespaces, or skip the test if that is not permitted."""
    namespaces = NamespaceNetwork()
    try:
        if not namespaces.ip(*(f"netns add {namespaces.name(x)}" for x in range(count + 1))):
            pytest.skip("creating network namespaces requires root")
        assert namespaces.ip("link add hub up type bridge", namespace=0)
        for x in range(1, count + 1):
            link = (
                f"link add to{x} up master hub type veth peer name eth0 netns {namespaces.name(x)}"
            )
            assert namespaces.ip(link, namespace=0)
            address = f"address add 10.0.0.{x}/24 dev eth0"
            assert namespaces.ip(address, "link set eth0 up", "link set lo up", namespace=x)
        yield namespaces
    finally:
        namespaces.ip(*(f"netns delete {namespaces.name(x)}" for x in range(count + 1)))
