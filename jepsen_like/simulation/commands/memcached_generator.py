"""Generator of memcached requests, driven by the server's command tables.

A command that the generator does not know gets a key followed by numeric arguments.
"""

import base64
import struct
from collections.abc import Callable
from typing import Final

from jepsen_like.clients.memcached_protocol import Frame, Reply, TextRequest
from jepsen_like.simulation.commands.generator import OVERSIZED_VALUE, RequestGenerator
from raftcache.compat.memcached.connection import COMMANDS
from raftcache.compat.memcached.parser import VERBS
from raftcache.compat.memcached.statistics import STATISTICS

MemcachedRequest = TextRequest | Frame

EXCLUDED: Final = {
    b"flush_all": "deletes the keys of all other clients",
    b"quit": "closes the connection",
}
"""Commands that are never sent in any protocol, with the reason."""
MAX_KEY_BYTES: Final = 250
MAX_FLAGS: Final = 4294901759
MAX_STALE_FLAGS: Final = 65534
MONTH_S: Final = 30 * 24 * 3600
NO_OP = 0x0A
GET_WITH_KEY = 0x0C
QUIET_OPCODES: Final = (0x09, 0x0D, *range(0x11, 0x1B), 0x1E, 0x24)
NOT_CREATED: Final = 0xFFFFFFFF
"""The expiration time with which binary ``incr`` and ``decr`` do not create a missing key."""
UNSUPPORTED_FLAGS: Final = {b"mg": b"Ehl", b"ms": b"EN", b"md": b"E", b"ma": b"E"}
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
FLAGS: Final = (0, 0, 0, 1, 5, MAX_STALE_FLAGS, MAX_STALE_FLAGS + 1, MAX_FLAGS)
INVALID_PROBABILITY: Final = 0.01
"""Probability of each kind of invalid input."""


def may_be_silent(request: MemcachedRequest) -> bool:
    """Return whether ``request`` is quiet or has the ``noreply`` option."""
    if isinstance(request, Frame):
        return request.opcode in QUIET_OPCODES
    return request.args[-1] == b"noreply" or b"q" in request.args[2:]


class MemcachedGenerator(RequestGenerator[MemcachedRequest]):
    def requests(self) -> list[MemcachedRequest]:
        """Generate a few types of request, so that a pipeline often stays on the fast path."""
        rng = self._rng
        requests = list[MemcachedRequest]()
        opcodes = [code for code, verb in enumerate(VERBS) if verb and verb not in EXCLUDED]
        names = rng.sample([name for name in COMMANDS if name not in EXCLUDED], 3)
        if rng.random() < 0.3:  # meta commands are few but have many variants
            names = list(META_FLAGS)
        binary = rng.random() < 0.3
        for _ in range(rng.choice((1, 2, 4, 12))):
            key = self._key()
            read: MemcachedRequest
            if binary:
                requests.append(self._frame(rng.choice(opcodes), key))
                read = self._frame(GET_WITH_KEY, key)
            else:
                requests.append(self._text(rng.choice(names), key))
                read = TextRequest(rng.choice(((b"gets", key), (b"mg", key, b"v", b"t", b"f"))))
            if rng.random() < 0.5:
                requests.append(read)
        return requests

    def observe(self, request: MemcachedRequest, reply: Reply) -> None:
        """Remember the CAS token in a reply, for later conditional requests."""
        match request, reply:
            case Frame(key=key), Frame(cas=cas) if cas:
                self._remember(key, cas)
            case TextRequest(args=(b"gets" | b"gats", *_)), (bytes(line), _, *_):
                _, key, _, _, token = line.split()
                self._remember(key, int(token))

    def _key(self) -> bytes:
        """Return a random key, occasionally padded beyond the maximum length."""
        key = self._rng.choice(self.keys)
        return (
            key.ljust(MAX_KEY_BYTES + 1, b"x") if self._rng.random() < INVALID_PROBABILITY else key
        )

    def _text(self, name: bytes, key: bytes) -> TextRequest:
        if name in META_FLAGS:
            return self._meta(name, key)
        rng = self._rng
        kind = COMMANDS[name]
        value = None
        args: list[bytes | int]
        match name:
            case b"get" | b"gets" | b"gat" | b"gats":
                args = [self._exptime()] if name.startswith(b"gat") else []
                args += [key, *(self._key() for _ in range(rng.choice((0, 0, 1, 3))))]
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

    def _meta(self, name: bytes, key: bytes) -> TextRequest:
        rng = self._rng
        letters = [bytes((x,)) for x in META_FLAGS[name] if rng.random() < 0.3]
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
        modes = [b"S", b"E", b"R", b"A", b"P"] if name == b"ms" else [b"I", b"+", b"D", b"-"]
        arguments: dict[bytes, Callable[[], bytes | int]] = {
            b"C": lambda: self._token(key),
            b"D": self._delta,
            b"F": self._flags,
            b"J": self._delta,
            b"M": lambda: rng.choice(modes),
            b"N": lambda: rng.choice((0, self._ttl_s())),
            b"O": lambda: next(self._serial),
            b"R": self._ttl_s,
            b"T": self._exptime,
        }
        return arguments[letter]() if letter in arguments else b""

    def _frame(self, opcode: int, key: bytes) -> Frame:
        request = Frame(opcode, key, opaque=next(self._serial))
        exptime = self._exptime()
        exptime = MONTH_S + 1 if exptime < 0 else exptime
        token = self._token(key) if self._rng.random() < 0.3 else 0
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
            case b"mn" | b"version":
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
            return self._rng.choice((0, self._ttl_s()))
        return self._rng.choice((-1, MONTH_S, MONTH_S + 1, self._date_ms() // 1000))

    def _token(self, key: bytes) -> int:
        if self._rng.random() < 0.1:
            return self._rng.choice((0, 2**63 - 1, 2**64 - 1))
        return self._version(key)


def _to_bytes(arg: bytes | int) -> bytes:
    return arg if isinstance(arg, bytes) else b"%d" % arg
