"""A client cannot forge the node's own messages or write to another user's connection."""

from __future__ import annotations

import pytest

from tests.support.acl.simulated_client import Client, set_user
from tests.support.cluster.stage import Stage

TENANT = "~shop:* &* +@all -@dangerous"


@pytest.fixture
def stage() -> Stage:
    stage = Stage(durable=False, size=1, groups=1)
    set_user(stage, "shop", TENANT)
    return stage


@pytest.mark.parametrize(
    "channel", ["__keyspace@0__:admin:role", "__keyevent@0__:expired", "__keyevent@00__:del"]
)
def test_publish_of_keyspace_event_requires_all_keys(stage: Stage, channel: str) -> None:
    subscriber, tenant = Client(stage), Client(stage, user="shop")
    subscriber.ask("PSUBSCRIBE *")
    publish = f"PUBLISH {channel} admin:role"
    assert tenant.ask(publish).startswith(b"-NOPERM")
    assert tenant.ask_all("MULTI", publish, "EXEC")[-1].startswith(b"-EXECABORT")
    assert tenant.ask("PUBLISH news 1") == b":1\r\n"
    assert subscriber.reply().endswith(b"news\r\n$1\r\n1\r\n")
    assert Client(stage).ask(publish) == b":1\r\n"
