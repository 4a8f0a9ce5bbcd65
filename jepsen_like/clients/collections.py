"""Generator of random Redis commands on collections, which ``checkers.collections`` verifies.

The commands operate on sets of three keys of the same type. Two of the keys share a hash tag, and
the third may be in any Raft group. Multi-key commands and transactions therefore run both within
and across groups. Only a few member and field names are used, so that clients contend for them.
Values and list elements are unique.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final

from jepsen_like.clients.keys import Key, KeyKind, members
from jepsen_like.clients.resp import Error, Map, Null, Simple

Command = tuple[str, ...]

TRANSACTION_SHARE: Final = 0.25
READ_ALL_SHARE: Final = 0.1
MEMBERS: Final = (*"pqrstuv", "long" * 17)
"""Field and member names. The last is too long for the compact encoding of hashes and sets."""
KEY_COMMANDS: Final = ("RENAME A B", "COPY A B", "COPY A B REPLACE", "DEL A")
KEY_COMMAND_SHARE: Final = 0.08

COMMANDS: Final = {
    KeyKind.HASH: (
        *("HSET A M V", "HSET A M V M V M V", "HSETNX A M V", "HINCRBY A count N"),
        *("HDEL A M M", "HDEL A count M", "HGET A M"),
    ),
    KeyKind.LIST: (
        *("LPUSH A V", "RPUSH A V V", "RPUSH A V V V V", "LPOP A", "RPOP A", "LTRIM A -N -1"),
        *("LMOVE A B E E", "LMOVE A B E E", "LMOVE A A E E", "LMPOP 2 A B E"),
    ),
    KeyKind.SET: (
        *("SADD A M", "SADD A M M M", "SADD A N N", "SREM A M N", "SMOVE A B M", "SMOVE A B N"),
        *("SINTER A B", "SDIFFSTORE C A B", "SDIFFSTORE A A B"),
    ),
    KeyKind.SORTED_SET: (
        *("ZADD A N M", "ZADD A -N M", "ZINCRBY A N M", "ZINCRBY A N M", "ZREM A M", "ZPOPMIN A"),
        *("ZRANK A M", "ZUNIONSTORE C 2 A B AGGREGATE MAX"),
    ),
    KeyKind.STREAM: (
        *["XADD A 1-* field V"] * 5,
        *["XGROUP CREATE A g 0 MKSTREAM", "XREADGROUP GROUP g W COUNT 2 STREAMS A >"] * 2,
        "XREADGROUP GROUP g W COUNT 1 STREAMS A B > >",
        "XREADGROUP GROUP g W COUNT N STREAMS A 0",
        *["XAUTOCLAIM A g W 0 0 COUNT 2"] * 2,
        "XACK A g I I I",
        *("XDEL A I", "XTRIM A MAXLEN N"),
    ),
}
"""Command templates for each collection type.

``A``, ``B`` and ``C`` stand for distinct keys, ``V`` for a unique value, ``M`` for a member or
field, ``N`` for a number, ``E`` for a list end, ``W`` for a stream consumer and ``I`` for a stream
entry ID.
"""
MORE_COMMANDS: Final = {
    KeyKind.HASH: (
        "HGETDEL A FIELDS 1 D",
        *("HMGET A M M", "HEXISTS A M", "HSTRLEN A M", "HLEN A", "HKEYS A", "HVALS A"),
        *("HINCRBY A count Z", "HSET A M V M V"),
    ),
    KeyKind.LIST: (
        *("RPUSH A D D D", "LPUSH A D D", "LPUSHX A D", "RPUSHX A D D", "LPOP A S", "RPOP A S"),
        *("RPOPLPUSH A B", "LMPOP 2 B A E COUNT S", "LTRIM A Z Z", "LSET A Z D", "LREM A Z D"),
        *("LINSERT A BEFORE|AFTER D V", "LPOS A D RANK|MAXLEN S", "LPOS A D RANK -1|-2 COUNT 0|2"),
        *("LRANGE A Z Z", "LINDEX A Z", "LLEN A"),
    ),
    KeyKind.SET: (
        *("SADD A D D N", "SMOVE A A M", "SUNION A B", "SDIFF A B C", "SUNIONSTORE C A B"),
        *("SINTERSTORE C A B", "SINTERCARD 2 A B LIMIT 0|1|2", "SCARD A", "SISMEMBER A M"),
        "SMISMEMBER A M N",
    ),
    KeyKind.SORTED_SET: (
        *("ZADD A S M S M S M", "ZADD A NX|XX|GT|LT Z M", "ZADD A NX|XX|GT|LT CH S D S D"),
        *("ZADD A NX|XX|GT|LT INCR Z D", "ZADD A 1.5 M", "ZCARD A", "ZSCORE A M", "ZMSCORE A M M"),
        *("ZREVRANK A M", "ZPOPMIN A S", "ZPOPMAX A S", "ZMPOP 2 B A MIN|MAX COUNT S"),
        *("ZRANGE A Z Z REV|WITHSCORES", "ZRANGE A L H BYSCORE LIMIT 0|1 -1|1|2", "ZCOUNT A L H"),
        *(
            "ZREVRANGE A Z Z",
            "ZRANGEBYSCORE A L H WITHSCORES",
            "ZREVRANGEBYSCORE A H L LIMIT 0|1 S",
        ),
        *("ZREMRANGEBYRANK A Z Z", "ZREMRANGEBYSCORE A L H", "ZRANGESTORE B A Z Z"),
        *("ZUNION 2 A B WEIGHTS S Z WITHSCORES", "ZINTER 2 A B AGGREGATE SUM|MIN|MAX WITHSCORES"),
        *("ZDIFF 2 A B", "ZINTERSTORE C 2 A B WEIGHTS S S", "ZDIFFSTORE C 2 A B"),
    ),
    KeyKind.STREAM: (
        *("XADD A MAXLEN N 1-* field V", "XADD A NOMKSTREAM 1-* field V", "XTRIM A MINID I"),
        *("XLEN A", "XRANGE A I + COUNT S", "XRANGE A (1-1 I", "XREVRANGE A + I COUNT S"),
        *("XREAD COUNT S STREAMS A I", "XGROUP SETID A g 0|$|1-1", "XGROUP CREATE A h $"),
        *("XGROUP CREATECONSUMER|DELCONSUMER A g W", "XGROUP DESTROY A g|h", "XPENDING A g"),
        *("XREADGROUP GROUP g|h W COUNT 1 NOACK STREAMS A >", "XREADGROUP GROUP g W STREAMS A I"),
        *("XCLAIM A g W 0 I I I", "XCLAIM A g W 0 I I FORCE|JUSTID", "XPENDING A g I + S W"),
        *("XCLAIM A g W 0 I I RETRYCOUNT N", "XAUTOCLAIM A g W 0 I COUNT S JUSTID"),
    ),
}
"""Additional command templates.

The linearizability workloads omit them, because there are too many.

``D`` stands for one of 3 members, ``S`` for a number from 1 to 3, ``Z`` for one from -3 to 3, and
``L`` and ``H`` for the bounds of a range of scores. ``x|y`` is either ``x`` or ``y``.
"""
TIMED_COMMANDS: Final = {
    KeyKind.HASH: (),
    KeyKind.LIST: (
        *("BLPOP|BRPOP B A 0", "BLMOVE A B E E 0", "BRPOPLPUSH A B 0", "BLMPOP 0 2 A B E COUNT S"),
    ),
    KeyKind.SET: ("SPOP A", "SPOP A S", "SRANDMEMBER A N"),
    KeyKind.SORTED_SET: (
        *("BZPOPMIN|BZPOPMAX B A 0", "BZMPOP 0 2 A B MIN|MAX COUNT S", "ZADD C 0 D 0 D"),
        "ZRANGEBYLEX|ZLEXCOUNT|ZREMRANGEBYLEX C -|[p|(p +|[q|(r",
    ),
    KeyKind.STREAM: (
        *("XADD C * field V", "XCLAIM A g W T I I I", "XCLAIM A g W 0 I I IDLE T"),
        *("XAUTOCLAIM A g W T 0 COUNT S", "XPENDING A g IDLE T - + N"),
    ),
}
"""Command templates whose replies a client cannot predict, or that may block.

``T`` stands for a number of milliseconds.
"""
SEEDING_COMMANDS: Final = {
    KeyKind.HASH: ("HSET A p V q V count 1", "HSET B p V r V"),
    KeyKind.LIST: ("RPUSH A D D D D D D", "RPUSH B D V"),
    KeyKind.SET: ("SADD A D D M M N", "SADD B D N N"),
    KeyKind.SORTED_SET: ("ZADD A S p S q Z r S M Z M", "ZADD B S D S D S M", "ZADD C 0 p 0 q 0 r"),
    KeyKind.STREAM: (
        *("XGROUP CREATE A g 0 MKSTREAM", *["XADD A 1-* field V"] * 4, "XADD B 1-* field V"),
        "XREADGROUP GROUP g W COUNT 3 STREAMS A >",
    ),
}
"""Command templates that fill the collections."""
FULL_READS: Final = {
    KeyKind.HASH: ("HGETALL A",),
    KeyKind.LIST: ("LRANGE A 0 -1",),
    KeyKind.SET: ("SMEMBERS A",),
    KeyKind.SORTED_SET: ("ZRANGE A 0 -1 WITHSCORES",),
    KeyKind.STREAM: ("XRANGE A - +", "XPENDING A g - + 1000", "XPENDING A g - + 1000 alice"),
}
"""Command templates that read the entire contents of a collection, by collection type."""


def read_all(key: Key) -> tuple[Command, ...]:
    """Return a transaction that reads all collections of ``members(key)`` in full."""
    return tuple(
        tuple(name if token == "A" else token for token in pattern.split())
        for name in members(key)
        for pattern in FULL_READS[key.kind]
    )


def delete_all(key: Key) -> tuple[Command, ...]:
    return tuple(("DEL", name) for name in members(key))


class CommandGenerator:
    """Generator of random collection commands. ``value`` must return unique values."""

    def __init__(self, rng: random.Random, value: Callable[[], str]) -> None:
        self._rng = rng
        self._placeholders: dict[str, Callable[[], str]] = {
            "V": value,
            "M": lambda: rng.choice(MEMBERS),
            "N": lambda: str(rng.randint(1, 8)),
            "-N": lambda: str(-rng.randint(1, 8)),
            "E": lambda: rng.choice(("LEFT", "RIGHT")),
            "W": lambda: rng.choice(("alice", "bob")),
            "I": lambda: f"1-{rng.randrange(rng.choice((4, 16)))}",
            "D": lambda: rng.choice(MEMBERS[:3]),
            "S": lambda: str(rng.randint(1, 3)),
            "Z": lambda: str(rng.randint(-3, 3)),
            "L": lambda: rng.choice(("-inf", "1", "(1", "2")),
            "H": lambda: rng.choice(("+inf", "2", "(3", "3")),
            "T": lambda: rng.choice(("1", "5", "50", "500")),
        }

    def commands(self, key: Key) -> tuple[Command, ...]:
        """Generate a single command or the commands of a transaction."""
        roll = self._rng.random()
        if roll < READ_ALL_SHARE:
            return read_all(key)
        count = self._rng.randint(2, 4) if roll < READ_ALL_SHARE + TRANSACTION_SHARE else 1
        return tuple(self.command(key.kind, members(key)) for _ in range(count))

    def command(self, kind: KeyKind, keys: Sequence[str]) -> Command:
        """Generate a command on some of ``keys``, of which there must be at least three."""
        rng = self._rng
        is_key_command = rng.random() < KEY_COMMAND_SHARE
        pattern = rng.choice(KEY_COMMANDS if is_key_command else COMMANDS[kind] + FULL_READS[kind])
        return self.expand(pattern, keys)

    def expand(self, pattern: str, keys: Sequence[str], *, shuffle: bool = True) -> Command:
        """Return a command with the placeholders of ``pattern`` replaced by random values.

        Args:
            shuffle: Whether to choose the keys at random, instead of in the order of ``keys``.
        """
        rng = self._rng
        names = dict(zip("ABC", rng.sample(keys, 3) if shuffle else keys, strict=True))

        def replace(token: str) -> str:
            if token in self._placeholders:
                return self._placeholders[token]()
            chosen = rng.choice(token.split("|")) if "|" in token else token
            return names.get(chosen, chosen)

        return tuple(map(replace, pattern.split()))


def plain_reply(reply: Any) -> Any:
    """Convert a parsed reply to the RESP2 form in which ``checkers.collections`` predicts it."""
    match reply:
        case list():
            return [*map(plain_reply, reply)]
        case Map(items):
            return [*map(plain_reply, items)]
        case Error():
            return {"error": reply.code.decode()}
        case Simple(data) | (bytes() as data):
            return data.decode("latin-1")
    return None if isinstance(reply, Null) else reply
