"""Fuzzer for change histories and watchers: a stream has every change once, or a ``resync``.

Two nodes copy the histories of two groups in pages, which are delayed and duplicated. Clients read
slowly, disconnect after any event, and resume on either node.
"""

import asyncio
import math
from contextlib import closing
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from raftcache.cluster.messages import (
    ChangeRecord,
    HistoryPage,
    HistoryRequest,
    LogPosition,
    decode_payload,
)
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.watch import watchers
from raftcache.cluster.watch.history import RECORD_BYTES, ChangeHistory, Versions, encode
from raftcache.cluster.watch.watchers import ResyncReason, Scope, Watches, WatchEvent
from raftcache.config import Settings
from raftcache.raft.messages import Payload
from tests.components.cases import assert_no_violation, run_cases
from tests.support.jepsen.world import World

SLOTS = SlotMap(2)
KEYS = (b"a", b"aa", b"ab", b"ac", b"b", b"ba")
SCOPES = (Scope(b"a"), Scope(b"a", is_prefix=True), Scope(b"", is_prefix=True))
AMPLE_BYTES = 2**20
STEP_S = 0.05


class Group:
    """A group's whole log, and the bounded history that its leader serves."""

    def __init__(self, number: int, rng: Random, max_bytes: int) -> None:
        self.rng = rng
        self.max_bytes = max_bytes
        self.keys = [key for key in KEYS if SLOTS.group_of(key) == number]
        self.log: list[Versions | None] = []
        """The changes of each entry, starting at index 1. None stands for a flush."""
        self.history = ChangeHistory(LogPosition(0, 1, 0))

    def commit(self) -> None:
        rng = self.rng
        end = self.history.end
        index = end.index + 1
        term = end.term + (rng.random() < 0.1)
        flush = rng.random() < 0.02
        keys = [key for key in self.keys if not flush and rng.random() < 0.4]
        versions = {key: rng.choice((0, index, index)) for key in keys}
        version = max([end.last_version, *versions.values()])
        self.log.append(None if flush else versions)
        encoded = encode(versions) if versions else b""
        self.history.append(ChangeRecord(index, term, version, encoded, flush))
        self.history.trim(self.max_bytes)
        assert self.history.bytes <= self.max_bytes

    def page(self, request: HistoryRequest) -> HistoryPage:
        history = self.history
        after = request.after
        start = after if after is not None and after in history else history.start
        records = history.page(start.index, RECORD_BYTES * self.rng.randint(1, 8))
        complete = not records or records[-1].position == history.end
        fresh_at = request.sent if complete else -math.inf
        return HistoryPage(request.group, after, start, records, fresh_at, False, SLOTS.groups)


class Node:
    """The watchers of a node that has no replicas."""

    def __init__(self, runtime: object, settings: Settings) -> None:
        self.requests: dict[int, HistoryRequest] = {}
        """The last request for each group."""
        peers = SimpleNamespace(
            send=self.on_send,
            connected=lambda name: True,
            connected_nodes=(),
            membership=SimpleNamespace(cluster_id="cluster"),
            slack_s=0.0,
        )
        topology = SimpleNamespace(
            slots=SLOTS,
            leaders=["leader"] * SLOTS.groups,
            placement=[("leader",)] * SLOTS.groups,
            advance_slots=lambda groups: None,
        )
        host: Any = SimpleNamespace(runtime=runtime, peers=peers, topology=topology, replicas={})
        self.watches = Watches(host, settings)

    def on_send(self, _name: str, message: Payload) -> None:
        if isinstance(request := decode_payload(message.data), HistoryRequest):
            self.requests[request.group] = request


class Client:
    def __init__(self, scope: Scope, groups: list[Group]) -> None:
        self.scope = scope
        self.groups = groups
        self.cursor: str | None = None
        self.seen: dict[int, int] = {}
        """The log index up to which the client knows each watched group."""

    def unseen(self, group: int) -> tuple[int, Versions | None] | None:
        """Return the index and the changes of the next entry that the client must learn of."""
        name, is_prefix = self.scope
        seen = self.seen[group]
        watched = [key for key in KEYS if key.startswith(name)] if is_prefix else [name]
        for index, versions in enumerate(self.groups[group].log[seen:], seen + 1):
            if versions is None:
                return index, None
            if changes := {key: versions[key] for key in watched if key in versions}:
                return index, changes
        return None

    def receive(self, event: WatchEvent, watches: Watches) -> None:
        ends = {x: watches.recorder.history(x).end.index for x in watches.groups_of(self.scope)}
        if event.kind == "resync":
            assert (event.reason is ResyncReason.START) == (self.cursor is None)
            self.seen = ends
        elif event.kind == "change":
            group = SLOTS.group_of(event.changes[0][0])
            unseen = self.unseen(group)
            assert unseen and unseen[1] == dict(event.changes), "change missed or repeated"
            self.seen[group] = unseen[0]
        else:
            for group, end in ends.items():
                unseen = self.unseen(group)
                assert not unseen or unseen[0] > end, "progress skipped a change"
        self.cursor = event.cursor


class Fuzzer:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.world = World()
        self.runtime = self.world.start("nodes")
        source, history, buffer = (rng.choice((x, AMPLE_BYTES)) for x in (800, 3000, 1500))
        self.reasons = {None, ResyncReason.START, ResyncReason.FLUSH}
        """The reasons for a ``resync`` that the limits justify."""
        if min(source, history) < AMPLE_BYTES:
            self.reasons.add(ResyncReason.TOO_OLD)
        if buffer < AMPLE_BYTES:
            self.reasons.add(ResyncReason.SLOW)
        settings = Settings.model_construct(max_watch_history=history, max_watch_buffer=buffer)
        self.groups = [Group(number, rng, source) for number in range(SLOTS.groups)]
        self.nodes = [Node(self.runtime, settings) for _ in range(2)]
        self.clients = [Client(scope, self.groups) for scope in rng.choices(SCOPES, k=4)]
        self.fault_rate = 0.15

    def delay_s(self) -> float:
        return self.rng.uniform(0, 10 * STEP_S) if self.rng.random() < self.fault_rate else 0.0

    async def follow(self, client: Client) -> None:
        while True:
            await self.stream(client, self.rng.choice(self.nodes).watches)
            await asyncio.sleep(self.delay_s())

    async def stream(self, client: Client, watches: Watches) -> None:
        with closing(watches.open(client.scope, client.cursor)) as watcher:
            while not watcher.ended:
                await watcher.wait()
                for event in watcher.take():
                    assert event.reason in self.reasons, "needless resync"
                    client.receive(event, watches)
                    if self.rng.random() < self.fault_rate:
                        return
                await asyncio.sleep(self.delay_s())

    def step(self) -> None:
        for node in self.nodes:
            self.runtime.call_soon(node.watches.on_timer)
            for group, request in node.requests.items():
                page = self.groups[group].page(request)
                on_page = node.watches.recorder.on_page
                self.runtime.call_later(self.delay_s(), on_page, "leader", page)
        self.world.run(STEP_S)
        assert_no_violation(self.world.scheduler)

    def run(self) -> None:
        for client in self.clients:
            self.runtime.spawn(self.follow(client), "client")
        for _ in range(50):
            for group in self.rng.choices(self.groups, k=self.rng.choice((0, 1, 2, 6))):
                group.commit()
            self.step()
        self.fault_rate = 0.0
        for _ in range(40):
            self.step()
        for client in self.clients:
            assert client.seen and not any(map(client.unseen, client.seen)), "a stream has stalled"
        assert not any(node.watches.queued_bytes for node in self.nodes)


def test_stream_has_every_change_once_or_a_resync(monkeypatch: pytest.MonkeyPatch) -> None:
    def case(rng: Random) -> None:
        monkeypatch.setattr(watchers, "TAKE_BYTES", rng.choice((1, 700, AMPLE_BYTES)))
        fuzzer = Fuzzer(rng)
        try:
            fuzzer.run()
        finally:
            fuzzer.runtime.process.crash()

    run_cases(case, 60)
