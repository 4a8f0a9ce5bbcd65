"""Every command gets the reply that memcached gives: ``script.txt`` has both. Where memcached can
be installed, it is asked, too."""

from __future__ import annotations

import re

import pytest

from tests.support.memcached.server import Served, Wire, memcached
from tests.support.paths import ROOT

__all__ = ["memcached"]

SCRIPT = ROOT / "tests/server/memcached/script.txt"
CAS = re.compile(r"(^VALUE \S+ \d+ \d+ | c)(\d+)", re.MULTILINE)
TTL = re.compile(r" t(\d+)")


def about(reply: str) -> str:
    """The reply, with times to live rounded up to tens of seconds: the machine may be busy."""
    return TTL.sub(lambda found: f" t{-(-int(found[1]) // 10) * 10}", reply)


async def check(wire: Wire) -> None:
    cas = "1"
    for number, line in enumerate(SCRIPT.read_text().splitlines(), 1):
        if not line or line.startswith("#"):
            continue
        command, _, expected = line.partition(" =>")
        got = await wire.ask(command.replace("{cas}", cas).replace("|", "\r\n") + "\r\n")
        text = got.decode()
        for found in CAS.finditer(text):
            cas = found[2]
        text = CAS.sub(r"\1{cas}", text).replace("\r\n", "|")
        assert about(text) == about(expected.strip()), (number, line)


async def test_every_command_gets_memcacheds_reply(served: Served) -> None:
    await check(await served.connect())


@pytest.mark.integration
async def test_memcached_gives_the_same_replies(memcached: int) -> None:
    await check(await Wire.open(memcached))
