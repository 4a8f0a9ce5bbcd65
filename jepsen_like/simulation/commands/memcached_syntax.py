"""``MemcachedDrawer``: draws requests of memcached's protocols from the product's tables.

A command that is new here gets a key, and numbers for its other words.
"""

from __future__ import annotations

import base64
import random
import struct
from collections.abc import Callable
from itertools import count
from typing import Final

from jepsen_like.clients.memcached_protocol import Frame, Text
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES
from jepsen_like.simulation.commands.memcached_model import (
    LEFT_OUT,
    MAX_FLAGS,
    MAX_KEY_BYTES,
    MAX_STALE_FLAGS,
    MODES,
    MONTH_S,
    NOT_CREATED,
    REFUSED_FLAGS,
)
from raftcache.server.memcached.connection import COMMANDS
from raftcache.server.memcached.parser import VERBS
from raftcache.server.memcached.statistics import STATISTICS

META_FLAGS: Final = {
    b"mg": b"bcfkNOqRstTuv",
    b"ms": b"bcCFIkMOqT",
    b"md": b"bCIkOqT",
    b"ma": b"bcCDJkMNOqtTv",
    b"me": b"b",
}
"""The flags of each meta command, as ``docs/memcached.md`` lists them."""
TOPICS: Final = (b"reset", *(word for word in STATISTICS if word not in (b"", b"conns")))
"""Words after ``stats``. The others tell of the real process, so that runs would differ."""
VALUES: Final = (b"", b"0", b"7", b"7", b"41", b"-3", b"%d" % (2**63 - 2), b"a\r\nEND\r\n\x80")
TOO_LONG: Final = bytes(MAX_VALUE_BYTES + 1)
FLAGS: Final = (0, 0, 0, 1, 5, MAX_STALE_FLAGS, MAX_STALE_FLAGS + 1, MAX_FLAGS)
LIVES_S: Final = (1, 1, 2, 100, 100, MONTH_S)
SELDOM: Final = 0.01
"""Probability of each mistake that has to be refused."""


class MemcachedDrawer:
    """Draws requests about ``keys``."""

    def __init__(self, draw: random.Random, unix: Callable[[], float]) -> None:
        """``unix`` tells the true time."""
        self._draw = draw
        self._unix = unix
        self._serial = count(1)
        self.keys: dict[bytes, list[int]] = {}
        """Keys -> the last cas tokens that were told for each, the newest one last."""
        self.names = [name for name in COMMANDS if name not in LEFT_OUT]
        self.opcodes = [code for code, verb in enumerate(VERBS) if verb and verb not in LEFT_OUT]

    def key(self) -> bytes:
        """One of the keys, or seldom one that is too long."""
        key = self._draw.choice(list(self.keys))
        return key.ljust(MAX_KEY_BYTES + 1, b"x") if self._draw.random() < SELDOM else key

    def text(self, name: bytes, key: bytes, flags: bytes = b"") -> Text:
        """A command of the text protocol; a meta command has at least these ``flags``."""
        if name in META_FLAGS:
            return self._meta(name, key, flags)
        draw, kind, value = self._draw, COMMANDS[name], None
        words: list[bytes | int]
        match name:
            case b"get" | b"gets" | b"gat" | b"gats":
                words = [self._exptime()] if name.startswith(b"gat") else []
                words += [key, *(self.key() for _ in range(draw.choice((0, 0, 1, 3))))]
            case b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas":
                value = self._value()
                words = [key, self._flags(), self._exptime(), len(value)]
                words += [self._token(key)] if name == b"cas" else []
            case b"incr" | b"decr":
                words = [key, self._delta()]
            case b"touch":
                words = [key, self._exptime()]
            case b"stats":
                words = [draw.choice(TOPICS)]
            case b"verbosity":
                words = [1]
            case _:
                words = [1 if place else key for place in range(kind.least - 1)]
        if kind.most is not None and draw.random() < 0.15:
            words.append(b"noreply")
        return Text((name, *map(_word, words)), value)

    def _meta(self, name: bytes, key: bytes, wanted: bytes) -> Text:
        draw = self._draw
        letters = [bytes((x,)) for x in META_FLAGS[name] if x in wanted or draw.random() < 0.3]
        if b"N" in letters and b"T" in letters:  # the protocol does not say which one counts
            letters.remove(b"T")
        if name in REFUSED_FLAGS and draw.random() < 3 * SELDOM:
            letters.append(bytes((draw.choice(REFUSED_FLAGS[name]),)))
        draw.shuffle(letters)
        words = [letter + _word(self._argument(name, letter, key)) for letter in letters]
        word = base64.b64encode(key) if b"b" in letters else key
        if name != b"ms":
            return Text((name, word, *words))
        value = self._value()
        return Text((name, word, _word(len(value)), *words), value)

    def _argument(self, name: bytes, letter: bytes, key: bytes) -> bytes | int:
        """The argument of a flag."""
        draw = self._draw
        modes = list(MODES) if name == b"ms" else [b"I", b"+", b"D", b"-"]
        arguments: dict[bytes, Callable[[], bytes | int]] = {
            b"C": lambda: self._token(key),
            b"D": self._delta,
            b"F": self._flags,
            b"J": self._delta,
            b"M": lambda: draw.choice(modes),
            b"N": lambda: draw.choice((0, *LIVES_S)),
            b"O": lambda: next(self._serial),
            b"R": lambda: draw.choice((1, 30, 200, 200)),
            b"T": self._exptime,
        }
        return arguments[letter]() if letter in arguments else b""

    def frame(self, opcode: int, key: bytes, cas: float = 0.3) -> Frame:
        """A request of the binary protocol. ``cas``: the probability that a change has a token."""
        request = Frame(opcode, key, opaque=next(self._serial))
        exptime = self._exptime()
        exptime = MONTH_S + 1 if exptime < 0 else exptime
        token = self._token(key) if self._draw.random() < cas else 0
        match VERBS[opcode]:
            case b"set" | b"add" | b"replace":
                extras = struct.pack("!II", self._flags(), exptime)
                return request._replace(extras=extras, value=self._value(), cas=token)
            case b"append" | b"prepend":
                return request._replace(value=self._value(), cas=token)
            case b"incr" | b"decr":
                exptime = self._draw.choice((exptime, NOT_CREATED))
                extras = struct.pack("!QQI", self._delta(), self._delta(), exptime)
                return request._replace(extras=extras, cas=token)
            case b"delete":
                return request._replace(cas=token)
            case b"touch" | b"gat":
                return request._replace(extras=exptime.to_bytes(4))
            case b"stats":
                return request._replace(key=self._draw.choice(TOPICS))
            case b"verbosity":
                return request._replace(key=b"", extras=bytes(4))
            case b"mn" | b"version" | b"quit":
                return request._replace(key=b"")
        return request

    def _value(self) -> bytes:
        way = self._draw.random()
        if way < SELDOM / 2:
            return TOO_LONG
        return b"v%d" % next(self._serial) if way < 0.5 else self._draw.choice(VALUES)

    def _flags(self) -> int:
        return MAX_FLAGS + 1 if self._draw.random() < SELDOM else self._draw.choice(FLAGS)

    def _delta(self) -> int:
        return self._draw.choice((0, 1, 1, 5, 50, 2**63 - 1))

    def _exptime(self) -> int:
        """Mostly none, or seconds; else a date to come, or a time that is over."""
        if self._draw.random() < 0.85:
            return self._draw.choice((0, 0, 0, *LIVES_S))
        return self._draw.choice((-1, MONTH_S + 1, int(self._unix()) + 2, int(self._unix()) + 500))

    def _token(self, key: bytes) -> int:
        """Mostly the last one that was told; else an older one, or one that no entry has."""
        told, way = self.keys.get(key), self._draw.random()
        if not told or way < 0.1:
            return self._draw.choice((0, 2**63 - 1, 2**64 - 1))
        return told[-1] if way < 0.8 else self._draw.choice(told)


def _word(word: bytes | int) -> bytes:
    return word if isinstance(word, bytes) else b"%d" % word
