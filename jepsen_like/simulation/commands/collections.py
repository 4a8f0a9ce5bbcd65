"""``CollectionDrawer``: draws every command on collections, by its declaration.

No model knows these replies; Valkey is asked for them in ``tests/cache/same_as_valkey``. Here the
commands meet values of every type, other groups and transactions. The reference model judges what
they do to each replica, and none may fail by a mistake of the server.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Final

from jepsen_like.clients.collections import EXPIRING, Drawer
from jepsen_like.clients.keys import COLLECTIONS, Kind
from jepsen_like.simulation.commands.redis_model import COMMANDS
from raftcache.cache.commands import NAMED, Args
from raftcache.cache.errors import RedisError
from raftcache.server.resp.table import TABLE, Command

WORDS: Final = ("0", "1", "1", "2", "-1", "100", "2.5", "p", "q", "g", "-", "+", "[p", "1-1", "km")
ATTEMPTS: Final = 40
"""Arguments are drawn so often, until the command's own parser takes them."""
GROUPS: Final = ("hash", "list", "set", "sorted-set", "stream", "geo", "hyperloglog")


def on_collections() -> list[Command]:
    """The commands on collections that ``redis_model`` does not know."""
    return [
        each
        for each in TABLE.values()
        if (each.group in GROUPS or each.name.startswith("sort")) and each.name not in COMMANDS
    ]


class CollectionDrawer:
    """Draws pipelines. All commands take turns."""

    def __init__(self, draw: random.Random) -> None:
        self._draw = draw
        self._usual = Drawer(draw, lambda: f"v{draw.randrange(1000)}")
        self._turns = self._in_turns()

    def _in_turns(self) -> Iterator[list[Command]]:
        while commands := on_collections():
            self._draw.shuffle(commands)
            yield from (commands[at : at + 4] for at in range(0, len(commands), 4))

    def pipeline(self, keys: Sequence[str]) -> list[tuple[bytes, ...]]:
        """Some usual commands that give these keys values, and then any."""
        draw, known = self._draw, next(self._turns)
        kind = draw.choice(COLLECTIONS)
        usual = [self._usual.command(kind, keys) for _ in range(3)]
        usual += [self._usual.filled(each, keys) for each in EXPIRING if kind is Kind.HASH]
        calls = [*usual, *(self._any(each, keys) for each in known)]
        if draw.random() < 0.3:
            calls.insert(0, ("DEL", *keys))
        if draw.random() < 0.2:
            calls.append(("PEXPIRE", draw.choice(keys), draw.choice(("20", "500"))))
        if draw.random() < 0.2 or any("blocking" in each.flags for each in known):
            calls = [("MULTI",), *calls, ("EXEC",)]  # nothing waits there
        return [tuple(word.encode() for word in words) for words in calls]

    def _any(self, known: Command, keys: Sequence[str]) -> tuple[str, ...]:
        """A call that names no other keys than these, and if possible has the right syntax."""
        best: tuple[str, ...] = (known.name,)
        for _ in range(ATTEMPTS):
            words = self._words(known, keys)
            args = [word.encode() for word in words]
            named = {key.decode() for key in known.keys(args)}
            if named <= set(keys):
                best = words
                if named and _parses(known, args):
                    break
        return best

    def _words(self, known: Command, keys: Sequence[str]) -> tuple[str, ...]:
        draw, arity = self._draw, known.arity
        words = [known.name]
        if known.subcommands:
            words.append(draw.choice([*known.subcommands]))
            arity = known.subcommands[words[1]]
        size = abs(arity) + (draw.choice((0, 0, 1, 2, 4)) if arity < 0 else 0)
        first, last, step = known.keys_at
        places = range(first, (last if last > 0 else size + last) + 1, step) if first else ()
        kinds = [WORDS, WORDS, known.options.split() or WORDS, WORDS if first else keys]
        for place in range(len(words), size):
            words.append(draw.choice(keys if place in places else draw.choice(kinds)))
        return tuple(words)


def _parses(known: Command, words: list[bytes]) -> bool:
    declared = NAMED.get(known.name)
    if declared is not None and declared.parse is not None:
        args = Args(words[1 if declared.keys else 2 :])
        args.name = known.name
        try:
            declared.parse(args)
        except RedisError:
            return False
    return True
