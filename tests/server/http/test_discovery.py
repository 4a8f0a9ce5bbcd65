"""Tests of ``/``, ``/docs`` and the messages that describe invalid parameters."""

import base64
import hashlib
import re

import pytest

from tests.support.http.server import RunningServer
from tests.support.paths import ROOT


async def test_index_redirects_only_browsers(http: RunningServer) -> None:
    response = await http.send("GET", "/", Accept="text/html,application/xhtml+xml,*/*;q=0.8")
    assert (response.code, response.headers["location"]) == (302, "/ui")
    links = (await http.send("GET", "/", Accept="*/*")).json()["links"]
    assert links["docs"] == "/docs"
    for path in links.values():
        assert (await http.send("GET", path)).code == 200, path


@pytest.mark.parametrize("page", ["/ui", "/docs"])
async def test_page_accepts_trailing_slash_and_query(http: RunningServer, page: str) -> None:
    response = await http.send("GET", f"{page}/?x=1")
    assert (response.code, response.headers["location"]) == (302, page)
    assert (await http.send("GET", f"{page}?x=1")).code == 200


async def test_only_pages_have_plain_text_errors(http: RunningServer) -> None:
    headers = {"Accept": "text/html", "Origin": "null"}
    page = await http.send("GET", "/ui", **headers)
    assert (page.code, page.headers["content-type"]) == (403, "text/plain; charset=utf-8")
    assert page.body.decode() == (await http.send("GET", "/v1/keys", **headers)).json()["detail"]


async def test_docs_page_uses_only_local_files_that_its_policy_allows(http: RunningServer) -> None:
    response = await http.send("GET", "/docs")
    page = response.body.decode()
    policy = response.headers["content-security-policy"]
    assert "://" not in page and "unsafe" not in policy
    (style,) = re.findall(r'"stylesheet" href="(.*?)"', page)
    assert (await http.send("GET", style)).headers["content-type"].startswith("text/css")
    (source,) = re.findall(r' src="(.*?)"', page)
    (inline,) = re.findall("(?s)<script>(.*)</script>", page)
    for script in ((await http.send("GET", source)).body, inline.encode()):
        assert b"SwaggerUIBundle" in script
        assert f"'sha256-{base64.b64encode(hashlib.sha256(script).digest()).decode()}'" in policy


@pytest.mark.parametrize("name", ["swagger-ui-bundle.js", "swagger-ui.css"])
async def test_docs_file_has_recorded_checksum(http: RunningServer, name: str) -> None:
    checksum = hashlib.sha256((await http.send("GET", f"/docs/{name}")).body).hexdigest()
    assert checksum in (ROOT / "raftcache/server/http/api/swagger-ui/README.md").read_text()


@pytest.mark.parametrize("name", ["swagger-ui.js", "../__init__.py", "swagger-ui.css/..%2FLICENSE"])
async def test_docs_serves_no_other_files(http: RunningServer, name: str) -> None:
    assert (await http.send("GET", f"/docs/{name}")).code == 404


@pytest.mark.parametrize(
    ("request_line", "message"),
    [
        ("PUT /v1/keys/k?ttl=soon", "'ttl' is invalid: 'soon' is not a duration: expected"),
        ("GET /v1/keys?limit=0", "'limit' must be an integer from 1 to 1000, not '0'."),
        ("GET /v1/keys?values=%FF", "'values' must be true or false"),
        ("GET /v1/keys?encoding=hex", "'encoding' must be one of auto, base64, not 'hex'."),
        ("GET /v1/keys/k?consistency=x", "'consistency' must be one of linearizable, stale,"),
        ("DELETE /v1/keys", "'prefix' is required."),
    ],
)
async def test_invalid_parameter_is_named_with_its_expected_form(
    http: RunningServer, request_line: str, message: str
) -> None:
    method, target = request_line.split()
    detail = (await http.send(method, target)).json()["detail"]
    assert detail.startswith(f"The query parameter {message}") and "$" not in detail
