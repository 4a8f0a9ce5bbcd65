"""Functions that rewrite the nested results of an operation."""

from msgspec.structs import replace

from raftcache.cache.engine.long_replies import PLACEHOLDER, resolve_placeholders
from raftcache.cache.ops import Result, Status
from raftcache.cache.result_size import trim_results

OUTER = Result(Status.OK, 7, ttl_ms=100, flags=2, number=3, token=5)
VALUE = Result(Status.OK, value=b"value")


def test_resolve_placeholders_keeps_outer_fields() -> None:
    outer = replace(OUTER, parts=(Result(Status.OK, flags=PLACEHOLDER, number=1),))
    assert resolve_placeholders(outer, [VALUE]) == replace(OUTER, parts=(VALUE,))


def test_trim_results_keeps_outer_fields() -> None:
    trimmed = replace(OUTER, parts=(VALUE, Result(Status.RESPONSE_TOO_LARGE)))
    assert trim_results([replace(OUTER, parts=(VALUE, VALUE))], 5) == [trimmed]
