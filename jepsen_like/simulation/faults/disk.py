"""Disk faults: latency, a full disk, I/O errors, torn writes, corruption and disk replacement.

After a bit flip, either the node must fail to start or the flip must be harmless. A node that fails
to start gets an empty disk, as it would from an operator, and recovers from its peers.

The last complete block of the newest WAL segment is never corrupted. Nothing after it proves that
it was ever complete, so corruption there is indistinguishable from a torn write and is truncated
like one. No log can do better without a second copy of its tail.
"""

from __future__ import annotations

import random
from typing import Final

import msgspec

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.faults.context import POLL_S, FaultAction, FaultContext
from raftcache.raft.transport.peers import INCARNATION_ACK_TIMEOUT_S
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
        disk.sync_seconds, disk.tear_next = disk.healthy_sync_seconds, True
        crash()

    context.after(rng.uniform(0.05, 0.1), fail)


def _crash_before_change(context: FaultContext, rng: random.Random, seconds: float) -> None:
    """Crash a node just before one of its next disk modifications.

    Unlike a timed fault, this can interrupt startup, which takes no simulated time.
    """
    victim, power = context.victim(rng), rng.random() < 0.7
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
    victim, cluster = context.victim(rng), context.cluster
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
    victim, cluster = context.victim(rng), context.cluster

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
    """Restore a node's disk from a copy taken before its last start.

    This waits until the peers have recorded the newer incarnation, which reveals the rollback.
    """
    victim, cluster = context.victim(rng), context.cluster
    if cluster.membership_changed:
        return  # restored nodes could form a majority of an old configuration
    if not context.may_crash(victim):
        return  # the copy is undetectable without an intervening restart
    if cluster.damaged().get(victim):
        return  # the copy would include the flipped bits
    copy = cluster.disks[victim].contents()
    context.log(f"disk of {victim} is copied")
    context.crash_action(victim, True, 0.05)()
    if rng.random() < 0.5:
        _restore_with_stale_minority(context, rng, seconds, victim, copy)
        return

    def restore() -> None:
        if (
            context.may_damage(victim)
            and cluster.incarnation_is_known(victim)
            and not cluster.membership_changed
        ):
            cluster.restore(victim, copy)
            cluster.start(victim)

    context.after(seconds * rng.uniform(0.5, 0.9), restore)


def _restore_with_stale_minority(
    context: FaultContext, rng: random.Random, seconds: float, victim: str, copy: dict[str, bytes]
) -> None:
    """Restart the restored ``victim`` with a stale minority, while the other nodes are down."""
    cluster, started = context.cluster, context.scheduler.now
    others = rng.sample(context.others(victim), len(cluster.names) - 1)
    minority, rest = others[: context.minority], others[context.minority :]

    def poll() -> None:
        node = cluster.nodes.get(victim)
        if context.scheduler.now - started > 0.9 * INCARNATION_ACK_TIMEOUT_S:
            # after this time, it may be ready without its peers having recorded its incarnation
            return
        if node is None or node.not_ready_reason() is not None:
            context.after(POLL_S, poll)
            return
        for name in minority:
            cluster.crash(name, power=True)
            context.start_after(seconds, name)
        context.after(seconds * rng.uniform(0.2, 0.5), restore)

    def restore() -> None:
        if (
            victim in cluster.nodes
            and context.may_damage(victim)
            and not cluster.membership_changed
        ):
            cluster.restore(victim, copy)
            for name in rest:
                cluster.crash(name, power=False)
                context.start_after(seconds * 0.5, name)
            for name in (victim, *minority):
                cluster.start(name)

    poll()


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
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return 0


def _block_ends(path: str, journal: bytes, seed: int) -> list[int]:
    """Return two zeros, followed by the end offset of each complete block in a WAL segment."""
    digits = path.rpartition("-")[2]
    if not digits.isdigit():
        return [0, 0]
    return [0, 0, *(end for _, end in read_blocks(journal, int(digits), seed))]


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
