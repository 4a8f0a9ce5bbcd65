"""Tests that the Pub/Sub and client-side caching workloads report only real violations."""

import itertools
from typing import Any

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.pubsub import (
    CHANNEL,
    DELIVERY_TIMEOUT_S,
    PubSubWorkload,
    PushClient,
    TrackingWorkload,
)
from raftcache.cache.ops import Result, Status
from raftcache.compat.redis.pubsub.changefeed import ChangeFeeds
from raftcache.compat.redis.pubsub.channels import Channels
from raftcache.compat.redis.server.commands.tracking import TrackingTable


def violations(kind: type[PushClient], counter: str, end_s: float = 5.0) -> set[str]:
    """Run a workload on 4 nodes with replication factor 3, and return the kinds of violations."""
    scheduler = Scheduler("listeners")
    cluster = Cluster(scheduler, 4, 2, durable_mode=False, replication=3)
    cluster.start_all()
    scheduler.run(1.5)
    clients = kind(SimTarget(cluster))
    clients.start()
    scheduler.run(4.0)
    clients.stop()
    scheduler.run(end_s)
    assert cluster.counts[counter] > 20
    return {each.kind for each in scheduler.violations}


def test_pubsub_workload_detects_duplicate_notifications(monkeypatch: pytest.MonkeyPatch) -> None:
    assert violations(PubSubWorkload, "messages received") == set()
    original = ChangeFeeds.on_record
    monkeypatch.setattr(ChangeFeeds, "on_record", lambda *args: (original(*args), original(*args)))
    assert violations(PubSubWorkload, "messages received") == {"duplicate keyspace notification"}


def test_pubsub_workload_does_not_expect_rejected_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A ``PUBLISH`` in a transaction reports its rejection inside the reply to ``EXEC``."""
    original = Channels.publish
    calls = itertools.count(1)

    def publish(self: Channels, messages: Any, deadline: float, finish: Any, **rest: Any) -> None:
        if next(calls) % 4:
            original(self, messages, deadline, finish, **rest)
        else:
            finish([Result(Status.UNAVAILABLE)] * len(messages))

    def transaction(_: PubSubWorkload, key: bytes, number: int) -> list[tuple[bytes, ...]]:
        message = b"publish", CHANNEL, b"%b %d" % (key, number)
        return [(b"multi",), (b"set", key, b"%d" % number), message, (b"exec",)]

    monkeypatch.setattr(Channels, "publish", publish)
    monkeypatch.setattr(PubSubWorkload, "_commands", transaction)
    assert violations(PubSubWorkload, "messages received", 5.0 + DELIVERY_TIMEOUT_S) == set()


def test_tracking_workload_detects_missing_invalidations(monkeypatch: pytest.MonkeyPatch) -> None:
    assert violations(TrackingWorkload, "client cache entries checked") == set()
    monkeypatch.setattr(TrackingTable, "on_keys", lambda *args: None)
    assert "client cache too stale" in violations(TrackingWorkload, "client cache entries checked")
