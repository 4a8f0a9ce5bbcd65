"""Fixtures for the HTTP API tests."""

from collections.abc import AsyncIterator, Iterator

import pytest
import structlog

from raftcache.server.http import HttpServer
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RecordedMetrics, RunningServer, http_server, listening


@pytest.fixture
async def service() -> FakeService:
    return FakeService()


@pytest.fixture
def observed() -> RecordedMetrics:
    return RecordedMetrics()


@pytest.fixture
async def server(service: FakeService, observed: RecordedMetrics) -> HttpServer:
    return http_server(service, SMALL, observed)


@pytest.fixture
async def http(
    server: HttpServer, service: FakeService, observed: RecordedMetrics
) -> AsyncIterator[RunningServer]:
    async with listening(server) as port:
        yield RunningServer(service, port, observed)


@pytest.fixture(autouse=True)
def no_internal_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail any test in which a handler raises an unexpected exception, or aiohttp logs one."""
    with structlog.testing.capture_logs() as logs:
        yield
    assert [entry for entry in logs if entry["event"] == "request failed"] == []
    assert [record for record in caplog.get_records("call") if record.exc_info] == []
