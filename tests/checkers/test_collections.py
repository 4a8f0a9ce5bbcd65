"""Tests that the collections model matches Valkey and detects non-linearizable histories."""

import json
import random
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from jepsen_like.checkers import collections
from jepsen_like.checkers.history import parse
from jepsen_like.checkers.linearizability import Verdict, check
from jepsen_like.clients.collections import MORE_COMMANDS, TIMED_COMMANDS, CommandGenerator
from jepsen_like.clients.keys import COLLECTIONS, Key, members
from tests.support.valkey import Reply, run_server


def to_python(reply: Reply) -> Any:
    """Convert a reply to the form that the client passes to ``normalize_reply``."""
    if reply.text is None:
        return None
    if reply.kind == b"*":
        return [to_python(item) for item in reply.items]
    if reply.is_error:
        return {"error": reply.text.split()[0].decode()}
    return int(reply.text) if reply.kind == b":" else reply.text.decode()


def test_collections_model_matches_valkey_for_every_command() -> None:
    """Commands that depend on the time are compared with the server instead, in the simulator."""
    values = count()
    covered = set()
    state = None
    rng = random.Random(1)
    generator = CommandGenerator(rng, lambda: f"v{next(values)}")
    with run_server() as valkey:
        for kind in COLLECTIONS:
            key = Key(kind.prefix, kind, 0.0)
            for _ in range(250):
                more = [
                    generator.expand(x, members(key)) for x in rng.sample(MORE_COMMANDS[kind], 2)
                ]
                for command in (*generator.commands(key), *more):
                    with suppress(collections.UnsupportedError):
                        state, (expected,) = collections.run(state, (command,))
                        found = to_python(valkey.send(*command))
                        assert collections.normalize_reply(command, found) == expected, command
                        covered.add(command[0])
    timed = {y for each in TIMED_COMMANDS.values() for x in each for y in x.split()[0].split("|")}
    assert covered | timed == set(collections.COMMANDS)


READ = "XREADGROUP GROUP g {} COUNT 1 STREAMS k >"
ENTRY = [["k", [["1-0", ["f", "v"]]]]]
STREAM_SETUP = "XGROUP CREATE k g 0 MKSTREAM; XADD k 1-* f v", ["OK", "1-0"]


@pytest.mark.parametrize(
    ("first", "concurrent", "verdict"),
    [
        (("RPUSH k a b", [2]), [("LPOP k", ["b"]), ("LPOP k", ["a"])], Verdict.VALID),
        (("RPUSH k a b", [2]), [("LPOP k", ["a"]), ("LPOP k", ["a"])], Verdict.INVALID),
        (("RPUSH k a b", [2]), [("LPOP k", ["b"]), ("LPOP k", None)], Verdict.VALID),
        (("RPUSH k a b", [2]), [("LPOP k", ["b"])], Verdict.INVALID),
        (
            ("SADD k a", [1]),
            [("SMOVE k l a", [1]), ("SMEMBERS k; SMEMBERS l", [[], []])],
            Verdict.INVALID,
        ),
        (STREAM_SETUP, [(READ.format("c"), [None]), (READ.format("d"), [ENTRY])], Verdict.VALID),
        (STREAM_SETUP, [(READ.format("c"), [ENTRY]), (READ.format("d"), [ENTRY])], Verdict.INVALID),
    ],
)
def test_lost_or_duplicated_element_is_detected(
    first: tuple[str, Any], concurrent: list[tuple[str, Any]], verdict: Verdict
) -> None:
    """Replies of None stand for an unknown outcome."""
    history = []
    for number, (text, replies) in enumerate([first, *concurrent]):
        start = 10 * bool(number)
        args = [command.split() for command in text.split(";")]
        fields = {"process": number, "op": "commands", "key": "k", "args": args, "result": replies}
        times = {"start": start, "end": replies and start + 5, "ok": replies and True}
        history.append(parse(json.dumps(fields | times), number))
    assert check(history).verdict is verdict
