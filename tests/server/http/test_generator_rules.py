"""Rules that the OpenAPI document must follow for client generators, on all endpoints.

``tests/docs/test_generated_clients.py`` runs the generated clients, which needs three compilers.
"""

import re
from collections.abc import Iterator
from typing import Any

import raftcache.compat.install  # noqa: F401  (declares /v1/commands)
from raftcache.config.limits import Limits
from raftcache.server.http.endpoint import Json
from raftcache.server.http.openapi import build_document

DOCUMENT = build_document(Limits())
MODELS: Json = DOCUMENT["components"]["schemas"]
OPERATIONS: Json = {
    each["operationId"]: each for path in DOCUMENT["paths"].values() for each in path.values()
}
TAKEN_NAMES = """
    ApiClient ApiException ApiResponse Client Configuration JSON Pair
    Array Blob Date Error Event File History List Map Node Object Record Request Response Set String
"""
"""Names of generated classes, and of standard ones that generated code uses without a package."""


def nested(schema: Json, *, follow: bool = False) -> Iterator[Json]:
    """Yield ``schema`` and the schemas in it. ``follow`` includes the models that it refers to."""
    yield schema
    parts: list[Any] = [schema.get("items"), schema.get("additionalProperties")]
    parts += [*schema.get("properties", {}).values(), *schema.get("anyOf", ())]
    parts += schema.get("oneOf", ())
    if follow and "$ref" in schema:
        parts.append(MODELS[schema["$ref"].rpartition("/")[2]])
    for part in parts:
        if isinstance(part, dict):
            yield from nested(part, follow=follow)


def bodies(*messages: Json) -> list[Json]:
    return [media["schema"] for each in messages for media in each.get("content", {}).values()]


def inline_schemas() -> Iterator[tuple[str, Json]]:
    """Yield every schema that is not a model, with the name of its operation or model."""
    for name, operation in OPERATIONS.items():
        responses = operation["responses"].values()
        headers = [header for each in responses for header in each["headers"].values()]
        roots = [each["schema"] for each in (*operation["parameters"], *headers)]
        for root in roots + bodies(operation.get("requestBody", {}), *responses):
            yield from ((name, schema) for schema in nested(root))
    for name, model in MODELS.items():
        yield from ((name, schema) for schema in nested(model) if schema is not model)


def test_integers_have_64_bits() -> None:
    integers = [(name, x) for name, x in inline_schemas() if x.get("type") == "integer"]
    assert {"putKey", "IncrResponse"} <= {name for name, _ in integers}
    for name, schema in integers:
        assert schema["format"] == "int64", name
        assert -(2**63) <= schema.get("minimum", 0) <= schema.get("maximum", 2**63 - 1) < 2**63


def test_inline_schemas_need_no_generated_type() -> None:
    """A generator would invent a name such as ``GetKey400Response``, and often invalid code."""
    for name, schema in inline_schemas():
        assert not {"properties", "oneOf", "allOf", "prefixItems"} & schema.keys(), name
        assert isinstance(schema.get("type", ""), str), name
        if "anyOf" in schema:
            assert schema["anyOf"][1:] == [{"type": "null"}], name


def test_models_are_plain_objects_or_discriminated_unions() -> None:
    for name, model in MODELS.items():
        assert not {"anyOf", "allOf"} & model.keys(), name
        if "oneOf" in model:
            mapping = model["discriminator"]["mapping"]
            assert [each["$ref"] for each in model["oneOf"]] == [*mapping.values()], name


def test_names_do_not_collide_with_generated_or_standard_ones() -> None:
    """TypeScript has an interface for the parameters of each operation."""
    parameters = {f"{name[0].upper()}{name[1:]}Request" for name in OPERATIONS}
    assert not MODELS.keys() & {*parameters, *TAKEN_NAMES.split()}
    for name, operation in OPERATIONS.items():
        assert re.fullmatch("[a-z]+([A-Z][a-z]+)*", name) and name not in operation["tags"]
    for name, model in MODELS.items():
        assert re.fullmatch("([A-Z][a-z]+)+", name)
        assert all(re.fullmatch("[a-z][a-z0-9_]*", x) for x in model.get("properties", ())), name


def test_responses_can_gain_fields_and_values() -> None:
    """Go rejects an unknown field unless it is explicitly allowed, and Java an unknown value."""
    for name, operation in OPERATIONS.items():
        for body in bodies(*operation["responses"].values()):
            for schema in nested(body, follow=True):
                assert "enum" not in schema, name
                if "properties" in schema and schema is not MODELS["SavedUser"]:  # also a request
                    assert schema["additionalProperties"] is True, name


def test_errors_have_one_model() -> None:
    for name, operation in OPERATIONS.items():
        errors = [each for status, each in operation["responses"].items() if int(status) >= 400]
        for schema in bodies(*errors):
            assert schema == {"$ref": "#/components/schemas/ProblemDocument"}, name


def test_value_is_sent_as_a_string() -> None:
    """For a binary body, the Java client would store the path of a file."""
    assert bodies(OPERATIONS["putKey"]["requestBody"])[0] == {"type": "string"}


def test_document_without_authentication_differs_only_in_optional_credentials() -> None:
    secured = build_document(Limits(), has_auth=True)
    assert secured | {"security": [*secured["security"], {}]} == DOCUMENT
    assert {x["type"] for x in DOCUMENT["components"]["securitySchemes"].values()} == {"http"}
