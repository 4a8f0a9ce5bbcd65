"""Fuzzer for the client's locks: ``held`` implies that the key has the holder's fencing token.

Clients with drifting clocks are paused, cut off and canceled in simulated time. A modeled node
rejects, delays and drops their requests and responses.
"""

import asyncio
import json
from contextlib import suppress
from random import Random
from typing import Any, cast
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.simulation.env.client_driver import SimDriver
from jepsen_like.simulation.env.process import Process
from raftcache import AsyncLock, LockLost, LockTimeout, OutcomeUnknown, Unavailable
from raftcache.cache.keyspace.protection import LOCK_PREFIX
from raftcache.client.api.asynchronous import AsyncNamespace
from raftcache.client.api.view import KeyView
from raftcache.client.routing.dispatcher import Dispatcher
from tests.components.cases import assert_no_violation, run_cases
from tests.support.jepsen.world import World

TTL_S = 1.0
POLL_INTERVAL_S = 0.04
PROBLEMS = {404: "key-not-found", 412: "precondition-failed", 503: "unavailable", 504: "timeout"}


def response(status: int, token: int = 0, **fields: object) -> bytes:
    if status in PROBLEMS:
        fields = {"type": f"urn:raftcache:problem:{PROBLEMS[status]}", "detail": ""}
    body = json.dumps({**fields, "version": token}).encode()
    head = b"HTTP/1.1 %d -\r\nRaftcache-Fencing-Token: %d\r\nContent-Length: %d\r\n\r\n"
    return head % (status, token, len(body)) + body


class Node:
    """The part of the HTTP API that a single lock uses."""

    def __init__(self, rng: Random, world: World) -> None:
        self.rng = rng
        self.scheduler = world.scheduler
        self.fault_rate = 0.0
        self.has_leader = True
        self.last_token = 0
        self.expires_at = 0.0
        self.released: set[int] = set()
        self.recorded: dict[tuple[str, str], bytes] = {}

    @property
    def token(self) -> int:
        """The fencing token of the key, or 0 if it does not exist."""
        return self.last_token if self.scheduler.now < self.expires_at else 0

    def fails(self) -> bool:
        return self.rng.random() < self.fault_rate

    def delay_s(self) -> float:
        return self.rng.uniform(0, 1.5 * TTL_S) if self.fails() else 0.0

    def respond(self, method: str, target: str, headers: dict[str, str], body: str) -> bytes:
        if target == "/healthz":
            return response(200)
        if method == "POST":
            codes = map(self.renew, json.loads(body))
            return response(200, results=[{"code": x, "status": PROBLEMS.get(x)} for x in codes])
        if not self.has_leader:
            return response(self.rng.choice((503, 504)))
        if method == "GET":
            return response(200 if self.token else 404)
        session = headers["Idempotency-Key"], headers["Idempotency-Time"]
        if session not in self.recorded:
            self.recorded[session] = self.write(method, target, headers)
        return response(504) if self.fails() else self.recorded[session]

    def write(self, method: str, target: str, headers: dict[str, str]) -> bytes:
        assert unquote_to_bytes(target).startswith(b"/v1/keys/" + LOCK_PREFIX), "evictable lock"
        query = dict(parse_qsl(urlsplit(target).query))
        if method == "DELETE":
            status = self.expire(int(query["fencing_token"]), 0)
            if status == 200:
                self.released.add(self.last_token)
            return response(status)
        if self.token and headers.get("If-None-Match") == "*":
            return response(412, self.token)
        self.last_token += 1
        self.expires_at = self.scheduler.now + int(query["ttl"].removesuffix("ms")) / 1000
        return response(201, self.token)

    def renew(self, operation: dict[str, Any]) -> int:
        if not self.has_leader:
            return self.rng.choice((503, 504))
        status = self.expire(operation["if_fencing_token"], operation["ttl_ms"])
        return 504 if self.fails() else status

    def expire(self, token: int, ttl_ms: int) -> int:
        if token != self.token:
            return 412 if self.token else 404
        self.expires_at = self.scheduler.now + ttl_ms / 1000
        return 200


class Connection(asyncio.Protocol):
    def __init__(self, node: Node) -> None:
        self.node = node
        self.received = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.received += data.decode()
        head, separator, body = self.received.partition("\r\n\r\n")
        if not separator:
            return
        request_line, *lines = head.split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        if len(body) == int(headers.get("Content-Length", 0)):
            self.received = ""
            method, target, _ = request_line.split()
            delay_s = TTL_S / 4 if "wait=" in target else self.node.delay_s()
            self.node.scheduler.call_later(delay_s, self.serve, method, target, headers, body)

    def serve(self, method: str, target: str, headers: dict[str, str], body: str) -> None:
        data = self.node.respond(method, target, headers, body)
        if self.node.fails():
            self.transport.close()
        else:
            self.node.scheduler.call_later(self.node.delay_s(), self.transport.write, data)


class Fuzzer:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.world = World(rng.getrandbits(32))
        self.node = Node(rng, self.world)
        server = self.world.start("node").process
        self.world.network.listen(server, "node", 80, lambda: Connection(self.node))
        self.tokens: set[int] = set()
        self.faulty = True
        self.tasks: list[asyncio.Task[None]] = []
        self.clients = [self.start_client(name) for name in "ab"]

    def start_client(self, name: str) -> Process:
        """Start a process with two tasks, which may share a lock object."""
        runtime = self.world.start(name)
        runtime.process.clock.set_rate(self.rng.uniform(0.96, 1.04))
        driver = SimDriver(runtime.process, 2)
        dispatcher = Dispatcher("http://node:80", {"timeout": 2 * TTL_S, "discover": False}, driver)
        keys = AsyncNamespace[bytes](KeyView(dispatcher, driver))
        locks = [keys.lock("job", ttl=TTL_S, timeout=x) for x in (TTL_S, None)]
        for lock in self.rng.choices(locks, k=2):
            self.tasks.append(runtime.spawn(self.work(lock, locks[1]), name))
        return runtime.process

    async def work(self, lock: AsyncLock, patient_lock: AsyncLock) -> None:
        """Compete during the faults. Afterward, every task must be able to keep the lock."""
        while self.faulty:
            with suppress(TimeoutError, LockTimeout, LockLost, Unavailable, OutcomeUnknown):
                async with asyncio.timeout(self.rng.choice((0.001, 0.3, 5.0, 5.0))):
                    await self.hold(lock, self.rng.choice((1, 5, 50)))
            assert not lock.held
            await asyncio.sleep(self.rng.uniform(0, TTL_S / 2))
        await asyncio.sleep(10 * TTL_S)  # until no delayed message is left
        await self.hold(patient_lock, int(1.2 * TTL_S / POLL_INTERVAL_S))

    async def hold(self, lock: AsyncLock, polls: int) -> None:
        try:
            async with lock:
                token = lock.token
                assert token not in self.tokens, "two acquisitions have the same token"
                assert token == self.node.token, "an expired lock was acquired"
                self.tokens.add(token)
                for _ in range(polls):
                    await asyncio.sleep(POLL_INTERVAL_S)
                    held = lock.held
                    owned = token == self.node.token
                    assert owned or not held, "an expired lock is held"
        except LockLost:
            assert not (held and token in self.node.released), "a released lock is reported as lost"
            raise
        assert owned, "the loss of a lock was not reported"

    def run(self) -> None:
        rng = self.rng
        world = self.world
        node = self.node
        for _ in range(10):
            node.fault_rate = rng.choice((0.0, 0.1, 0.3))
            node.has_leader = rng.random() < 0.8
            client = rng.choice(self.clients)
            if rng.random() < 0.2:
                client.pause()
            elif rng.random() < 0.2:
                links = bidirectional_links([client.name], ["node"])
                world.network.block_all(links, rng.choice([*CutMode]))
            world.run(rng.uniform(0, 2 * TTL_S))
            client.resume()
            world.network.heal()
        self.faulty = False
        node.fault_rate = 0.0
        node.has_leader = True
        world.run(100 * TTL_S)
        assert_no_violation(world.scheduler)
        assert all(task.done() for task in self.tasks), "a task never acquired the lock"
        assert node.last_token in node.released


def test_lock_is_held_only_while_its_key_exists() -> None:
    run_cases(lambda rng: Fuzzer(rng).run(), 15)


def test_slow_renewal_counts_from_its_request() -> None:
    world = World(0)
    node = Node(Random(0), world)
    runtime = world.start("client")

    class SlowConnection(Connection):
        def serve(self, method: str, target: str, headers: dict[str, str], body: str) -> None:
            data = node.respond(method, target, headers, body)
            world.scheduler.call_later(0.2 * TTL_S, self.transport.write, data)

    world.network.listen(world.start("node").process, "node", 80, lambda: SlowConnection(node))
    driver = SimDriver(runtime.process, 2)
    keys = AsyncNamespace[bytes](
        KeyView(Dispatcher("http://node:80", {"discover": False}, driver), driver)
    )

    async def hold() -> None:
        await (lock := keys.lock("job", ttl=TTL_S)).acquire()
        await asyncio.sleep(2 * TTL_S)
        assert lock.held
        node.has_leader = False
        await asyncio.sleep(node.expires_at - world.scheduler.now)
        assert not lock.held

    task = runtime.spawn(hold(), "client")
    world.run(5 * TTL_S)
    assert_no_violation(world.scheduler)
    assert task.done()
