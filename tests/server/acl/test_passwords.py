"""Tests for password hashing, its cost, and the passwords in the settings."""

import hashlib
from dataclasses import replace
from typing import Any

import pytest

from raftcache.server.acl import Access, LoginFailure, passwords
from raftcache.server.acl.rules import parse_file
from tests.support.acl.simulated_client import OK, WRONGPASS, Client
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command, strings
from tests.support.server.node import HTTP_PORT, RESP_PORT, ServedNode


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Replace scrypt with a fast hash, and return the list of digests that it is called with."""
    digests: list[bytes] = []

    def scrypt(digest: bytes, salt: bytes, **cost: Any) -> bytes:
        digests.append(digest)
        return hashlib.sha256(salt + digest).digest()

    monkeypatch.setattr(hashlib, "scrypt", scrypt)
    return digests


def test_passwords_are_stored_only_as_slow_hashes() -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    assert admin.call("ACL SETUSER app on >sesame +ping") == OK
    salt, key = strings(admin.call("ACL GETUSER app"))[3].split(b":")[1:]
    digest = hashlib.sha256(b"sesame").hexdigest().encode()
    assert hashlib.scrypt(digest, salt=salt, n=2**14, r=8, p=1, dklen=32).hex().encode() == key
    stored = b"".join(stage.node().replicas[0].machine.snapshot())
    assert key in stored and b"sesame" not in stored and digest not in stored
    line = strings(admin.call("ACL LIST"))[0].decode()
    assert admin.call(line.replace("user app", "ACL SETUSER copy")) == OK
    assert admin.call("AUTH copy sesame") == OK


def test_correct_password_is_hashed_once_for_many_clients(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    assert admin.call("ACL SETUSER app on >old >new +ping") == OK
    hashed.clear()
    clients = [Client(stage) for _ in range(20)]
    for client in clients:
        client.send("HELLO 3 AUTH app old", "PING")
    assert {(each.reply()[:1], each.reply()) for each in clients} == {(b"%", b"+PONG\r\n")}
    assert len(hashed) == 1
    assert Client(stage).pipeline("AUTH app new", "AUTH app guess") == [OK, WRONGPASS]
    assert len(hashed) == 2, "once all passwords are cached, a guess needs no hash"
    assert admin.call("ACL SETUSER app <old") == OK
    assert Client(stage).pipeline("AUTH app old", "AUTH app new") == [WRONGPASS, OK]


def test_brute_force_is_rate_limited_and_does_not_block_others(
    hashed: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "MAX_WAITING", 30)
    stage = Stage(size=1, durable=False)
    assert Client(stage).call("ACL SETUSER app on >sesame") == OK
    guessers = [Client(stage, host="10.6.6.6") for _ in range(40)]
    hashed.clear()
    for number, guesser in enumerate(guessers):
        guesser.send(f"AUTH app guess{number}")
    stage.wait(1)
    assert 0 < len(hashed) <= 1 / passwords.FAILURE_PAUSE_S + 1
    assert guessers[3].reply().startswith(b"-TRYAGAIN")
    hashed.clear()
    assert Client(stage).call("AUTH app sesame") == OK
    assert len(hashed) <= 3


def test_wrong_password_is_hashed_once_for_many_clients(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False)
    assert Client(stage).call("ACL SETUSER app on >new") == OK
    hashed.clear()
    clients = [Client(stage) for _ in range(20)]
    for client in clients:
        client.send("AUTH app old", "AUTH app old")
    assert {(each.reply(), each.reply()) for each in clients} == {(WRONGPASS, WRONGPASS)}
    assert len(hashed) == 1
    assert Client(stage).pipeline("ACL SETUSER app >old", "AUTH app old") == [OK, OK]


@pytest.mark.parametrize("is_displaced", [False, True])
def test_guesses_do_not_lock_out_client_with_same_address(
    hashed: list[bytes], monkeypatch: pytest.MonkeyPatch, is_displaced: bool
) -> None:
    monkeypatch.setattr(passwords, "MAX_WAITING", 10)
    stage = Stage(size=1, durable=False)
    client = Client(stage)
    assert client.call("ACL SETUSER app on >sesame") == OK
    hashed.clear()
    for turn in range(3 if is_displaced else 1):
        for number in range(15):
            Client(stage).send(f"AUTH app guess{turn}-{number}")
        if turn == 1:
            assert client.reply().startswith(b"-TRYAGAIN")
        if turn < 2:
            client.send("AUTH app sesame")
    assert client.reply() == OK
    assert len(hashed) <= 4


def test_http_request_does_not_wait_behind_guesses(hashed: list[bytes]) -> None:
    server = ServedNode()
    assert server.exchange(RESP_PORT, command("ACL", "SETUSER", "app", "on", ">sesame")) == OK
    guess = b"GET /ui HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer app:%d\r\n\r\n"
    clients = [server.connect(HTTP_PORT, guess % number) for number in range(30)]
    server.wait(0.5)
    assert {each.data[9:12] for each in clients} == {b"401", b"503"}


def test_password_replaced_right_after_hashing_is_rejected(
    hashed: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(size=1, durable=False)
    assert Client(stage).call("ACL SETUSER app on >old") == OK
    client = Client(stage)
    access = client.connection.access
    log_in = client.connection.access.log_in
    changed = replace(access.users[b"app"], passwords=(passwords.slow_hash(b"new", b"00"),))

    def log_in_and_change(*args: Any) -> None:
        log_in(*args[:3], lambda x: (args[3](x), access.set_users({b"app": changed})))

    monkeypatch.setattr(access, "log_in", log_in_and_change)
    assert client.call("AUTH app old") == WRONGPASS


def test_configured_password_stays_with_default_user(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False, password="secret")
    admin = Client(stage, user="default")
    assert admin.call("ACL SETUSER default -flushall >other") == OK
    stored = stage.node().replicas[0].machine.cache.users
    assert passwords.digest_of(b"secret") not in stored, (
        "the settings must remain able to change it"
    )
    assert Client(stage).pipeline("AUTH secret", "AUTH other") == [OK, OK]
    assert admin.call("ACL SETUSER default <secret") == OK
    assert Client(stage).pipeline("AUTH secret", "AUTH other") == [WRONGPASS, OK]


def test_password_for_default_enables_authentication(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    for rule in (">sesame", "<sesame"):
        assert admin.call(f"ACL SETUSER default {rule}") == OK
        anonymous = Client(stage)
        assert anonymous.call("GET a").startswith(b"-NOAUTH")
    stage.wait(11)
    assert anonymous.closed and not admin.closed


def test_certificate_authenticates_only_enabled_user() -> None:
    access = Access("sesame")
    access.set_users(parse_file(b"user app on cert=a.example cert=b\nuser old off cert=c", "users"))
    assert access.implicit_user(["other", "b"]) is access.users[b"app"]
    assert access.implicit_user(["c"]) is access.implicit_user(["app", "default"]) is None
    assert access.check_credentials(b"app", b"") is LoginFailure.INVALID_CREDENTIALS
