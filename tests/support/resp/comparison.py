"""Record replies and compare them with those of a real Redis server."""

import re

from tests.support.resp.wire import Wire, command


async def transcript(first: Wire, other: Wire, protocol: int, lines: list[str]) -> list[bytes]:
    """Run ``lines`` on two clients, and return everything that they receive.

    Lines that start with ``>`` are sent by ``other``. After every other line, ``first`` sends a
    ``PING`` and reads up to its reply, which also collects push messages.
    """
    await first.call("HELLO", protocol)
    actual = []
    for number, line in enumerate(lines):
        if line.startswith(">"):
            actual.append(await other.call(*line.split()[1:]))
            continue
        end = b"end%d" % number
        first.writer.write(b"".join(command(*each.split()) for each in line.split(",")))
        first.writer.write(command("PING", end))
        while end not in (reply := await first.reply()):
            assert reply
            actual.append(reply)
    return actual


FOOTER = re.compile(rb"[\6\n]\0.{8}\r\n", re.DOTALL)
"""Matches the version and checksum of a ``DUMP`` payload."""
TTL_COMMANDS = (b"TTL", b"EXPIRETIME")
SLACK_S = 5
"""Tolerance for TTLs, because the servers are queried sequentially on a possibly busy machine."""


def replies_match(name: bytes, actual: bytes, expected: bytes) -> bool:
    """Return whether two replies to the command ``name`` are equivalent.

    They must be identical, except for elapsed seconds, the server details in ``HELLO``, and the
    footer of a dump.
    """
    if name == b"HELLO" and actual[:1] == expected[:1] == b"%":
        return True
    if name in (b"DUMP", b"EXEC"):
        actual, expected = (FOOTER.sub(b"", each) for each in (actual, expected))
    timed = name.upper() in TTL_COMMANDS and actual[:1] == expected[:1] == b":"
    return actual == expected or (timed and abs(int(actual[1:]) - int(expected[1:])) <= SLACK_S)
