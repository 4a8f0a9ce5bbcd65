"""Tests that a seed determines its run byte for byte, regardless of ``PYTHONHASHSEED``."""

import asyncio
import hashlib
import os
import subprocess
import sys

from tests.support.jepsen.world import World

NAMES = ("a", "b", "c")


class Gossip(asyncio.Protocol):
    """Records the highest counter received for each node, from one ``name=count`` pair per line."""

    def __init__(self, counters: dict[str, int]) -> None:
        self._counters = counters
        self._rest = b""

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            name, count = line.decode().split("=")
            self._counters[name] = max(self._counters.get(name, 0), int(count))


async def gossip(world: World, name: str) -> None:
    """Repeatedly log all known counters to disk and send them to a random peer, reconnecting as
    needed.
    """
    node = world.nodes[name]
    node.disk.make_directory("/data")
    names = node.disk.list("/data")
    log = node.disk.open("/data/log") if "log" in names else node.disk.create("/data/log")
    before = node.disk.read("/data/log")
    counters: dict[str, int] = {name: before.count(b"\n")}
    end = len(before)
    await node.listen("0.0.0.0", 7000, lambda: Gossip(counters))
    links: dict[str, asyncio.Transport] = {}
    while True:
        await asyncio.sleep(node.random.uniform(0.01, 0.1))
        counters[name] += 1
        line = f"{counters}\n".encode()
        log.write(line, end)
        end += len(line)
        try:
            await node.in_thread(log.sync)
            other = node.random.choice([n for n in NAMES if n != name])
            if other not in links or links[other].is_closing():
                connecting = node.connect(other, 7000, lambda: Gossip(counters))
                links[other] = await asyncio.wait_for(connecting, 0.5)
        except OSError:
            continue
        text = "".join(f"{n}={c}\n" for n, c in counters.items())
        links[other].write(text.encode())
        world.scheduler.log(name, text.replace("\n", " "))


def inject_fault(world: World) -> None:
    """Inject one random fault and schedule the next."""
    rng = world.scheduler.make_rng(f"fault/{world.scheduler.now:.3f}")
    name, other = rng.sample(NAMES, 2)
    process = world.nodes[name].process
    kind = rng.choice(("kill", "power", "pause", "cut", "one-way", "reset", "heal", "slow", "eio"))
    world.scheduler.log("fault", f"{kind} {name} {other}")
    if kind in ("kill", "power"):
        process.crash(power=kind == "power")
        world.start(name)
        world.nodes[name].spawn(gossip(world, name), "gossip")
    elif kind == "pause":
        process.pause()
        world.scheduler.call_later(rng.uniform(0.1, 1.0), process.resume)
    elif kind == "cut":
        world.network.partition([[name], [n for n in NAMES if n != name]])
    elif kind == "one-way":
        world.network.block(name, other)
    elif kind == "reset":
        world.network.reset(name, other)
    elif kind == "heal":
        world.network.heal()
    elif kind == "slow":
        process.slow(rng.choice((0.0, 0.001)))
    else:
        world.disks[name].errors["fdatasync"] += 1
    world.scheduler.call_later(rng.uniform(0.05, 0.5), inject_fault, world)


def trace(seed: int, seconds: float = 20.0) -> bytes:
    """Return the complete trace of one run."""
    world = World(seed)
    lines: list[str] = []
    world.scheduler.trace = lines.append
    world.network.loss = 0.02
    for name in NAMES:
        world.start(name).spawn(gossip(world, name), "gossip")
    world.scheduler.call_later(1.0, inject_fault, world)
    world.run(seconds)
    assert world.scheduler.violations == []
    return "\n".join(lines).encode()


def test_trace_is_identical_for_same_seed() -> None:
    first = trace(7)
    assert first == trace(7)
    assert len(first) > 10_000
    assert first != trace(8)


def test_trace_is_independent_of_hash_seed() -> None:
    digests = set()
    for hash_seed in ("1", "2"):
        run = subprocess.run(
            [sys.executable, "-c", f"from {__name__} import digest; print(digest(3))"],
            env={
                **os.environ,
                "PYTHONHASHSEED": hash_seed,
                "PYTHONPATH": os.pathsep.join(sys.path),
            },
            capture_output=True,
            text=True,
            check=True,
        )
        digests.add(run.stdout)
    assert len(digests) == 1


def digest(seed: int) -> str:
    return hashlib.sha256(trace(seed, 5.0)).hexdigest()
