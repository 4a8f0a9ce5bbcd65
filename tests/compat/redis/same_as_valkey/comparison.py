"""Runs of random commands against both servers, and shrinking of failed runs."""

import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from raftcache.cache.ops import Set
from tests.compat.redis.same_as_valkey.families import FAMILIES
from tests.compat.redis.same_as_valkey.family import (
    EDGE_CASE_NUMBERS,
    KEYS,
    OTHER_KEYS,
    Arguments,
    CommandGenerator,
    Draw,
    Exchange,
    Family,
    never,
)
from tests.support.cache.commands import Server
from tests.support.valkey import Arg, Reply, Valkey

RUN_COMMANDS: Final = 100
MUTATION_RATE: Final = 0.12
"""Fraction of commands whose arguments are mutated."""
REPLAYS: Final = 300
"""Maximum number of replays when shrinking a sequence."""
GENERATORS: Final = {
    name: generator for family in FAMILIES.values() for name, generator in family.generators.items()
}
_BINARY_ARGUMENT: Final = re.compile("\0|\ufffd".encode())
"""Matches an error that echoes a binary argument. Valkey truncates it at a null byte, and we echo
only UTF-8.
"""
Command = list[bytes]


class ServerPair:
    """A state machine and a Valkey server, both initially empty."""

    def __init__(self, valkey: Valkey, resp3: bool) -> None:
        self.valkey = valkey
        self.resp3 = resp3
        self.server = Server(resp3=resp3)
        self.server.clock_origin_ms = int(time.time() * 1000) - self.server.time_ms
        self.last = valkey.send("FLUSHALL")
        """The state machine's last reply."""
        valkey.send("HELLO", 3 if resp3 else 2)

    def call_ours(self, *args: Arg) -> Reply:
        self.server.time_ms = int(time.time() * 1000) - self.server.clock_origin_ms
        if args[0] == b"set":
            self.server.apply(Set(*map(_bytes, args[1:])))
            return Reply(b"+", b"OK")
        return Reply.parse(self.server.call(*args))

    def _call_valkey(self, args: Command) -> Reply:
        """Send a command to Valkey, wrapping blocking commands in ``MULTI`` so that they do not
        block.
        """
        if not args[0].lower().startswith((b"bl", b"br", b"bz")):
            return self.valkey.send(*args)
        _, queued, executed = (self.valkey.send(*each) for each in ([b"MULTI"], args, [b"EXEC"]))
        return queued if queued.is_error else executed.items[0]

    def difference(self, args: Command) -> str | None:
        """Send a command to both servers, and describe how the replies differ or return None."""
        self.last = ours = self.call_ours(*args)
        theirs = _as_in_redis(self._call_valkey(args))
        if ours == theirs:
            return None
        if ours.is_error and theirs.is_error and _BINARY_ARGUMENT.search(ours.texts[0]):
            return None
        generator = GENERATORS.get(args[0].decode())
        same = never if generator is None or ours.is_error or theirs.is_error else generator.same
        if same(Exchange(args, ours, theirs, self.valkey.send, self.call_ours)):
            return None
        return f"raftcache: {ours!r:.2000}\nValkey:    {theirs!r:.2000}"


def _as_in_redis(reply: Reply) -> Reply:
    """Rewrite a Valkey error reply to the wording of Redis 7.2."""
    for family in FAMILIES.values() if reply.is_error else ():
        for pattern, text in family.reworded.items():
            reply = reply._replace(text=re.sub(pattern, text, reply.text or b""))
    return reply


def compare(valkey: Valkey, name: str, seeds: range) -> Counter[str]:
    """Run the family ``name`` once per seed, using RESP3 for odd seeds.

    Return the number of non-error replies for each command.
    """
    successes = Counter[str]()
    for seed in seeds:
        servers = ServerPair(valkey, resp3=seed % 2 == 1)
        sent = []
        for args in random_commands(FAMILIES[name], Draw(f"{name} {seed}", valkey.send)):
            sent.append(args)
            if difference := servers.difference(args):
                sent, difference = _shrink(valkey, servers.resp3, sent, difference)
                lines = [
                    f"seed {seed}",
                    f"HELLO {2 + servers.resp3}",
                    *map(_line, sent),
                    difference,
                ]
                raise AssertionError("\n".join(lines))
            successes[args[0].decode()] += not servers.last.is_error
    return successes


def random_commands(family: Family, draw: Draw) -> Iterator[Command]:
    def keyed(args: Arguments, key: str) -> Command:
        return [_bytes(args[0]).lower(), key.encode(), *map(_bytes, args[1:])]

    yield [b"set", b"string", b"text"]
    if others := [each for each in FAMILIES.values() if each is not family]:
        yield keyed(draw.choice(others).example, "other")
    families = [family, *(FAMILIES[name] for name in family.uses)]
    generators = [generator for each in families for generator in each.generators.values()]
    weights = [
        generator.weight / (1 if each is family else 3)
        for each in families
        for generator in each.generators.values()
    ]
    for generator in draw.choices(generators, weights, k=RUN_COMMANDS):
        args = _generate(generator, draw)
        if not any(differs(args) for each in families for differs in each.differences):
            yield args
    for key in (*KEYS, *OTHER_KEYS):
        for args in family.state:
            yield keyed(args, key)


def _generate(generator: CommandGenerator, draw: Draw) -> Command:
    args = [_bytes(arg) for arg in generator.args(draw)]
    if args and generator.mutable and draw.chance(MUTATION_RATE):
        index = draw.randrange(len(args))
        other = draw.randrange(len(args))
        wrong = _bytes(draw.one(draw.choice(EDGE_CASE_NUMBERS), "bogus", args[other]))
        match draw.randrange(6):
            case 0:
                del args[index]
            case 1:
                del args[index:]
            case 2:
                args.insert(index + 1, wrong)
            case 3:
                args[index] = wrong
            case 4:
                args[index], args[other] = args[other], args[index]
            case 5:
                args = [arg.lower() for arg in args]
    return [generator.name.encode(), *args]


def _shrink(
    valkey: Valkey, resp3: bool, sent: list[Command], difference: str
) -> tuple[list[Command], str]:
    """Shrink ``sent`` while its last command still gets different replies.

    Return the shorter sequence and its difference.
    """
    size = len(sent) // 2
    replays = 0
    while size:
        index = 0
        while index < len(sent) - 1 and replays < REPLAYS:
            fewer = [*sent[:index], *sent[min(index + size, len(sent) - 1) :]]
            replays += 1
            if found := _last_difference(ServerPair(valkey, resp3), fewer):
                sent = fewer
                difference = found
            else:
                index += size
        size //= 2
    return sent, difference


def _last_difference(servers: ServerPair, commands: Sequence[Command]) -> str | None:
    if any(servers.difference(args) for args in commands[:-1]):
        return None
    return servers.difference(commands[-1])


def _bytes(arg: Arg) -> bytes:
    return arg if isinstance(arg, bytes) else str(arg).encode()


def _line(args: Command) -> str:
    """Format a command as input for ``redis-cli``."""

    def quoted(arg: bytes) -> str:
        plain = (32 < byte < 127 and byte not in b"\"'\\" for byte in arg)
        text = "".join(
            chr(byte) if printable else f"\\x{byte:02x}"
            for byte, printable in zip(arg, plain, strict=True)
        )
        return text if arg and len(text) == len(arg) else f'"{text}"'

    return " ".join(map(quoted, args))
