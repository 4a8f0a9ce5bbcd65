"""Runs of random commands at both servers, and a short sequence for a run that fails."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from raftcache.cache.ops import Set
from tests.cache.same_as_valkey.families import FAMILIES
from tests.cache.same_as_valkey.family import (
    KEYS,
    ODD_NUMBERS,
    OTHER_KEYS,
    Draw,
    Exchange,
    Family,
    Generator,
    Words,
    never,
)
from tests.support.cache.commands import Server
from tests.support.valkey import Reply, Valkey, Word

RUN_COMMANDS: Final = 100
SPOILED: Final = 0.12
"""Share of the commands that get a wrong word."""
REPLAYS: Final = 300
"""Attempts to make a sequence shorter."""
GENERATORS: Final = {
    name: generator for family in FAMILIES.values() for name, generator in family.generators.items()
}
_NO_TEXT: Final = re.compile("\0|\ufffd".encode())
"""An error repeats a word that is no text. C ends it at a null byte; we repeat only UTF-8."""
Command = list[bytes]


class Both:
    """A state machine and Valkey, both empty at first."""

    def __init__(self, valkey: Valkey, resp3: bool) -> None:
        self.valkey, self.resp3 = valkey, resp3
        self.server = Server(resp3=resp3)
        self.server.epoch_ms = int(time.time() * 1000) - self.server.time_ms
        self.last = valkey.ask("FLUSHALL")
        """Our last reply."""
        valkey.ask("HELLO", 3 if resp3 else 2)

    def ask_ours(self, *words: Word) -> Reply:
        self.server.time_ms = int(time.time() * 1000) - self.server.epoch_ms
        if words[0] == b"set":
            self.server.apply(Set(*map(_bytes, words[1:])))
            return Reply(b"+", b"OK")
        return Reply.of(self.server.call(*words))

    def _ask_theirs(self, words: Command) -> Reply:
        """Pops do not wait within a transaction."""
        if not words[0].lower().startswith((b"bl", b"br", b"bz")):
            return self.valkey.ask(*words)
        _, queued, done = (self.valkey.ask(*each) for each in ([b"MULTI"], words, [b"EXEC"]))
        return queued if queued.is_error else done.items[0]

    def difference(self, words: Command) -> str | None:
        """Send a command to both. Returns how the replies differ, if they do."""
        self.last = ours = self.ask_ours(*words)
        theirs = _as_in_redis(self._ask_theirs(words))
        if ours == theirs:
            return None
        if ours.is_error and theirs.is_error and _NO_TEXT.search(ours.texts[0]):
            return None
        generator = GENERATORS.get(words[0].decode())
        same = never if generator is None or ours.is_error or theirs.is_error else generator.same
        if same(Exchange(words, ours, theirs, self.valkey.ask, self.ask_ours)):
            return None
        return f"we say:      {ours!r:.2000}\nValkey says: {theirs!r:.2000}"


def _as_in_redis(reply: Reply) -> Reply:
    """A reply of Valkey, with an error in the words of Redis 7.2."""
    for family in FAMILIES.values() if reply.is_error else ():
        for pattern, text in family.reworded.items():
            reply = reply._replace(text=re.sub(pattern, text, reply.text or b""))
    return reply


def compare(valkey: Valkey, name: str, seeds: range) -> Counter[str]:
    """One run of the family ``name`` for each seed, in RESP3 for the odd ones. Returns how often
    each command was answered without an error."""
    answered = Counter[str]()
    for seed in seeds:
        both, sent = Both(valkey, resp3=seed % 2 == 1), []
        for words in _run(FAMILIES[name], Draw(f"{name} {seed}", valkey.ask)):
            sent.append(words)
            if difference := both.difference(words):
                sent, difference = _shortened(valkey, both.resp3, sent, difference)
                lines = [f"seed {seed}", f"HELLO {2 + both.resp3}", *map(_line, sent), difference]
                raise AssertionError("\n".join(lines))
            answered[words[0].decode()] += not both.last.is_error
    return answered


def _run(family: Family, draw: Draw) -> Iterator[Command]:
    def keyed(words: Words, key: str) -> Command:
        return [_bytes(words[0]).lower(), key.encode(), *map(_bytes, words[1:])]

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
        words = _drawn(generator, draw)
        if not any(differs(words) for each in families for differs in each.differences):
            yield words
    for key in (*KEYS, *OTHER_KEYS):
        for words in family.state:
            yield keyed(words, key)


def _drawn(generator: Generator, draw: Draw) -> Command:
    words = [_bytes(word) for word in generator.words(draw)]
    if words and generator.spoiled and draw.chance(SPOILED):
        at, other = draw.randrange(len(words)), draw.randrange(len(words))
        wrong = _bytes(draw.one(draw.choice(ODD_NUMBERS), "bogus", words[other]))
        match draw.randrange(6):
            case 0:
                del words[at]
            case 1:
                del words[at:]
            case 2:
                words.insert(at + 1, wrong)
            case 3:
                words[at] = wrong
            case 4:
                words[at], words[other] = words[other], words[at]
            case 5:
                words = [word.lower() for word in words]
    return [generator.name.encode(), *words]


def _shortened(
    valkey: Valkey, resp3: bool, sent: list[Command], difference: str
) -> tuple[list[Command], str]:
    """Fewer commands after which the last one still gets different replies, and these."""
    size, replays = len(sent) // 2, 0
    while size:
        at = 0
        while at < len(sent) - 1 and replays < REPLAYS:
            fewer = [*sent[:at], *sent[min(at + size, len(sent) - 1) :]]
            replays += 1
            if found := _last_difference(Both(valkey, resp3), fewer):
                sent, difference = fewer, found
            else:
                at += size
        size //= 2
    return sent, difference


def _last_difference(both: Both, commands: Sequence[Command]) -> str | None:
    if any(both.difference(words) for words in commands[:-1]):
        return None
    return both.difference(commands[-1])


def _bytes(word: Word) -> bytes:
    return word if isinstance(word, bytes) else str(word).encode()


def _line(words: Command) -> str:
    """A command as ``redis-cli`` reads it."""

    def quoted(word: bytes) -> str:
        plain = (32 < byte < 127 and byte not in b"\"'\\" for byte in word)
        text = "".join(
            chr(byte) if fine else f"\\x{byte:02x}" for byte, fine in zip(word, plain, strict=True)
        )
        return text if word and len(text) == len(word) else f'"{text}"'

    return " ".join(map(quoted, words))
