"""Subscribers and clients that track keys find nothing wrong, unless something is."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.workloads.pubsub import Listener, Messengers, Trackers
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.cluster.pubsub.changefeed import Feeds
from raftcache.server.resp.commands.tracking import Tracking


def violations(kind: type[Listener], counter: str) -> set[str]:
    """Those that some clients find on four nodes, of which not all have each group."""
    scheduler = Scheduler("listeners")
    cluster = Cluster(scheduler, 4, 2, durable_mode=False, replication=3)
    cluster.start_all()
    scheduler.run(1.5)
    clients = kind(cluster, SimTarget(cluster))
    clients.start()
    scheduler.run(4.0)
    clients.stop()
    scheduler.run(5.0)
    assert cluster.counts[counter] > 20
    return {each.kind for each in scheduler.violations}


def test_subscribers_hear_everything_once(monkeypatch: pytest.MonkeyPatch) -> None:
    assert violations(Messengers, "messages heard") == set()
    tell = Feeds._tell
    monkeypatch.setattr(Feeds, "_tell", lambda *args: (tell(*args), tell(*args)))
    assert violations(Messengers, "messages heard") == {"an event comes twice"}


def test_copies_are_forgotten_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    assert violations(Trackers, "copies in memory") == set()
    monkeypatch.setattr(Tracking, "on_keys", lambda *args: None)
    assert "a client's memory is older than promised" in violations(Trackers, "copies in memory")
