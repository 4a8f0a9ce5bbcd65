"""Tests that the ``members`` file survives disk faults, or that its corruption is detected."""

import itertools
import random

import pytest

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft.log.log_entries import CorruptDataError
from raftcache.raft.transport.identity import MembershipState
from raftcache.storage.member_file import HALF_BYTES, MemberFile


class Machine:
    """A simulated disk with a restartable process."""

    def __init__(self, seed: int = 1) -> None:
        self.scheduler = Scheduler(seed)
        self.network = Network(self.scheduler)
        self.disk = SimDisk(random.Random(seed))
        self.disk.put("/data/other", b"")
        self.runtime: SimRuntime | None = None

    def start(self, *, power: bool = True) -> MemberFile:
        if self.runtime is not None:
            self.runtime.process.crash(power)
        self.runtime = SimRuntime(self.scheduler, self.network, self.disk, "n1")
        return MemberFile(self.runtime, "/data")

    def crash_after(self, changes: int, *, power: bool) -> None:
        """Crash the running process after ``changes`` more disk changes."""

        def crash() -> None:
            assert self.runtime is not None
            self.runtime.process.crash(power)

        self.disk.crash_after(changes, crash)

    @property
    def alive(self) -> bool:
        return self.runtime is not None and self.runtime.process.alive


def make_state(number: int) -> MembershipState:
    return MembershipState("an id", [number], {"n2": 7 * number})


def test_written_state_survives_power_failure() -> None:
    machine = Machine()
    assert machine.start().state == MembershipState()
    for number in range(5):
        machine.start().write(make_state(number))
        assert machine.start().state == make_state(number)


def test_background_write_persists_latest_state() -> None:
    machine = Machine()
    file = machine.start()
    for number in range(5):
        file.write_soon(make_state(number))
    machine.scheduler.run(1.0)
    assert machine.start().state == make_state(4)


def test_torn_write_preserves_previous_version() -> None:
    kept = set()
    for seed in range(40):
        machine = Machine(seed)
        file = machine.start()
        file.write(make_state(1))
        file.write_soon(make_state(2))
        machine.scheduler.run(machine.scheduler.now + 0.0001 * seed)
        machine.disk.tear_next = True
        found = machine.start().state
        assert found in (make_state(1), make_state(2)), f"seed {seed}"
        kept.add(found.starts[0])
    assert kept == {1, 2}, "both outcomes of the write must be covered"


def test_power_failure_after_kill_loses_no_observed_state() -> None:
    """A kill leaves a version in the page cache, which the next process reads and relies on."""
    for killed, failed, seed in itertools.product(range(3), range(7), range(10)):
        machine = Machine(seed)
        machine.start().write(make_state(1))
        machine.crash_after(killed, power=False)
        machine.start(power=False).write(make_state(2))
        machine.crash_after(failed, power=True)
        file = machine.start(power=False)
        observed = file.state if machine.alive else make_state(1)
        file.write(make_state(3))
        minimum = 3 if machine.alive else observed.starts[0]
        machine.crash_after(-1, power=True)
        assert machine.start().state.starts[0] >= minimum, f"{killed}, {failed}, seed {seed}"


def test_write_succeeds_on_full_disk_and_retries_errors() -> None:
    machine = Machine()
    file = machine.start()
    machine.disk.free_bytes = 0
    file.write(make_state(1))
    machine.disk.errors["fdatasync"] = 2
    file.write_soon(make_state(2))
    machine.scheduler.run(10.0)
    assert machine.start().state == make_state(2)


def test_retry_of_failed_write_spares_the_valid_copy() -> None:
    machine = Machine()
    file = machine.start()
    file.write(MembershipState("the valid copy"))
    machine.disk.errors["pwrite"] = 1
    file.write_soon(make_state(2))
    machine.scheduler.run(10.0)
    assert file.durable == make_state(2)
    assert b"the valid copy" in machine.disk.contents()["/data/members"]


def test_one_corrupt_half_is_tolerated_and_two_are_rejected() -> None:
    machine = Machine()
    file = machine.start()
    file.write(make_state(1))
    file.write(make_state(2))
    machine.disk.flip("/data/members", HALF_BYTES + 18, 0)
    assert machine.start().state == make_state(1)
    machine.disk.flip("/data/members", 14, 0)
    with pytest.raises(CorruptDataError, match="empty the data directory"):
        machine.start()
