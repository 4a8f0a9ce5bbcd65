"""The stored form of results, as docs/develop/write-a-client.md specifies it."""

from __future__ import annotations

import re

import pytest

from tests.support.postgres import Row

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("tagging", ["table", "key"])
async def test_stored_result_is_valid_until_a_write(row: Row, tagging: str) -> None:
    row.tagging = tagging
    session, client = await row.session(autocommit=True), row.client()
    await session.read_until_hit()
    prefix = f"{row.prefix}{row.key}\x1f"
    (name,) = (x for x in client.keys(prefix) if re.fullmatch(prefix + "[0-9a-f]{32}", x))
    header, result = client.get(name).split(b"\n", 1)
    cluster, *words = header.decode().split(" ")
    assert (cluster, result) == (row.operator.installation(row.plain).cluster, b"0")
    keys, expected = ([*map(bytes.fromhex, words[start::2])] for start in (0, 1))
    assert [*map(client.get, keys)] == expected
    await (await row.session()).write()
    assert [*map(client.get, keys)] != expected
