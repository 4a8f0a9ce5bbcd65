"""Generator of memcached requests, driven by the server's command tables.

A command that the generator does not know gets a key followed by numeric arguments.
"""

from __future__ import annotations

import base64
import random
import struct
from collections.abc import Callable
from itertools import count
from typing import Final

from jepsen_like.clients.memcached_protocol import Frame, TextRequest
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES
from jepsen_like.simulation.commands.memcached_model import (
    EXCLUDED,
    MAX_FLAGS,
    MAX_KEY_BYTES,
    MAX_STALE_FLAGS,
    MODES,
    MONTH_S,
    NOT_CREATED,
    UNSUPPORTED_FLAGS,
)
from raftcache.compat.memcached.connection import COMMANDS
from raftcache.compat.memcached.parser import VERBS
from raftcache.compat.memcached.statistics import STATISTICS

META_FLAGS: Final = {
    b"mg": b"bcfkNOqRstTuv",
    b"ms": b"bcCFIkMOqT",
    b"md": b"bCIkOqT",
    b"ma": b"bcCDJkMNOqtTv",
    b"me": b"b",
}
"""Documented flags of each meta command."""
STATS_ARGS: Final = (b"reset", *(arg for arg in STATISTICS if arg not in (b"", b"conns")))
"""Omits ``stats`` and ``stats conns``, which describe the real process and are nondeterministic."""
VALUES: Final = (b"", b"0", b"7", b"7", b"41", b"-3", b"%d" % (2**63 - 2), b"a\r\nEND\r\n\x80")
OVERSIZED_VALUE: Final = bytes(MAX_VALUE_BYTES + 1)
FLAGS: Final = (0, 0, 0, 1, 5, MAX_STALE_FLAGS, MAX_STALE_FLAGS + 1, MAX_FLAGS)
TTLS_S: Final = (1, 1, 2, 100, 100, MONTH_S)
INVALID_PROBABILITY: Final = 0.01
"""Probability of each kind of invalid input."""


class MemcachedGenerator:
    """A generator of random memcached requests for the keys in ``self.keys``."""

    def __init__(self, rng: random.Random, unix: Callable[[], float]) -> None:
        """Create a generator. ``unix`` returns the current simulated time as Unix seconds."""
        self._rng = rng
        self._unix = unix
        self._serial = count(1)
        self.keys: dict[bytes, list[int]] = {}
        """Most recently observed CAS tokens by key, oldest first."""
        self.names = [name for name in COMMANDS if name not in EXCLUDED]
        self.opcodes = [code for code, verb in enumerate(VERBS) if verb and verb not in EXCLUDED]

    def key(self) -> bytes:
        """Return a random key, occasionally padded beyond the maximum length."""
        key = self._rng.choice(list(self.keys))
        return (
            key.ljust(MAX_KEY_BYTES + 1, b"x") if self._rng.random() < INVALID_PROBABILITY else key
        )

    def text(self, name: bytes, key: bytes, flags: bytes = b"") -> TextRequest:
        """Generate a text protocol command. A meta command gets ``flags`` and random others."""
        if name in META_FLAGS:
            return self._meta(name, key, flags)
        rng, kind, value = self._rng, COMMANDS[name], None
        args: list[bytes | int]
        match name:
            case b"get" | b"gets" | b"gat" | b"gats":
                args = [self._exptime()] if name.startswith(b"gat") else []
                args += [key, *(self.key() for _ in range(rng.choice((0, 0, 1, 3))))]
            case b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas":
                value = self._value()
                args = [key, self._flags(), self._exptime(), len(value)]
                args += [self._token(key)] if name == b"cas" else []
            case b"incr" | b"decr":
                args = [key, self._delta()]
            case b"touch":
                args = [key, self._exptime()]
            case b"stats":
                args = [rng.choice(STATS_ARGS)]
            case b"verbosity":
                args = [1]
            case _:
                args = [1 if position else key for position in range(kind.min_args - 1)]
        if kind.max_args is not None and rng.random() < 0.15:
            args.append(b"noreply")
        return TextRequest((name, *map(_to_bytes, args)), value)

    def _meta(self, name: bytes, key: bytes, required: bytes) -> TextRequest:
        rng = self._rng
        letters = [bytes((x,)) for x in META_FLAGS[name] if x in required or rng.random() < 0.3]
        # the protocol does not specify which takes precedence
        if b"N" in letters and b"T" in letters:
            letters.remove(b"T")
        if name in UNSUPPORTED_FLAGS and rng.random() < 3 * INVALID_PROBABILITY:
            letters.append(bytes((rng.choice(UNSUPPORTED_FLAGS[name]),)))
        rng.shuffle(letters)
        args = [letter + _to_bytes(self._argument(name, letter, key)) for letter in letters]
        arg = base64.b64encode(key) if b"b" in letters else key
        if name != b"ms":
            return TextRequest((name, arg, *args))
        value = self._value()
        return TextRequest((name, arg, _to_bytes(len(value)), *args), value)

    def _argument(self, name: bytes, letter: bytes, key: bytes) -> bytes | int:
        """Generate the argument of a meta flag."""
        rng = self._rng
        modes = list(MODES) if name == b"ms" else [b"I", b"+", b"D", b"-"]
        arguments: dict[bytes, Callable[[], bytes | int]] = {
            b"C": lambda: self._token(key),
            b"D": self._delta,
            b"F": self._flags,
            b"J": self._delta,
            b"M": lambda: rng.choice(modes),
            b"N": lambda: rng.choice((0, *TTLS_S)),
            b"O": lambda: next(self._serial),
            b"R": lambda: rng.choice((1, 30, 200, 200)),
            b"T": self._exptime,
        }
        return arguments[letter]() if letter in arguments else b""

    def frame(self, opcode: int, key: bytes, cas: float = 0.3) -> Frame:
        """Generate a binary request. ``cas`` is the probability that a write has a CAS token."""
        request = Frame(opcode, key, opaque=next(self._serial))
        exptime = self._exptime()
        exptime = MONTH_S + 1 if exptime < 0 else exptime
        token = self._token(key) if self._rng.random() < cas else 0
        match VERBS[opcode]:
            case b"set" | b"add" | b"replace":
                extras = struct.pack("!II", self._flags(), exptime)
                return request._replace(extras=extras, value=self._value(), cas=token)
            case b"append" | b"prepend":
                return request._replace(value=self._value(), cas=token)
            case b"incr" | b"decr":
                exptime = self._rng.choice((exptime, NOT_CREATED))
                extras = struct.pack("!QQI", self._delta(), self._delta(), exptime)
                return request._replace(extras=extras, cas=token)
            case b"delete":
                return request._replace(cas=token)
            case b"touch" | b"gat":
                return request._replace(extras=exptime.to_bytes(4))
            case b"stats":
                return request._replace(key=self._rng.choice(STATS_ARGS))
            case b"verbosity":
                return request._replace(key=b"", extras=bytes(4))
            case b"mn" | b"version" | b"quit":
                return request._replace(key=b"")
        return request

    def _value(self) -> bytes:
        roll = self._rng.random()
        if roll < INVALID_PROBABILITY / 2:
            return OVERSIZED_VALUE
        return b"v%d" % next(self._serial) if roll < 0.5 else self._rng.choice(VALUES)

    def _flags(self) -> int:
        return (
            MAX_FLAGS + 1 if self._rng.random() < INVALID_PROBABILITY else self._rng.choice(FLAGS)
        )

    def _delta(self) -> int:
        return self._rng.choice((0, 1, 1, 5, 50, 2**63 - 1))

    def _exptime(self) -> int:
        """Return 0 or a relative TTL, or sometimes a Unix time or a past time."""
        if self._rng.random() < 0.85:
            return self._rng.choice((0, 0, 0, *TTLS_S))
        return self._rng.choice((-1, MONTH_S + 1, int(self._unix()) + 2, int(self._unix()) + 500))

    def _token(self, key: bytes) -> int:
        """Return the latest observed CAS token, or sometimes an outdated or impossible one."""
        observed, roll = self.keys.get(key), self._rng.random()
        if not observed or roll < 0.1:
            return self._rng.choice((0, 2**63 - 1, 2**64 - 1))
        return observed[-1] if roll < 0.8 else self._rng.choice(observed)


def _to_bytes(arg: bytes | int) -> bytes:
    return arg if isinstance(arg, bytes) else b"%d" % arg
