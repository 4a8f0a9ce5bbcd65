"""Generator of random Redis commands, driven by the server's command table and the documented
syntax.

``SYNTAX`` describes commands in the notation of the Redis documentation: ``[...]`` is optional,
``<a|b>`` is a choice, and ``...`` repeats the preceding token. Tokens listed in
``CommandGenerator.kinds`` are placeholders for arguments, and all other tokens are literals. If a
command is not in ``SYNTAX``, for example because it is new, the generator puts keys at its declared
key positions and arbitrary values elsewhere.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import count
from typing import Any, Final

from jepsen_like.simulation.commands.redis_model import (
    BY_SHA,
    COMMANDS,
    DUMPS,
    LOOSELY_CHECKED,
    SCRIPTS,
    sha_of,
)
from raftcache.compat.redis.commands.spec import CommandSpec

EXPIRY: Final = "EX seconds|PX ms|EXAT date|PXAT date-ms"
SYNTAX: Final = {
    "set": f"key value [NX|XX|IFEQ value] [GET] [{EXPIRY}|KEEPTTL]",
    "getex": f"key [{EXPIRY}|PERSIST]",
    "setex": "key seconds value",
    "psetex": "key ms value",
    "expire": "key seconds [NX|XX|GT|LT|XX GT|XX LT]",
    "pexpire": "key ms [NX|XX|GT|LT]",
    "expireat": "key date [NX|XX|GT|LT]",
    "pexpireat": "key date-ms [NX|XX|GT|LT]",
    "copy": "key key [DB <0|1>] [REPLACE]",
    "move": "key <0|1|2|16>",
    "mget": "any-key ...",
    "mset": "key value key value",
    "msetnx": "key value key value",
    "del": "any-key ...",
    "unlink": "any-key ...",
    "exists": "any-key ...",
    "touch": "any-key ...",
    "setrange": "key offset value",
    "getrange": "key index index",
    "substr": "key index index",
    "setbit": "key bit-offset <0|1>",
    "getbit": "key bit-offset",
    "bitcount": "key [index index [BYTE|BIT]]",
    "bitpos": "key <0|1> [index [index [BYTE|BIT]]]",
    "bitop": "<<AND|OR|XOR> key key key|NOT key key>",
    "bitfield": "key [GET type bit-offset] [OVERFLOW <WRAP|SAT|FAIL>]"
    " [<SET|INCRBY> type bit-offset integer] [<SET|INCRBY> type bit-offset integer]",
    "bitfield_ro": "key GET type bit-offset GET type bit-offset",
    "lcs": "key key [LEN]",
    "restore": "key <0 dump [REPLACE]|ms dump [REPLACE]|date-ms dump ABSTTL>",
    "incrby": "key number",
    "decrby": "key number",
    "incrbyfloat": "key float",
    "increx": "key [BYINT integer] [LBOUND number] [UBOUND number] [SATURATE]"
    f" [{EXPIRY}|PERSIST] [ENX]",
    "delex": "key [IFEQ value|IFNE value]",
    "ping": "[value]",
    "select": "<0|0|1|2|16>",
    "auth": "<default value|value>",
    "hello": "[<2|3> [SETNAME name]]",
    "wait": "<0|1> <0|100>",
    "command": "<COUNT|LIST|INFO get set|GETKEYS get key>",
    "config": "<GET maxmemory|RESETSTAT|SET slowlog-max-len 100|SET appendonly yes"
    "|SET maxmemory-policy <cache-lru|allkeys-lru|cache-lfu|allkeys-s3fifo|allkeys-random>>",
    "acl": "<WHOAMI|LIST|USERS|CAT|GETUSER default|LOG>",
    "module": "LIST",
    "pubsub": "<CHANNELS|NUMPAT|NUMSUB name>",
    "info": "<clients|persistence|keyspace|stats>",
    "client": "<ID|GETNAME|SETNAME name|INFO|LIST|NO-EVICT ON|GETREDIR|TRACKINGINFO"
    "|KILL ID 999999999|PAUSE 20 <WRITE|ALL>|UNBLOCK 999999999|SETINFO lib-name name>",
    "cluster": "<INFO|KEYSLOT key|MYID|LINKS>",
    "object": "<ENCODING|REFCOUNT|IDLETIME> key",
    "memory": "<USAGE key|STATS|DOCTOR|PURGE>",
    "slowlog": "<LEN|GET|RESET>",
    "latency": "<LATEST|RESET|HISTOGRAM get>",
    "quit": "",
    "flushall": "[ASYNC|SYNC]",
    "flushdb": "[ASYNC|SYNC]",
    "sentinel": "<MYID|MASTERS>",
    "subscribe": "<+switch-master|name>",
    "psubscribe": "<+*|name>",
    "ssubscribe": "name",
    "sunsubscribe": "",
    "publish": "name value",
    "spublish": "name value",
    "unsubscribe": "",
    "punsubscribe": "",
    "keys": "pattern",
    "scan": "0 MATCH pattern [COUNT 100]",
    "shutdown": "[NOSAVE]",
    "script": "<LOAD source|LOAD source|EXISTS sha ...|FLUSH|KILL>",
}


@cache
def parse_syntax(syntax: str) -> list[Any]:
    """Parse a syntax string into a list of tokens and choices, which are tuples of such lists."""
    tokens = re.findall(r"[\[\]<>|]|[^\s\[\]<>|]+", syntax)
    return _choice(iter(tokens), "")[0]


def _choice(tokens: Iterator[str], end: str) -> tuple[list[Any], ...]:
    sequences: list[list[Any]] = [[]]
    for token in tokens:
        if token == end:
            break
        if token == "|":
            sequences.append([])
        elif token == "<":
            sequences[-1].append(_choice(tokens, ">"))
        elif token == "[":
            sequences[-1].append((*_choice(tokens, "]"), []))
        else:
            sequences[-1].append(token)
    return tuple(sequences)


class CommandGenerator:
    """Generates random invocations of the Redis commands in ``table``."""

    def __init__(
        self, rng: random.Random, table: Mapping[bytes, CommandSpec], unix: Callable[[], float]
    ) -> None:
        """Create a generator. ``unix`` returns the current Unix time in seconds."""
        self._rng = rng
        self.key_commands = [
            each
            for each in table.values()
            if each.keys_at[0]
            and not each.numkeys_at
            and "noscript" not in each.flags
            and each.name in COMMANDS.keys() - LOOSELY_CHECKED
        ]
        """Commands that take keys and are allowed in transactions and scripts."""
        self._serial = count(1)
        self.keys: Sequence[bytes] = ()
        """Keys to use in generated commands. They all hash to the same slot."""
        self.other_slot_keys: Sequence[bytes] = ()
        """Keys in other slots. Empty within transactions and scripts."""
        choose, uniform = rng.choice, rng.uniform
        self.kinds: dict[str, Callable[[], bytes]] = {
            "key": lambda: choose(self.keys),
            "any-key": lambda: choose((*self.keys, *self.other_slot_keys)),
            "value": self._value,
            "number": lambda: choose((b"1", b"-1", b"0", b"7", b"-100", b"%d" % 2**62, b"x")),
            "index": lambda: b"%d" % rng.randint(-8, 8),
            "offset": lambda: choose((b"0", b"3", b"20", b"-1", b"%d" % 2**40)),
            "bit-offset": lambda: choose((b"0", b"7", b"12", b"100", b"#1", b"-1")),
            "type": lambda: choose((b"u1", b"u8", b"i5", b"i64", b"u63")),
            "integer": lambda: choose((b"1", b"-1", b"100", b"-300", b"%d" % 2**62)),
            "dump": lambda: choose(list(DUMPS)),
            "float": lambda: choose((b"0.1", b"-2.5", b"3", b"1e3", b"10.50", b"x", b"")),
            "seconds": lambda: choose((b"1", b"2", b"100", b"1000000", b"0", b"-1", b"x")),
            "ms": lambda: choose((b"%d" % rng.randint(1, 3000), b"100000", b"0", b"-5")),
            "lifetime": lambda: b"%d" % rng.randint(500, 100_000),
            "date": lambda: choose((b"%d" % (unix() + uniform(-2, 5)), b"33177117420", b"1")),
            "date-ms": lambda: choose(
                (b"%d" % (1000 * (unix() + uniform(-2, 5))), b"33177117420123", b"1")
            ),
            "pattern": lambda: self.keys[0][:-1] + choose((b"*", b"?", b"[ab]", b"a")),
            "name": lambda: choose((b"me", b"you")),
            "word": lambda: choose((b"0", b"1", b"-1", b"10", b"2.5", b"NX", b"GET", b"x", b"*")),
            "source": lambda: choose(list(SCRIPTS)),
            "sha": lambda: choose((*BY_SHA, b"f" * 40)),
        }

    def command(self, spec: CommandSpec) -> tuple[bytes, ...]:
        """Generate the name and random arguments of the command ``spec``."""
        name = spec.name.encode()
        if spec.numkeys_at and spec.name not in SYNTAX:
            return self._script(spec)
        syntax = SYNTAX.get(spec.name)
        if syntax is None:
            syntax = self._syntax_from_declaration(spec)
        if self._rng.random() < 0.1:
            name = name.upper()
        return name, *self._expand(parse_syntax(syntax))

    def _expand(self, tokens: list[Any]) -> Iterator[bytes]:
        last: Any = ""
        for token in tokens:
            if token == "...":
                yield from self._expand([last] * self._rng.randint(0, 4))
            elif isinstance(token, tuple):
                yield from self._expand(self._rng.choice(token))
            else:
                kind = self.kinds.get(token)
                yield token.encode() if kind is None else kind()
            last = token

    def _syntax_from_declaration(self, spec: CommandSpec) -> str:
        min_args = abs(spec.arity)
        first, last, step = spec.keys_at
        size = min_args if spec.arity > 0 else min_args + self._rng.choice((0, 0, 1, 2))
        tokens = ["word"] * min(size, spec.values) + ["value"] * (size - spec.values)
        if first:
            for position in range(first, (last if last > 0 else size + last) + 1, step):
                tokens[position : position + 1] = ["key"]
        if spec.subcommands:
            tokens[1] = self._rng.choice(list(spec.subcommands))
            arity = spec.subcommands[tokens[1]]
            tokens = tokens[: abs(arity)] + ["word"] * (abs(arity) - len(tokens))
        return " ".join(tokens[1:])

    def _script(self, spec: CommandSpec) -> tuple[bytes, ...]:
        """Generate a command that runs one of the Lua scripts that the model supports."""
        rng = self._rng
        source = rng.choice(list(SCRIPTS))
        size, kinds, _ = SCRIPTS[source]
        if spec.reads:
            source, (size, kinds, _) = next(iter(SCRIPTS.items()))
        keys = rng.sample(self.keys, size)
        argv = [self.kinds[kind]() for kind in kinds] or self.nested_command()
        by_sha = "sha" in spec.name
        return (
            spec.name.encode(),
            sha_of(source) if by_sha else source,
            b"%d" % size,
            *keys,
            *argv,
        )

    def nested_command(self) -> tuple[bytes, ...]:
        """Generate a command for use inside a transaction or script."""
        other_slot_keys, self.other_slot_keys = self.other_slot_keys, ()
        args = self.command(self._rng.choice(self.key_commands))
        self.other_slot_keys = other_slot_keys
        return args

    def _value(self) -> bytes:
        rng = self._rng
        roll = rng.random()
        if roll < 0.6:
            return b"v%d" % next(self._serial)
        if roll < 0.8:
            return rng.choice((b"0", b"5", b"-12", b"3.5", b"10.50", b"%d" % (2**63 - 1)))
        return rng.choice((b"", b" 5", b"\r\n$-1\r\n\x00\xff", b"long" * 300))
