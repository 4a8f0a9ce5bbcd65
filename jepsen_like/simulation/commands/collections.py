"""Generator of random commands on collections (such as lists and hashes), based on each command's
declaration in the command table.

The commands run against values of every type, across groups and inside transactions. Their replies
are checked in ``tests/compat/redis/same_as_valkey``.
"""

import random
from collections.abc import Iterator, Sequence
from typing import Final

from jepsen_like.clients.collections import CommandGenerator
from jepsen_like.clients.keys import COLLECTIONS
from raftcache.cache.errors import RedisError
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, Args
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec

ARGUMENTS: Final = (
    "0",
    "1",
    "1",
    "2",
    "-1",
    "100",
    "2.5",
    "p",
    "q",
    "g",
    "-",
    "+",
    "[p",
    "1-1",
    "km",
)
MAX_ATTEMPTS: Final = 40
"""Maximum number of attempts to generate arguments that the command's parser accepts."""
GROUPS: Final = ("hash", "list", "set", "sorted-set", "stream", "geo", "hyperloglog")


def collection_commands() -> list[CommandSpec]:
    return [x for x in TABLE.values() if x.group in GROUPS or x.name.startswith("sort")]


class CollectionGenerator:
    """Generates pipelines that cycle through all collection commands."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._base_generator = CommandGenerator(rng, lambda: f"v{rng.randrange(1000)}")
        self._batches = self._cycle_commands()

    def _cycle_commands(self) -> Iterator[list[CommandSpec]]:
        while commands := collection_commands():
            self._rng.shuffle(commands)
            yield from (commands[offset : offset + 4] for offset in range(0, len(commands), 4))

    def pipeline(self, keys: Sequence[str]) -> list[tuple[bytes, ...]]:
        """Return a pipeline that populates ``keys`` and runs the next four collection commands."""
        rng = self._rng
        commands = next(self._batches)
        kind = rng.choice(COLLECTIONS)
        setup = [self._base_generator.command(kind, keys) for _ in range(3)]
        calls = [*setup, *(self._generate_call(each, keys) for each in commands)]
        if rng.random() < 0.7:
            calls.insert(0, ("DEL", *keys))
        if rng.random() < 0.2:
            calls.append(("PEXPIRE", rng.choice(keys), rng.choice(("20", "500"))))
        if rng.random() < 0.2 or any("blocking" in each.flags for each in commands):
            calls = [("MULTI",), *calls, ("EXEC",)]  # commands do not block inside MULTI
        return [tuple(arg.encode() for arg in argv) for argv in calls]

    def _generate_call(self, command: CommandSpec, keys: Sequence[str]) -> tuple[str, ...]:
        """Generate a call that accesses only ``keys`` and, if possible, is syntactically valid."""
        best: tuple[str, ...] = (command.name,)
        for _ in range(MAX_ATTEMPTS):
            argv = self._generate_args(command, keys)
            args = [arg.encode() for arg in argv]
            accessed = {key.decode() for key in command.keys(args)}
            if accessed <= set(keys):
                best = argv
                if accessed and _parses(command, args):
                    break
        return best

    def _generate_args(self, command: CommandSpec, keys: Sequence[str]) -> tuple[str, ...]:
        rng = self._rng
        arity = command.arity
        argv = [command.name]
        if command.subcommands:
            argv.append(rng.choice([*command.subcommands]))
            arity = command.subcommands[argv[1]]
        size = abs(arity) + (rng.choice((0, 0, 1, 2, 4)) if arity < 0 else 0)
        first, last, step = command.keys_at
        key_positions = range(first, (last if last > 0 else size + last) + 1, step) if first else ()
        kinds = [
            ARGUMENTS,
            ARGUMENTS,
            command.options.split() or ARGUMENTS,
            ARGUMENTS if first else keys,
        ]
        for position in range(len(argv), size):
            argv.append(rng.choice(keys if position in key_positions else rng.choice(kinds)))
        return tuple(argv)


def _parses(command: CommandSpec, argv: list[bytes]) -> bool:
    declared = COMMANDS_BY_NAME.get(command.name)
    if declared is not None and declared.parse is not None:
        args = Args(argv[1 if declared.find_keys else 2 :])
        args.name = command.name
        try:
            declared.parse(args)
        except RedisError:
            return False
    return True
