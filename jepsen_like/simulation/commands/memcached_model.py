"""A model of memcached's three protocols, by its ``protocol.txt``, its page on the binary protocol,
and what ``docs/memcached.md`` says that differs.

A cas token is whatever the node tells first for an entry, and has to be higher than all that it has
told for the key before.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from jepsen_like.clients.memcached_protocol import Frame, Lines, Reply, Text
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES
from jepsen_like.simulation.commands.redis_model import INT64, number
from jepsen_like.simulation.commands.redis_world import (
    Entry,
    Expiry,
    RefusalError,
    UndecidedError,
    World,
)

Request = Text | Frame

LEFT_OUT: Final = {b"flush_all": "deletes the keys of all other clients"}
"""Commands that are not asked, in any protocol, and why."""
MAX_KEY_BYTES: Final = 250
MAX_FLAGS: Final = 4294901759
MAX_STALE_FLAGS: Final = 65534
MONTH_S: Final = 30 * 24 * 3600
NEVER_TOLD: Final = 2**62
"""No entry has a cas token as high as this."""
STALE_TURN_MS: Final = 60_000
"""Time that a client has to replace a stale value that does not expire."""

BAD_LINE: Final = "CLIENT_ERROR bad command line format"
NOT_A_NUMBER: Final = "CLIENT_ERROR cannot increment or decrement non-numeric value"
TOO_LARGE: Final = "SERVER_ERROR object too large for cache"
OVERFLOW: Final = "SERVER_ERROR numbers end at"
STORED, NOT_STORED, EXISTS, NOT_FOUND = b"STORED", b"NOT_STORED", b"EXISTS", b"NOT_FOUND"


def right(w: World, request: Request, seen: Reply) -> bool:
    """Whether this is a right reply in a world, which then is as after the request. ``seen`` is
    empty if there was none. ``UndecidedError``: the model does not know the command."""
    if isinstance(request, Frame):
        return (isinstance(seen, Frame) or not seen) and _binary(w, request, seen)
    if isinstance(seen, Frame):
        return False
    if (command := TEXT.get(request.words[0])) is None:
        raise UndecidedError
    try:
        fitting = command(w, request, seen)
    except RefusalError as error:
        fitting = len(seen) == 1 and seen[0].startswith(str(error).encode())
    return not seen if noreply(request) else fitting


def noreply(request: Request) -> bool:
    """Whether a request is never answered, whatever becomes of it."""
    return isinstance(request, Text) and request.words[-1] == b"noreply"


# -- what all three protocols do to a key


def _key(word: bytes) -> bytes:
    if len(word) > MAX_KEY_BYTES:
        raise RefusalError(BAD_LINE)
    return word


def _expiry(w: World, exptime: int) -> Expiry | None:
    """Seconds from now up to 30 days, else a Unix time. 0: never; negative: at once."""
    if 0 < exptime <= MONTH_S:
        return w.expires_after(exptime * 1000)
    return w.expires_at(max(1, exptime * 1000)) if exptime else None


def _put(w: World, key: bytes, entry: Entry) -> None:
    """Store an entry as a new version, which has a new cas token."""
    w.put(key, entry.value, entry.expiry)
    if key in w.keys:
        w.keys[key] = entry._replace(version=w.version, cas=0)


def _is_token(w: World, key: bytes, token: int) -> bool:
    """Whether a token that the node tells may be that of the key's entry. It is from now on."""
    entry, place = w.live(key), w.place(key)
    if entry is None:  # it has expired as soon as it was written
        return True
    if entry.cas:
        return token == entry.cas
    highest, w.tokens[place] = w.tokens.get(place, 0), token
    w.keys[key] = entry._replace(cas=token)
    return token > highest


def _matches(w: World, key: bytes, token: int | None) -> bool:
    """Whether the entry of a key has this cas token, if one is given."""
    if token is None or w.keys[key].cas:
        return token in (None, w.keys[key].cas)
    untold = w.tokens.get(w.place(key), 0) < token < NEVER_TOLD
    return untold and w.maybe() and _is_token(w, key, token)


def _older(w: World, key: bytes, token: int) -> bool:
    """Whether a token that the entry of a key has not is lower than its own."""
    if token <= w.tokens.get(w.place(key), 0):
        return True
    return not w.keys[key].cas and token < NEVER_TOLD and w.maybe()


def _is_ttl(w: World, key: bytes, seconds: int) -> bool:
    """Whether the key may have this time to live, rounded up; -1: it does not expire."""
    entry = w.live(key)
    if entry is None or entry.expiry is None:
        return entry is None or seconds == -1
    least, most = _left_ms(w, entry.expiry)
    return seconds > 0 and least <= seconds * 1000 < most + 1000


def _left_ms(w: World, expiry: Expiry) -> tuple[float, float]:
    """Least and most time to live. Faults may keep it from running out, but do not add to it."""
    least, most = w.left_ms(expiry)
    return least, most if expiry.date_ms else min(most, (expiry.latest - expiry.given) * 1000)


def _read(w: World, key: bytes, exptime: int | None = None) -> Entry | None:
    """The entry of a key, which gets a new expiry if there is an ``exptime``."""
    entry, place = w.live(key), w.place(key)
    if entry is not None and exptime is not None:
        turn = w.turns.get(place)
        _put(w, key, entry._replace(expiry=_expiry(w, exptime)))
        if turn is not None and key in w.keys:  # whoever makes the value still does
            w.turns[place] = turn
    return entry


def _edit(w: World, key: bytes, value: bytes) -> None:
    """Replace the value of an entry, and keep all else."""
    old = w.keys[key]
    _put(w, key, old._replace(value=value, placeholder=old.placeholder and not value))


def _new(w: World, value: bytes, flags: int, exptime: int) -> Entry:
    if flags > MAX_FLAGS:
        raise RefusalError("CLIENT_ERROR")
    return Entry(value, 0, _expiry(w, exptime), flags)


def _check_size(w: World, key: bytes, value: bytes, deletes: bool) -> None:
    """Refuse a value that is too long. ``deletes``: nobody shall take the old one for it."""
    if len(value) > MAX_VALUE_BYTES:
        if deletes:
            w.remove(key)
        raise RefusalError(TOO_LARGE)


def _store(w: World, verb: bytes, key: bytes, new: Entry, cas: int | None) -> bytes:
    """``set``, ``add``, ``replace``, ``append`` or ``prepend``; returns the classic reply."""
    old, joins = w.live(key), verb in (b"append", b"prepend")
    if verb == b"add":
        if old is not None:
            return NOT_STORED
    elif old is None:
        if joins or verb == b"replace" or cas is not None:
            return NOT_STORED if joins or cas is None else NOT_FOUND
    elif not _matches(w, key, cas):
        return EXISTS
    elif joins:
        value = old.value + new.value if verb == b"append" else new.value + old.value
        _check_size(w, key, value, deletes=False)
        _edit(w, key, value)
        return STORED
    _put(w, key, new)
    return STORED


def _obstacle(w: World, key: bytes, cas: int | None) -> bytes | None:
    """The reason why a key that has to be there cannot be changed; ``None``: it can."""
    if w.live(key) is None:
        return NOT_FOUND
    return None if _matches(w, key, cas) else EXISTS


def _count(w: World, key: bytes, delta: int) -> bytes:
    """Add to the number of a key that is there, and return the new value."""
    old = number(w.keys[key].value, NOT_A_NUMBER)
    if old < 0 and delta < 0:
        raise RefusalError(NOT_A_NUMBER)
    total = max(0, old + delta) if delta < 0 else old + delta
    if total not in INT64:
        raise RefusalError(OVERFLOW)
    _edit(w, key, b"%d" % total)
    return b"%d" % total


# -- classic commands


def _get(w: World, request: Text, seen: Lines) -> bool:
    verb, *keys = request.words
    exptime = int(keys.pop(0)) if verb.startswith(b"gat") else None
    for key in [_key(key) for key in keys]:
        w.go_on()
        if (entry := _read(w, key, exptime)) is None:
            continue
        if len(seen) < 3:
            return False
        line, value, seen = seen[0], seen[1], seen[2:]
        if verb.endswith(b"s"):
            line, _, token = line.rpartition(b" ")
            if not token.isdigit() or not _is_token(w, key, int(token)):
                return False
        if (line, value) != (b"VALUE %b %d %d" % (key, entry.flags, len(entry.value)), entry.value):
            return False
    return seen == (b"END",)


def _set(w: World, request: Text, seen: Lines) -> bool:
    verb, key, flags, exptime, _, *rest = request.words
    key, new = _key(key), _new(w, request.value or b"", int(flags), int(exptime))
    _check_size(w, key, new.value, deletes=verb == b"set")
    return seen == (_store(w, verb, key, new, int(rest[0]) if verb == b"cas" else None),)


def _incr(w: World, request: Text, seen: Lines) -> bool:
    verb, key, delta = request.words[:3]
    by = int(delta) if verb == b"incr" else -int(delta)
    return seen == (_obstacle(w, _key(key), None) or _count(w, key, by),)


def _touch(w: World, request: Text, seen: Lines) -> bool:
    entry = _read(w, _key(request.words[1]), int(request.words[2]))
    return seen == (NOT_FOUND if entry is None else b"TOUCHED",)


def _delete(w: World, request: Text, seen: Lines) -> bool:
    obstacle = _obstacle(w, _key(request.words[1]), None)
    w.remove(request.words[1])
    return seen == (obstacle or b"DELETED",)


def _says(pattern: bytes) -> Callable[[World, Text, Lines], bool]:
    """A command whose reply does not depend on keys."""
    return lambda w, request, seen: re.fullmatch(pattern, b"\n".join(seen)) is not None


# -- meta commands

REFUSED_FLAGS: Final = {b"mg": b"Ehl", b"ms": b"EN", b"md": b"E", b"ma": b"E"}
MODES: Final = {b"S": b"set", b"E": b"add", b"R": b"replace", b"A": b"append", b"P": b"prepend"}
CODES: Final = {STORED: b"HD", NOT_STORED: b"NS", EXISTS: b"EX", NOT_FOUND: b"NF"}


class Meta:
    """The key and the flags of a meta command."""

    def __init__(self, request: Text) -> None:
        verb, self.word, *words = request.words
        self.flags = {word[:1]: word[1:] for word in (words[1:] if verb == b"ms" else words)}
        self.key = _key(self.word)
        if any(letter in REFUSED_FLAGS.get(verb, b"") for letter in self.flags):
            raise RefusalError("CLIENT_ERROR")
        if b"b" in self.flags:
            self.key = base64.b64decode(self.word)

    def number(self, letter: bytes) -> int | None:
        """The argument of a flag."""
        return int(self.flags[letter]) if letter in self.flags else None

    def says(self, seen: Lines, code: bytes, usual: bool = False) -> bool:
        """Whether a reply has this code, and nothing of an entry. ``usual``: ``q`` leaves it
        out."""
        if usual and b"q" in self.flags:
            return not seen
        if len(seen) != 1:
            return False
        # What ``ms`` tells as the token of a value that it has not stored means nothing.
        words = [word for word in seen[0].split(b" ") if word[:1] != b"c"]
        return words == [code, *(word for letter in self.flags for word in self._echo(letter))]

    def shows(self, w: World, seen: Lines, entry: Entry) -> bool:
        """Whether a reply has what the flags ask for of an entry, in their order."""
        with_value = b"v" in self.flags
        if not seen or seen[1:] != ((entry.value,) if with_value else ()):
            return False
        words = seen[0].split(b" ")
        told = {word[:1]: word[1:] for word in words[1:]}
        expected = [b"VA", b"%d" % len(entry.value)] if with_value else [b"HD"]
        for letter in self.flags:
            if letter in b"ct":
                figure, holds = told.get(letter), _is_token if letter == b"c" else _is_ttl
                if figure is None or not holds(w, self.key, int(figure)):
                    return False
                expected.append(letter + figure)
            elif letter in b"fs":
                figures = {b"f": entry.flags, b"s": len(entry.value)}
                expected.append(b"%b%d" % (letter, figures[letter]))
            expected += self._echo(letter)
        return words == expected

    def _echo(self, letter: bytes) -> list[bytes]:
        if letter == b"k":
            return [b"k" + self.word, b"b"] if b"b" in self.flags else [b"k" + self.word]
        return [b"O" + self.flags[letter]] if letter == b"O" else []


def _meta_get(w: World, request: Text, seen: Lines) -> bool:
    meta = Meta(request)
    entry, vivify = _read(w, meta.key, meta.number(b"T")), meta.number(b"N")
    words = seen[0].split(b" ") if seen else []
    marks = b"".join(sorted(word for word in words if word in (b"W", b"X", b"Z")))
    plain = (b" ".join(word for word in words if word not in (b"W", b"X", b"Z")), *seen[1:])
    if entry is not None:
        return meta.shows(w, plain, entry) and _recached(w, meta.key, meta.number(b"R"), marks)
    if vivify is None:
        return meta.says(seen, b"EN", usual=True)
    entry = Entry(b"", 0, _expiry(w, vivify), placeholder=True)
    _put(w, meta.key, entry)
    return meta.shows(w, plain, entry) and marks == b"W"


def _recached(w: World, key: bytes, early_s: int | None, marks: bytes) -> bool:
    """Whether ``mg`` says rightly that a value is stale (``X``), and who makes the new one: this
    client (``W``), or another (``Z``). ``early_s``: so long before it expires."""
    w.go_on()
    entry, place = w.live(key), w.place(key)
    if entry is None:  # it has expired since it was read, and with it the turn to replace it
        return True
    if entry.placeholder:
        return marks == b"Z"
    if (b"X" in marks) != entry.stale:
        return False
    due, spared = entry.stale, not entry.stale
    if spared and early_s is not None and entry.expiry is not None:
        least, most = _left_ms(w, entry.expiry)
        due, spared = least < early_s * 1000, most >= early_s * 1000
    match marks.replace(b"X", b""):
        case b"W":
            free = w.turns.get(place, 0.0) <= w.when.end
            w.turns[place] = (entry.expiry or w.expires_after(STALE_TURN_MS)).earliest
            return due and free
        case b"Z":
            return due and place in w.turns
        case others:
            return spared and not others


def _check_stale(flags: int) -> None:
    if flags > MAX_STALE_FLAGS:
        raise RefusalError("CLIENT_ERROR")


def _meta_set(w: World, request: Text, seen: Lines) -> bool:
    meta = Meta(request)
    new = _new(w, request.value or b"", meta.number(b"F") or 0, meta.number(b"T") or 0)
    _check_size(w, meta.key, new.value, deletes=True)
    verb, cas = MODES[meta.flags.get(b"M", b"S")], meta.number(b"C")
    late = cas if b"I" in meta.flags and verb == b"set" else None
    if late is not None:
        _check_stale(new.flags)
    said = _store(w, verb, meta.key, new, cas)
    if said == EXISTS and late is not None and _older(w, meta.key, late):
        said = _store(w, verb, meta.key, new._replace(stale=True), None)
    if said != STORED:
        return meta.says(seen, CODES[said])
    return not seen if b"q" in meta.flags else meta.shows(w, seen, new)


def _meta_delete(w: World, request: Text, seen: Lines) -> bool:
    meta = Meta(request)
    if obstacle := _obstacle(w, meta.key, meta.number(b"C")):
        return meta.says(seen, CODES[obstacle])
    if b"I" in meta.flags:
        entry, exptime = w.keys[meta.key], meta.number(b"T")
        _check_stale(entry.flags)
        expiry = entry.expiry if exptime is None else _expiry(w, exptime)
        _put(w, meta.key, entry._replace(expiry=expiry, stale=True, placeholder=False))
    else:
        w.remove(meta.key)
    return meta.says(seen, b"HD", usual=True)


def _meta_count(w: World, request: Text, seen: Lines) -> bool:
    meta = Meta(request)
    obstacle, vivify = _obstacle(w, meta.key, meta.number(b"C")), meta.number(b"N")
    if obstacle == NOT_FOUND and vivify is not None:
        value = meta.flags.get(b"J", b"0")
        _put(w, meta.key, _new(w, value, 0, vivify))
    elif obstacle:
        return meta.says(seen, CODES[obstacle])
    else:
        delta = int(meta.flags.get(b"D", b"1"))
        value = _count(w, meta.key, delta if meta.flags.get(b"M", b"I") in b"I+" else -delta)
        if (exptime := meta.number(b"T")) is not None:
            _read(w, meta.key, exptime)
    return not seen if b"q" in meta.flags else meta.shows(w, seen, Entry(value, 0))


def _meta_debug(w: World, request: Text, seen: Lines) -> bool:
    meta = Meta(request)
    if (entry := w.live(meta.key)) is None:
        return seen == (b"EN",)
    pattern = rb"ME %b exp=(-?\d+) cas=(\d+) size=%d" % (re.escape(meta.word), len(entry.value))
    told = re.fullmatch(pattern, b"\n".join(seen))
    if told is None:
        return False
    return _is_ttl(w, meta.key, int(told[1])) and _is_token(w, meta.key, int(told[2]))


TEXT: Final[dict[bytes, Callable[[World, Text, Lines], bool]]] = {
    **dict.fromkeys((b"get", b"gets", b"gat", b"gats"), _get),
    **dict.fromkeys((*MODES.values(), b"cas"), _set),
    **dict.fromkeys((b"incr", b"decr"), _incr),
    b"touch": _touch,
    b"delete": _delete,
    b"verbosity": _says(b"OK"),
    b"version": _says(rb"VERSION 1\.6\.\d+"),
    b"stats": _says(rb"(STAT \S+ \S+\n)*END|RESET"),
    b"mg": _meta_get,
    b"ms": _meta_set,
    b"md": _meta_delete,
    b"ma": _meta_count,
    b"me": _meta_debug,
    b"mn": _says(b"MN"),
}
"""The commands of the text protocol, but for ``quit``, which has no reply."""


# -- the binary protocol


class Opcode(NamedTuple):
    """The meaning of an opcode."""

    verb: bytes
    """The command of the text protocol that does the same."""
    quiet: bool = False
    """Its usual outcome is not answered: a miss of a read, the success of all else."""
    with_key: bool = False


_LOUD_AND_QUIET: Final = {
    b"get": (0x00, 0x09),
    b"set": (0x01, 0x11),
    b"add": (0x02, 0x12),
    b"replace": (0x03, 0x13),
    b"delete": (0x04, 0x14),
    b"incr": (0x05, 0x15),
    b"decr": (0x06, 0x16),
    b"quit": (0x07, 0x17),
    b"append": (0x0E, 0x19),
    b"prepend": (0x0F, 0x1A),
    b"gat": (0x1D, 0x1E),
}
NO_OP, GET_WITH_KEY = 0x0A, 0x0C
OPCODES: Final = {
    **{loud: Opcode(verb) for verb, (loud, _) in _LOUD_AND_QUIET.items()},
    **{quiet: Opcode(verb, quiet=True) for verb, (_, quiet) in _LOUD_AND_QUIET.items()},
    NO_OP: Opcode(b"mn"),
    0x0B: Opcode(b"version"),
    GET_WITH_KEY: Opcode(b"get", with_key=True),
    0x0D: Opcode(b"get", quiet=True, with_key=True),
    0x10: Opcode(b"stats"),
    0x1B: Opcode(b"verbosity"),
    0x1C: Opcode(b"touch"),
    0x23: Opcode(b"gat", with_key=True),
    0x24: Opcode(b"gat", quiet=True, with_key=True),
}
NOT_CREATED: Final = 0xFFFFFFFF
"""The expiry with which a number that does not exist is not created."""
STATUSES: Final = {NOT_FOUND: 0x01, EXISTS: 0x02, NOT_STORED: 0x05}
ERROR_STATUSES: Final = {TOO_LARGE: 0x03, NOT_A_NUMBER: 0x06, OVERFLOW: 0x84}
INVALID: Final = 0x04


def _binary(w: World, request: Frame, seen: Reply) -> bool:
    if (opcode := OPCODES.get(request.opcode)) is None:
        raise UndecidedError
    reads = opcode.verb in (b"get", b"gat", b"touch")
    try:
        expected = (_binary_read if reads else _binary_change)(w, opcode, request)
    except RefusalError as error:
        expected = Frame(request.opcode, status=ERROR_STATUSES.get(str(error), INVALID))
    if opcode.quiet and expected.status == (STATUSES[NOT_FOUND] if reads else 0):
        return not seen
    if not isinstance(seen, Frame):
        return False
    if expected.cas and not _is_token(w, request.key, seen.cas):
        return False
    for_people = expected.status or opcode.verb == b"version"
    return seen == expected._replace(
        value=seen.value if for_people else expected.value,
        cas=expected.cas and seen.cas,
        opaque=request.opaque,
    )


def _binary_read(w: World, opcode: Opcode, request: Frame) -> Frame:
    """The expected reply; its ``cas`` says only whether it has a token."""
    exptime = None if opcode.verb == b"get" else int.from_bytes(request.extras)
    entry, key = _read(w, _key(request.key), exptime), request.key if opcode.with_key else b""
    if entry is None:
        return Frame(request.opcode, key, status=STATUSES[NOT_FOUND])
    value = b"" if opcode.verb == b"touch" else entry.value
    return Frame(request.opcode, key, entry.flags.to_bytes(4), value, cas=True)


def _binary_change(w: World, opcode: Opcode, request: Frame) -> Frame:
    """As ``_binary_read``, for all other requests."""
    verb, key, cas = opcode.verb, _key(request.key), request.cas or None
    if verb in MODES.values():
        flags, exptime = struct.unpack("!II", request.extras or bytes(8))
        new = _new(w, request.value, flags, exptime)
        _check_size(w, key, new.value, deletes=verb == b"set")
        said = _store(w, b"set" if cas and verb == b"add" else verb, key, new, cas)
        if said == NOT_STORED:
            said = {b"add": EXISTS, b"replace": NOT_FOUND}.get(verb, said)
        return Frame(request.opcode, cas=said == STORED, status=STATUSES.get(said, 0))
    if verb not in (b"delete", b"incr", b"decr"):
        return Frame(request.opcode)
    obstacle = _obstacle(w, key, cas)
    delta, first, exptime = struct.unpack("!QQI", request.extras or bytes(20))
    if obstacle == NOT_FOUND and verb != b"delete" and exptime != NOT_CREATED:
        _put(w, key, _new(w, b"%d" % first, 0, exptime))
        return Frame(request.opcode, value=first.to_bytes(8), cas=True)
    if obstacle:
        return Frame(request.opcode, status=STATUSES[obstacle])
    if verb == b"delete":
        w.remove(key)
        return Frame(request.opcode)
    total = int(_count(w, key, delta if verb == b"incr" else -delta))
    return Frame(request.opcode, value=total.to_bytes(8, signed=True), cas=True)
