"""Redis's encoding of coordinates as 52-bit scores, and distance calculations.

A score interleaves the bits of longitude and latitude, so each cell of any coarser grid is a
contiguous range of scores.

Trigonometric functions are computed from their Taylor series. C libraries differ in the last bit,
which could make replicas disagree on whether a point lies within a radius and store different
results.
"""

from collections.abc import Iterator
from math import inf, isinf, pi, sqrt
from typing import Final, NamedTuple

MAX_LONGITUDE: Final = 180.0
MAX_LATITUDE: Final = 85.05112878
"""The latitude limit of the Mercator projection."""
STEPS: Final = 26
"""Number of bits per coordinate."""
EARTH_RADIUS_M: Final = 6372797.560856
_HALF_EQUATOR_M: Final = 20037726.37
_RADIANS: Final = pi / 180
_ALPHABET: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"

Position = tuple[float, float]
"""Longitude and latitude, in degrees."""


# -- scores


def _spread(number: int) -> int:
    """Interleave the bits of ``number`` with zeros."""
    return int(f"{number:b}", 4)


def _gather(bits: int) -> int:
    """Extract the even-numbered bits of a 64-bit integer."""
    bits &= 0x5555555555555555
    bits = (bits | bits >> 1) & 0x3333333333333333
    bits = (bits | bits >> 2) & 0x0F0F0F0F0F0F0F0F
    bits = (bits | bits >> 4) & 0x00FF00FF00FF00FF
    bits = (bits | bits >> 8) & 0x0000FFFF0000FFFF
    return (bits | bits >> 16) & 0xFFFFFFFF


def _cell(degrees: float, bound: float, steps: int) -> int:
    """Return the index of the cell with ``degrees``, on an axis from ``-bound`` to ``bound``."""
    return int((degrees + bound) / (2 * bound) * (1 << steps))


def _edge(cell: int, bound: float, steps: int) -> float:
    """Return the lower edge of ``cell`` in degrees."""
    return cell / (1 << steps) * (2 * bound) - bound


def _cell_center(cell: int, bound: float) -> float:
    return min(bound, (_edge(cell, bound, STEPS) + _edge(cell + 1, bound, STEPS)) / 2)


def encode(position: Position, max_latitude: float = MAX_LATITUDE) -> int:
    """Return the score of a position."""
    column = _cell(position[0], MAX_LONGITUDE, STEPS)
    row = _cell(position[1], max_latitude, STEPS)
    return _spread(column) << 1 | _spread(row)


def decode(score: float) -> Position:
    """Return the center of the cell that ``score`` encodes. Any score is accepted."""
    bits = 0 if isinf(score) else int(score)
    return _cell_center(_gather(bits >> 1), MAX_LONGITUDE), _cell_center(
        _gather(bits), MAX_LATITUDE
    )


def standard_hash(position: Position) -> bytes:
    """Return the standard geohash, whose latitudes extend to the poles."""
    bits = encode(position, 90.0)
    return bytes(_ALPHABET[bits >> shift & 31] for shift in range(47, 0, -5)) + b"0"


# -- distances


def _sin(angle: float) -> float:
    """Return the sine of an angle between -pi and pi."""
    if abs(angle) > pi / 2:
        angle = (pi if angle > 0 else -pi) - angle
    square = -angle * angle
    total = angle
    term = angle * square / 6
    power = 3.0
    while total + term != total:
        total += term
        power += 2
        term *= square / (power * (power - 1))
    return total


def _cos(angle: float) -> float:
    """Return the cosine of an angle between -pi and pi."""
    return _sin(pi / 2 - abs(angle))


def _asin(sine: float) -> float:
    """Return the arcsine of a value between 0 and 1."""
    if sine > 0.5:
        return pi / 2 - 2 * _asin(sqrt((1 - sine) / 2))
    square = sine * sine
    total = sine
    term = sine * square / 6
    power = 3.0
    while total + term != total:
        total += term
        term *= square * power * power / ((power + 1) * (power + 2))
        power += 2
    return total


def distance(start: Position, end: Position) -> float:
    """Return the great-circle distance in meters, by the haversine formula."""
    first, second = start[1] * _RADIANS, end[1] * _RADIANS
    across = _sin((end[0] * _RADIANS - start[0] * _RADIANS) / 2)
    if not across:
        return EARTH_RADIUS_M * abs(second - first)
    along = _sin((second - first) / 2)
    square = along * along + _cos(first) * _cos(second) * across * across
    return 2 * EARTH_RADIUS_M * _asin(sqrt(min(1.0, square)))


# -- search


class Area(NamedTuple):
    """A circle or box centered on a position."""

    center: Position
    half_width: float
    half_height: float
    """In meters. For a circle, this and ``half_width`` both equal the radius."""
    is_box: bool

    def distance_within(self, position: Position) -> float | None:
        """Return the distance from the center in meters, or None if outside the area."""
        if not self.is_box:
            meters = distance(self.center, position)
            return meters if meters <= self.half_width else None
        longitude, latitude = self.center
        if (
            distance(position, (position[0], latitude)) > self.half_height
            or distance(position, (longitude, position[1])) > self.half_width
        ):
            return None
        return distance(self.center, position)

    def score_ranges(self) -> Iterator[tuple[int, int]]:
        """Return the half-open score range of each of up to 9 cells that the area may intersect.

        The order is that of Redis, because it determines the order of an unsorted reply.
        """
        steps = self._steps()
        columns, rows = self._axes(steps)
        if steps > 1 and not (columns.covers() and rows.covers()):
            steps -= 1
            columns, rows = self._axes(steps)
        cells = (
            _spread(columns.neighbor(east)) << 1 | _spread(rows.neighbor(north))
            for east, north in _NEIGHBORS
            if columns.reaches(east) and rows.reaches(north)
        )
        shift = 2 * (STEPS - steps)
        return ((cell << shift, cell + 1 << shift) for cell in dict.fromkeys(cells))

    def _steps(self) -> int:
        """Return the bits per coordinate that make a cell about as large as the area."""
        width, height = self.half_width, self.half_height
        meters = sqrt(width * width + height * height) if self.is_box else width
        if not meters:
            return STEPS
        latitude = abs(self.center[1])
        steps = -1 - (latitude > 66) - (latitude > 80)
        while meters < _HALF_EQUATOR_M and steps < STEPS:
            meters *= 2
            steps += 1
        return max(1, steps)

    def _axes(self, steps: int) -> tuple[_Axis, _Axis]:
        longitude, latitude = self.center
        height = self.half_height / EARTH_RADIUS_M / _RADIANS
        polar = abs(latitude) + height  # where a degree of longitude is shortest
        width = inf
        if polar < 90:
            width = self.half_width / EARTH_RADIUS_M / _cos(polar * _RADIANS) / _RADIANS
        return (
            _Axis(longitude, width, MAX_LONGITUDE, steps),
            _Axis(latitude, height, MAX_LATITUDE, steps),
        )


_NEIGHBORS: Final = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1))
"""The (east, north) offsets of the cells to search."""


class _Axis(NamedTuple):
    """The extent of the searched circle or box along one axis of the geohash grid."""

    center: float
    reach: float
    """How far the search area extends on each side of its center, in degrees."""
    bound: float
    steps: int

    def neighbor(self, side: int) -> int:
        """Return the index of the cell at offset ``side`` from the center's cell."""
        cell = _cell(self.center, self.bound, self.steps)
        return (cell + side) % (1 << self.steps) if side else cell

    def covers(self) -> bool:
        """Return whether the area fits within the center's cell and its two neighbors."""
        return (
            _edge(self.neighbor(-1), self.bound, self.steps) <= self.center - self.reach
            and _edge(self.neighbor(1) + 1, self.bound, self.steps) >= self.center + self.reach
        )

    def reaches(self, side: int) -> bool:
        """Return whether the area may extend into the cell at offset ``side``."""
        if not side or self.steps < 2:
            return True
        edge = _edge(self.neighbor(0) + (side > 0), self.bound, self.steps)
        return edge <= self.center + self.reach if side > 0 else edge >= self.center - self.reach
