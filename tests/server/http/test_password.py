"""Tests for HTTP authentication on a node with a configured password."""

import base64
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftcache.server.acl import Access
from tests.support.http.fake_service import FakeService
from tests.support.http.openapi import fuzz
from tests.support.http.server import SMALL, RecordedMetrics, RunningServer, http_server, listening
from tests.support.http.wire import request


def basic(credentials: str) -> str:
    return "Basic " + base64.b64encode(credentials.encode()).decode()


VALID = ["default:open:sesame ü", ":open:sesame ü"]
INVALID = ["default:", "default:open", "nobody:open:sesame ü", "open:sesame ü", ""]


@pytest.fixture
async def secured(service: FakeService, observed: RecordedMetrics) -> AsyncIterator[RunningServer]:
    server = http_server(service, SMALL, observed, Access("open:sesame ü"))
    async with listening(server) as port:
        yield RunningServer(service, port, observed)


@pytest.mark.parametrize("target", ["/v1/keys/a", "/v1/keys/a?consistency=linearizable", "/ui"])
async def test_read_requires_basic_authentication(secured: RunningServer, target: str) -> None:
    for credentials in [{}, {"Authorization": "Basic"}, {"Authorization": "Basic =="}] + [
        {"Authorization": value} for value in (*map(basic, INVALID), "Bearer open:sesame")
    ]:
        response = await secured.send("GET", target, **credentials)
        assert (response.code, response.problem) == (401, "unauthorized")
        assert response.headers["www-authenticate"].startswith("Basic ")
    assert secured.service.reads == []
    for credentials in VALID:
        response = await secured.send("GET", target, Authorization=basic(credentials))
        assert response.code in (200, 404)


async def test_write_requires_basic_authentication(secured: RunningServer) -> None:
    assert (await secured.send("PUT", "/v1/keys/a", b"x")).code == 401
    assert secured.service.writes == []
    credentials = basic(VALID[0]).replace("Basic", "basic")
    assert (await secured.send("PUT", "/v1/keys/a", b"x", Authorization=credentials)).code == 201


@pytest.mark.parametrize("page", ["/healthz", "/readyz"])
async def test_health_checks_require_no_authentication(secured: RunningServer, page: str) -> None:
    assert (await secured.send("GET", page)).code == 200


@pytest.mark.integration
async def test_authentication_conforms_to_openapi_document(
    tmp_path: Path, observed: RecordedMetrics
) -> None:
    server = http_server(FakeService(), SMALL, observed, Access("sesame"))
    async with listening(server) as port:
        status, output = await fuzz(
            port, tmp_path, "--auth", "default:sesame", "--include-path", "/v1/cluster"
        )
    assert status == 0, output[-20_000:]
    assert ("other", 401) in observed.requests, "the fuzzer must also try without credentials"


async def test_unauthenticated_connection_outlasts_one_public_request(
    secured: RunningServer,
) -> None:
    wire = await secured.connect()
    for expected in None, "close":
        wire.send(request("GET", "/healthz", None, {}))
        assert (await wire.read_response()).headers.get("connection") == expected
    wire.close()


async def test_unauthenticated_connection_closes_after_rejection(secured: RunningServer) -> None:
    for credentials, stays_open in (({}, False), ({"Authorization": basic(VALID[0])}, True)):
        wire = await secured.connect()
        wire.send(request("GET", "/v1/keys/a", None, credentials))
        assert ((await wire.read_response()).headers.get("connection") != "close") is stays_open
        wire.send(request("GET", "/healthz", None, {}))
        if stays_open:
            assert (await wire.read_response()).code == 200
        else:
            assert await wire.wait_closed()
        wire.close()
