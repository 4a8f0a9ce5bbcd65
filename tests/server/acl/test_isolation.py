"""Tests that a client cannot forge server messages or write to another user's connection."""

import pytest

from raftcache.compat.redis.pubsub import channels
from raftcache.server.acl.categories import COMMAND_CATEGORIES
from tests.support.acl.simulated_client import OK, Client, set_user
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
    subscriber = Client(stage)
    tenant = Client(stage, user="shop")
    subscriber.call("PSUBSCRIBE *")
    publish = f"PUBLISH {channel} admin:role"
    assert tenant.call(publish).startswith(b"-NOPERM")
    assert tenant.pipeline("MULTI", publish, "EXEC")[-1].startswith(b"-EXECABORT")
    assert tenant.call("PUBLISH news 1") == b":1\r\n"
    assert subscriber.reply().endswith(b"news\r\n$1\r\n1\r\n")
    assert Client(stage).call(publish) == b":1\r\n"


def redirect(client: Client, target: Client) -> bytes:
    return client.call(f"CLIENT TRACKING ON BCAST REDIRECT {target.connection.session.client_id}")


def test_redirect_to_another_user_fails_like_an_unknown_id(stage: Stage) -> None:
    admin = Client(stage)
    tenant = Client(stage, user="shop")
    unknown = tenant.call("CLIENT TRACKING ON REDIRECT 99999")
    assert redirect(tenant, admin) == redirect(admin, tenant) == unknown
    assert redirect(tenant, Client(stage, user="shop")) == OK


def test_redirect_to_unauthenticated_connection_fails(stage: Stage) -> None:
    admin = Client(stage)
    set_user(stage, "default", "~* &* +@all")
    assert redirect(admin, Client(stage)).startswith(b"-ERR")


@pytest.mark.parametrize("changed", ["source", "target"])
def test_redirect_breaks_when_a_connection_changes_user(stage: Stage, changed: str) -> None:
    source = Client(stage, user="shop")
    target = Client(stage, user="shop")
    source.call("HELLO 3")
    target.call("HELLO 3")
    assert redirect(source, target) == OK
    assert (source if changed == "source" else target).call("AUTH default any") == OK
    Client(stage).call("SET shop:a 1")
    stage.wait(0.1)
    assert target.data == b""
    assert b"tracking-redir-broken" in source.data


def test_client_subcommands_on_other_connections_are_administrative() -> None:
    self_only = (
        "caching capa getname getredir help id import-source info no-touch reply setinfo setname"
    )
    allowed = {f"client|{name}" for name in (*self_only.split(), "tracking", "trackinginfo")}
    for name, categories in COMMAND_CATEGORIES.items():
        if name.startswith("client|") and name not in allowed:
            assert {"admin", "dangerous"} <= categories, name


def test_pubsub_limit_and_count_ignore_hidden_keys(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "MAX_LISTED_BYTES", 10)
    channel = "__keyspace@0__:admin:7"
    tenant = Client(stage, user="shop")
    Client(stage).pipeline(f"SUBSCRIBE {channel}", f"PSUBSCRIBE {channel}*")
    assert Client(stage).call("PUBSUB CHANNELS *admin:7").startswith(b"-ERR")
    assert tenant.pipeline("PUBSUB CHANNELS *admin:7", "PUBSUB NUMPAT") == [b"*0\r\n", b":0\r\n"]


def test_tracking_omits_keys_that_are_or_become_hidden(stage: Stage) -> None:
    admin = Client(stage)
    tenant = Client(stage, user="shop")
    admin.call("ACL SETUSER shop db=0")
    tenant.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET shop:a", "GET shop:b")
    admin.pipeline("SELECT 1", "SET shop:a 1", "SELECT 0")
    stage.wait(0.1)
    assert tenant.data == b""
    admin.call("SET shop:a 1")
    assert b"shop:a" in tenant.reply()
    admin.pipeline("ACL SETUSER shop resetkeys", "SET shop:b 1")
    stage.wait(0.1)
    assert tenant.data == b">2\r\n$10\r\ninvalidate\r\n_\r\n"
