"""Record replies and compare them with those of a real Redis server."""

from __future__ import annotations

import re

from tests.support.resp.wire import Wire, command


async def transcript(first: Wire, other: Wire, protocol: int, lines: list[str]) -> list[bytes]:
    """All that the two clients get, up to the reply to a ``PING`` behind each line of the first."""
    await first.ask("HELLO", protocol)
    got = []
    for number, line in enumerate(lines):
        if line.startswith(">"):
            got.append(await other.ask(*line.split()[1:]))
            continue
        end = b"end%d" % number
        first.writer.write(b"".join(command(*each.split()) for each in line.split(",")))
        first.writer.write(command("PING", end))
        while end not in (reply := await first.reply()):
            assert reply
            got.append(reply)
    return got


FOOTER = re.compile(rb"[\6\n]\0.{8}\r\n", re.DOTALL)
"""Version and checksum of a dump."""
TIMES = (b"TTL", b"EXPIRETIME")
SLACK_S = 5
"""The two are asked one after the other, and the machine may be busy."""


def same(name: bytes, got: bytes, expected: bytes) -> bool:
    """Byte for byte, but for seconds that have passed between the two, for their names, and for the
    version of a dump, with its checksum."""
    if name == b"HELLO" and got[:1] == expected[:1] == b"%":
        return True
    if name in (b"DUMP", b"EXEC"):
        got, expected = (FOOTER.sub(b"", each) for each in (got, expected))
    timed = name.upper() in TIMES and got[:1] == expected[:1] == b":"
    return got == expected or (timed and abs(int(got[1:]) - int(expected[1:])) <= SLACK_S)
