"""Tests of clock jumps, slow disks and full disks on real processes."""

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from jepsen_like.live.system import FaultKind
from jepsen_like.live.systems.machine_faults import MachineFaults

READER = "import time\nwhile True: input(); print(time.time(), time.monotonic(), flush=True)"
SYNCER = """
import os, sys, time
file = open(sys.argv[1], "wb")
while True:
    input()
    started = time.monotonic()
    file.write(b"x")
    file.flush()
    os.fdatasync(file.fileno())
    print(time.monotonic() - started, flush=True)
"""


class Probe:
    """A child process that prints a line of numbers for each line of input."""

    def __init__(self, code: str, *arguments: str, environment: dict[str, str]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", code, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | environment,
        )

    def sample(self) -> list[float]:
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        return [float(field) for field in self.process.stdout.readline().split()]

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


def machine(kind: FaultKind) -> MachineFaults:
    faults = MachineFaults(["n1", "n2"], durable=True, small_disks=kind is FaultKind.FULL_DISK)
    if kind in faults.unsupported:
        pytest.skip(faults.unsupported[kind])
    return faults


@pytest.mark.integration
def test_clock_shift_affects_only_target_wall_clock(tmp_path: Path) -> None:
    faults = machine(FaultKind.CLOCK)
    (directory := tmp_path / "with space").mkdir()
    faults.prepare(directory, {})
    nodes = [Probe(READER, environment=faults.environment(node)) for node in ("n1", "n2")]
    try:
        for offset in (0.0, 86400.0, -3600.5, 0.0):
            faults.shift("n1", offset)
            before = time.time(), time.monotonic()
            (wall, monotonic), (other, _) = (node.sample() for node in nodes)
            after = time.time(), time.monotonic()
            assert before[0] + offset - 0.01 <= wall <= after[0] + offset + 0.01
            assert before[0] - 0.01 <= other <= after[0] + 0.01
            assert before[1] <= monotonic <= after[1]
    finally:
        for node in nodes:
            node.close()


@pytest.mark.e2e
async def test_slow_disk_lasts_until_fault_ends(tmp_path: Path) -> None:
    faults = machine(FaultKind.SLOW_DISK)
    node = Probe(SYNCER, str(tmp_path / "file"), environment={})
    try:
        node.sample()
        await faults.slow("n1", [node.process.pid], 0.8)
        async with asyncio.timeout(20):
            while node.sample()[0] < 0.8:  # strace attaches asynchronously
                await asyncio.sleep(0.05)
        await faults.slow("n1", [], 0.0)
        assert min(node.sample()[0] for _ in range(10)) < 0.8
    finally:
        await faults.close()
        node.close()


SCRIPT = """
import asyncio, errno, os, sys
from pathlib import Path
from jepsen_like.live.systems.machine_faults import MachineFaults

faults = MachineFaults(["n1", "n2"], durable=True, small_disks=True)
directory = Path(sys.argv[1])
data = {node: directory / node for node in ("n1", "n2")}
faults.prepare(directory, data)

def write(node, size=1_000_000, name="file"):
    try:
        (data[node] / name).write_bytes(bytes(size))
    except OSError as error:
        return errno.errorcode[error.errno]
    return "ok"

print(write("n1"), write("n2"))
(data["n1"] / "file").unlink()
(data["n1"] / "other").write_bytes(bytes(1_000_000))
faults.fill("n1", True)
print(write("n1"), write("n2"))
(data["n1"] / "other").unlink()
faults.fill("n1", True)
print(write("n1"), write("n2"))
(data["n1"] / "file").unlink()
faults.fill("n1", True)
print(write("n1", 40_000, "last"))
faults.fill("n1", True)
print(write("n1", 60_000))
faults.fill("n1", False)
print(write("n1"), write("n2"))
asyncio.run(faults.close())
"""


@pytest.mark.e2e
def test_full_disk_lasts_until_fault_ends_and_unmounts(tmp_path: Path) -> None:
    machine(FaultKind.FULL_DISK)
    # the script changes its mount namespace
    command = [sys.executable, "-c", SCRIPT, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    if "cannot create a mount namespace" in result.stderr or "permission denied" in result.stderr:
        pytest.skip(result.stderr.splitlines()[-1])
    assert result.stdout.splitlines() == [
        *("ok ok", "ENOSPC ok", "ENOSPC ok"),
        *("ok", "ENOSPC"),  # refilling does not grant the spare space again
        "ok ok",
    ], result.stderr
    assert str(tmp_path) not in Path("/proc/mounts").read_text()


def test_unsupported_faults_report_reason() -> None:
    faults = MachineFaults(["n1"], durable=False, small_disks=True)
    assert (
        faults.unsupported[FaultKind.FULL_DISK]
        == "the nodes run in in-memory mode, so they use no disk"
    )
    assert FaultKind.SLOW_DISK not in faults.faults
    faults = MachineFaults(["n1"], durable=True, small_disks=False)
    assert FaultKind.FULL_DISK in faults.unsupported
