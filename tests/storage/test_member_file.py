"""What a node remembers of the members survives whatever happens to its disk, or is missed."""

from __future__ import annotations

import itertools
import random

import pytest

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft.log_entries import CorruptJournalError
from raftcache.raft.transport.identity import Remembered
from raftcache.storage.member_file import HALF_BYTES, MemberFile


class Machine:
    """One disk, and a process that can be started again."""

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
        """Crash whatever process runs after so many more changes of the disk."""

        def crash() -> None:
            assert self.runtime is not None
            self.runtime.process.crash(power)

        self.disk.crash_after(changes, crash)

    @property
    def alive(self) -> bool:
        return self.runtime is not None and self.runtime.process.alive


def state(number: int) -> Remembered:
    return Remembered("an id", [number], {"n2": 7 * number})


def test_what_was_written_is_there_after_a_power_failure() -> None:
    machine = Machine()
    assert machine.start().remembered == Remembered()
    for number in range(5):
        machine.start().write(state(number))
        assert machine.start().remembered == state(number)


def test_the_last_of_many_changes_is_written_off_the_loop() -> None:
    machine = Machine()
    file = machine.start()
    for number in range(5):
        file.write_soon(state(number))
    machine.scheduler.run(1.0)
    assert machine.start().remembered == state(4)


def test_a_torn_write_spares_what_was_there_before() -> None:
    kept = set()
    for seed in range(40):
        machine = Machine(seed)
        file = machine.start()
        file.write(state(1))
        file.write_soon(state(2))
        machine.scheduler.run(machine.scheduler.now + 0.0001 * seed)
        machine.disk.tear_next = True
        found = machine.start().remembered
        assert found in (state(1), state(2)), f"seed {seed}"
        kept.add(found.starts[0])
    assert kept == {1, 2}, "both ends of the write were tried"


def test_a_power_failure_at_any_moment_after_a_kill_loses_nothing_that_was_relied_on() -> None:
    """The kill leaves a version in the page cache that the next process finds, and relies on."""
    for killed, failed, seed in itertools.product(range(3), range(7), range(10)):
        machine = Machine(seed)
        machine.start().write(state(1))
        machine.crash_after(killed, power=False)
        machine.start(power=False).write(state(2))
        machine.crash_after(failed, power=True)
        file = machine.start(power=False)
        relied_on = file.remembered if machine.alive else state(1)
        file.write(state(3))
        least = 3 if machine.alive else relied_on.starts[0]
        machine.crash_after(-1, power=True)
        assert machine.start().remembered.starts[0] >= least, f"{killed}, {failed}, seed {seed}"


def test_a_full_disk_takes_it_and_a_failing_one_is_tried_again() -> None:
    machine = Machine()
    file = machine.start()
    machine.disk.free_bytes = 0
    file.write(state(1))
    machine.disk.errors["fdatasync"] = 2
    file.write_soon(state(2))
    machine.scheduler.run(10.0)
    assert machine.start().remembered == state(2)


def test_damage_of_one_half_leaves_the_other_and_that_of_both_is_refused() -> None:
    machine = Machine()
    file = machine.start()
    file.write(state(1))
    file.write(state(2))
    machine.disk.flip("/data/members", HALF_BYTES + 18, 0)
    assert machine.start().remembered == state(1)
    machine.disk.flip("/data/members", 14, 0)
    with pytest.raises(CorruptJournalError, match="empty the data directory"):
        machine.start()
