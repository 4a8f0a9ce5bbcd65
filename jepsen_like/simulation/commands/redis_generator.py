"""Generator of random Redis commands, driven by the server's command table and the documented
syntax.

``SYNTAX`` describes commands in the notation of the Redis documentation: ``[...]`` is optional,
``<a|b>`` is a choice, and ``...`` repeats the preceding token. Tokens listed in
``RedisGenerator._kinds`` are placeholders for arguments, and all other tokens are literals. If a
command is not in ``SYNTAX``, for example because it is new, the generator puts keys at its declared
key positions and arbitrary values elsewhere.
"""

import hashlib
import random
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Final

from jepsen_like.clients.resp import Args
from jepsen_like.simulation.commands.collections import CollectionGenerator, collection_commands
from jepsen_like.simulation.commands.generator import OVERSIZED_VALUE, RequestGenerator
from jepsen_like.simulation.commands.shared_commands import ANY_COMMAND, SKEW, SWAP
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec

EXCLUDED: Final = ("flushall", "flushdb")
"""Commands that would delete the keys of all other clients."""
LAST_COMMANDS: Final = (
    "readonly",
    "asking",
    "subscribe",
    "psubscribe",
    "ssubscribe",
    "monitor",
    "quit",
)
"""Commands that change the mode of their connection or close it."""
VERIFYING_READS: Final = (b"get", b"get", b"pexpiretime", b"pttl", b"ttl", b"strlen")
DUMPS: Final = (
    b"\x00\x04text\n\x00|\xf3&m\xca\xb5\xa51",
    b"\x00\xc0\xf4\n\x00Dt\xce\xd7Z\xa7\xef\x82",
    b"\x00\xc3\n@\xc8\x02aba\xe0\xba\x01\x01ab\n\x00$\xa6\xe8Ap\xc0\xc6\x8c",
)
"""Redis's ``DUMP`` payloads of a plain string, an integer and a compressed string."""
SCRIPTS: Final = {
    ANY_COMMAND: "1 key",
    SWAP: "2 key key",
    SKEW: "2 key key value",
    b"""local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return count""": "1 key ms",
    b"""if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end
return 0""": "1 key value",
    b"""local value = redis.call('GET', KEYS[1])
if value then redis.call('PEXPIRE', KEYS[1], ARGV[1]) return type(value) end
return tostring(value)""": "1 key ms",
    b"""redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return redis.call('GET', KEYS[1])""": "1 key value ms",
    b"redis.setresp(3) redis.call('SET', KEYS[1], ARGV[1]) while true do end": "1 key value",
}
"""The syntax of each script's arguments."""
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
    "mget": "key ...",
    "mset": "key value key value",
    "msetnx": "key value key value",
    "del": "key ...",
    "unlink": "key ...",
    "exists": "key ...",
    "touch": "key ...",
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
    "|SET maxmemory-policy <cache-lru|allkeys-lru|cache-lfu|allkeys-s3fifo>>",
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


def _sha(source: bytes) -> bytes:
    return hashlib.sha1(source).hexdigest().encode()


class RedisGenerator(RequestGenerator[Args]):
    def __init__(self, rng: random.Random, unix: Callable[[], float]) -> None:
        super().__init__(rng, unix)
        self._collections = CollectionGenerator(rng)
        omitted = {*EXCLUDED, *LAST_COMMANDS, *(each.name for each in collection_commands())}
        self._commands = [each for each in TABLE.values() if each.name not in omitted]
        self._scripts = [each for each in self._commands if each.numkeys_at]
        self._key_commands = [
            x for x in self._commands if x.keys_at[0] and "noscript" not in x.flags
        ]
        """Commands that take keys and are allowed in transactions and scripts."""
        choose = rng.choice
        self._kinds: dict[str, Callable[[], bytes]] = {
            "key": lambda: choose(self.keys),
            "value": self._value,
            "number": lambda: choose((b"1", b"-1", b"0", b"7", b"-100", b"%d" % 2**62, b"x")),
            "index": lambda: b"%d" % rng.randint(-8, 8),
            "offset": lambda: choose((b"0", b"3", b"20", b"-1", b"%d" % 2**40)),
            "bit-offset": lambda: choose((b"0", b"7", b"12", b"100", b"#1", b"-1")),
            "type": lambda: choose((b"u1", b"u8", b"i5", b"i64", b"u63")),
            "integer": lambda: choose((b"1", b"-1", b"100", b"-300", b"%d" % 2**62)),
            "dump": lambda: choose(DUMPS),
            "float": lambda: choose((b"0.1", b"-2.5", b"3", b"1e3", b"10.50", b"x", b"")),
            "seconds": lambda: self._time(self._ttl_s(), b"0", b"-1", b"x"),
            "ms": lambda: self._time(self._ttl_ms(), b"0", b"-5"),
            "date": lambda: self._time(self._date_ms() // 1000, b"33177117420", b"1"),
            "date-ms": lambda: self._time(self._date_ms(), b"33177117420123", b"1"),
            "pattern": lambda: self.keys[0][:-1] + choose((b"*", b"?", b"[ab]", b"a")),
            "name": lambda: choose((b"me", b"you")),
            "word": lambda: choose((b"0", b"1", b"-1", b"10", b"2.5", b"NX", b"GET", b"x", b"*")),
            "source": lambda: choose(list(SCRIPTS)),
            "sha": lambda: choose((*map(_sha, SCRIPTS), b"f" * 40)),
        }

    def requests(self) -> list[Args]:
        rng = self._rng
        commands = list[Args]()
        if rng.random() < 0.2:
            commands.append((b"hello", b"3"))
        if rng.random() < 0.1:
            return commands + self._collections.pipeline([key.decode() for key in self.keys])
        for _ in range(rng.choice((1, 1, 2, 5, 20))):
            commands += self._transaction() if rng.random() < 0.08 else self._command_and_read()
        if rng.random() < 0.15:
            commands.append(self.command(TABLE[rng.choice(LAST_COMMANDS).upper().encode()]))
        return commands

    def _command_and_read(self) -> list[Args]:
        """Generate any command, and sometimes a read that reveals its effect."""
        rng = self._rng
        (specs,) = rng.choices((self._scripts, self._key_commands, self._commands), (1, 5, 4))
        args = self.command(rng.choice(specs))
        keys = [arg for arg in args if arg in self.keys]
        if keys and rng.random() < 0.3:
            return [args, (rng.choice(VERIFYING_READS), rng.choice(keys))]
        return [args]

    def _transaction(self) -> list[Args]:
        rng = self._rng
        before = list[Args]()
        for _ in range(rng.choice((0, 0, 1, 2))):
            before += [(b"watch", *rng.sample(self.keys, 2)), self._key_command()]
        queued = [self._key_command() for _ in range(rng.randint(0, 6))]
        if (roll := rng.random()) < 0.1:  # aborts the transaction
            queued.append((b"get",) if roll < 0.07 else (b"set", self.keys[0], OVERSIZED_VALUE))
        return [*before, (b"multi",), *queued, (b"exec" if rng.random() < 0.8 else b"discard",)]

    def command(self, spec: CommandSpec) -> Args:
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
                kind = self._kinds.get(token)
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

    def _script(self, spec: CommandSpec) -> Args:
        source = ANY_COMMAND if self._rng.random() < 0.3 else self._rng.choice(list(SCRIPTS))
        args = [*self._expand(parse_syntax(SCRIPTS[source]))]
        if source == ANY_COMMAND:
            args += self._key_command()
        return spec.name.encode(), _sha(source) if "sha" in spec.name else source, *args

    def _key_command(self) -> Args:
        return self.command(self._rng.choice(self._key_commands))

    def _time(self, usual: int, *unusual: bytes) -> bytes:
        return b"%d" % usual if self._rng.random() < 0.7 else self._rng.choice(unusual)

    def _value(self) -> bytes:
        rng = self._rng
        roll = rng.random()
        if roll < 0.6:
            return b"v%d" % next(self._serial)
        if roll < 0.8:
            return rng.choice((b"0", b"5", b"-12", b"3.5", b"10.50", b"%d" % (2**63 - 1)))
        return rng.choice((b"", b" 5", b"\r\n$-1\r\n\x00\xff", b"long" * 300))
