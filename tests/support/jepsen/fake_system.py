"""An in-process system that is either correct or has one defect for the harness to detect."""

import asyncio
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jepsen_like.checkers import collections
from jepsen_like.clients.target import OPERATIONS, Client, OutcomeUnknown, Rejected
from jepsen_like.live.system import FaultKind, Network, SystemOptions
from jepsen_like.live.systems.proxy import ProxyNetwork

DEFECTS = {
    "stale read": ("register",),
    "lost write": ("register",),
    "lost element": ("set",),
    "torn transaction": ("txn",),
    "applied twice": ("counter",),
    "rejected but applied": ("counter", "set"),
    "expires early": ("expiry",),
    "resurrected key": ("expiry",),
    "too stale": ("register", "stale"),
    "cas without compare": ("register",),
    "reordered batch": ("batch",),
    "partial batch": ("batch",),
}
"""The workloads that expose each defect. Among all workloads, some defects trigger too rarely."""


class FakeSystem:
    """A ``system.System`` with three nodes that share one dictionary."""

    name = "fake"
    nodes = ("n1", "n2", "n3")
    replicas = (("n1", "n2", "n3"),)
    operations = frozenset(OPERATIONS)
    protocols = ("one", "two")
    guarantees_liveness = True
    tolerated_losses = 1
    staleness_ms: Mapping[str, tuple[int, ...]] = {"one": (10, 100), "two": (50,)}
    ttl_slack_ms = 2.0
    ttl_drift = 0.0
    rejection_rate = 0.05
    """Probability that a part of a batch is rejected."""
    faults: frozenset[FaultKind] = frozenset({FaultKind.KILL, FaultKind.PAUSE, FaultKind.PRESSURE})

    def __init__(self, defect: str = "", seed: int = 0) -> None:
        self.defect = defect
        self.random = random.Random(seed)
        self.values: dict[str, str] = {}
        self.previous: dict[str, str | None] = {}
        self.expired: dict[str, str] = {}
        self.expiries: dict[str, float] = {}
        self.down: set[str] = set()
        self.log: list[str] = []
        self.writes = 0

    async def start(self, directory: Path) -> None:
        self.log.append("start")

    async def stop(self) -> None:
        self.log.append("stop")

    def supports(self, protocol: str, op: str) -> bool:
        return True

    def connect(self, node: str, protocol: str) -> Client:
        return FakeClient(self, node)

    def addresses(self) -> Mapping[str, str]:
        return {"FAKE_NODES": ",".join(self.nodes)}

    def evicts(self, key: str) -> bool:
        # Depend only on the key's number, so that some transactions have only evictable keys.
        return int("".join(filter(str.isdigit, key))) % 3 == 0

    @property
    def network(self) -> Network:
        return ProxyNetwork()

    def running(self, node: str) -> bool:
        return node not in self.down

    async def ready(self, node: str) -> bool:
        return node not in self.down

    async def kill(self, node: str) -> None:
        self.log.append(f"kill {node}")
        self.down.add(node)

    terminate = kill

    async def launch(self, node: str) -> None:
        self.log.append(f"launch {node}")
        self.down.discard(node)

    async def pause(self, node: str) -> None:
        self.log.append(f"pause {node}")

    async def resume(self, node: str) -> None:
        self.log.append(f"resume {node}")

    async def wipe(self, node: str) -> None:
        raise NotImplementedError

    async def leaders(self) -> list[str]:
        return ["n2", "n1"]

    async def transfer(self, group: int, target: str | None) -> None:
        raise NotImplementedError

    async def slow_disk(self, node: str, seconds: float) -> None:
        raise NotImplementedError

    async def fill_disk(self, node: str, full: bool) -> None:
        raise NotImplementedError

    async def shift_clock(self, node: str, seconds: float) -> None:
        raise NotImplementedError

    # -- storage

    def triggers(self, defect: str) -> bool:
        """Return whether ``defect`` triggers now. An enabled defect triggers 20% of the time."""
        return self.defect == defect and self.random.random() < 0.2

    def get(self, key: str) -> str | None:
        expiry = self.expiries.get(key)
        now = asyncio.get_running_loop().time()
        if expiry is not None and now >= expiry:
            self.expired[key] = self.values.pop(key)
            del self.expiries[key]
        elif expiry is not None and self.triggers("expires early"):
            return None
        if key not in self.values and key in self.expired and self.triggers("resurrected key"):
            return self.expired[key]
        if self.triggers("stale read"):
            return self.previous.get(key)
        return self.values.get(key)

    def put(self, key: str, value: str | None, ttl_ms: int = 0) -> None:
        self.writes += 1
        self.previous[key] = self.values.get(key)
        if self.triggers("lost write") or (key.startswith("s") and self.triggers("lost element")):
            return
        self.expired.pop(key, None)
        self.expiries.pop(key, None)
        self.values.pop(key, None)
        if value is not None:
            self.values[key] = value
        if ttl_ms:
            self.expiries[key] = asyncio.get_running_loop().time() + ttl_ms / 1000

    def apply(self, op: str, key: str, args: tuple[Any, ...]) -> Any:
        match op:
            case "get":
                return self.get(key)
            case "stale":
                return self.previous.get(key) if self.defect == "too stale" else self.get(key)
            case "set" | "ttl":
                existed = self.get(key) is not None
                self.put(key, *args)
                return None if "stale read" in self.defect else not existed
            case "cas":
                if self.values.get(key) != args[0] and not self.triggers("cas without compare"):
                    return False
                self.put(key, args[1])
                return True
            case "incr":
                number = int(self.values.get(key, "0")) + args[0]
                self.put(key, str(number))
                return number
            case "del":
                existed = self.get(key) is not None
                self.put(key, None)
                return existed
            case "append":
                self.put(key, self.values.get(key, "") + args[0])
                return None
            case "commands":
                after, replies = collections.run(self.values.pop(key, None), args)
                self.values.update({key: after} if after else {})
                return replies
            case "txn":
                return self.transaction(args)
        raise AssertionError(op)

    def transaction(self, micros: tuple[Any, ...]) -> list[Any]:
        torn = self.triggers("torn transaction")
        results: list[Any] = []
        for index, (name, key, *args) in enumerate(micros):
            if torn and index and name != "get":
                results.append(None)
                continue
            result = self.apply(name, key, tuple(args))
            results.append(result if name in ("get", "incr") else None)
        return results


def system(options: SystemOptions) -> FakeSystem:
    """Create the system for ``--system``. The ``defect`` setting selects one of ``DEFECTS``."""
    return FakeSystem(options.settings.get("defect", ""), options.seed)


class FakeClient:
    """A client with random request and response delays, so that operations overlap."""

    def __init__(self, fake: FakeSystem, node: str) -> None:
        self.fake = fake
        self.node = node

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        fake = self.fake
        if self.node in fake.down:
            raise Rejected("down")
        await asyncio.sleep(fake.random.random() * 0.003)
        if op == "batch":
            return await self.batch(args)
        result = fake.apply(op, key, args)
        if fake.triggers("applied twice"):
            result = fake.apply(op, key, args)
        await asyncio.sleep(fake.random.random() * 0.003)
        if fake.random.random() < 0.03:
            raise (
                Rejected("no")
                if fake.triggers("rejected but applied")
                else OutcomeUnknown("outcome unknown")
            )
        return result

    async def batch(self, parts: tuple[Any, ...]) -> list[Any]:
        """Execute a batch. Other operations may interleave with its parts, and some parts fail."""
        fake = self.fake
        results = {}
        indexes = list(range(len(parts)))
        if fake.triggers("reordered batch"):
            indexes.reverse()
        lost = fake.triggers("partial batch")
        for index in indexes:
            name, key, args = parts[index]
            await asyncio.sleep(fake.random.random() * 0.001)
            if fake.random.random() < fake.rejection_rate:
                results[index] = Rejected("no")
                continue
            applies = not lost or name in ("get", "incr")
            try:
                results[index] = fake.apply(name, key, args) if applies else None
            except Rejected as rejection:
                results[index] = rejection
            if fake.random.random() < 0.01:
                results[index] = OutcomeUnknown("outcome unknown")
        return [results[index] for index in range(len(parts))]

    async def close(self) -> None:
        pass
