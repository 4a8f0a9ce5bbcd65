"""Tests that the commands in ``script.txt`` get the listed replies, here and from a real
memcached.
"""

import re

import pytest

from tests.support.memcached.server import MemcachedFixture, Wire
from tests.support.paths import ROOT

SCRIPT = ROOT / "tests/compat/memcached/script.txt"
CAS = re.compile(r"(^VALUE \S+ \d+ \d+ | c)(\d+)", re.MULTILINE)
TTL = re.compile(r" t(\d+)")


def round_ttls(reply: str) -> str:
    """Round the TTLs in ``reply`` up to a multiple of 10 seconds, to tolerate a slow host."""
    return TTL.sub(lambda found: f" t{-(-int(found[1]) // 10) * 10}", reply)


async def check(wire: Wire) -> None:
    cas = "1"
    for number, line in enumerate(SCRIPT.read_text().splitlines(), 1):
        if not line or line.startswith("#"):
            continue
        command, _, expected = line.partition(" =>")
        reply = await wire.exchange(command.replace("{cas}", cas).replace("|", "\r\n") + "\r\n")
        text = reply.decode()
        for found in CAS.finditer(text):
            cas = found[2]
        text = CAS.sub(r"\1{cas}", text).replace("\r\n", "|")
        assert round_ttls(text) == round_ttls(expected.strip()), (number, line)


async def test_text_replies_match_script(served: MemcachedFixture) -> None:
    await check(await served.connect())


@pytest.mark.integration
async def test_text_script_matches_real_memcached(real_memcached: Wire) -> None:
    await check(real_memcached)
