"""Places on the earth as Redis keeps them: a score of 52 bits, in which those of longitude and
latitude take turns. So the places in a cell of any coarser grid are a range of scores.

Sines are summed here from their series. Those of C libraries differ in their last bit, which would
decide on one replica and not on another whether a place is stored as within a circle.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf, isinf, pi, sqrt
from typing import Final, NamedTuple

MAX_LONGITUDE: Final = 180.0
MAX_LATITUDE: Final = 85.05112878
"""The edge of the Mercator projection."""
STEPS: Final = 26
"""Bits for each coordinate."""
EARTH_RADIUS_M: Final = 6372797.560856
_HALF_EQUATOR_M: Final = 20037726.37
_RADIANS: Final = pi / 180
_ALPHABET: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"

Place = tuple[float, float]
"""Longitude and latitude, in degrees."""


# -- scores


def _spread(number: int) -> int:
    """The bits of a number with a 0 before each."""
    return int(f"{number:b}", 4)


def _gather(bits: int) -> int:
    """The even ones of 64 bits."""
    bits &= 0x5555555555555555
    bits = (bits | bits >> 1) & 0x3333333333333333
    bits = (bits | bits >> 2) & 0x0F0F0F0F0F0F0F0F
    bits = (bits | bits >> 4) & 0x00FF00FF00FF00FF
    bits = (bits | bits >> 8) & 0x0000FFFF0000FFFF
    return (bits | bits >> 16) & 0xFFFFFFFF


def _cell(degrees: float, most: float, steps: int) -> int:
    """The number of the cell with a coordinate, on an axis from ``-most`` to ``most``."""
    return int((degrees + most) / (2 * most) * (1 << steps))


def _edge(cell: int, most: float, steps: int) -> float:
    """The coordinate at which a cell begins."""
    return cell / (1 << steps) * (2 * most) - most


def _middle(cell: int, most: float) -> float:
    return min(most, (_edge(cell, most, STEPS) + _edge(cell + 1, most, STEPS)) / 2)


def encode(place: Place, max_latitude: float = MAX_LATITUDE) -> int:
    """The score of a place."""
    column, row = _cell(place[0], MAX_LONGITUDE, STEPS), _cell(place[1], max_latitude, STEPS)
    return _spread(column) << 1 | _spread(row)


def decode(score: float) -> Place:
    """The middle of a score's cell. Any score is taken for one."""
    bits = 0 if isinf(score) else int(score)
    return _middle(_gather(bits >> 1), MAX_LONGITUDE), _middle(_gather(bits), MAX_LATITUDE)


def standard_hash(place: Place) -> bytes:
    """The usual geohash, whose latitudes reach to the poles. Its eleventh letter is always 0."""
    bits = encode(place, 90.0)
    return bytes(_ALPHABET[bits >> shift & 31] for shift in range(47, 0, -5)) + b"0"


# -- distances


def _sin(angle: float) -> float:
    """The sine of an angle from -pi to pi."""
    if abs(angle) > pi / 2:
        angle = (pi if angle > 0 else -pi) - angle
    square = -angle * angle
    total, term, power = angle, angle * square / 6, 3.0
    while total + term != total:
        total += term
        power += 2
        term *= square / (power * (power - 1))
    return total


def _cos(angle: float) -> float:
    """The cosine of an angle from -pi to pi."""
    return _sin(pi / 2 - abs(angle))


def _asin(sine: float) -> float:
    """The angle of a sine from 0 to 1."""
    if sine > 0.5:
        return pi / 2 - 2 * _asin(sqrt((1 - sine) / 2))
    square = sine * sine
    total, term, power = sine, sine * square / 6, 3.0
    while total + term != total:
        total += term
        term *= square * power * power / ((power + 1) * (power + 2))
        power += 2
    return total


def distance(one: Place, other: Place) -> float:
    """Metres along a great circle (the haversine formula)."""
    first, second = one[1] * _RADIANS, other[1] * _RADIANS
    across = _sin((other[0] * _RADIANS - one[0] * _RADIANS) / 2)
    if not across:
        return EARTH_RADIUS_M * abs(second - first)
    along = _sin((second - first) / 2)
    square = along * along + _cos(first) * _cos(second) * across * across
    return 2 * EARTH_RADIUS_M * _asin(sqrt(min(1.0, square)))


# -- searching


class Area(NamedTuple):
    """A circle or a box around a place."""

    centre: Place
    half_width: float
    half_height: float
    """Metres; both are the radius of a circle."""
    is_box: bool

    def distance_within(self, place: Place) -> float | None:
        """Metres from the centre to a place; ``None``: it is outside."""
        if not self.is_box:
            metres = distance(self.centre, place)
            return metres if metres <= self.half_width else None
        longitude, latitude = self.centre
        if (
            distance(place, (place[0], latitude)) > self.half_height
            or distance(place, (longitude, place[1])) > self.half_width
        ):
            return None
        return distance(self.centre, place)

    def score_ranges(self) -> Iterator[tuple[int, int]]:
        """The least score of each cell that the area may touch, and the one behind its last. The
        cells are the centre's and up to eight neighbours, chosen and ordered as by Redis: that is
        the order of a reply which is not sorted."""
        steps = self._steps()
        columns, rows = self._axes(steps)
        if steps > 1 and not (columns.covers() and rows.covers()):
            steps -= 1
            columns, rows = self._axes(steps)
        cells = (
            _spread(columns.neighbour(east)) << 1 | _spread(rows.neighbour(north))
            for east, north in _NEIGHBOURS
            if columns.reaches(east) and rows.reaches(north)
        )
        shift = 2 * (STEPS - steps)
        return ((cell << shift, cell + 1 << shift) for cell in dict.fromkeys(cells))

    def _steps(self) -> int:
        """Bits for each coordinate, so that a cell is about as large as the area."""
        width, height = self.half_width, self.half_height
        metres = sqrt(width * width + height * height) if self.is_box else width
        if not metres:
            return STEPS
        latitude = abs(self.centre[1])
        steps = -1 - (latitude > 66) - (latitude > 80)
        while metres < _HALF_EQUATOR_M and steps < STEPS:
            metres *= 2
            steps += 1
        return max(1, steps)

    def _axes(self, steps: int) -> tuple[_Axis, _Axis]:
        longitude, latitude = self.centre
        height = self.half_height / EARTH_RADIUS_M / _RADIANS
        polar = abs(latitude) + height  # where a degree of longitude is shortest
        width = inf
        if polar < 90:
            width = self.half_width / EARTH_RADIUS_M / _cos(polar * _RADIANS) / _RADIANS
        return (
            _Axis(longitude, width, MAX_LONGITUDE, steps),
            _Axis(latitude, height, MAX_LATITUDE, steps),
        )


_NEIGHBOURS: Final = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1))
"""Cells to the east and to the north."""


class _Axis(NamedTuple):
    """The extent of an area in longitude or latitude, on a grid."""

    centre: float
    reach: float
    """Degrees to each side."""
    most: float
    steps: int

    def neighbour(self, side: int) -> int:
        """The number of the centre's cell (0), of the next (1) or of the one before (-1)."""
        cell = _cell(self.centre, self.most, self.steps)
        return (cell + side) % (1 << self.steps) if side else cell

    def covers(self) -> bool:
        """Whether the three cells hold all of the extent."""
        return (
            _edge(self.neighbour(-1), self.most, self.steps) <= self.centre - self.reach
            and _edge(self.neighbour(1) + 1, self.most, self.steps) >= self.centre + self.reach
        )

    def reaches(self, side: int) -> bool:
        """Whether the extent may reach into a neighbour."""
        if not side or self.steps < 2:
            return True
        edge = _edge(self.neighbour(0) + (side > 0), self.most, self.steps)
        return edge <= self.centre + self.reach if side > 0 else edge >= self.centre - self.reach
