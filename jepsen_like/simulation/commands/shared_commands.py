"""The few Redis commands that contending clients send, and their sequential specification."""

import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from jepsen_like.clients.resp import Args, Error, Null, Simple

OK: Final = Simple(b"OK")
LONG_TTL_S: Final = b"1000000"
"""Outlasts every run."""
ANY_COMMAND: Final = b"return redis.pcall(unpack(ARGV))"
SWAP: Final = b"""local one, other = redis.call('GET', KEYS[1]), redis.call('GET', KEYS[2])
if other then redis.call('SET', KEYS[1], other) else redis.call('DEL', KEYS[1]) end
if one then redis.call('SET', KEYS[2], one) else redis.call('DEL', KEYS[2]) end
return {one, other}"""
SKEW: Final = b"""local other = redis.call('GET', KEYS[2])
redis.call('SET', KEYS[1], ARGV[1])
return other"""


class Entry(NamedTuple):
    value: bytes | None = None
    """None if the key is missing."""
    has_ttl: bool = False
    version: int | None = None
    """Identifies the key's last write or removal in the log. None after a replayed one."""


State = dict[bytes, Entry]
"""An entry for each of the shared keys."""


def random_command(rng: random.Random, keys: Sequence[bytes]) -> Args:
    """Generate a command that is also allowed in a transaction."""
    key, other = rng.sample(keys, 2)
    value = b"%d" % rng.randrange(1000)
    commands: list[Args] = [
        (b"get", key),
        (b"mget", key, other),
        (b"exists", key, other),
        (b"set", key, value),
        (b"mset", key, value, other, value),
        (b"msetnx", key, value, other, value),
        (b"incr", key),
        (b"del", key, other),
        (b"expire", key, LONG_TTL_S),
        (b"persist", key),
        (b"rename", key, other),
        (b"renamenx", key, other),
        (b"copy", key, other),
        (b"copy", key, other, b"replace"),
    ]
    scripts: list[Args] = [
        (b"eval", ANY_COMMAND, b"1", rng.choice(keys), *rng.choice(commands)),
        (b"eval", SWAP, b"2", key, other),
        (b"eval", SKEW, b"2", key, other, value),
    ]
    return rng.choice(scripts if rng.random() < 0.4 else commands)


def replay(
    state: State, commands: Sequence[Args], watched: Mapping[bytes, Entry]
) -> Iterator[tuple[Any, State]]:
    """Yield each possible last reply to a command or a whole transaction, with the next state."""
    changed = any(state[key] != entry for key, entry in watched.items())
    # The removal of another key can abort a transaction that watches a missing key.
    if changed or any(entry.value is None for entry in watched.values()):
        yield Null.ARRAY, state
    if not changed:
        after = dict(state)
        if commands[0] == (b"multi",):
            yield [_execute(after, *args) for args in commands[1:-1]], after
        else:
            yield _execute(after, *commands[0]), after


def _execute(state: State, *args: bytes) -> Any:
    """Apply a command to ``state``, and return its reply."""
    reply: Any = OK
    match args:
        case b"get", key:
            reply = state[key].value or Null.VALUE
        case b"mget", *keys:
            reply = [_execute(state, b"get", key) for key in keys]
        case b"exists", *keys:
            reply = sum(state[key].value is not None for key in keys)
        case b"set" | b"mset", *pairs:
            state.update(zip(pairs[::2], map(Entry, pairs[1::2]), strict=True))
        case b"msetnx", *pairs:
            if reply := int(not _execute(state, b"exists", *pairs[::2])):
                _execute(state, b"mset", *pairs)
        case b"incr", key:
            reply = int(state[key].value or 0) + 1
            state[key] = Entry(b"%d" % reply, state[key].has_ttl)
        case b"del", *keys:
            reply = _execute(state, b"exists", *keys)
            state.update({key: Entry() for key in keys if state[key].value})
        case b"expire", key, _:
            if reply := _execute(state, b"exists", key):
                state[key] = Entry(state[key].value, has_ttl=True)
        case b"persist", key:
            if reply := int(state[key].has_ttl):
                state[key] = Entry(state[key].value)
        case b"eval", source, count, *rest:
            reply = _run_script(state, source, rest[: int(count)], rest[int(count) :])
        case _:
            reply = _copy_or_rename(state, *args)
    return reply


def _copy_or_rename(
    state: State, name: bytes, source: bytes, target: bytes, *options: bytes
) -> Any:
    if state[source].value is None:
        return 0 if name == b"copy" else Error(b"ERR no such key")
    if state[target].value and name != b"rename" and b"replace" not in options:
        return 0
    state[target] = state[source]._replace(version=None)
    if name != b"copy":
        state[source] = Entry()
    return OK if name == b"rename" else 1


def _run_script(state: State, source: bytes, keys: list[bytes], argv: list[bytes]) -> Any:
    if source == ANY_COMMAND:
        return _execute(state, *argv)
    values = _execute(state, b"mget", *keys)
    if source == SKEW:
        state[keys[0]] = Entry(argv[0])
        return values[1]
    for key, value in zip(keys, reversed(values), strict=True):
        args = (b"del", key) if value is Null.VALUE else (b"set", key, value)
        _execute(state, *args)
    return values
