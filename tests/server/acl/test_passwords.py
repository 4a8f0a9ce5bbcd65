"""Passwords: slow hashes, what they cost a node, and those of its settings."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

import pytest

from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.server.acl import Access, passwords
from raftcache.server.acl.rules import parse_file
from raftcache.server.acl.throttle import FREE_GUESSES, GUESS_S
from tests.support.acl.simulated_client import OK, WRONGPASS, Client
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import strings


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """What slow hashes were made of. They are quick here."""
    made: list[bytes] = []

    def scrypt(digest: bytes, salt: bytes, **cost: Any) -> bytes:
        made.append(digest)
        return hashlib.sha256(salt + digest).digest()

    monkeypatch.setattr(hashlib, "scrypt", scrypt)
    return made


def test_passwords_are_kept_as_slow_hashes_only() -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    assert admin.ask("ACL SETUSER app on >sesame +ping") == OK
    salt, key = strings(admin.ask("ACL GETUSER app"))[3].split(b":")[1:]
    digest = hashlib.sha256(b"sesame").hexdigest().encode()
    assert hashlib.scrypt(digest, salt=salt, n=2**14, r=8, p=1, dklen=32).hex().encode() == key
    stored = b"".join(stage.node().replicas[0].machine.snapshot())
    assert key in stored and b"sesame" not in stored and digest not in stored
    line = strings(admin.ask("ACL LIST"))[0].decode()
    assert admin.ask(line.replace("user app", "ACL SETUSER copy")) == OK
    assert admin.ask("AUTH copy sesame") == OK


def test_a_right_password_is_hashed_once_however_many_clients_say_it(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    assert admin.ask("ACL SETUSER app on >old >new +ping") == OK
    hashed.clear()
    clients = [Client(stage) for _ in range(20)]
    for client in clients:
        client.send("HELLO 3 AUTH app old", "PING")
    assert {(each.reply()[:1], each.reply()) for each in clients} == {(b"%", b"+PONG\r\n")}
    assert len(hashed) == 1
    assert Client(stage).ask_all("AUTH app new", "AUTH app guess") == [OK, WRONGPASS]
    assert len(hashed) == 2, "when all are known, guesses need none"
    assert admin.ask("ACL SETUSER app <old") == OK
    assert Client(stage).ask_all("AUTH app old", "AUTH app new") == [WRONGPASS, OK]


def test_guessers_get_few_hashes_and_keep_nobody_else_out(
    hashed: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "MAX_WAITING_ALIKE", 30)
    stage = Stage(size=1, durable=False)
    assert Client(stage).ask("ACL SETUSER app on >sesame") == OK
    guessers = [Client(stage, host="10.6.6.6") for _ in range(40)]
    hashed.clear()
    for number, guesser in enumerate(guessers):
        guesser.send(f"AUTH app guess{number}")
    stage.wait(1)
    assert 0 < len(hashed) <= 1 / passwords.REST_S + 1
    assert guessers[-1].reply().startswith(b"-TRYAGAIN")
    hashed.clear()
    assert Client(stage).ask("AUTH app sesame") == OK
    assert len(hashed) <= 3


@pytest.mark.parametrize("others", [0, MAX_ATOMIC_OPERATIONS])
def test_guesses_within_a_transaction_wait_as_others_do(others: int) -> None:
    stage = Stage(size=1, durable=False, password="secret")
    guesser = Client(stage, user="default")
    guesses = [f"AUTH default guess{number}" for number in range(FREE_GUESSES + 5)]
    keys = " ".join(map(str, range(others + 1)))
    guesser.ask_all("MULTI", "SET a 1", f"MGET {keys}", *guesses)
    began = stage.scheduler.now
    assert guesser.ask("EXEC").startswith(b"-EXECABORT")
    assert stage.scheduler.now - began >= GUESS_S / 2
    assert guesser.ask("EXISTS a") == b":0\r\n"


def test_a_password_that_is_replaced_right_after_its_hash_is_wrong(
    hashed: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(size=1, durable=False)
    assert Client(stage).ask("ACL SETUSER app on >old") == OK
    client = Client(stage)
    access, log_in = client.connection.access, client.connection.access.log_in
    changed = replace(access.users[b"app"], passwords=(passwords.slow_hash(b"new", b"00"),))

    def log_in_and_change(*given: Any) -> None:
        log_in(*given[:3], lambda x: (given[3](x), access.set_users({b"app": changed})))

    monkeypatch.setattr(access, "log_in", log_in_and_change)
    assert client.ask("AUTH app old") == WRONGPASS


def test_the_password_of_the_settings_stays_that_of_default(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False, password="secret")
    admin = Client(stage, user="default")
    assert admin.ask("ACL SETUSER default -flushall >other") == OK
    stored = stage.node().replicas[0].machine.cache.users
    assert passwords.digest_of(b"secret") not in stored, "so that the settings can change it"
    assert Client(stage).ask_all("AUTH secret", "AUTH other") == [OK, OK]
    assert admin.ask("ACL SETUSER default <secret") == OK
    assert Client(stage).ask_all("AUTH secret", "AUTH other") == [WRONGPASS, OK]


def test_a_password_for_default_closes_an_open_node(hashed: list[bytes]) -> None:
    stage = Stage(size=1, durable=False)
    admin = Client(stage)
    for rule in (">sesame", "<sesame"):
        assert admin.ask(f"ACL SETUSER default {rule}") == OK
        stranger = Client(stage)
        assert stranger.ask("GET a").startswith(b"-NOAUTH")
    stage.wait(11)
    assert stranger.closed and not admin.closed


def test_a_certificate_is_its_user_while_that_is_on() -> None:
    access = Access("sesame")
    access.set_users(parse_file(b"user app on cert=a.example cert=b\nuser old off cert=c", "users"))
    assert access.without_login(["other", "b"]) is access.users[b"app"]
    assert access.without_login(["c"]) is access.without_login(["app", "default"]) is None
    assert access.remembered(b"app", b"") is None
