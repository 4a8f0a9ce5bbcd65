"""Fuzz tests of the server against its OpenAPI document.

Schemathesis generates valid and invalid requests from the document and checks each response: no
undocumented status, header, media type or body, no 5xx, and 405 for unsupported methods. The seed
is fixed, so failures are reproducible.

Some checks are configured with what a schema cannot express. Oversized input gives 413, 414 or 431
rather than 400. The paths under ``/v1/keys/`` overlap, since ``a/incr`` is a key for every method
except POST. A request that matches the schema may be rejected only for one of the reasons in
``tests.support.http.openapi_hooks``.
"""

from pathlib import Path

import pytest
from aiohttp import web

from raftcache.config.limits import Limits
from raftcache.server.http.api.admin import health
from raftcache.server.http.openapi import build_document
from raftcache.server.http.problems import ProblemType, bad_request
from tests.support.http.fake_service import FakeService
from tests.support.http.openapi import fuzz
from tests.support.http.server import RecordedMetrics, http_server, listening

REAL_NODE_PATHS = "^/v1/(commands|backups|restore|watch)"


@pytest.mark.e2e
async def test_server_conforms_to_openapi_document(
    tmp_path: Path, observed: RecordedMetrics
) -> None:
    limits = Limits(max_wait=0.0001)  # rejects every wait, which the fake node does not support
    async with listening(http_server(FakeService(), limits, observed)) as port:
        status, output = await fuzz(port, tmp_path, "--exclude-path-regex", REAL_NODE_PATHS)
    assert status == 0, output[-20_000:]
    assert "Tested: 27" in output, output[-2000:]
    assert {code for _, code in observed.requests if code >= 500} == set()
    assert {200, 201, 204, 400, 404, 405, 412} <= {code for _, code in observed.requests}


@pytest.mark.integration
@pytest.mark.parametrize(
    "reply",
    [
        web.Response(status=418),
        web.Response(status=500),
        bad_request("No reason.").response(),
        web.Response(content_type="image/png", body=b"png"),
        web.Response(status=400, content_type="application/problem+json", body=b'{"oops": true}'),
    ],
    ids=["undocumented status", "5xx", "valid request", "undocumented media type", "wrong body"],
)
async def test_fuzzer_detects_nonconforming_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reply: web.Response
) -> None:
    async def nonconforming(*_: object) -> web.Response:
        return web.Response(status=reply.status, headers=reply.headers, body=reply.body)

    monkeypatch.setattr(health, "handler", nonconforming)
    async with listening(http_server(FakeService(), Limits())) as port:
        status, output = await fuzz(port, tmp_path, "--include-path", "/healthz")
    assert status == 1, output[-20_000:]


def test_openapi_documents_all_problem_types_except_internal_and_aborted() -> None:
    text = repr(build_document(Limits())["paths"])
    missing = {kind for kind in ProblemType if f"'{kind.type}'" not in text}
    assert missing == {ProblemType.INTERNAL, ProblemType.ABORTED}
