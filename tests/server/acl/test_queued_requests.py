"""Tests that a revocation ends the requests that its user has queued, and no others."""

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import ClassVar

import pytest

from jepsen_like.clients.memcached_protocol import Frame
from jepsen_like.simulation.cluster import HTTP_PORT, MEMCACHED_PORT, RESP_PORT
from raftcache.cluster.replica import proposer
from raftcache.cluster.txn import sequencer
from raftcache.server.acl import User
from raftcache.server.acl.rules import with_rules
from tests.support.acl.code_paths import request
from tests.support.acl.simulated_client import Client, set_user
from tests.support.acl.world import NATIVE_MODES
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command

STALLED, LEADER = 1, "n2"
"""The group whose writes are held back, and its leader."""
OTHER_PASSWORD = "#" + hashlib.sha256(b"other").hexdigest()
REVOCATIONS = (
    "ACL DELUSER app",
    "ACL SETUSER app resetkeys",
    "ACL SETUSER app off",
    f"ACL SETUSER app resetpass {OTHER_PASSWORD}",
)
HARMLESS_CHANGE = f"ACL SETUSER app {OTHER_PASSWORD} ~more:* &news +keys (~x +get)"
SCRIPT = "EVAL return(redis.call('INCR',KEYS[1])) 1 <key>"
_BATCH = [{"op": "incr", "key": "<key>"}] * 2
WRITES = {
    "pipeline": (RESP_PORT, "INCR <key>; INCR <key>"),
    "scripts": (RESP_PORT, f"{SCRIPT}; {SCRIPT}"),
    "transaction": (RESP_PORT, "MULTI; INCR <key>; INCR <key>; EXEC"),
    "planned ahead": (RESP_PORT, "ECHO python; INCR <key>; MSET <key> 1 <free> 1"),
    "user switched": (RESP_PORT, f"{SCRIPT}; RESET"),
    "PUT": (HTTP_PORT, "PUT /v1/keys/<key> 1"),
    "batch": (HTTP_PORT, f"POST /v1/batch {json.dumps(_BATCH)}"),
    "atomic": (HTTP_PORT, f"POST /v1/batch {json.dumps({'atomic': True, 'operations': _BATCH})}"),
    "commands": (HTTP_PORT, 'POST /v1/commands ["INCR","<key>"]'),
    "memcached": (MEMCACHED_PORT, "set <key>"),
}
"""Requests that write ``<key>`` in the stalled group, and then ``<free>`` in another."""
UPGRADE = (
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
)
_numbers = count()


@pytest.fixture(scope="module", params=NATIVE_MODES)
def cluster(request: pytest.FixtureRequest) -> Stage:
    stage = Stage(
        durable=False,
        native=request.param,
        memcached_bind=f"0.0.0.0:{MEMCACHED_PORT}",
        leader_placement="spread",
    )
    set_user(stage, "other", "~* +@all")
    return stage


@pytest.fixture
def stage(cluster: Stage) -> Iterator[Stage]:
    cluster.lead(0, "n1")
    cluster.lead(STALLED, LEADER)
    set_user(cluster, "app", "~key-* +@all -keys")
    yield cluster
    while Tenant.open:
        Tenant.open.pop().disconnect()
    cluster.wait(0.1)


class Tenant(Client):
    """An authenticated connection of any protocol, with two keys of its own."""

    open: ClassVar[list[Tenant]] = []

    def __init__(self, stage: Stage, node: str, port: int = RESP_PORT, user: str = "app") -> None:
        super().__init__(stage, node, user if port == RESP_PORT else "", port=port)
        self.open.append(self)
        self.key, self.free = (
            b"key-%d{%b}" % (next(_numbers), stage.key_of(group)) for group in (STALLED, 0)
        )
        self._login = f"Authorization: Bearer {user}:secret"
        if port == HTTP_PORT:
            self.send_text("GET /v1/keys/<key>")  # enables the fast path
        elif port == MEMCACHED_PORT:
            credentials = f"\0{user}\0secret".encode()
            self.send_bytes(Frame(0x21, b"PLAIN", value=credentials).encode())
        stage.until(lambda: port == RESP_PORT or bool(self.data))
        self.data = b""

    def encode(self, text: str, *headers: str) -> bytes:
        text = text.replace("<key>", self.key.decode()).replace("<free>", self.free.decode())
        if self.port == RESP_PORT:
            return b"".join(command(*line.split()) for line in text.split("; "))
        if self.port == HTTP_PORT:
            method, target, body = (*text.split(" ", 2), "")[:3]
            return request(method, target, body, self._login, *headers)
        name, argument = text.split()
        if name == "flush":
            return Frame(0x08, extras=int(argument).to_bytes(4)).encode()
        return Frame(0x01, argument.encode(), bytes(8), b"1").encode()

    def send_text(self, text: str, *headers: str) -> None:
        self.send_bytes(self.encode(text, *headers))

    def send_bytes(self, data: bytes) -> None:
        self._process.call_soon(self.connection.data_received, data)

    def disconnect(self) -> None:
        self._process.call_soon(self.close)

    def stored(self) -> list[bytes | None]:
        return [self._stage.read(key).value for key in (self.key, self.free)]


def change(stage: Stage, line: str, node: str = "n1") -> None:
    assert not Client(stage, node).call(line).startswith(b"-")


@contextmanager
def stalled(stage: Stage) -> Iterator[None]:
    replica = stage.node(LEADER).replicas[STALLED]
    replica.proposer.pause()
    try:
        yield
    finally:
        replica.proposer.resume()
    stage.wait(0.5)


def queue_writes(stage: Stage, node: str) -> dict[tuple[str, str], Tenant]:
    """Send ``WRITES`` for two users in one tick, so that they share batches."""
    clients = {
        (user, name): Tenant(stage, node, port, user)
        for name, (port, _) in WRITES.items()
        for user in ("app", "other")
    }
    for (_, name), client in clients.items():
        client.send_text(WRITES[name][1])
    stage.wait(0.05)
    return clients


def was_rejected(client: Tenant) -> bool:
    return bool(re.search(rb"not applied|unavailable|HTTP/1.1 40[13]", client.data))


@pytest.mark.slow
@pytest.mark.parametrize("node", [LEADER, "n3"])
@pytest.mark.parametrize("line", [*REVOCATIONS, HARMLESS_CHANGE], ids=lambda line: line[4:25])
def test_revocation_rejects_only_queued_writes_of_its_user(
    stage: Stage, node: str, line: str
) -> None:
    with stalled(stage):
        clients = queue_writes(stage, node)
        change(stage, line)
    for (user, name), client in clients.items():
        revoked = user == "app" and line != HARMLESS_CHANGE
        assert was_rejected(client) == revoked, (user, name, client.data)
        assert (client.stored()[0] is None) == revoked, (user, name)
        # As in Redis, a connection outlives its credentials, and may have sent this write later.
        if revoked and line in REVOCATIONS[:2]:
            assert client.stored()[1] is None, name


@pytest.mark.parametrize("disconnects", [False, True])
@pytest.mark.parametrize("line", ["ACL DELUSER app", "CLIENT KILL USER app"])
def test_revocation_drops_writes_of_closed_connection(
    stage: Stage, line: str, disconnects: bool
) -> None:
    client = Tenant(stage, "n3")
    with stalled(stage):
        client.send_text(SCRIPT)
        if disconnects:
            client.disconnect()
        stage.wait(0.05)
        change(stage, line, "n3")
    assert client.stored() == [None, None]


@pytest.mark.parametrize("node", ["n1", "n3"])
def test_revocation_stops_pipeline_at_sequencer(stage: Stage, node: str) -> None:
    client = Tenant(stage, node)
    script = "redis.call('INCR',KEYS[1])return(redis.call('INCR',ARGV[1]))"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sequencer, "EPOCH_KEYS", 2)
        client.send_text("; ".join([f"EVAL {script} 2 <key> <free> <free>"] * 300))
        stage.wait(0.05)
        change(stage, "ACL DELUSER app", LEADER)
        stored = client.stored()
        stage.wait(1)
    applied = len(re.findall(rb"(?m)^:\d+", client.data))
    assert 0 < applied < 300 and b"UNCERTAIN" not in client.data
    assert client.stored() == stored == [b"%d" % applied] * 2


def test_revocation_returns_after_transaction_in_progress(stage: Stage) -> None:
    client = Tenant(stage, "n3")
    admin = Client(stage, LEADER)
    with stalled(stage):
        client.send_text("MSET <key> 1 <free> 1")
        stage.wait(0.05)
        admin.send("ACL DELUSER app")
        stage.until(lambda: bool(admin.data), 20)
        assert client.data.startswith(b"-")
    assert client.stored() == [None, None]


@pytest.mark.parametrize("line", [*REVOCATIONS, HARMLESS_CHANGE], ids=lambda line: line[4:25])
def test_revocation_ends_waiting_http_requests_without_input(stage: Stage, line: str) -> None:
    poll, stream, pop, socket, upload = (Tenant(stage, "n3", HTTP_PORT) for _ in range(5))
    poll.send_text("GET /v1/keys/<key>?wait=60s")
    stream.send_text("GET /v1/watch?prefix=key-")
    pop.send_text('POST /v1/commands ["BLPOP","<key>","30"]')
    socket.send_text("GET /v1/leases", *UPGRADE)
    upload.send_bytes(upload.encode("PUT /v1/keys/<key>?timeout=30s 12")[:-1])
    stage.wait(0.3)
    change(stage, line)
    revoked = line != HARMLESS_CHANGE
    assert (b"The user was modified" in socket.data) == revoked
    assert stream.data.endswith(b"\r\n0\r\n\r\n") == revoked
    Client(stage).pipeline(f"RPUSH {pop.key.decode()} later", f"SET {poll.key.decode()} later")
    upload.send_bytes(b"2")
    stage.wait(0.5)
    assert [*map(was_rejected, (poll, pop, upload))] == [revoked] * 3
    served = [b"later" in poll.data, b"later" in pop.data, poll.key in stream.data]
    assert [*served, any(upload.stored())] == [not revoked] * 4


def test_revocation_gives_up_on_a_write_that_cannot_commit(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Tenant(stage, "n3", HTTP_PORT)
    monkeypatch.setattr(stage.node("n3").revocations, "timeout_s", 1.5)
    monkeypatch.setattr(stage.node("n3").router.forwarder, "send_recalls", lambda: None)
    with stalled(stage):
        client.send_text("PUT /v1/keys/<key>?timeout=30s 1")
        stage.wait(0.05)
        change(stage, "ACL DELUSER app")
        assert client.data.startswith(b"HTTP/1.1 504")


def test_replaced_batch_is_not_applied_in_parts(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Tenant(stage, LEADER, user="other")
    revoked = Tenant(stage, LEADER)
    monkeypatch.setattr(proposer, "MAX_ENTRY_WORK", 1)
    monkeypatch.setattr(proposer.Proposer, "expire_queued", lambda _: None)
    with stalled(stage):
        other.send_text("INCR <key>")
        revoked.send_text("INCR <key>")
        stage.wait(0.05)
        change(stage, "ACL DELUSER app")
    assert (other.stored()[0], revoked.stored()[0]) == (b"1", None)


def test_revocation_does_not_inherit_the_deadline_of_earlier_ones(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stage.node("n3")
    monkeypatch.setattr(node.revocations, "timeout_s", 0.2)
    with stalled(stage):
        clients = queue_writes(stage, "n3")
        for step in range(200):
            node.runtime.call_later(step * 0.004, node.revocations.begin)
        stage.wait(0.3)
        change(stage, "ACL DELUSER app")
    for (user, name), client in clients.items():
        assert b"UNCERTAIN" not in client.data, (user, name)
        assert (client.stored()[0] is None) == (user == "app"), (user, name)


def test_revocation_stops_prefix_deletion_and_cross_group_pop(stage: Stage) -> None:
    deletion = Tenant(stage, "n3", HTTP_PORT)
    pop = Tenant(stage, "n3")
    stage.set(deletion.key, b"1")
    change(stage, f"RPUSH {pop.key.decode()} job")
    with stalled(stage):
        deletion.send_text("DELETE /v1/keys?prefix=key-")
        pop.send_text("LMPOP 2 <key> <free> LEFT")
        stage.wait(0.05)
        change(stage, "ACL SETUSER app off")
    assert deletion.data.startswith(b"HTTP/1.1 504") and pop.data.startswith(b"-")
    assert Client(stage).call(f"EXISTS {deletion.key.decode()} {pop.key.decode()}") == b":2\r\n"


def test_blocked_command_survives_loss_of_another_permission(stage: Stage) -> None:
    client = Tenant(stage, "n3")
    client.send_text("BLPOP <key> <free> 0")
    stage.wait(0.1)
    change(stage, "ACL SETUSER app -flushall")
    change(stage, f"RPUSH {client.key.decode()} job")
    assert client.reply().endswith(b"job\r\n")


@pytest.mark.parametrize("revoked", [False, True])
def test_revocation_cancels_delayed_flush(stage: Stage, revoked: bool) -> None:
    set_user(stage, "app", "~* +@all")
    client = Tenant(stage, "n3", MEMCACHED_PORT)
    stage.set(client.key, b"1")
    client.send_text("flush 1")
    stage.wait(0.1)
    client.disconnect()
    change(stage, "ACL DELUSER app" if revoked else f"ACL SETUSER app {OTHER_PASSWORD}")
    stage.wait(1.5)
    assert any(client.stored()) == revoked


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        ("+get", "+@read"),
        ("+@all -get", "+@all"),
        ("+select|1", "+select|1 +select|2"),
        ("+select|1", "+select"),
        ("+client|id", "+client"),
        ("%R~a*", "~a*"),
        ("~a*", "~*"),
        ("&a", "&a &b"),
        ("&a", "&*"),
        ("db=0", "alldbs"),
        ("+get ~a", "+get ~a (+set ~b)"),
        ("+get ~a (+set ~b)", "+get +set ~a ~b"),
    ],
)
def test_user_covers_only_narrower_rules(narrow: str, wide: str) -> None:
    lesser, greater = (with_rules(User(b"u"), each.encode().split()) for each in (narrow, wide))
    assert greater.covers(lesser) and not lesser.covers(greater)
