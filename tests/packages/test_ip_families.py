"""Tests that "all interfaces" includes both IP families, and works without IPv6."""

import subprocess
import sys

import pytest

from raftcache.config import Settings
from tests.support.deploy.image import image_environment
from tests.support.paths import ROOT
from tests.support.programs import program

LISTEN = """
import errno, pathlib, socket, sys

if sys.argv[1] == "disabled":
    pathlib.Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1")
elif sys.argv[1] == "absent":
    create = socket.socket.__init__
    def reject_ipv6(self, family=-1, *args, **kwargs):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        create(self, family, *args, **kwargs)
    socket.socket.__init__ = reject_ipv6

import asyncio, runpy, uvloop
from raftcache.runtime.effects import listen_host

async def main():
    loop = asyncio.get_running_loop()
    node = await loop.create_server(asyncio.Protocol, listen_host("::"), 7000)
    rollout = runpy.run_path("docker/chart/rollout.py")["ProbeServer"](("", 8000), None)
    for port in 7000, 8000:
        for host in "127.0.0.1", "::1":
            try:
                socket.create_connection((host, port)).close()
            except OSError:
                continue
            print(host)
    node.close()
    rollout.server_close()

asyncio.run(main())
uvloop.run(main())
"""


@pytest.mark.e2e
@pytest.mark.parametrize("ipv6", ["enabled", "disabled", "absent"])
def test_all_interfaces_include_every_available_family(ipv6):
    isolated = [program("unshare", "util-linux"), "--net", "--map-root-user"]
    if subprocess.run([*isolated, "true"], capture_output=True).returncode:
        pytest.skip("network namespaces are not permitted")
    script = f'{program("ip", "iproute2")} link set lo up && exec "$@"'
    command = [*isolated, "sh", "-c", script, "sh", sys.executable, "-c", LISTEN, ipv6]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=60)
    assert output.split() == (["127.0.0.1", "::1"] if ipv6 == "enabled" else ["127.0.0.1"]) * 4


def test_image_listens_on_all_interfaces():
    binds = [value for name, value in image_environment().items() if name.endswith("_BIND")]
    assert [x.rpartition(":")[0] for x in binds] == ["[::]"] * 4


@pytest.mark.parametrize(
    ("http_bind", "expected"),
    [
        ("0.0.0.0:2,[::]:2", ["[::]:2"]),
        ("[::]:2,127.0.0.1:2,127.0.0.1:3", ["[::]:2", "127.0.0.1:3"]),
        ("0.0.0.0:2", ["0.0.0.0:2"]),
    ],
)
def test_address_is_not_bound_twice(http_bind, expected):
    settings = Settings(
        node="a",
        members="a=127.0.0.1:1/127.0.0.1:2",
        memory=True,
        http_bind=http_bind,
        allow_unauthenticated=True,
    )
    assert [x.address for x in settings.binds("http")] == expected
