"""Workload generation: streams of encoded requests over a keyspace.

Requests of one type differ only in the 12-digit key number, so each is formatted from a template as
it is sent, entirely in C-implemented iterators. Every key is sampled independently.
"""

import bisect
import functools
import itertools
import operator
import random
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

SEED: Final = 20_241
WORKLOADS: Final = ("set", "get", "mixed", "incr")
MIXED_READ_RATIO: Final = 0.9
NUMBER_PLACEHOLDER: Final = "<number-12d>"
"""Placeholder for the key number in a template. It has the same length as the number."""
_MIXED_TEMPLATES: Final = 997
"""Number of random sequences of reads and writes that the ``mixed`` workload cycles through."""

RequestEncoder = Callable[[str, str, bytes], bytes]
"""Encodes an operation (set, get or incr), a key number or ``NUMBER_PLACEHOLDER``, and a value."""


class Workload(msgspec.Struct, frozen=True):
    """One of ``WORKLOADS``. ``zipf`` is the exponent of key popularity, or 0 for uniform."""

    name: str
    keys: int = 10_000
    value_bytes: int = 100
    zipf: float = 0.0
    pipeline: int = 1

    @property
    def reads(self) -> bool:
        """Whether the workload reads keys, which must then be populated first."""
        return self.name in ("get", "mixed")

    def value(self) -> bytes:
        """Return the value that every write stores."""
        return b"x" * self.value_bytes


def key(op: str, number: str = NUMBER_PLACEHOLDER) -> str:
    """Return the 16-byte key name for an operation and key number."""
    return f"{'ctr' if op == 'incr' else 'key'}:{number}"


def key_numbers(rng: random.Random, keys: int, zipf: float) -> Iterator[float]:
    """Return an infinite iterator of random numbers in ``[0, keys)``.

    The integer part of each number is a key number. If ``zipf`` is positive, the key of rank n is
    sampled with probability proportional to ``1 / n**zipf``. Ranks are assigned at random.
    """
    samples = iter(rng.random, None)
    if zipf <= 0:
        return map(float(keys).__mul__, samples)
    weights = list(itertools.accumulate(1.0 / n**zipf for n in range(1, keys + 1)))
    order = list(range(keys))
    rng.shuffle(order)
    rank = functools.partial(bisect.bisect, weights, hi=keys - 1)
    return map(order.__getitem__, map(rank, map(weights[-1].__mul__, samples)))


def requests(workload: Workload, encode: RequestEncoder) -> Iterator[bytes]:
    """Return an infinite iterator of pipelines."""
    rng = random.Random(SEED)
    templates = itertools.cycle(list(_templates(workload, encode, rng)))
    return _format_requests(
        templates, key_numbers(rng, workload.keys, workload.zipf), workload.pipeline
    )


def fill_requests(workload: Workload, encode: RequestEncoder, pipeline: int) -> Iterator[bytes]:
    """Return pipelines that store every key. The last one is padded with the first keys."""
    all_keys = itertools.islice(
        itertools.cycle(range(workload.keys)), -(-workload.keys // pipeline) * pipeline
    )
    template = _template("set", workload.value(), encode) * pipeline
    return _format_requests(itertools.repeat(template), all_keys, pipeline)


def _templates(workload: Workload, encode: RequestEncoder, rng: random.Random) -> Iterator[bytes]:
    value = workload.value()
    if workload.name != "mixed":
        yield _template(workload.name, value, encode) * workload.pipeline
        return
    read = _template("get", value, encode)
    write = _template("set", value, encode)
    for _ in range(_MIXED_TEMPLATES):
        is_read = (rng.random() < MIXED_READ_RATIO for _ in range(workload.pipeline))
        yield b"".join(read if reads else write for reads in is_read)


def _template(op: str, value: bytes, encode: RequestEncoder) -> bytes:
    encoded = encode(op, NUMBER_PLACEHOLDER, value).replace(b"%", b"%%")
    return encoded.replace(NUMBER_PLACEHOLDER.encode(), b"%012d")


def _format_requests(
    templates: Iterator[bytes], key_numbers: Iterator[float], pipeline: int
) -> Iterator[bytes]:
    arguments = key_numbers if pipeline == 1 else zip(*[key_numbers] * pipeline, strict=False)
    return map(operator.mod, templates, arguments)
