"""The arithmetic of Redis's ``INCRBYFLOAT``, with identical results on every replica.

Redis parses numbers with C's ``strtold``, adds them as x86 80-bit ``long double`` values (64-bit
significand, round to nearest, ties to even), and formats the sum with 17 decimal places and no
trailing zeros. A replicated state machine cannot depend on the host's C library, so this module
computes the exact decimal sum and then rounds it the same way.

Every replica evaluates whatever a client sends, and does so again on log replay, so no input may be
slow. Decimal arithmetic takes microseconds even for the maximum of 5,000 digits, as long as it
never converts to or from large integers.
"""

import re
from decimal import MAX_EMAX, MIN_EMIN, ROUND_HALF_EVEN, Context, Decimal
from functools import cache, lru_cache
from typing import Final

MAX_TEXT_BYTES: Final = 5 * 1024 - 1
"""Maximum length of a number (as in Redis's ``string2ld``)."""
SIGNIFICAND_BITS: Final = 64
MAX_EXPONENT: Final = 16384
"""A ``long double`` whose magnitude reaches ``2**MAX_EXPONENT`` is infinite."""
MIN_EXPONENT: Final = -16445
"""The smallest positive number is ``2**MIN_EXPONENT``."""
NEGLIGIBLE_EXPONENT: Final = -200
"""Numbers below ``2**NEGLIGIBLE_EXPONENT`` are treated as 0.

They cannot affect a sum, which is printed with 17 decimal places. They cannot even break a rounding
tie: a binary number halfway between two printable values is at least ``2**-18``, so rounding the
sum to ``SIGNIFICAND_BITS`` bits discards the tiny operand.
"""

_EXACT: Final = Context(
    prec=6000, rounding=ROUND_HALF_EVEN, Emin=MIN_EMIN, Emax=MAX_EMAX, capitals=1, clamp=0, traps=[]
)
"""Has enough precision to add any two operands that are not negligible."""
_ZERO: Final = Decimal(0)
_LAST_DECIMAL: Final = Decimal("1e-17")
_NUMBER: Final = re.compile(rb"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?\Z")
_HEXADECIMAL: Final = re.compile(
    rb"([+-]?)0[xX](?=\.?[\da-fA-F])([\da-fA-F]*)\.?([\da-fA-F]*)(?:[pP]([+-]?)0*(\d+))?\Z"
)
_INFINITE: Final = re.compile(rb"[+-]?inf(?:inity)?\Z", re.IGNORECASE)


class FloatError(ValueError):
    """An operand is not a number or, if ``overflow`` is set, the result is infinite."""

    def __init__(self, *, overflow: bool) -> None:
        super().__init__("overflow" if overflow else "not a number")
        self.overflow = overflow


@cache
def _cached_power(exponent: int) -> Decimal:
    return _EXACT.power(2, exponent)


@lru_cache(1024)
def _power(exponent: int) -> Decimal:
    """Return ``2**exponent`` as a product of two powers, so that few need to be cached."""
    low = exponent % 256
    return _EXACT.multiply(_cached_power(exponent - low), _cached_power(low))


_NEGLIGIBLE: Final = _power(NEGLIGIBLE_EXPONENT)
_INFINITY: Final = _power(MAX_EXPONENT)
_HALF_OF_SMALLEST: Final = _power(MIN_EXPONENT - 1)
"""Numbers up to this underflow to 0. It is exact to more digits than any input has."""


def _round(exact: Decimal) -> Decimal:
    """Round to 64 significant bits, raising ``FloatError`` if the result is infinite."""
    size = exact.copy_abs()
    if size < _NEGLIGIBLE:
        return _ZERO
    if size >= _INFINITY:
        raise FloatError(overflow=True)
    # A lower bound of the binary exponent, since 10 < 2 ** 3.322.
    exponent = size.adjusted() * 3322 // 1000 - 2
    while size >= _power(exponent + 1):
        exponent += 1
    unit = _power(exponent - SIGNIFICAND_BITS + 1)
    rounded = _EXACT.subtract(exact, _EXACT.remainder_near(exact, unit))
    if rounded.copy_abs() >= _INFINITY:
        raise FloatError(overflow=True)
    return rounded


def _parse(text: bytes) -> Decimal:
    """Parse a finite number as Redis does, or raise ``FloatError``."""
    if len(text) > MAX_TEXT_BYTES:
        raise FloatError(overflow=False)
    if _NUMBER.match(text) is not None:
        exact = _EXACT.create_decimal(text.decode())
        if not exact and any(digit in b"123456789" for digit in re.split(b"[eE]", text)[0]):
            raise FloatError(overflow=False)
    else:
        exact = _parse_hexadecimal(text)
    if exact and exact.copy_abs() <= _HALF_OF_SMALLEST:
        raise FloatError(overflow=False)
    try:
        return _round(exact)
    except FloatError:
        raise FloatError(overflow=False) from None


def _parse_hexadecimal(text: bytes) -> Decimal:
    """Parse a hexadecimal float such as ``0x1.8p3`` (12), rounded to 64 significant bits."""
    match = _HEXADECIMAL.match(text)
    if match is None:
        raise FloatError(overflow=_INFINITE.match(text) is not None)
    sign, whole, part, direction, power = match.groups()
    number = int(whole + part, 16)
    if not number:
        return _ZERO
    exponent = int((power or b"0")[:9]) * (-1 if direction == b"-" else 1) - 4 * len(part)
    excess = number.bit_length() - SIGNIFICAND_BITS
    if excess > 0:
        rest = number & ((1 << excess) - 1)
        half = 1 << (excess - 1)
        number >>= excess
        number += rest > half or (rest == half and number % 2)
        exponent += excess
    if not MIN_EXPONENT - SIGNIFICAND_BITS <= exponent < MAX_EXPONENT:
        raise FloatError(overflow=False)
    size = _EXACT.multiply(Decimal(number), _power(exponent))
    return -size if sign == b"-" else size


def is_float(text: bytes) -> bool:
    """Return whether ``text`` is a valid number, including infinity."""
    try:
        _parse(text)
    except FloatError as error:
        return error.overflow
    return True


def add_floats(text: bytes, by: bytes) -> bytes:
    """Add two numbers given as text, or raise ``FloatError``."""
    total = _round(_EXACT.add(_parse(text), _parse(by)))
    formatted = (
        format(_EXACT.quantize(total, _LAST_DECIMAL), "f").encode().rstrip(b"0").rstrip(b".")
    )
    return b"0" if formatted == b"-0" else formatted
