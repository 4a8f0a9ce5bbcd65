"""Tests for conditional requests (RFC 9110 section 13), with versions as ETags (section 8.8.3)."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cache.ops import INT64_MAX
from raftcache.server.http.conditions import ANY, TAGS_PATTERN, parse_tags
from raftcache.server.http.problems import ProblemError
from tests.support.http.server import RunningServer


async def put_key(http: RunningServer) -> str:
    """Store the key ``k`` and return its ETag."""
    return (await http.send("PUT", "/v1/keys/k", b"old")).headers["etag"]


async def test_if_none_match_star_only_creates(http: RunningServer) -> None:
    assert (await http.send("PUT", "/v1/keys/k", b"1", If_None_Match="*")).code == 201
    response = await http.send("PUT", "/v1/keys/k", b"2", If_None_Match="*")
    assert (response.code, response.problem) == (412, "precondition-failed")
    assert response.json()["version"] == 1


async def test_if_match_star_only_replaces(http: RunningServer) -> None:
    response = await http.send("PUT", "/v1/keys/k", b"1", If_Match="*")
    assert (response.code, response.problem) == (412, "precondition-failed")
    assert "version" not in response.json()
    await put_key(http)
    assert (await http.send("PUT", "/v1/keys/k", b"2", If_Match="*")).code == 200


async def test_if_match_with_current_etag_succeeds_once(http: RunningServer) -> None:
    etag = await put_key(http)
    assert (await http.send("PUT", "/v1/keys/k", b"new", If_Match=etag)).code == 200
    assert (await http.send("PUT", "/v1/keys/k", b"newer", If_Match=etag)).code == 412
    assert http.service.stored(b"k") == b"new"


async def test_if_match_list_may_span_several_headers(http: RunningServer) -> None:
    etag = await put_key(http)
    wire = await http.connect()
    wire.send(
        b"PUT /v1/keys/k HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n"
        b'If-Match: "77", "abc"\r\nIf-Match: ' + etag.encode() + b"\r\n\r\n"
    )
    assert (await wire.read_response()).code == 200
    wire.close()


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_if_match_with_proxy_modified_tag_fails_with_explanation(
    http: RunningServer, method: str
) -> None:
    """Reading again would not help: a compressing proxy returns the same modified tag."""
    etag = await put_key(http)
    body = b"new" if method == "PUT" else None
    response = await http.send(method, "/v1/keys/k", body, If_Match=f'"77", W/{etag}')
    assert response.code == 412
    assert f"W/{etag} in If-Match is weak" in response.json()["detail"]
    response = await http.send(method, "/v1/keys/k", body, If_Match=f'{etag[:-1]}-gzip"')
    assert response.code == 412
    assert f'{etag[:-1]}-gzip" in If-Match was not issued by this API' in response.json()["detail"]
    response = await http.send(method, "/v1/keys/k", body, If_Match='"77"')
    assert response.code == 412 and "The tag" not in response.json()["detail"]


@pytest.mark.parametrize("etag", ['"abc"', '"01"', '"+1"', '"1 "', '""', '"' + "9" * 30 + '"'])
async def test_etag_that_is_not_a_version_matches_nothing(http: RunningServer, etag: str) -> None:
    await put_key(http)
    code = 400 if " " in etag else 412
    assert (await http.send("PUT", "/v1/keys/k", b"new", If_Match=etag)).code == code
    code = 400 if " " in etag else 200
    assert (await http.send("GET", "/v1/keys/k", If_None_Match=etag)).code == code


async def test_if_none_match_list_rejects_listed_versions(http: RunningServer) -> None:
    etag = await put_key(http)
    response = await http.send("PUT", "/v1/keys/k", b"new", If_None_Match=f'"9", W/{etag}')
    assert response.code == 412
    assert (await http.send("PUT", "/v1/keys/k", b"new", If_None_Match='"9"')).code == 200


@pytest.mark.parametrize(
    ("if_match", "if_none_match", "code"),
    [
        ('"1"', '"2"', 200),
        ('"1"', '"1"', 412),
        ('"1"', "*", 412),
        ("*", "*", 412),
        ("*", '"2"', 400),
    ],
)
async def test_if_match_and_if_none_match_must_both_hold(
    http: RunningServer, if_match: str, if_none_match: str, code: int
) -> None:
    assert await put_key(http) == '"1"'
    response = await http.send(
        "PUT", "/v1/keys/k", b"new", If_Match=if_match, If_None_Match=if_none_match
    )
    assert response.code == code


async def test_delete_honors_if_match(http: RunningServer) -> None:
    etag = await put_key(http)
    assert (await http.send("DELETE", "/v1/keys/k", If_Match='"99"')).code == 412
    assert (await http.send("DELETE", "/v1/keys/k", If_Match=etag)).code == 204


@pytest.mark.parametrize(
    ("method", "target"), [("DELETE", "/v1/keys/k"), ("POST", "/v1/keys/k/expire?ttl=1s")]
)
async def test_conditional_write_of_missing_key_is_404(
    http: RunningServer, method: str, target: str
) -> None:
    assert (await http.send(method, target, If_Match="*")).code == 404


async def test_incr_and_expire_honor_if_match(http: RunningServer) -> None:
    version = (await http.send("POST", "/v1/keys/k/incr")).headers["etag"]
    assert (await http.send("POST", "/v1/keys/k/incr", If_Match='"99"')).code == 412
    response = await http.send("POST", "/v1/keys/k/expire?ttl=1s", If_Match=version)
    assert response.code == 200


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("tags", ["*", '"1"', 'W/"1"', '"5", "1"', ', "1",'])
async def test_if_none_match_read_of_current_version_is_304(
    http: RunningServer, method: str, tags: str
) -> None:
    await put_key(http)
    response = await http.send(method, "/v1/keys/k", If_None_Match=tags)
    assert (response.code, response.headers["etag"], response.body) == (304, '"1"', b"")
    assert "content-length" not in response.headers


async def test_if_none_match_read_of_other_version_is_200(http: RunningServer) -> None:
    await put_key(http)
    assert (await http.send("GET", "/v1/keys/k", If_None_Match='"2"')).code == 200


async def test_if_match_read_of_other_version_is_412(http: RunningServer) -> None:
    await put_key(http)
    assert (await http.send("GET", "/v1/keys/k", If_Match='"1"')).code == 200
    assert (await http.send("GET", "/v1/keys/k", If_Match="*")).code == 200
    response = await http.send("GET", "/v1/keys/k", If_Match='"2"', If_None_Match='"1"')
    assert (response.code, response.problem) == (412, "precondition-failed")


async def test_conditional_read_of_missing_key_is_404(http: RunningServer) -> None:
    assert (await http.send("GET", "/v1/keys/k", If_Match="*")).code == 404
    assert (await http.send("GET", "/v1/keys/k", If_None_Match="*")).code == 404


@pytest.mark.parametrize(
    "text", ["", "1", '"1', '1"', '"1" "2"', "**", '*, "1"', 'w/"1"', ",", "x"]
)
async def test_malformed_tag_list_is_rejected(http: RunningServer, text: str) -> None:
    assert (await http.send("PUT", "/v1/keys/k", b"", If_Match=text)).code == 400
    assert (await http.send("PUT", "/v1/keys/k", b"", If_None_Match=text)).code == 400
    assert http.service.writes == []


@given(st.lists(st.integers(1, INT64_MAX), min_size=1), st.sampled_from([",", ", ", " ,\t,"]))
def test_parse_tags_round_trips_versions(versions: list[int], separator: str) -> None:
    text = separator.join(f'"{version}"' for version in versions)
    assert parse_tags(text, strong=True) == tuple(versions)


@pytest.mark.slow
@given(st.text(alphabet='*"W/, \t19x\x80') | st.text())
def test_parse_tags_matches_documented_pattern(text: str) -> None:
    try:
        tags = parse_tags(text, strong=False)
    except ProblemError:
        assert not re.fullmatch(TAGS_PATTERN, text)
        return
    assert re.fullmatch(TAGS_PATTERN, text)
    assert tags == ANY or all(isinstance(version, int) for version in tags)


def test_parse_tags_limits_number_of_tags() -> None:
    """Without the limit, 500 clients with maximal tag lists kept a node busy for seconds."""
    assert parse_tags('"1",' * 255 + '"1"', strong=True) == (1,) * 256
    with pytest.raises(ProblemError, match="at most 256"):
        parse_tags('"1",' * 256 + '"1"', strong=True)
