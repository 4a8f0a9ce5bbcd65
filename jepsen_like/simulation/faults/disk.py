"""Disk faults: latency, a full disk, I/O errors, torn writes, corruption and disk replacement.

After a bit flip, either the node must fail to start or the flip must be harmless. A node that fails
to start gets an empty disk, as it would from an operator, and recovers from its peers.

An older copy and a corrupt last WAL block may go undetected, so they affect one disk at a time.
That node's ``restart_wait`` outlasts the other faults (see ``Cluster.settings``).
"""

import random
from collections.abc import Callable
from typing import Final

import msgspec

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.faults.context import POLL_S, FaultAction, FaultContext
from raftcache.storage.data_directory import IdentityFile
from raftcache.storage.format import read_blocks

FAILING_CALLS: Final = (
    *("fdatasync", "fdatasync", "pwrite", "fsync", "open", "rename", "unlink", "listdir", "read"),
    *("posix_fallocate", "ftruncate", "mkdir"),
)
"""System calls that can fail. A repeated entry is selected more often."""


def _slow(context: FaultContext, rng: random.Random, seconds: float) -> None:
    victim = context.victim(rng)
    disk = context.cluster.disks[victim]
    disk.sync_seconds = (0.01, rng.choice((0.05, 0.5)))
    context.log(f"disk of {victim} is slow")
    context.after(seconds, lambda: setattr(disk, "sync_seconds", disk.healthy_sync_seconds))


def _full(context: FaultContext, rng: random.Random, seconds: float) -> None:
    victim = context.victim(rng)
    disk = context.cluster.disks[victim]
    disk.free_bytes = rng.randint(0, 5000)
    context.log(f"disk of {victim} has {disk.free_bytes} bytes left")
    context.after(seconds, lambda: setattr(disk, "free_bytes", None))


def _error(context: FaultContext, rng: random.Random, seconds: float) -> None:
    victim = context.victim(rng)
    disk = context.cluster.disks[victim]
    if rng.random() < 0.4:
        call = rng.choice(FAILING_CALLS)
        disk.errors[call] = rng.randint(1, 3)
        context.log(f"disk of {victim} fails the next {disk.errors[call]} {call} calls")
        context.after(seconds, disk.errors.clear)
        if rng.random() < 0.5:  # data written after the error must survive a restart
            crash = context.crash_action(victim, rng.random() < 0.5, 0.05)
            context.after(rng.uniform(0.01, 0.2), crash)
    else:  # also hits rarely written files, such as those updated when a peer restarts
        disk.flaky = rng.choice((0.2, 0.5))
        context.boost_buggify("storage", 0.2, seconds)
        context.log(f"disk of {victim} fails syncs intermittently")
        context.after(seconds, lambda: setattr(disk, "flaky", 0.0))
        if others := context.others(victim):
            context.after(
                rng.uniform(0.0, seconds), context.crash_action(rng.choice(others), False, 0)
            )


def _torn(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Cut power during a write, leaving it partially on disk."""
    victim = context.victim(rng)
    disk = context.cluster.disks[victim]
    disk.sync_seconds = (0.02, 0.05)
    crash = context.crash_action(victim, True, seconds * rng.uniform(0.5, 1.0))

    def fail() -> None:
        disk.sync_seconds = disk.healthy_sync_seconds
        disk.tear_next = True
        crash()

    context.after(rng.uniform(0.05, 0.1), fail)


def _crash_before_change(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Crash a node just before one of its next disk modifications.

    Unlike a timed fault, this can interrupt startup, which takes no simulated time.
    """
    victim = context.victim(rng)
    power = rng.random() < 0.7
    phase = rng.choice(("running", "restart", "first start"))
    if phase == "restart":
        context.crash_action(victim, rng.random() < 0.5, 0.0)()
    elif phase == "first start" and context.may_damage(victim):
        context.cluster.wipe(victim)
        context.cluster.start(victim)
    crash = context.crash_action(victim, power, seconds * rng.uniform(0.1, 0.5))
    changes = rng.randrange(rng.choice((5, 30)))
    context.log(f"{victim} will crash after {changes} more disk modifications")
    context.cluster.disks[victim].crash_after(changes, crash)


def _flip(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Flip bits on the disk of a crashed node, and replace the disk if it fails to start."""
    victim = context.victim(rng)
    cluster = context.cluster

    def flip_tail() -> None:
        if flip_last_block(cluster.disks[victim], rng):
            context.log(f"bit flipped in the last WAL block on {victim}")
            cluster.damage(victim)
            cluster.unaware_of_restore.add(victim)
            context.after(seconds, lambda: cluster.replace_disk(victim))

    if rng.random() < 0.5:
        _lose_writes(context, rng, seconds, victim, flip_tail)
        return
    if not context.may_damage(victim) or cluster.process(victim) is None:
        return
    cluster.crash(victim, power=rng.random() < 0.5)
    for _ in range(rng.choice((1, 1, 1, 8))):
        path = flip_bit(cluster.disks[victim], rng)
        if path is not None:
            context.log(f"bit flipped in {path} on {victim}")
            cluster.damage(victim)
    context.after(seconds * 0.4, lambda: cluster.start(victim))
    context.after(seconds, lambda: cluster.replace_disk(victim))


def _wipe(context: FaultContext, rng: random.Random, seconds: float) -> None:
    victim = context.victim(rng)
    cluster = context.cluster

    def poll() -> None:
        """Cut power as soon as the node has recovered, to check that its data is durable."""
        if victim in cluster.damaged():
            context.after(POLL_S, poll)
        else:
            context.crash_action(victim, True, 0.05)()

    if context.may_damage(victim):
        cluster.wipe(victim)
        context.after(seconds, lambda: cluster.start(victim))
        if rng.random() < 0.5:
            poll()


def _restore(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Copy a node's disk, and later restore that copy or the one from an earlier fault."""
    victim = context.victim(rng)
    cluster = context.cluster
    node = cluster.last_incarnation.get(victim)
    if node is None or not node.peers.other_members or cluster.damaged().get(victim):
        return  # the copy would name no peer to query, or include the flipped bits
    copies = context.disk_copies.setdefault(victim, [])
    copies.append(cluster.disks[victim].contents())
    context.log(f"disk of {victim} is copied")
    if rng.random() < 0.4:  # the peers can then detect the rollback
        context.crash_action(victim, True, 0.05)()
    _lose_writes(context, rng, seconds, victim, lambda: cluster.restore(victim, rng.choice(copies)))


def _lose_writes(
    context: FaultContext,
    rng: random.Random,
    seconds: float,
    victim: str,
    damage: Callable[[], None],
) -> None:
    """Cut the power of ``victim``, often with that of the other holders, and call ``damage``.

    A minority may lack the last writes. It is back with the victim, before the other holders.
    """
    cluster = context.cluster
    delay_s = seconds * rng.uniform(0.2, 0.6)
    minority = rng.sample(context.others(victim), context.minority)
    lags = rng.random() < 0.6
    for name in minority if lags else ():
        context.after(delay_s / 2, context.crash_action(name, True, delay_s / 2))

    def fail() -> None:
        if cluster.damaged() or victim in cluster.lost_nodes or not context.may_damage(victim):
            return
        cluster.crash(victim, power=True)
        damage()
        cluster.start(victim)
        late_s = rng.choice((0.0, 0.5, 1.5))
        holders = [name for name in context.others(victim) if name not in minority]
        for name in rng.choice(([], holders, holders + minority, holders + minority)):
            context.crash_action(name, True, late_s * (name in holders))()

    context.after(delay_s, fail)


def flip_last_block(disk: SimDisk, rng: random.Random) -> bool:
    """Flip a bit in the last complete WAL block. Return False if there is none."""
    contents = disk.contents()
    seed = _checksum_seed(contents.get("/data/identity.json", b""))
    for path in sorted((each for each in contents if "/journal-" in each), reverse=True):
        start, end = _block_ends(path, contents[path], seed)[-2:]
        if end:
            disk.flip(path, rng.randrange(start, end), rng.randrange(8))
            return True
    return False


def flip_bit(disk: SimDisk, rng: random.Random) -> str | None:
    """Flip a bit where that is detectable, and return the path, or None if there is no place."""
    contents = disk.contents()
    sizes = {path: len(data) for path, data in contents.items()}
    seed = _checksum_seed(contents.get("/data/identity.json", b""))
    for directory in {path.rpartition("/")[0]: None for path in contents}:
        newest = True
        prefix = f"{directory}/journal-"
        for path in sorted((p for p in contents if p.startswith(prefix)), reverse=True):
            ends = _block_ends(path, contents[path], seed)
            sizes[path] = ends[-2 if newest else -1]
            newest = newest and ends[-1] == 0
    sizes = {path: size for path, size in sizes.items() if size}
    if not sizes:
        return None
    path = rng.choice(sorted(sizes))
    disk.flip(path, rng.randrange(sizes[path]), rng.randrange(8))
    return path


def _checksum_seed(identity: bytes) -> int:
    """Return the WAL checksum seed, or 0 for a corrupt file, with which the node cannot start."""
    try:
        return msgspec.json.decode(identity, type=IdentityFile).seeds[0]
    except msgspec.MsgspecError, UnicodeDecodeError:
        return 0


def _block_ends(path: str, segment: bytes, seed: int) -> list[int]:
    """Return two zeros, followed by the end offset of each complete block in a WAL segment."""
    digits = path.rpartition("-")[2]
    if not digits.isdigit():
        return [0, 0]
    return [0, 0, *(end for _, end in read_blocks(segment, int(digits), seed))]


ACTIONS: Final[dict[str, FaultAction]] = {
    "disk-slow": _slow,
    "disk-full": _full,
    "disk-error": _error,
    "disk-torn": _torn,
    "disk-cut": _crash_before_change,
    "disk-flip": _flip,
    "disk-wipe": _wipe,
    "disk-restore": _restore,
}
