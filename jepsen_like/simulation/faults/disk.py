"""Faults of disks: slow, full, failing, torn, corrupted, replaced.

A node must refuse to start with a flipped bit, or the bit must be harmless. A node that refuses
gets what an operator would give it, an empty disk, and recovers from the others. One place is
spared: the last complete block of the newest segment of the log. Corruption there cannot be told
from a torn write, since nothing after it proves that the block was ever complete, and is cut off
like one. No log without a second copy of its end can do better.
"""

from __future__ import annotations

import random
from typing import Final

import msgspec

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.faults.context import POLL_S, Action, FaultContext
from raftcache.raft.transport.peers import NOTING_S
from raftcache.storage.data_directory import IdentityFile
from raftcache.storage.format import read_blocks

FAILING: Final = (
    *("fdatasync", "fdatasync", "pwrite", "fsync", "open", "rename", "unlink", "listdir", "read"),
    *("posix_fallocate", "ftruncate", "mkdir"),
)
"""System calls that fail, the most frequent ones more often."""


def _slow(context: FaultContext, draw: random.Random, seconds: float) -> None:
    victim = context.victim(draw)
    disk = context.cluster.disks[victim]
    disk.sync_seconds = (0.01, draw.choice((0.05, 0.5)))
    context.log(f"disk of {victim} is slow")
    context.after(seconds, lambda: setattr(disk, "sync_seconds", disk.usual_seconds))


def _full(context: FaultContext, draw: random.Random, seconds: float) -> None:
    victim = context.victim(draw)
    disk = context.cluster.disks[victim]
    disk.free_bytes = draw.randint(0, 5000)
    context.log(f"disk of {victim} has {disk.free_bytes} bytes left")
    context.after(seconds, lambda: setattr(disk, "free_bytes", None))


def _error(context: FaultContext, draw: random.Random, seconds: float) -> None:
    victim = context.victim(draw)
    disk = context.cluster.disks[victim]
    if draw.random() < 0.4:
        call = draw.choice(FAILING)
        disk.errors[call] = draw.randint(1, 3)
        context.log(f"disk of {victim}: the next {disk.errors[call]} calls of {call} fail")
        context.after(seconds, disk.errors.clear)
        if draw.random() < 0.5:  # the next process has to find what was written after the error
            crash = context.crash_of(victim, draw.random() < 0.5, 0.05)
            context.after(draw.uniform(0.01, 0.2), crash)
    else:  # this reaches files that are seldom written, too, as when another node restarts
        disk.flaky = draw.choice((0.2, 0.5))
        context.aim_at("storage", 0.2, seconds)
        context.log(f"disk of {victim}: syncs fail now and then")
        context.after(seconds, lambda: setattr(disk, "flaky", 0.0))
        if others := context.others(victim):
            context.after(
                draw.uniform(0.0, seconds), context.crash_of(draw.choice(others), False, 0)
            )


def _torn(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Cut the power in the middle of a write, a part of which is on the disk."""
    victim = context.victim(draw)
    disk = context.cluster.disks[victim]
    disk.sync_seconds = (0.02, 0.05)
    crash = context.crash_of(victim, True, seconds * draw.uniform(0.5, 1.0))

    def fail() -> None:
        disk.sync_seconds, disk.tear_next = disk.usual_seconds, True
        crash()

    context.after(draw.uniform(0.05, 0.1), fail)


def _cut(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Kill the process, or cut the power, right before one of the next changes of its disk: also
    while the node starts, for the first time or again, which else takes no time."""
    victim, power = context.victim(draw), draw.random() < 0.7
    when = draw.choice(("running", "restart", "first start"))
    if when == "restart":
        context.crash_of(victim, draw.random() < 0.5, 0.0)()
    elif when == "first start" and context.may_damage(victim):
        context.cluster.wipe(victim)
        context.cluster.start(victim)
    crash = context.crash_of(victim, power, seconds * draw.uniform(0.1, 0.5))
    changes = draw.randrange(draw.choice((5, 30)))
    context.log(f"{victim} crashes after {changes} more changes of its disk")
    context.cluster.disks[victim].crash_after(changes, crash)


def _flip(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Flip bits on the disk of a node that is down, and start it. If it refuses, it gets an empty
    disk."""
    victim, cluster = context.victim(draw), context.cluster
    if not context.may_damage(victim) or cluster.process(victim) is None:
        return
    cluster.crash(victim, power=draw.random() < 0.5)
    for _ in range(draw.choice((1, 1, 1, 8))):
        path = flip_bit(cluster.disks[victim], draw)
        if path is not None:
            context.log(f"a bit of {path} on the disk of {victim} is flipped")
            cluster.damage(victim)
    context.after(seconds * 0.4, lambda: cluster.start(victim))
    context.after(seconds, lambda: cluster.replace_disk(victim))


def _wipe(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Replace the machine by a new one with an empty disk."""
    victim, cluster = context.victim(draw), context.cluster

    def poll() -> None:
        """Cut the power as soon as the node has got its data back: they have to be on the disk."""
        if victim in cluster.damaged():
            context.after(POLL_S, poll)
        else:
            context.crash_of(victim, True, 0.05)()

    if context.may_damage(victim):
        cluster.wipe(victim)
        context.after(seconds, lambda: cluster.start(victim))
        if draw.random() < 0.5:
            poll()


def _restore(context: FaultContext, draw: random.Random, seconds: float) -> None:
    """Replace the disk's content by a copy that was made before the node's last start. Nodes that
    have heard of that start notice it; it is done only when all others have had to."""
    victim, cluster = context.victim(draw), context.cluster
    if cluster.changing:
        return  # the copy might be a majority of the voters that a group had then
    if not context.may_crash(victim):
        return  # without another start nobody could tell the copy from what the node has
    if cluster.damaged().get(victim):
        return  # the copy would have the flipped bits, too
    copy = cluster.disks[victim].contents()
    context.log(f"the disk of {victim} is copied")
    context.crash_of(victim, True, 0.05)()
    if draw.random() < 0.5:
        _restore_among_few(context, draw, seconds, victim, copy)
        return

    def restore() -> None:
        if context.may_damage(victim) and cluster.others_know(victim) and not cluster.changing:
            cluster.restore(victim, copy)
            cluster.start(victim)

    context.after(seconds * draw.uniform(0.5, 0.9), restore)


def _restore_among_few(
    context: FaultContext, draw: random.Random, seconds: float, victim: str, copy: dict[str, bytes]
) -> None:
    """A minority loses power as soon as ``victim`` is ready. Later it is alone with ``victim``,
    which has got the copy, while those who have all that was written since are down."""
    cluster, began = context.cluster, context.scheduler.now
    others = draw.sample(context.others(victim), len(cluster.names) - 1)
    few, rest = others[: context.minority], others[context.minority :]

    def poll() -> None:
        node = cluster.nodes.get(victim)
        if context.scheduler.now - began > 0.9 * NOTING_S:
            return  # it need not wait longer for the others to note its start
        if node is None or node.not_ready() is not None:
            context.after(POLL_S, poll)
            return
        for name in few:
            cluster.crash(name, power=True)
            context.start_after(seconds, name)
        context.after(seconds * draw.uniform(0.2, 0.5), restore)

    def restore() -> None:
        if victim in cluster.nodes and context.may_damage(victim) and not cluster.changing:
            cluster.restore(victim, copy)
            for name in rest:
                cluster.crash(name, power=False)
                context.start_after(seconds * 0.5, name)
            for name in (victim, *few):
                cluster.start(name)

    poll()


def flip_bit(disk: SimDisk, draw: random.Random) -> str | None:
    """Flip one bit where it can be noticed. Returns the file's path, or ``None`` when there is no
    such place."""
    contents = disk.contents()
    places = {path: len(data) for path, data in contents.items()}
    seed = _seed(contents.get("/data/identity.json", b""))
    for directory in {path.rpartition("/")[0]: None for path in contents}:
        newest = True
        prefix = f"{directory}/journal-"
        for path in sorted((p for p in contents if p.startswith(prefix)), reverse=True):
            ends = _ends(path, contents[path], seed)
            places[path] = ends[-2 if newest else -1]
            newest = newest and ends[-1] == 0
    places = {path: size for path, size in places.items() if size}
    if not places:
        return None
    path = draw.choice(sorted(places))
    disk.flip(path, draw.randrange(places[path]), draw.randrange(8))
    return path


def _seed(identity: bytes) -> int:
    """The seed of the log's checksums. If the identity is damaged already, nobody reads the log."""
    try:
        return msgspec.json.decode(identity, type=IdentityFile).seeds[0]
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return 0


def _ends(path: str, journal: bytes, seed: int) -> list[int]:
    """Two zeros, and the offsets at which the complete blocks of a segment end."""
    digits = path.rpartition("-")[2]
    if not digits.isdigit():
        return [0, 0]
    return [0, 0, *(end for _, end in read_blocks(journal, int(digits), seed))]


ACTIONS: Final[dict[str, Action]] = {
    "disk-slow": _slow,
    "disk-full": _full,
    "disk-error": _error,
    "disk-torn": _torn,
    "disk-cut": _cut,
    "disk-flip": _flip,
    "disk-wipe": _wipe,
    "disk-restore": _restore,
}
