"""Tests of the defaults and examples in the OpenAPI document, which ``/docs`` sends."""

import json
from collections.abc import AsyncIterator, Iterator
from typing import Any
from urllib.parse import urlencode

import aiohttp
import msgspec
import pytest

import raftcache.compat.install  # noqa: F401  (declares /v1/commands)
from raftcache.config.limits import Limits
from raftcache.server.http import HttpServer
from raftcache.server.http.endpoint import ENDPOINTS, EXAMPLE_KEY, Json
from raftcache.server.http.openapi import build_document
from raftcache.server.http.query import parse_query
from tests.support.http.openapi import EXAMPLE_REJECTIONS
from tests.support.http.server import listening
from tests.support.resp.server import Served, served

__all__ = ["served"]

HANDSHAKE = {
    "Connection": "upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


def operations(document: Json | None = None) -> Iterator[Json]:
    for path, item in (document or build_document(Limits()))["paths"].items():
        for method, operation in item.items():
            yield operation | {"method": method.upper(), "path": path}


def text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def parameters(operation: Json, location: str, extra: Json) -> dict[str, str]:
    """Return the prefilled and the ``extra`` parameters of one location."""
    return {
        each["name"]: text(extra[each["name"]] if each["name"] in extra else each["example"])
        for each in operation["parameters"]
        if each["in"] == location
        and (each["name"] in extra or "example" in each or each.get("required"))
    }


async def status_of(session: aiohttp.ClientSession, operation: Json, extra: Json) -> int:
    headers = parameters(operation, "header", extra)
    body = None
    if operation.get("requestBody", {}).get("required"):
        headers["Content-Type"], media = next(iter(operation["requestBody"]["content"].items()))
        body = text(media["example"])
    async with session.request(
        operation["method"],
        operation["path"].format(**parameters(operation, "path", extra)),
        params=parameters(operation, "query", extra),
        headers=headers | (HANDSHAKE if "101" in operation["responses"] else {}),
        data=body,
    ) as response:
        return response.status


def test_sending_a_default_equals_omitting_it() -> None:
    """A handler sees only the parsed query, and no other parameter has a default."""
    queries = {each.operation_id: each.query for each in ENDPOINTS}
    queries["headKey"] = queries["getKey"]
    checked = 0
    for operation in operations():
        query = queries[operation["operationId"]]
        for each in operation["parameters"]:
            if each["in"] == "query" and "default" in each["schema"]:
                sent = parameters(operation, "query", {each["name"]: each["schema"]["default"]})
                omitted = {name: sent[name] for name in sent if name != each["name"]}
                assert parse_query(urlencode(sent), query) == parse_query(urlencode(omitted), query)
                checked += 1
    assert checked == json.dumps(build_document(Limits())["paths"]).count('"default":') > 0


@pytest.fixture
async def session(served: Served) -> AsyncIterator[aiohttp.ClientSession]:
    server = HttpServer(served.server.context, served.node.metrics.front_end("http"))
    async with (
        listening(server) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session,
    ):
        yield session


async def test_examples_succeed_in_order_on_an_empty_cache(session: aiohttp.ClientSession) -> None:
    rejected = {}
    for operation in operations():
        if (status := await status_of(session, operation, {})) >= 400:
            rejected[operation["operationId"]] = status
            assert f"returns {status}" in operation["description"], operation["operationId"]
    assert rejected == EXAMPLE_REJECTIONS


async def test_required_parameters_make_a_valid_request(session: aiohttp.ClientSession) -> None:
    """Some tools ignore the examples of optional parameters."""
    invalid = []
    for operation in operations():
        operation["parameters"] = [x for x in operation["parameters"] if x.get("required")]
        if await status_of(session, operation, {}) == 400:
            invalid.append(operation["operationId"])
    assert invalid == ["watch"]  # OpenAPI cannot require exactly one of `key` and `prefix`


async def test_transfer_example_names_the_current_leader(
    served: Served, session: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    overview = served.server.context.service.overviews.overview()
    group = msgspec.structs.replace(overview.groups[0], leader="cache-7")
    overview = msgspec.structs.replace(overview, groups=(group,))
    monkeypatch.setattr(served.server.context.service.overviews, "overview", lambda: overview)
    document = await (await session.get("/openapi.json")).json()
    (transfer,) = (x for x in operations(document) if x["operationId"] == "transferLeadership")
    assert parameters(transfer, "query", {}) == {"to": "cache-7"}


async def test_binary_get_refers_plain_keys_to_batch(session: aiohttp.ClientSession) -> None:
    problem = await (await session.post("/v1/batch/get", json={"keys": ["a"]})).json()
    body = problem["detail"].partition("POST /v1/batch with operations such as ")[2].rstrip(".")
    async with session.post("/v1/batch", json=json.loads(body)) as response:
        assert response.status == 200


async def test_every_example_is_accepted_and_spares_other_keys(
    served: Served, session: aiohttp.ClientSession
) -> None:
    wire = await served.connect()
    for operation in operations():
        name = operation["operationId"]
        optional = [
            {each["name"]: example}
            for each in operation["parameters"]
            for example in each["schema"].get("examples", ())
        ]
        for extra in ({}, *optional):
            await wire.call("MSET", EXAMPLE_KEY, 1, f"{EXAMPLE_KEY}-visits", 1, "greeting", 1)
            status = await status_of(session, operation, extra)
            if name in EXAMPLE_REJECTIONS:
                assert status == EXAMPLE_REJECTIONS[name], (name, extra)
            else:
                assert status < 400 or (extra and status == 412), (name, extra)
            assert name == "flush" or await wire.call("GET", "greeting") == b"$1\r\n1\r\n"


def test_document_starts_with_keys_and_omits_files() -> None:
    names = [each["operationId"] for each in operations()]
    assert names[:2] == ["putKey", "getKey"]
    declared = {each.operation_id for each in ENDPOINTS}
    assert declared ^ {*names} == {"headKey", "getDocsScript", "getDocsStyle"}
