"""Enforcement of the size limit on results."""

from collections.abc import Sequence

from msgspec.structs import replace

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.ops import Result, Status


def trim_results(results: Sequence[Result], limit: int) -> Sequence[Result]:
    """Replace values beyond ``limit`` bytes, except the first, with ``RESPONSE_TOO_LARGE``."""
    if total_value_bytes(results) <= limit:
        return results
    remaining = limit

    def trim(result: Result) -> Result:
        nonlocal remaining
        if result.parts and not result.value:  # the part of a value is its near cache lease
            return replace(result, parts=tuple(map(trim, result.parts)))
        if result.value:
            if remaining < min(limit, len(result.value)):
                return Result(Status.RESPONSE_TOO_LARGE, result.version)
            remaining -= len(result.value)
        return result

    return [trim(result) for result in results]
