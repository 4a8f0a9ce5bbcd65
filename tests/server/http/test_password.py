"""A node whose settings have a password."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftcache.server.acl import Access
from raftcache.server.acl.throttle import FREE_GUESSES
from tests.support.http.fake_service import FakeService
from tests.support.http.openapi import fuzz
from tests.support.http.server import SMALL, Observed, Running, http_server, listening
from tests.support.http.wire import request


def basic(credentials: str) -> str:
    return "Basic " + base64.b64encode(credentials.encode()).decode()


RIGHT = ["default:open:sesame ü", ":open:sesame ü"]
WRONG = ["default:", "default:open", "nobody:open:sesame ü", "open:sesame ü", ""]


@pytest.fixture
async def guarded(service: FakeService, observed: Observed) -> AsyncIterator[Running]:
    server = http_server(service, SMALL, observed, Access("open:sesame ü"))
    async with listening(server) as port:
        yield Running(service, port, observed)


@pytest.mark.parametrize("target", ["/v1/keys/a", "/v1/keys/a?consistency=linearizable", "/ui"])
async def test_reading_takes_basic_authentication(guarded: Running, target: str) -> None:
    for said in [{}, {"Authorization": "Basic"}, {"Authorization": "Basic =="}] + [
        {"Authorization": value} for value in (*map(basic, WRONG), "Bearer open:sesame")
    ]:
        answer = await guarded.send("GET", target, **said)
        assert (answer.code, answer.problem) == (401, "unauthorized")
        assert answer.headers["www-authenticate"].startswith("Basic ")
    assert guarded.service.reads == []
    for said in RIGHT:
        answer = await guarded.send("GET", target, Authorization=basic(said))
        assert answer.code in (200, 404)


async def test_writing_takes_it_too(guarded: Running) -> None:
    assert (await guarded.send("PUT", "/v1/keys/a", b"x")).code == 401
    assert guarded.service.writes == []
    said = basic(RIGHT[0]).replace("Basic", "basic")
    assert (await guarded.send("PUT", "/v1/keys/a", b"x", Authorization=said)).code == 201


@pytest.mark.parametrize("page", ["/healthz", "/readyz"])
async def test_load_balancers_need_none(guarded: Running, page: str) -> None:
    assert (await guarded.send("GET", page)).code == 200


@pytest.mark.integration
async def test_the_document_says_so(tmp_path: Path, observed: Observed) -> None:
    server = http_server(FakeService(), SMALL, observed, Access("sesame"))
    async with listening(server) as port:
        status, output = await fuzz(
            port, tmp_path, "--auth", "default:sesame", "--include-path", "/v1/cluster"
        )
    assert status == 0, output[-20_000:]
    assert ("other", 401) in observed.requests, "it tried without"


async def test_who_knows_the_password_does_not_wait_for_those_who_guess(
    service: FakeService, observed: Observed
) -> None:
    access = Access("sesame")
    async with listening(http_server(service, SMALL, observed, access)) as port:
        node = Running(service, port, observed)
        for _ in range(FREE_GUESSES * 2):
            access.refuse("http", "127.0.0.1", service.now())
        said = basic("default:open")
        guess = asyncio.create_task(node.send("GET", "/v1/keys/a", Authorization=said))
        assert (await node.send("GET", "/v1/keys/a")).code == 401
        assert (await node.send("GET", "/ui", Authorization=basic("default:sesame"))).code == 200
        assert not guess.done()
        assert (await guess).code == 401


async def test_strangers_get_one_answer_and_clients_as_many_as_they_like(guarded: Running) -> None:
    """Or a stranger could hold a place by asking for what everybody may see."""
    for said, stays in (({}, False), ({"Authorization": basic(RIGHT[0])}, True)):
        wire = await guarded.connect()
        wire.send(request("GET", "/v1/keys/a", None, said))
        assert ((await wire.answer()).headers.get("connection") != "close") is stays
        wire.send(request("GET", "/healthz", None, {}))
        if stays:
            assert (await wire.answer()).code == 200
        else:
            assert await wire.ended()
        wire.close()
