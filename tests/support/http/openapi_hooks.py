"""Schemathesis hooks, with the valid reasons to reject a request that matches its schema."""

import re
from typing import Any

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData
from schemathesis.openapi.checks import RejectedPositiveData

REASONS = (
    # OpenAPI cannot relate one parameter to another.
    "requires an Idempotency-Key",
    "min must not be greater than max",
    "Send only one condition",
    "requires a linearizable read",
    "requires consistency=stale",
    "recache_owner requires recache",
    "are mutually exclusive",
    "cannot be combined with a tag list",
    "check (operation )?requires",
    "No key has the ETag",
    # Client generators do not support exclusive fields, or unions of primitives.
    "Exactly one of '(key|value)' and",
    "expire requires 'ttl'",
    r"command \d+, element \d+: (expected|object)",
    # A schema cannot limit a duration, or the bytes of a string.
    "The (TTL|timeout|wait) must be",
    r"has \d+ bytes; the limit is",
    "is shorter than 1ms",
    "must be printable UTF-8",
    # JSON Schema counts 1.0 as an integer, but a version in that form may have been rounded.
    "expected an integer, got a floating-point",
    "requires a WebSocket handshake",
)


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    """Omit the tag ``0``, which Schemathesis generates as valid in spite of the pattern."""
    if case.meta is not None and case.meta.generation.mode.is_positive:
        for name in ("If-Match", "If-None-Match"):
            if case.headers.get(name) == "0":
                del case.headers[name]
        # Generated requests nearly always have conditions that prevent the creation of a key.
        if case.meta.phase.name == "examples" and case.operation.label == "PUT /v1/keys/{key}":
            case.headers = {}
            case.query = {}
            case.path_parameters = {"key": "created"}


@schemathesis.check
def problem_type_conformance(context: Any, response: Any, case: Any) -> None:
    declared = case.operation.definition.raw["responses"].get(str(response.status_code), {})
    if "x-problem-types" in declared and response.content:
        assert response.json().get("type") in declared["x-problem-types"]


@schemathesis.hook
def filter_failure(context: Any, failure: Any, case: Any, response: Any) -> bool:
    if isinstance(failure, AcceptedNegativeData):
        return not isinstance(case.body, list)  # the document omits the short forms
    if not isinstance(failure, RejectedPositiveData):
        return True
    if case.method == "HEAD":  # the response has no reason, but GET has the same parameters
        return False
    if "holder" in case.query:  # the fake node has no leases
        return False
    return not re.search("|".join(REASONS), response.text)
