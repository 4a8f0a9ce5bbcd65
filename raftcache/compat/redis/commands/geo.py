"""Geospatial commands (https://redis.io/docs/latest/commands/?group=geo).

An index is a sorted set whose scores encode coordinates (see ``encodings.geohash``).
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from raftcache.cache.errors import RedisError
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import paced, sort_in_runs
from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, double_argument, integer_argument
from raftcache.compat.redis.commands.compiled import run_in_c
from raftcache.compat.redis.commands.encodings import geohash
from raftcache.compat.redis.commands.encodings.geohash import (
    MAX_LATITUDE,
    MAX_LONGITUDE,
    Area,
    Position,
)
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Array, Double, Reply
from raftcache.compat.redis.commands.sorted_sets.common import store
from raftcache.compat.redis.commands.spec import CommandSpec

command = partial(CommandSpec, "geo")

_METERS_PER_UNIT: Final = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
_POSITION_STEPS: Final = 8
"""Cost of converting coordinates to or from a score or text."""
_SEARCH_STEPS: Final = 200
"""Fixed cost of selecting the geohash cells for a search, in work steps of about 1 us each."""
_DISTANCE_STEPS: Final = 20
"""Cost of testing one member. A box search computes three distances."""


def _parse_position(longitude: bytes, latitude: bytes) -> Position:
    east = double_argument(longitude)
    north = double_argument(latitude)
    if abs(east) > MAX_LONGITUDE or abs(north) > MAX_LATITUDE:
        raise RedisError(f"ERR invalid longitude,latitude pair {east:f},{north:f}")
    return east, north


def _parse_unit(name: bytes) -> float:
    if name.lower() not in _METERS_PER_UNIT:
        raise RedisError("ERR unsupported unit provided. please use M, KM, FT, MI")
    return _METERS_PER_UNIT[name.lower()]


def _position_of(zset: SortedSet, member: bytes) -> Position | None:
    score = zset.score(member)
    return None if score is None else geohash.decode(score)


def _format_position(position: Position) -> Reply:
    return [Double((b"%.17f" % degrees).rstrip(b"0").rstrip(b".")) for degrees in position]


def _format_distance(length: float) -> bytes:
    return b"%d.%04d" % divmod(round(length * 10_000), 10_000)


def _parse_geoadd(args: Args) -> list[bytes]:
    """Return the arguments of the equivalent ``ZADD``."""
    options = list(takewhile((b"NX", b"XX", b"CH").__contains__, map(bytes.upper, args)))
    rest = args[len(options) :]
    if not rest or len(rest) % 3 or (b"NX" in options and b"XX" in options):
        raise RedisError(SYNTAX)
    charge(_POSITION_STEPS * (len(rest) // 3), 0)
    positions = map(_parse_position, paced(rest[::3]), rest[1::3])
    scores = (b"%d" % geohash.encode(position) for position in positions)
    return [*options, *chain.from_iterable(zip(scores, rest[2::3], strict=True))]


command(
    "geoadd",
    -5,
    "write denyoom",
    SortedSet,
    parse=_parse_geoadd,
    options="NX XX CH",
    key_flags="RW update",
    summary="Adds locations to a geospatial index.",
)(partial(run_in_c, "zadd"))


def _positions_of(zset: SortedSet, members: Sequence[bytes]) -> Iterator[Position | None]:
    """Decode the coordinates lazily, but charge the whole cost up front."""
    charge(_POSITION_STEPS * len(members), 0)
    return (_position_of(zset, member) for member in members)


@command("geopos", -2, "readonly", SortedSet, summary="Returns the coordinates of members.")
def geopos(zset: SortedSet, args: Args) -> Reply:
    positions = _positions_of(zset, args)
    return Array(
        len(args),
        (_format_position(position) if position else NULL_ARRAY for position in positions),
    )


@command("geohash", -2, "readonly", SortedSet, summary="Returns the geohashes of members.")
def standard_hashes(zset: SortedSet, args: Args) -> Reply:
    positions = _positions_of(zset, args)
    return Array(
        len(args), (geohash.standard_hash(position) if position else None for position in positions)
    )


def _optional_unit(args: Args) -> float:
    if len(args) > 3:
        raise RedisError(SYNTAX)
    return _parse_unit(args[2]) if len(args) == 3 else 1.0


@command(
    "geodist",
    -4,
    "readonly",
    SortedSet,
    parse=_optional_unit,
    summary="Returns the distance between two members.",
)
def geodist(zset: SortedSet, args: Args, unit: float) -> Reply:
    first, second = _position_of(zset, args[0]), _position_of(zset, args[1])
    return _format_distance(geohash.distance(first, second) / unit) if first and second else None


# -- search


class _Match(NamedTuple):
    member: bytes
    score: float
    meters: float


_WITH: Final = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")
_OPERANDS: Final = {
    **dict.fromkeys((*_WITH, b"ANY", b"ASC", b"DESC"), 0),
    b"COUNT": 1,
}
"""Options common to all searches, with the number of arguments that each takes."""
_STORES: Final = {b"STORE": 1, b"STOREDIST": 1}
_AREAS: Final = {b"FROMMEMBER": 1, b"FROMLONLAT": 2, b"BYRADIUS": 2, b"BYBOX": 3}
_CONFLICTING_OPTIONS: Final = {
    b"FROMMEMBER": b"FROMLONLAT",
    b"FROMLONLAT": b"FROMMEMBER",
    b"BYRADIUS": b"BYBOX",
    b"BYBOX": b"BYRADIUS",
}


def _options(
    argv: Sequence[bytes], extra: dict[bytes, int]
) -> Iterator[tuple[bytes, Sequence[bytes]]]:
    """Yield each uppercase option with its arguments. A syntax error is raised when reached."""
    rest = iter(argv)
    for option in map(bytes.upper, rest):
        count = extra.get(option, _OPERANDS.get(option))
        operands = list(islice(rest, count or 0))
        if len(operands) != count:
            raise RedisError(SYNTAX)
        yield option, operands


class _Search:
    """A search whose options are applied one at a time, to report errors in Redis's order."""

    def __init__(self, zset: SortedSet) -> None:
        self.zset = zset
        self.options: set[bytes] = set()
        self.area = Area((0.0, 0.0), 0.0, 0.0, is_box=False)
        self.unit = 1.0
        self.count: int | None = None
        self.descending = False
        self.destination: bytes | None = None
        self.stores_distances = False

    def apply_option(self, option: bytes, operands: Sequence[bytes]) -> None:
        if _CONFLICTING_OPTIONS.get(option) in self.options:
            raise RedisError(SYNTAX)
        self.options.add(option)
        match option:
            case b"FROMLONLAT":
                self.area = self.area._replace(center=_parse_position(*operands))
            case b"FROMMEMBER" if self.zset:
                if (center := _position_of(self.zset, operands[0])) is None:
                    raise RedisError("ERR could not decode requested zset member")
                self.area = self.area._replace(center=center)
            case b"BYRADIUS":
                radius = double_argument(operands[0], "ERR need numeric radius")
                if radius < 0:
                    raise RedisError("ERR radius cannot be negative")
                self._set_area(radius, radius, operands[1], is_box=False)
            case b"BYBOX":
                width = double_argument(operands[0], "ERR need numeric width")
                height = double_argument(operands[1], "ERR need numeric height")
                if width < 0 or height < 0:
                    raise RedisError("ERR height or width cannot be negative")
                self._set_area(width / 2, height / 2, operands[2], is_box=True)
            case b"COUNT":
                self.count = integer_argument(operands[0])
                if self.count <= 0:
                    raise RedisError("ERR COUNT must be > 0")
            case b"ASC" | b"DESC":
                self.descending = option == b"DESC"
            case b"STORE" | b"STOREDIST":
                self.destination = operands[0] if operands else self.destination
                self.stores_distances = option == b"STOREDIST"

    def _set_area(self, half_width: float, half_height: float, unit: bytes, is_box: bool) -> None:
        self.unit = _parse_unit(unit)
        self.area = Area(self.area.center, half_width * self.unit, half_height * self.unit, is_box)

    def check(self, name: str) -> None:
        """Raise ``RedisError`` if the combination of options is invalid."""
        if self.destination is not None and not self.options.isdisjoint(_WITH):
            what = "GEOSEARCHSTORE" if name == "geosearchstore" else "STORE option in GEORADIUS"
            raise RedisError(
                f"ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )
        for alternatives, description in (
            ((b"FROMMEMBER", b"FROMLONLAT"), "FROMMEMBER or FROMLONLAT"),
            ((b"BYRADIUS", b"BYBOX"), "BYRADIUS and BYBOX"),
        ):
            if name.startswith("geosearch") and self.options.isdisjoint(alternatives):
                raise RedisError(
                    f"ERR exactly one of {description} can be specified for {name.upper()}"
                )
        if b"ANY" in self.options and self.count is None:
            raise RedisError("ERR the ANY argument requires COUNT argument")

    def run(self, args: Args) -> list[_Match]:
        """Return the matching members, sorted and limited according to the options."""
        self.check(args.name)
        accept_any = b"ANY" in self.options
        found = list(islice(self._within(args), self.count if accept_any else None))
        if (self.count and not accept_any) or not self.options.isdisjoint((b"ASC", b"DESC")):
            found = sort_in_runs(found, attrgetter("meters"), self.descending)
        return found[: self.count]

    def _within(self, args: Args) -> Iterator[_Match]:
        """Yield the members inside the query's circle or box."""
        zset = self.zset
        charge(_SEARCH_STEPS, 0)
        cells = [
            range(zset.count_below(low), zset.count_below(high))
            for low, high in self.area.score_ranges()
        ]
        for ranks in cells:
            for member, score in zset.scored(ranks):
                charge(_DISTANCE_STEPS, 0)
                if (meters := self.area.distance_within(geohash.decode(score))) is not None:
                    args.spend(1)
                    yield _Match(member, score, meters)

    def reply(self, args: Args) -> Reply:
        found = self.run(args)
        return Array(len(found), map(self._format_match, found))

    def _format_match(self, found: _Match) -> Reply:
        fields: list[Reply] = [found.member]
        if b"WITHDIST" in self.options:
            fields.append(_format_distance(found.meters / self.unit))
        if b"WITHHASH" in self.options:
            fields.append(int(found.score))
        if b"WITHCOORD" in self.options:
            fields.append(_format_position(geohash.decode(found.score)))
        return fields if len(fields) > 1 else found.member

    def reply_or_store(self, keys: Keys, args: Args, event: str) -> Reply:
        if self.destination is None:
            return self.reply(args)
        scored = (
            (found.member, found.meters / self.unit if self.stores_distances else found.score)
            for found in self.run(args)
        )
        return store(keys, args, self.destination, scored, event)


def _parse_radius_search(zset: SortedSet, argv: Sequence[bytes], name: str) -> _Search:
    """Parse ``longitude latitude | member``, followed by ``radius unit [option ...]``."""
    search = _Search(zset)
    by_member = "member" in name
    center = 1 if by_member else 2
    search.apply_option(b"FROMMEMBER" if by_member else b"FROMLONLAT", argv[:center])
    if zset or not by_member:
        search.apply_option(b"BYRADIUS", argv[center : center + 2])
    for option in _options(argv[center + 2 :], {} if name.endswith("_ro") else _STORES):
        search.apply_option(*option)
    return search


def _radius_keys(first_option: int, argv: Sequence[bytes]) -> list[bytes]:
    """Return the source of a ``GEORADIUS`` and its last destination, if any."""
    destination: Sequence[bytes] = ()
    with suppress(RedisError):  # the handler reports errors in the correct order
        for option, operands in _options(argv[first_option:], _STORES):
            destination = operands if option in _STORES else destination
    return [argv[0], *destination]


_OPTIONS: Final = "WITHCOORD WITHDIST WITHHASH COUNT ANY ASC DESC"
_store_command = partial(
    command,
    options=f"{_OPTIONS} STORE STOREDIST",
    key_flags="RO access, OW update",
    keys_at=(1, 1, 1),
)


@_store_command(
    "georadius",
    -6,
    "write denyoom movablekeys",
    Keys,
    find_keys=partial(_radius_keys, 5),
    summary="Finds the members near a point, and optionally stores them.",
)
@_store_command(
    "georadiusbymember",
    -5,
    "write denyoom movablekeys",
    Keys,
    find_keys=partial(_radius_keys, 4),
    summary="Finds the members near a member, and optionally stores them.",
)
def georadius(keys: Keys, args: Args) -> Reply:
    search = _parse_radius_search(keys.read(args[0], SortedSet), args[1:], args.name)
    return search.reply_or_store(keys, args, "georadiusstore")


@command(
    "georadius_ro",
    -6,
    "readonly",
    SortedSet,
    options=_OPTIONS,
    summary="Returns the members near a point.",
)
@command(
    "georadiusbymember_ro",
    -5,
    "readonly",
    SortedSet,
    options=_OPTIONS,
    summary="Returns the members near a member.",
)
def georadius_ro(zset: SortedSet, args: Args) -> Reply:
    return _parse_radius_search(zset, args, args.name).reply(args)


_AREA_OPTIONS: Final = "FROMMEMBER FROMLONLAT BYRADIUS BYBOX"


@command(
    "geosearch",
    -7,
    "readonly",
    SortedSet,
    options=f"{_AREA_OPTIONS} {_OPTIONS}",
    summary="Returns the members within a circle or a box.",
)
def geosearch(zset: SortedSet, args: Args) -> Reply:
    search = _Search(zset)
    for option in _options(args, _AREAS):
        search.apply_option(*option)
    return search.reply(args)


@command(
    "geosearchstore",
    -8,
    "write denyoom",
    Keys,
    keys_at=(1, 2, 1),
    options=f"{_AREA_OPTIONS} COUNT ANY ASC DESC STOREDIST",
    key_flags="OW update, RO access",
    summary="Stores the members within a circle or a box.",
)
def geosearchstore(keys: Keys, args: Args) -> Reply:
    search = _Search(keys.read(args[1], SortedSet))
    search.destination = args[0]
    for option in _options(args[2:], {**_AREAS, b"STOREDIST": 0}):
        search.apply_option(*option)
    return search.reply_or_store(keys, args, "geosearchstore")
