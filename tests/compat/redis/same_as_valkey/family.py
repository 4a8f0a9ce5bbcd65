"""Generators of random commands, and comparators for their replies.

A generator returns the arguments after the command name, which are mostly valid. The comparison
mutates some commands by dropping, inserting, swapping or replacing arguments.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from tests.support.valkey import Arg, Reply

Arguments = Sequence[Arg]
Send = Callable[..., Reply]

KEYS: Final = ("a", "b", "c")
"""Keys that hold values of the family under test."""
OTHER_KEYS: Final = ("string", "other", "none")
"""Keys that initially hold a string, a value of another family, and nothing."""
EDGE_CASE_NUMBERS: Final = (
    *("", "x", "1.5", "-0", "+1", "01", " 1", "1e2", "0", "-1"),
    *(2**63 - 1, -(2**63), 2**63),
)


class Draw(random.Random):
    """The random source for one run of commands, which starts with empty servers."""

    def __init__(self, seed: str, call_valkey: Send) -> None:
        super().__init__(seed)
        self.call_valkey = call_valkey
        """Sends a command to Valkey only, to inspect its state. The command must be read-only."""
        self.large = self.chance(0.25)
        """Whether this run uses values with hundreds of elements, and long elements."""

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def one[T](self, *choices: T) -> T:
        return self.choice(choices)

    def maybe(self, *args: Arg, chance: float = 0.5) -> list[Arg]:
        """Return ``args`` with probability ``chance``, otherwise an empty list."""
        return list(args) if self.chance(chance) else []

    def shuffled(self, *options: Arguments) -> list[Arg]:
        """Return the arguments of ``options``, with the options in random order."""
        return [arg for option in self.sample(options, len(options)) for arg in option]

    def some[T](self, draw: Callable[[], T], limit: int = 4) -> list[T]:
        """Return 1 to ``limit`` results of ``draw``, or sometimes hundreds in a large run."""
        many = self.large and self.chance(0.2)
        return [draw() for _ in range(self.randint(1, 400 if many else limit))]

    def key(self) -> str:
        return self.choice(OTHER_KEYS if self.chance(0.1) else KEYS)

    def keys(self, limit: int = 3) -> list[str]:
        return [self.key() for _ in range(self.randint(1, limit))]

    def member(self) -> Arg:
        """Return an element or member name from a small pool, so that repeats are common."""
        if self.large and self.chance(0.8):
            return f"m{self.randrange(2000)}" + ("-" * 600 if self.chance(0.002) else "")
        if self.chance(0.01):
            return "l" * self.one(64, 65)
        return self.one("a", "b", "c", "d", "ab", "B", "", 1, 2, -3, b"\0", b"\xff\r\n")

    def integer(self, low: int = -5, high: int = 5) -> Arg:
        """Return an integer between ``low`` and ``high``, or occasionally an edge case.

        In a large run, the bounds may be 100 times wider.
        """
        if self.chance(0.05):
            return self.choice(EDGE_CASE_NUMBERS)
        factor = 100 if self.large and self.chance(0.5) else 1
        return self.randint(low * factor, high * factor)


class Exchange(NamedTuple):
    """A command and its two non-error replies."""

    args: list[bytes]
    """The command name and arguments. They may be mutated, but both servers accepted them."""
    ours: Reply
    theirs: Reply
    call_valkey: Send
    """Sends a command to Valkey only, for example to resynchronize it after a random command."""
    call_ours: Send


Comparator = Callable[[Exchange], bool]
"""Returns whether two unequal replies are equivalent. It is not called for equal replies."""


def never(exchange: Exchange) -> bool:
    """Accept no differences: replies must be byte-identical."""
    return False


def in_any_order(exchange: Exchange) -> bool:
    """Accept the same items in any order."""
    ours, theirs = exchange.ours, exchange.theirs
    return ours[:2] == theirs[:2] and sorted(map(repr, ours.items)) == sorted(
        map(repr, theirs.items)
    )


def same_shape(exchange: Exchange) -> bool:
    """Accept replies with the same types and item counts, regardless of their values."""

    def shape(reply: Reply) -> object:
        return reply.kind, reply.text is None, [shape(item) for item in reply.items]

    return shape(exchange.ours) == shape(exchange.theirs)


class CommandGenerator(NamedTuple):
    """The generator for one command."""

    name: str
    args: Callable[[Draw], Arguments]
    weight: float
    same: Comparator
    mutable: bool


class Family:
    """A set of commands that are tested together.

    Args:
        example: A command, without its key, that creates a value of the family's type.
        state: Commands, without their keys, that show a whole value. They run on each key at the
            end of a run.
        uses: Other families whose commands are mixed in.
    """

    def __init__(
        self, example: Arguments, state: Sequence[Arguments], uses: Sequence[str] = ()
    ) -> None:
        self.example = example
        self.state = state
        self.uses = uses
        self.generators: dict[str, CommandGenerator] = {}
        self.reworded: dict[bytes, bytes] = {}
        """Maps patterns of errors that Valkey has reworded to their Redis 7.2 text."""
        self.differences: list[Callable[[list[bytes]], bool]] = []

    def generates(
        self, names: str, weight: float = 1, same: Comparator = never, *, mutable: bool = True
    ) -> Callable[[Callable[[Draw], Arguments]], Callable[[Draw], Arguments]]:
        """Return a decorator that registers the generator for the commands in ``names``.

        Args:
            weight: The relative frequency of each command.
            same: The comparator for unequal replies.
            mutable: Whether the arguments may be mutated.
        """

        def add(args: Callable[[Draw], Arguments]) -> Callable[[Draw], Arguments]:
            for name in names.split():
                self.generators[name] = CommandGenerator(name, args, weight, same, mutable)
            return args

        return add

    def avoids(self, differs: Callable[[list[bytes]], bool]) -> Callable[[list[bytes]], bool]:
        """Register a predicate for commands that must not be sent.

        It receives the lowercase command name followed by the arguments. Use it where we differ on
        purpose, where Valkey has a bug, or where Valkey would never finish replying.
        """
        self.differences.append(differs)
        return differs
