"""Hash field expiration and the related commands, as in Valkey 9."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.arguments import EXPIRIES, SYNTAX, integer_argument
from raftcache.compat.redis.commands.hashes import Hash, command
from raftcache.compat.redis.commands.replies import Reply

_command = partial(command, kind=Hash)

_NUMFIELDS: Final = "ERR numfields should be greater than 0 and match the provided number of fields"
NO_FIELD: Final = -2
NO_EXPIRY: Final = -1
REMOVED: Final = 2
"""Per-field reply codes of ``HEXPIRE`` and related commands.

``REMOVED`` means that the field was deleted because its new expiration time is not in the future.
"""
_TIME_FORMATS: Final = {
    "hexpire": b"EX",
    "hpexpire": b"PX",
    "hexpireat": b"EXAT",
    "hpexpireat": b"PXAT",
    "httl": b"EX",
    "hpttl": b"PX",
    "hexpiretime": b"EXAT",
    "hpexpiretime": b"PXAT",
}
"""Maps each command to the ``SET`` option that expresses time the same way.

``EXPIRIES`` gives that option's unit, and whether it is a TTL or a Unix time.
"""

Options = dict[bytes, bytes]
"""Uppercase options mapped to their values, which are empty for flags."""


class FieldsRequest(NamedTuple):
    """The parsed form of ``[option ...] FIELDS count arg ...``."""

    options: Options
    argv: list[bytes]


def _parse_request(
    argv: list[bytes], parse_options: Callable[[Sequence[bytes]], Options], per_field: int = 1
) -> FieldsRequest:
    """Parse ``[option ...] FIELDS count arg ...``.

    Args:
        parse_options: Parses the options that precede ``FIELDS``.
        per_field: Number of arguments for each field.
    """
    index = next((index for index, arg in enumerate(argv[:-1]) if arg.upper() == b"FIELDS"), None)
    if index is None:
        raise RedisError(_NUMFIELDS)
    options, rest = parse_options(argv[:index]), argv[index + 2 :]
    if integer_argument(argv[index + 1]) * per_field != len(rest) or not rest:
        raise RedisError(_NUMFIELDS)
    return FieldsRequest(options, rest)


def _parse_fields(args: Args, mismatch: str = _NUMFIELDS) -> list[bytes]:
    """Parse ``FIELDS count field ...`` and return the fields.

    Args:
        mismatch: The error message to use if ``count`` differs from the number of fields.
    """
    if args[0].upper() != b"FIELDS":
        raise RedisError(SYNTAX)
    if integer_argument(args[1]) != len(args) - 2:
        raise RedisError(mismatch)
    return args[2:]


def _option_parser(*groups: Sequence[bytes]) -> Callable[[Sequence[bytes]], Options]:
    """Return an option parser that treats the options within each of ``groups`` as mutually
    exclusive.
    """

    def parse_options(argv: Sequence[bytes]) -> Options:
        parsed: Options = {}
        rest = iter(argv)
        for option in map(bytes.upper, rest):
            group = next((group for group in groups if option in group), None)
            value = next(rest, None) if option in EXPIRIES else b""
            if group is None or value is None or any(o in parsed for o in group if o != option):
                raise RedisError(SYNTAX)
            parsed[option] = value
        return parsed

    return parse_options


def _parse_conditions(argv: Sequence[bytes]) -> Options:
    for arg in argv:
        if arg.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise RedisError(f"ERR Unsupported option {arg[:128].decode(errors='replace')}")
    parsed = dict.fromkeys(map(bytes.upper, argv), b"")
    if b"NX" in parsed and len(parsed) > 1:
        raise RedisError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"GT" in parsed and b"LT" in parsed:
        raise RedisError("ERR GT and LT options at the same time are not compatible")
    return parsed


def _deadline(options: Options, args: Args) -> int | None:
    """Return the expiration time that ``options`` specify, as a Unix time in milliseconds.

    Return None if there is no expiration option.
    """
    for option, (factor, absolute) in EXPIRIES.items():
        if option in options:
            number = integer_argument(options[option])
            at_ms = number * factor + (0 if absolute else args.now_ms)
            if number < 0 or at_ms > INT64_MAX:
                raise RedisError(f"ERR invalid expire time in '{args.name}' command")
            return at_ms
    return None


def _expire(fields: Hash, field: bytes, at_ms: int, args: Args) -> int:
    """Set a hash field's expiration time and return 1, or delete the field and return ``REMOVED``
    if that time has passed.
    """
    if at_ms <= args.now_ms:
        fields.delete(field, args.now_ms)
        return REMOVED
    fields.set_deadline(field, at_ms)
    return 1


def _persist(fields: Hash, field: bytes, args: Args) -> int:
    if not fields.is_live(field, args.now_ms):
        return NO_FIELD
    if not fields.deadline(field):
        return NO_EXPIRY
    fields.set_deadline(field, 0)
    return 1


def _parse_expiry_request(args: Args) -> tuple[FieldsRequest, int | None]:
    return _parse_request(args[1:], _parse_conditions), _deadline(
        {_TIME_FORMATS[args.name]: args[0]}, args
    )


_expire_command = partial(
    _command,
    arity=-6,
    flags="write fast",
    parse=_parse_expiry_request,
    options="NX XX GT LT",
    key_flags="RW update",
)


@_expire_command("hexpire", summary="Sets the TTL of hash fields in seconds.")
@_expire_command("hpexpire", summary="Sets the TTL of hash fields in milliseconds.")
@_expire_command(
    "hexpireat", summary="Sets the expiration of hash fields to a Unix time in seconds."
)
@_expire_command(
    "hpexpireat", summary="Sets the expiration of hash fields to a Unix time in milliseconds."
)
def hexpire(fields: Hash, args: Args, parsed: tuple[FieldsRequest, int]) -> Reply:
    """Execute ``HEXPIRE key time [NX | XX | GT | LT] FIELDS count field ...`` or a variant."""
    (conditions, names), at_ms = parsed

    def expire(field: bytes) -> int:
        if not fields.is_live(field, args.now_ms):
            return NO_FIELD
        old = fields.deadline(field)
        holds = {b"NX": not old, b"XX": old, b"GT": 0 < old < at_ms, b"LT": not 0 < old <= at_ms}
        return _expire(fields, field, at_ms, args) if all(map(holds.get, conditions)) else 0

    outcomes = [expire(field) for field in names]
    if max(outcomes) > 0:
        args.notify("hexpired" if REMOVED in outcomes else "hexpire")
    return outcomes


@_command(
    "hpersist",
    -5,
    "write fast",
    parse=_parse_fields,
    key_flags="RW update",
    summary="Removes the expiration of hash fields.",
)
def hpersist(fields: Hash, args: Args, names: list[bytes]) -> Reply:
    outcomes = [_persist(fields, field, args) for field in names]
    if 1 in outcomes:
        args.notify("hpersist")
    return outcomes


_ttl_command = partial(
    _command, arity=-5, flags="readonly fast", parse=partial(_parse_fields, mismatch=SYNTAX)
)


@_ttl_command("httl", summary="Returns the TTL of hash fields in seconds.")
@_ttl_command("hpttl", summary="Returns the TTL of hash fields in milliseconds.")
@_ttl_command(
    "hexpiretime", summary="Returns the expiration of hash fields as a Unix time in seconds."
)
@_ttl_command(
    "hpexpiretime", summary="Returns the expiration of hash fields as a Unix time in milliseconds."
)
def httl(fields: Hash, args: Args, names: list[bytes]) -> Reply:
    factor, absolute = EXPIRIES[_TIME_FORMATS[args.name]]

    def time(field: bytes) -> int:
        if not fields.is_live(field, args.now_ms):
            return NO_FIELD
        if not (at_ms := fields.deadline(field)):
            return NO_EXPIRY
        return (at_ms - (0 if absolute else args.now_ms) + factor // 2) // factor

    return [time(field) for field in names]


@_command(
    "hgetdel",
    -5,
    "write fast",
    parse=_parse_fields,
    key_flags="RW access delete",
    summary="Deletes hash fields and returns their values.",
)
def hgetdel(fields: Hash, args: Args, names: list[bytes]) -> Reply:
    values = []
    for field in names:
        values.append(fields.value(field, args.now_ms))
        fields.delete(field, args.now_ms)
    if fields.changed:
        args.notify("hdel")
    return values


@_command(
    "hgetex",
    -5,
    "write fast",
    parse=partial(_parse_request, parse_options=_option_parser((*EXPIRIES, b"PERSIST"))),
    options="EX PX EXAT PXAT PERSIST",
    summary="Returns the values of hash fields and changes their expiration.",
)
def hgetex(fields: Hash, args: Args, request: FieldsRequest) -> Reply:
    """Execute ``HGETEX key [EX | PX | EXAT | PXAT time | PERSIST] FIELDS count field ...``."""
    at_ms, values, event = _deadline(request.options, args), [], ""
    copies = {field: fields.value(field, args.now_ms) for field in dict.fromkeys(request.argv)}
    for field in request.argv:
        values.append(value := copies[field] if fields.is_live(field, args.now_ms) else None)
        if value is not None and at_ms is not None:
            event = "hexpired" if _expire(fields, field, at_ms, args) == REMOVED else "hexpire"
        elif b"PERSIST" in request.options and _persist(fields, field, args) == 1:
            event = "hpersist"
    if event:
        args.notify(event)
    return values


@_command(
    "hsetex",
    -6,
    "write denyoom fast",
    parse=partial(
        _parse_request,
        parse_options=_option_parser((*EXPIRIES, b"KEEPTTL"), (b"NX", b"XX"), (b"FNX", b"FXX")),
        per_field=2,
    ),
    options="NX XX FNX FXX EX PX EXAT PXAT KEEPTTL",
    key_flags="RW insert",
    summary="Sets hash fields and their expiration.",
)
def hsetex(fields: Hash, args: Args, request: FieldsRequest) -> int:
    """Set all the given fields, or none if a condition fails.

    Syntax: ``HSETEX key [NX | XX] [FNX | FXX] [EX | PX | EXAT | PXAT time | KEEPTTL] FIELDS count
    field value ...``.
    """
    (options, argv), now_ms = request, args.now_ms
    if (b"NX" if fields.length(now_ms) else b"XX") in options:
        return 0
    at_ms = _deadline(options, args)
    for field in argv[::2]:
        if (b"FNX" if fields.is_live(field, now_ms) else b"FXX") in options:
            return 0
    for field, value in args.pairs(len(args) - len(argv)):
        if at_ms is None or at_ms > now_ms:
            fields.set(field, value, now_ms, keep_expiry=b"KEEPTTL" in options)
        if at_ms is not None:
            _expire(fields, field, at_ms, args)
    args.notify("hset")
    if at_ms is not None:
        args.notify("hexpire")
        if at_ms <= now_ms:
            args.notify("hexpired")
    return 1
