"""``Family``: generators of random commands, and how their replies are compared.

A generator returns the words behind the command's name, mostly right ones. The comparison spoils
some commands by itself: it drops, adds, exchanges and replaces words.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeVar

from tests.support.valkey import Reply, Word

Words = Sequence[Word]
Ask = Callable[..., Reply]
_T = TypeVar("_T")

KEYS: Final = ("a", "b", "c")
"""Keys for values of the family that is tried."""
OTHER_KEYS: Final = ("string", "other", "none")
"""At first a string, a value of another family, and nothing."""
ODD_NUMBERS: Final = (
    *("", "x", "1.5", "-0", "+1", "01", " 1", "1e2", "0", "-1"),
    *(2**63 - 1, -(2**63), 2**63),
)


class Draw(random.Random):
    """Random choices for one run of commands, which begins with empty servers."""

    def __init__(self, seed: str, ask: Ask) -> None:
        super().__init__(seed)
        self.ask = ask
        """Asks Valkey alone what there is. Must not change anything."""
        self.large = self.chance(0.25)
        """The run is to have values with hundreds of elements, and long elements."""

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def one(self, *choices: _T) -> _T:
        return self.choice(choices)

    def maybe(self, *words: Word, chance: float = 0.5) -> list[Word]:
        """These words, or none."""
        return list(words) if self.chance(chance) else []

    def shuffled(self, *options: Words) -> list[Word]:
        """The words of these options, which come in any order."""
        return [word for option in self.sample(options, len(options)) for word in option]

    def some(self, draw: Callable[[], _T], most: int = 4) -> list[_T]:
        """One to ``most`` of what ``draw`` gives; in a large run sometimes hundreds."""
        many = self.large and self.chance(0.2)
        return [draw() for _ in range(self.randint(1, 400 if many else most))]

    def key(self) -> str:
        return self.choice(OTHER_KEYS if self.chance(0.1) else KEYS)

    def keys(self, most: int = 3) -> list[str]:
        return [self.key() for _ in range(self.randint(1, most))]

    def member(self) -> Word:
        """An element, or the name of one. The same ones come again and again."""
        if self.large and self.chance(0.8):
            return f"m{self.randrange(2000)}" + ("-" * 600 if self.chance(0.002) else "")
        if self.chance(0.01):
            return "l" * self.one(64, 65)
        return self.one("a", "b", "c", "d", "ab", "B", "", 1, 2, -3, b"\0", b"\xff\r\n")

    def integer(self, low: int = -5, high: int = 5) -> Word:
        """Mostly a number within these bounds, which are 100 times as wide in a large run."""
        if self.chance(0.05):
            return self.choice(ODD_NUMBERS)
        factor = 100 if self.large and self.chance(0.5) else 1
        return self.randint(low * factor, high * factor)


class Exchange(NamedTuple):
    """A command, and two replies of which neither is an error."""

    words: list[bytes]
    """With the name. They may be spoiled, but both have taken them."""
    ours: Reply
    theirs: Reply
    ask: Ask
    """Asks Valkey alone. After a command that draws, this brings it to the state that we have."""
    ask_ours: Ask


Same = Callable[[Exchange], bool]
"""Whether the replies are as good as equal. It is not asked if they are equal."""


def never(exchange: Exchange) -> bool:
    """Replies have to be equal, byte for byte."""
    return False


def in_any_order(exchange: Exchange) -> bool:
    """The same items."""
    ours, theirs = exchange.ours, exchange.theirs
    return ours[:2] == theirs[:2] and sorted(map(repr, ours.items)) == sorted(
        map(repr, theirs.items)
    )


def same_shape(exchange: Exchange) -> bool:
    """The same types and numbers of items, whatever the strings and numbers are."""

    def shape(reply: Reply) -> object:
        return reply.kind, reply.text is None, [shape(item) for item in reply.items]

    return shape(exchange.ours) == shape(exchange.theirs)


def within(slack: float) -> Same:
    """Positive numbers may differ by so much: times, since the two are asked one after the
    other."""

    def close(ours: bytes, theirs: bytes) -> bool:
        try:
            numbers = float(ours), float(theirs)
        except ValueError:
            return False
        return min(numbers) >= 0 and abs(numbers[0] - numbers[1]) <= slack

    def same(exchange: Exchange) -> bool:
        pairs = zip(exchange.ours.texts, exchange.theirs.texts, strict=True)
        return same_shape(exchange) and all(a == b or close(a, b) for a, b in pairs)

    return same


class Generator(NamedTuple):
    """The way to draw one command."""

    name: str
    words: Callable[[Draw], Words]
    weight: float
    same: Same
    spoiled: bool


class Family:
    """Commands that are tried together.

    ``example``: a command without its key that makes a value of the family's type. ``state``:
    commands without their keys that show all of a value; they end each run, for each key.
    ``uses``: other families, whose commands are mixed in."""

    def __init__(self, example: Words, state: Sequence[Words], uses: Sequence[str] = ()) -> None:
        self.example, self.state, self.uses = example, state, uses
        self.generators: dict[str, Generator] = {}
        self.reworded: dict[bytes, bytes] = {}
        """Patterns of errors that Valkey words anew, and their texts in Redis 7.2."""
        self.differences: list[Callable[[list[bytes]], bool]] = []

    def draws(
        self, names: str, weight: float = 1, same: Same = never, *, spoiled: bool = True
    ) -> Callable[[Callable[[Draw], Words]], Callable[[Draw], Words]]:
        """Declare the generator of the commands with these ``names``. ``weight``: how often each
        is drawn. ``spoiled``: some get wrong words."""

        def add(words: Callable[[Draw], Words]) -> Callable[[Draw], Words]:
            for name in names.split():
                self.generators[name] = Generator(name, words, weight, same, spoiled)
            return words

        return add

    def avoids(self, differs: Callable[[list[bytes]], bool]) -> Callable[[list[bytes]], bool]:
        """Declare commands that are not sent, given their words, the name in lower case first:
        where we differ on purpose, or Valkey has a bug, or would answer for ever."""
        self.differences.append(differs)
        return differs
