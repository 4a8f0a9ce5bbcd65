"""Generation of the OpenAPI 3.1 document, including the limits of the running node.

The document is built from the endpoint declarations, the problem types (``ProblemType``) and the
request and response structs. A fuzz test checks the server against it. OpenAPI cannot express that
a key may contain ``/``, raw or as ``%2F``, so the parameter description states it.

Generated clients must compile, and must keep working with later servers. The document therefore has
one form of each JSON body, although the server also accepts bare arrays. Exclusive fields are only
described in text, and responses have no closed objects or enums. ``test_generator_rules.py`` in
``tests/server/http/`` lists the rules.
"""

import inspect
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

import msgspec

from raftcache import __version__
from raftcache.config.limits import Limits
from raftcache.server.http.endpoint import ENDPOINTS, EXAMPLE_NODE, Content, Endpoint, Json
from raftcache.server.http.problems import REQUEST_PROBLEMS, ProblemDocument, ProblemType
from raftcache.server.http.query import schema_of

DESCRIPTION: Final = """\
raftcache is a strongly consistent, replicated cache with bounded memory. A write is acknowledged
after a majority has committed it and it has been applied. Reads are linearizable by default.
Eviction and expiration are part of the replicated state. Any node can serve any key.

**Errors** are RFC 9457 problem documents with a stable `type`. Each response lists its types in
`x-problem-types`.

- **503** means that the operation was not applied and is safe to retry after `Retry-After`. The
  type gives the cause, for example no leader (`unavailable`) or a full disk (`storage-full`).
- **504** means that the outcome is unknown: the operation may have been applied, or may be applied
  later. Send writes with an `Idempotency-Key` to make retries safe.
- **403** with the type `forbidden` means that the user lacks a permission. In `ACL SETUSER` rules,
  each operation is authorized as the Redis command in its `x-acl-command` field.

**Durations** are a number followed by `ms`, `s`, `m`, `h` or `d`. The default unit is seconds.

**Query parameters** that are unknown or repeated are rejected with 400.

**Later versions** may add response fields, problem types and values of an `x-extensible-enum`.
"""
TAGS: Final = {
    "keys": "Read, write, list, watch and delete keys.",
    "batch": "Execute multiple operations or Redis commands in one request.",
    "backup": (
        "Back up and restore data. `raftcache backup` and `raftcache restore` use these endpoints."
    ),
    "cluster": "Inspect and administer members, groups and leaders.",
    "monitoring": "Health checks, metrics, the dashboard and the API documentation.",
}
_TAG_BY_PREFIX: Final = {
    "/v1/batch": "batch",
    "/v1/commands": "batch",
    "/v1/backups": "backup",
    "/v1/restore": "backup",
    "/v1/cluster": "cluster",
    "/v1/usage": "monitoring",
    "/v1/": "keys",
    "/": "monitoring",
}
"""The OpenAPI tag for each URL path prefix. The first match wins."""
_REFERENCE: Final = "#/components/schemas/{name}"
_BINARY: Final = {"contentMediaType": "application/octet-stream"}
"""Raw bytes have no JSON type (OpenAPI 3.1.1, "Working with Binary Data")."""
_PROBLEM_HEADERS: Final[dict[int, Json]] = {
    401: {"WWW-Authenticate": {"required": True, "schema": {"type": "string"}}},
    405: {"Allow": {"required": True, "schema": {"type": "string"}}},
    503: {
        "Retry-After": {
            "description": "Seconds to wait before retrying.",
            "required": True,
            "schema": {"type": "integer", "minimum": 0},
        }
    },
}
_SCHEMES: Final = {
    "password": {
        "type": "http",
        "scheme": "basic",
        "description": "Not needed with a client certificate that matches a user's `cert=` rule.",
    },
    "token": {"type": "http", "scheme": "bearer", "bearerFormat": "USER:PASSWORD"},
}
"""Client certificates are omitted, because OpenAPI Generator reports ``mutualTLS`` as an error."""
_ACCESS_PROBLEMS: Final = (ProblemType.UNAUTHORIZED, ProblemType.FORBIDDEN, ProblemType.UNAVAILABLE)


@lru_cache(maxsize=8)
def encode_document(limits: Limits, has_auth: bool, node: str) -> bytes:
    """Return the document as JSON. It takes about 15 ms to build, so it is cached."""
    return msgspec.json.encode(build_document(limits, has_auth, node))


def build_document(limits: Limits, has_auth: bool = False, node: str = EXAMPLE_NODE) -> Json:
    """Build the document, with ``node`` in its examples. ``has_auth`` requires credentials."""
    contents = [content for each in ENDPOINTS for content in (*each.responses.values(), each.body)]
    types = [
        each.body_type
        for each in contents
        if each and each.body_type and not isinstance(each.body_type, str)
    ]
    found, components = msgspec.json.schema_components(
        [*types, ProblemDocument], ref_template=_REFERENCE
    )
    schemas = dict(zip(map(repr, types), found, strict=False))
    _refine(components, limits)
    paths: Json = {}
    documented = (each for each in ENDPOINTS if not each.path.startswith("/docs/"))
    for each in sorted(documented, key=_position):
        operation = _operation(each, schemas, limits, node)
        path = paths.setdefault(each.path, {})
        path[each.method.lower()] = operation
        if each.operation_id == "getKey":
            path["head"] = _head_operation(operation)
    _simplify([paths, components])
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "raftcache",
            "version": __version__,
            "summary": "HTTP API of a strongly consistent distributed cache, built on Raft",
            "description": DESCRIPTION,
            "license": {"name": "MIT", "identifier": "MIT"},
        },
        "servers": [{"url": "/", "description": "This node"}],
        "tags": [{"name": name, "description": text} for name, text in TAGS.items()],
        "paths": paths,
        "security": [{name: []} for name in _SCHEMES] + ([] if has_auth else [{}]),
        "components": {"schemas": components, "securitySchemes": _SCHEMES},
    }


def _position(endpoint: Endpoint) -> tuple[bool, bool, bool]:
    """Return a sort key that puts the operations on one key first, and then those on a prefix.

    ``putKey`` creates the key that the following examples use.
    """
    path = endpoint.path
    return endpoint.operation_id != "putKey", "{key}" not in path, path != "/v1/keys"


def _operation(endpoint: Endpoint, schemas: Json, limits: Limits, node: str) -> Json:
    limit_values = {name: getattr(limits, name) for name in Limits.model_fields}
    summary, _, description = (inspect.getdoc(endpoint.handler) or "").partition("\n\n")
    summary = summary.rstrip(".")
    problems = [*REQUEST_PROBLEMS, *endpoint.problems]
    parameters = [*_path_parameters(endpoint.path, limits), *_query_parameters(endpoint)]
    for parameter in parameters:
        if (example := endpoint.examples.get(parameter["name"])) is not None:
            parameter["example"] = node if example == EXAMPLE_NODE else example
    operation: Json = {
        "tags": [
            next(tag for path, tag in _TAG_BY_PREFIX.items() if endpoint.path.startswith(path))
        ],
        "operationId": endpoint.operation_id,
        "summary": summary,
        "description": description.format(**limit_values),
        "parameters": [*parameters, *endpoint.request_headers],
    }
    if endpoint.acl_command:
        operation["x-acl-command"] = endpoint.acl_command
    if endpoint.requires_auth:
        problems += _ACCESS_PROBLEMS
    else:
        operation["security"] = []
    if 101 in endpoint.responses or Content("text/html") in endpoint.responses.values():
        operation["x-internal"] = True  # OpenAPI Generator omits WebSockets and web pages
    if endpoint.body is not None:
        text = endpoint.body.description.format(**limit_values)
        content = _content(endpoint.body, schemas, text)
        operation["requestBody"] = {"required": endpoint.body.required, **content}
    operation["responses"] = {
        str(status): {
            "headers": declared.headers,
            **_content(declared, schemas, declared.description or summary),
        }
        for status, declared in endpoint.responses.items()
    } | _problems(problems)
    return operation


def _content(content: Content, schemas: Json, description: str) -> Json:
    if content.body_type is None:
        return {"description": description}
    if isinstance(content.body_type, str):
        raw = {"schema": {"type": "string"} if content.body_type.startswith("text/") else _BINARY}
        media: Json = {content.body_type: raw}
        if content.example is not None:
            # Tools use the first media type. For a binary one, a form can only upload a file, and
            # OpenAPI Generator's Java client sends the path of a file instead of its content.
            text = {"schema": {"type": "string"}, "example": content.example}
            media = {"text/plain": text} | media
        return {"description": description, "content": media}
    schema = {"schema": schemas[repr(content.body_type)]}
    if content.example is not None:
        schema["example"] = content.example
    return {"description": description, "content": {"application/json": schema}}


def _head_operation(operation: Json) -> Json:
    responses = {
        status: {name: part for name, part in response.items() if name != "content"}
        for status, response in operation["responses"].items()
    }
    summary = "Get the headers of a key"
    return operation | {"operationId": "headKey", "summary": summary, "responses": responses}


def _problems(kinds: Iterable[ProblemType]) -> Json:
    """Build one response object per status code, listing the problem types that it can have."""
    responses: Json = {}
    for status in sorted({kind.status for kind in kinds}):
        matching = [kind for kind in dict.fromkeys(kinds) if kind.status == status]
        schema = {"$ref": _REFERENCE.format(name="ProblemDocument")}
        responses[str(status)] = {
            "description": "; ".join(kind.title for kind in matching),
            "x-problem-types": [kind.type for kind in matching],
            "headers": _PROBLEM_HEADERS.get(status, {}),
            "content": {"application/problem+json": {"schema": schema}},
        }
    return responses


def _path_parameters(path: str, limits: Limits) -> list[Json]:
    parameters: dict[str, tuple[str, Json]] = {
        "{key}": (
            "The key: arbitrary bytes, percent-encoded. A slash may be sent as `/` or `%2F`, and"
            " `+` is a literal plus sign.",
            {"type": "string", "minLength": 1, "maxLength": limits.max_key_bytes},
        ),
        "{group}": (
            "ID of a Raft group (a shard of the keyspace).",
            {"type": "integer", "minimum": 0, "maximum": 999_999_999},
        ),
        "{backup}": (
            "ID that `POST /v1/backups` returned when the backup was started.",
            {"type": "string", "minLength": 1},
        ),
        "{ids}": (
            "Comma-separated IDs of the nodes to remove from the cluster.",
            {"type": "string", "minLength": 1},
        ),
    }
    return [
        {
            "name": name.strip("{}"),
            "in": "path",
            "required": True,
            "description": description,
            "schema": schema,
        }
        for name, (description, schema) in parameters.items()
        if name in path
    ]


def _query_parameters(endpoint: Endpoint) -> list[Json]:
    _, components = msgspec.json.schema_components([endpoint.query], schema_hook=schema_of)
    (schema,) = components.values()
    for parameter in schema["properties"].values():
        if "anyOf" in parameter:  # optional, but never null
            parameter |= parameter.pop("anyOf")[0]
            del parameter["default"]
    return [
        {
            "name": name,
            "in": "query",
            "required": name in schema["required"],
            "description": parameter.pop("description", ""),
            "schema": parameter,
        }
        for name, parameter in schema["properties"].items()
    ]


def _refine(components: Json, limits: Limits) -> None:
    """Add the limits, name the union of operations, and let responses grow."""
    for name, schema in components.items():
        fields = schema["properties"]
        for declared in fields.values():
            declared.pop("default", None)  # openapi-typescript would make the property required
        if name.endswith("Operation"):
            fields["key"] |= {"minLength": 1, "maxLength": limits.max_key_bytes}
            fields["key_base64"] |= {"minLength": 4}
            fields["op"] |= {"type": "string", "default": fields["op"]["enum"][0]}
        if schema.setdefault("additionalProperties", True) is False:  # a request
            continue
        for declared in fields.values():
            if "enum" in declared:
                declared |= {"type": "string", "x-extensible-enum": declared.pop("enum")}
    operations = components["BatchRequest"]["properties"]["operations"]
    components["BatchOperation"] = {
        "description": "An operation of a batch. Its `op` field selects the type.",
        "oneOf": operations["items"]["anyOf"],
        "discriminator": operations["items"]["discriminator"],
    }
    operations["items"] = {"$ref": _REFERENCE.format(name="BatchOperation")}
    operations["maxItems"] = limits.max_batch_operations


def _simplify(part: Any) -> None:
    """Rewrite the schemas in ``part`` in the forms that client generators support."""
    if isinstance(part, dict):
        if part.get("type") == "integer":
            part["format"] = "int64"
        if part.get("contentEncoding") == "base64":
            part["format"] = "byte"
        if part.get("type") == "array":  # all items of a tuple have the same type
            part["items"] = part.pop("prefixItems", [part.get("items", {})])[0]
        part = [*part.values()]
    if isinstance(part, list):
        for each in part:
            _simplify(each)
