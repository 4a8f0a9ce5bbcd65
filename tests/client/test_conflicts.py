"""Tests of when the conflict loops end, on a clock that advances with each attempt."""

import asyncio
import inspect
import time
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from raftcache import Client, Conflict, OutcomeUnknown
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.transport.drivers import System
from raftcache.testing.cluster import Cluster

pytestmark = pytest.mark.integration

TIMEOUT_S = 900
LOOPS = ("update", "transaction", "raising transaction")


def finish(result: Any) -> Any:
    return asyncio.run(result) if inspect.iscoroutine(result) else result


class Race:
    """A conflict loop whose first ``losses`` attempts conflict. Each takes ``attempt_s``."""

    def __init__(self, client: Client, name: str, loop: str, is_async: bool) -> None:
        self.rival = client.namespace(f"{name}:")
        self._keys: Any = self.rival.aio if is_async else self.rival
        self._loop = loop
        self._is_async = is_async
        self.attempts = self.version = self.losses = self.attempt_s = 0

    def monotonic(self) -> float:
        return time.monotonic() + self.attempts * self.attempt_s

    def run(self, *, losses: int, attempt_s: int) -> Any:
        self.losses = losses
        self.attempt_s = attempt_s
        if self._loop == "update":
            return finish(self._keys.update("k", self._compute))
        return finish(self._keys.transaction(self._read_async if self._is_async else self._read)())

    def _compute(self, _: object) -> bytes:
        self.attempts += 1
        if self.attempts <= self.losses:
            self.version = self.rival.set("k", "rival")
            if self._loop == "raising transaction":
                raise KeyError
        return b"own"

    def _read(self, tx: Any) -> None:
        tx.set("k", self._compute([tx.get("k"), tx.get("other")]))

    async def _read_async(self, tx: Any) -> None:
        tx.set("k", self._compute([await tx.get("k"), await tx.get("other")]))


@pytest.fixture(params=[*product(LOOPS, (False, True))], ids=str)
def race(
    shared: Cluster, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Race]:
    with shared.client(timeout=TIMEOUT_S, near=None) as client:
        race = Race(client, request.node.name, *request.param)
        monkeypatch.setattr(System, "monotonic", staticmethod(race.monotonic))
        yield race


@pytest.mark.parametrize(("attempt_s", "attempts"), [(200, 5), (TIMEOUT_S, 3)])
def test_loop_ends_after_timeout_and_three_attempts(
    race: Race, attempt_s: int, attempts: int
) -> None:
    with pytest.raises(Conflict, match=f"{attempts} times") as caught:
        race.run(losses=9, attempt_s=attempt_s)
    assert (race.attempts, caught.value.version) == (attempts, race.version)
    assert race.rival.get("k") == b"rival"


def test_attempt_can_succeed_after_timeout(race: Race) -> None:
    race.run(losses=2, attempt_s=TIMEOUT_S)
    assert race.rival.get("k") == b"own"


def test_retry_of_write_in_doubt_gets_new_deadline(
    race: Race, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Dispatcher.send

    async def lose_fifth_commit(dispatcher: Dispatcher, driver: Any, request: Any) -> Any:
        if race.attempts == 5 and (request.is_batch or b"If-Match" in request.headers):
            monkeypatch.setattr(Dispatcher, "send", send)
            raise OutcomeUnknown
        return await send(dispatcher, driver, request)

    monkeypatch.setattr(Dispatcher, "send", lose_fifth_commit)
    with pytest.raises(OutcomeUnknown) as caught:
        race.run(losses=99, attempt_s=200)
    with pytest.raises(Conflict):
        finish(caught.value.retry())
    assert race.attempts == 10
