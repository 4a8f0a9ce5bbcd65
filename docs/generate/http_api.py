"""The HTTP API reference, from the OpenAPI document."""

import ast
import importlib
import inspect
import json
import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final

import raftcache.compat.install  # noqa: F401  (declares /v1/commands)
from docs.generate.markdown import (
    Row,
    codes,
    join,
    paragraphs,
    prose,
    shared_rows,
    table,
    table_without,
    wrap,
)
from docs.generate.missing import require
from raftcache.common.units import DURATION_PATTERN
from raftcache.config.limits import Limits
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint, Json
from raftcache.server.http.openapi import TAGS, build_document
from raftcache.server.http.problems import REQUEST_PROBLEMS, TYPE_PREFIX

_INTRODUCTION: Final = """
# HTTP API

This page describes the endpoints of the HTTP API, with the default limits. Each node also serves
an OpenAPI 3.1 document with its own limits at `/openapi.json`, and an interactive reference at
`/docs`. For an introduction, see
[Read and write keys](../develop/http.md).

## Conventions

- **Routing.** Any node accepts a request for any key.
- **Durations** are a number followed by `ms`, `s`, `m`, `h` or `d`. The default unit is seconds.
  In JSON, they are strings.
  Terms can be combined, as in `1m30s`. The result is rounded down to milliseconds.
- **Query parameters** that are unknown or repeated are rejected with status 400, except by
  `/metrics`. So are unknown JSON fields. If an object repeats a field, the last value applies.
- **`HEAD`** is accepted wherever `GET` is, and returns the same headers without a body.
- **Caching.** Every response has `Cache-Control`, which is `no-store` with two exceptions. A proxy
  may store a key's value, but must revalidate it (`no-cache`). A browser may store the script and
  style sheet of `/docs`.
- **Speed.** Requests for one key and batches of up to 16 KB
  [cost the least CPU time](benchmarks.md#http-operations).
- **Authentication.** If the cluster requires it, use Basic authentication, the bearer token
  `USER:PASSWORD`, or a client certificate. Each endpoint lists the ACL rule that the user needs.
  See [TLS and authentication](../operate/tls.md).
- **Errors** are RFC 9457 problem documents. Status 503 means that the operation was not applied and
  is safe to retry. Status 504 means that the outcome is unknown. See [Error codes](errors.md).
"""
_SECTIONS: Final = {
    "keys": "Keys",
    "batch": "Batches and commands",
    "cluster": "Cluster",
    "backup": "Backup and restore",
    "monitoring": "Monitoring",
}
_SCHEMA_MODULES: Final = (
    "cluster.status_schema",
    "cluster.messages",
    "server.http.api.backups",
    "server.http.api.batch",
    "compat.redis.server.http_commands",
    "server.http.api.operations",
)
"""Modules whose response types describe fields in attribute docstrings."""
_EXAMPLES: Final = {
    "putKey": """
$ curl -i -X PUT -d hello 'http://127.0.0.1:8001/v1/keys/greeting?ttl=1h'
HTTP/1.1 201 Created
ETag: "1798300586293767"
Raftcache-Fencing-Token: 1798300586293767
""",
    "getKey": """
$ curl -i http://127.0.0.1:8002/v1/keys/greeting
HTTP/1.1 200 OK
Content-Type: application/octet-stream
ETag: "1798300586293767"
Raftcache-Fencing-Token: 1798300586293767
Raftcache-TTL-Ms: ...

hello
""",
    "listKeys": """
$ curl 'http://127.0.0.1:8001/v1/keys?prefix=greet'
{"keys":["greeting"],"keys_base64":[],"cursor":null}
""",
    "deleteKey": """
$ curl -i -X DELETE http://127.0.0.1:8001/v1/keys/greeting
HTTP/1.1 204 No Content
""",
    "deleteKeys": """
$ curl -X DELETE 'http://127.0.0.1:8001/v1/keys?prefix=greet'
{"deleted":0}
""",
    "incrementKey": """
$ curl -X POST 'http://127.0.0.1:8001/v1/keys/visits/incr?by=5'
{"value":5,"version":1798300586293676}
""",
    "releaseRefreshLease": """
$ curl -i -X POST 'http://127.0.0.1:8001/v1/keys/report/release?recache_token=17'
HTTP/1.1 204 No Content
""",
    "expireKey": """
$ curl -X POST 'http://127.0.0.1:8001/v1/keys/visits/expire?ttl=1m'
{"version":1798300586293677,"ttl_ms":60000}
""",
    "executeBatch": """
$ curl --json '[{"op":"get","key":"missing"},{"op":"incr","key":"visits"}]' \\
    http://127.0.0.1:8001/v1/batch
{"results":[{"status":"not_found","code":404},{"status":"ok","code":200,"version":...,"counter":6,...}]}
""",
    "executeCommands": """
$ curl --json '["HSET","user:1","name","Ann"]' http://127.0.0.1:8001/v1/commands
{"result":1}
""",
}
"""Examples by operation ID. These operations come first, in this order."""
_ERROR_GROUPS: Final = {
    "cluster errors": ("unavailable", "storage-full", "outcome-unknown"),
    "size errors": ("key-too-large", "memory-budget-exceeded", "out-of-memory"),
    "body errors": ("request-timeout", "unsupported-media-type", "expectation-failed"),
    "idempotency errors": (
        "idempotency-time-superseded",
        "idempotency-time-rejected",
        "idempotency-key-reused",
        "too-many-idempotency-keys",
    ),
}
"""Errors that occur together. An endpoint that has all errors of a group names only the group."""
_TOOL_SCHEMAS: Final = (
    *("Overview", "NodeOverview", "GroupOverview", "MetricsHistory"),
    *("Backup", "FrozenGroup", "SavedUser", "RestoreTarget", "NodeCapacity", "RestoreResponse"),
)
"""Schemas of the dashboard and the backup commands, which the page leaves to ``/openapi.json``."""
_TOOL_SECTION: Final = "backup"
"""The section whose endpoints the page only lists, for the same reason."""
_BASE_SCHEMAS: Final = {"PrefixUsage": "UsageFigures"}
"""Schemas that have all fields of another."""
_PARAMETER_COLUMNS: Final = ("Parameter", "In", "Type", "Description")
_HEADER_COLUMNS: Final = ("Response header", "Description")
_FIELD_COLUMNS: Final = ("Field", "Type", "Description")
_INT64: Final = 2**63 - 1


def render() -> str:
    importlib.import_module("raftcache.server.http.server")  # registers the endpoints
    document = build_document(Limits())
    order = [*_EXAMPLES, *(each.operation_id for each in ENDPOINTS)]
    for name in _EXAMPLES:
        require(
            any(each.operation_id == name for each in ENDPOINTS),
            f"the example {name} has no endpoint",
            "Update _EXAMPLES in docs/generate/http_api.py",
        )
    operations: list[tuple[str, Endpoint, Json]] = []
    for endpoint in sorted(ENDPOINTS, key=lambda each: order.index(each.operation_id)):
        if path := document["paths"].get(endpoint.path):
            route = f"{endpoint.method} {endpoint.path}"
            operation = path[endpoint.method.lower()]
            _check_documented(route, operation)
            operations.append((route, endpoint, operation))
    described = [each for *_, each in operations if each["tags"] != [_TOOL_SECTION]]
    parameters = shared_rows(row for operation in described for row in _parameters(operation))
    headers = shared_rows(row for operation in described for row in _headers(operation))
    sections: dict[str, list[str]] = {tag: [] for tag in _SECTIONS}
    index: dict[str, list[tuple[str, str]]] = {tag: [] for tag in _SECTIONS}
    for route, endpoint, operation in operations:
        (tag,) = operation["tags"]
        if tag == _TOOL_SECTION:
            summary = f"{operation['summary']}. ACL rule: `+{endpoint.acl_command}`."
            sections[tag].append(f"- `{route}`: {summary}")
            continue
        anchor = re.sub(r"[^\w -]", "", operation["summary"]).lower().replace(" ", "-")
        index[tag].append((f"[`{route}`](#{anchor})", operation["summary"]))
        sections[tag].append(_operation(route, endpoint, operation, parameters, headers))
    listing = "\n".join(sections[_TOOL_SECTION])
    sections[_TOOL_SECTION] = ["`/docs` and `/openapi.json` have their parameters.", listing]
    page = join(
        _INTRODUCTION,
        "## Endpoints",
        table(("Endpoint", "Description"), (row for rows in index.values() for row in rows)),
        "## Shared parameters",
        "Each endpoint names the parameters and response headers of these tables that it supports.",
        table(_PARAMETER_COLUMNS, parameters),
        table(_HEADER_COLUMNS, headers),
        _shared_errors(),
        *(join(f"## {_SECTIONS[x]}", *paragraphs(TAGS[x]), *sections[x]) for x in sections),
        _schemas(document["components"]["schemas"]),
    )
    return re.sub(r"\b(\d{7,})\sbytes", lambda size: f"{int(size[1]) / 1024**2:g} MB", page)


def _shared_errors() -> str:
    common = [each.type for each in REQUEST_PROBLEMS]
    return join(
        "## Shared errors",
        wrap(
            f"In addition to the errors listed for an endpoint, any request can fail with"
            f" {_problems(common)}. If authentication is required, a request can also fail with"
            f" {_problems(['unauthorized', 'forbidden', 'unavailable'])}."
        ),
        *(wrap(f"The *{name}* are {_problems(types)}.") for name, types in _ERROR_GROUPS.items()),
    )


def _check_documented(route: str, operation: Json) -> None:
    (tag,) = operation["tags"]
    require(
        tag in _SECTIONS and tag in TAGS,
        f"{route} has no section",
        f"Add {tag} to _SECTIONS in docs/generate/http_api.py and to TAGS in"
        " raftcache/server/http/openapi.py",
    )
    require(operation["summary"], f"{route} has no description", "Add a docstring to its handler")
    for parameter in operation["parameters"]:
        require(
            parameter.get("description"),
            f"the parameter {parameter['name']} of {route} has no description",
            "Add one to its declaration",
        )


def _operation(
    route: str,
    endpoint: Endpoint,
    operation: Json,
    shared_parameters: list[Row],
    shared_headers: list[Row],
) -> str:
    acl = endpoint.acl_command
    rule = {None: "No ACL rule is required.", "": "Each operation needs its own ACL rule."}
    if route == "GET /":
        rule[""] = rule[None]
    body = operation.get("requestBody")
    example = _EXAMPLES.get(operation["operationId"])
    return join(
        f"### {operation['summary']}",
        f"`{route}`. " + (f"ACL rule: `+{acl}`." if acl else rule[acl]),
        *paragraphs(operation["description"]),
        table_without(
            shared_parameters,
            "[Shared parameters](#shared-parameters)",
            _PARAMETER_COLUMNS,
            _parameters(operation),
        ),
        wrap(f"**Request body:** {_content(body)}. {prose(body['description'])}") if body else "",
        *_responses(operation),
        table_without(
            shared_headers,
            "[Shared response headers](#shared-parameters)",
            _HEADER_COLUMNS,
            _headers(operation),
        ),
        _errors(endpoint, operation),
        f"```console{example}```" if example else "",
    )


def _parameters(operation: Json) -> list[Row]:
    return [
        (
            f"`{parameter['name']}`",
            parameter["in"],
            _type(parameter["schema"]),
            _describe(parameter, parameter["schema"], parameter.get("required")),
        )
        for parameter in operation["parameters"]
    ]


def _headers(operation: Json) -> list[Row]:
    descriptions = {
        f"`{name}`": _describe(header, header["schema"])
        for status, response in operation["responses"].items()
        for name, header in response["headers"].items()
        if int(status) < 400 and "description" in header
    }
    return list(descriptions.items())


def _responses(operation: Json) -> Iterator[str]:
    """Describe each response that is not a problem document."""
    for status, response in operation["responses"].items():
        if not response.get("x-problem-types"):
            text = response["description"]
            text = "" if text == operation["summary"] else f" {prose(text)}."
            body = f" Body: {_content(response)}." if "content" in response else ""
            yield wrap(f"**{status}:**{text}{body}")


def _errors(endpoint: Endpoint, operation: Json) -> str:
    """List the errors of an endpoint, apart from those that any request can have."""
    own = {each.type for each in endpoint.problems if each not in REQUEST_PROBLEMS}
    statuses = {
        problem.removeprefix(TYPE_PREFIX): status
        for status, response in operation["responses"].items()
        for problem in response.get("x-problem-types", ())
        if problem in own
    }
    groups = [name for name, types in _ERROR_GROUPS.items() if statuses.keys() >= {*types}]
    grouped = {problem for name in groups for problem in _ERROR_GROUPS[name]}
    errors = [
        f"{_problems([problem])} ({status})"
        for problem, status in statuses.items()
        if problem not in grouped
    ]
    errors += [f"the [{name}](#shared-errors)" for name in groups]
    return wrap(f"**Errors:** {', '.join(errors)}.") if errors else ""


def _problems(types: Iterable[str]) -> str:
    names = [each.removeprefix(TYPE_PREFIX) for each in types]
    return ", ".join(f"[`{name}`](errors.md#{name})" for name in names)


def _content(body: Json) -> str:
    *_, (media_type, content) = body["content"].items()  # others exist only for /docs
    if media_type != "application/json":
        return f"`{media_type}`"
    return f"JSON, {_type(content['schema'])}"


def _type(schema: Json) -> str:
    """Describe the type of a JSON schema, with links to named schemas."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{'schemas' if name in _TOOL_SCHEMAS else name.lower()})"
    if "anyOf" in schema:
        *others, last = map(_type, schema["anyOf"])
        return f"{', '.join(others)} or {last}"
    if schema.get("type") == "array":
        items = _type(schema["items"])
        if "array of" in items:  # the description explains nested arrays better
            return "array"
        return f"array of ({items})" if "anyOf" in schema["items"] else f"array of {items}"
    if schema.get("pattern", "").strip("^$") == DURATION_PATTERN.strip("^$"):
        return "duration"
    if "contentEncoding" in schema:
        return "base64 string"
    return str(schema.get("type", "string" if "enum" in schema else "any"))


def _describe(described: Json, schema: Json, required: bool | None = False) -> str:
    """Return the description of a parameter or field, followed by its constraints."""
    parts = [prose(described["description"])]
    values = schema.get("enum") or schema.get("x-extensible-enum", ())
    if any(f"`{value}`" not in parts[0] for value in values):
        parts.append(f"One of {codes(values)}.")
    if schema.get("maximum", _INT64) < _INT64:
        parts.append(f"Range: {schema['minimum']:,} to {schema['maximum']:,}.")
    if "maxLength" in schema:
        parts.append(f"At most {schema['maxLength']:,} bytes.")
    if "maxItems" in schema:
        parts.append(f"At most {schema['maxItems']:,} items.")
    if required:
        parts.append("Required.")
    elif schema.get("default") not in (None, ""):
        parts.append(f"Default: `{json.dumps(schema['default']).strip(chr(34))}`.")
    return " ".join(parts)


def _schemas(schemas: Json) -> str:
    docstrings = dict(_attribute_docstrings())
    fields = {name: _fields(name, schema, docstrings) for name, schema in schemas.items()}
    operations = [each["$ref"].rpartition("/")[2] for each in schemas["BatchOperation"]["oneOf"]]
    shared = shared_rows(row for name in operations for row in fields[name])
    link = "[Shared fields](#batchoperation)"
    omitted = f"`/openapi.json` also has {codes(_TOOL_SCHEMAS)}, which the bundled tools use."
    blocks = ["## Schemas", wrap(omitted)]
    for name, schema in sorted(schemas.items()):
        require(
            schema.get("description"), f"the class {name} has no description", "Add a docstring"
        )
        if name in _TOOL_SCHEMAS:
            continue
        blocks += [f"### {name}", *paragraphs(schema["description"])]
        if "oneOf" in schema:
            blocks.append(wrap(f"One of {', '.join(map(_type, schema['oneOf']))}."))
        if name == "BatchOperation":
            blocks += ["Several of them share these fields:", table(_FIELD_COLUMNS, shared)]
        elif name in operations:
            blocks.append(table_without(shared, link, _FIELD_COLUMNS, fields[name]))
        elif base := _BASE_SCHEMAS.get(name):
            label = f"Fields of [{base}](#{base.lower()})"
            blocks.append(table_without(fields[base], label, _FIELD_COLUMNS, fields[name]))
        else:
            blocks.append(table(_FIELD_COLUMNS, fields[name]))
    return join(*blocks)


def _fields(name: str, schema: Json, docstrings: dict[tuple[str, str], str]) -> list[Row]:
    rows: list[Row] = []
    for field, declared in schema.get("properties", {}).items():
        if field == "op":
            declared["description"] = f"`{declared['enum'][0]}`."
        elif "description" not in declared:
            declared["description"] = require(
                docstrings.get((name, field)),
                f"the field {name}.{field} has no description",
                "Add an attribute docstring, and list the module in _SCHEMA_MODULES in"
                " docs/generate/http_api.py",
            )
        required = not schema["additionalProperties"] and field in schema["required"]
        rows.append((f"`{field}`", _type(declared), _describe(declared, declared, required)))
    return rows


def _attribute_docstrings() -> Iterator[tuple[tuple[str, str], str]]:
    """Yield ((class, attribute), docstring) for the classes in ``_SCHEMA_MODULES``."""
    for module in _SCHEMA_MODULES:
        tree = ast.parse(inspect.getsource(importlib.import_module(f"raftcache.{module}")))
        for node in (each for each in tree.body if isinstance(each, ast.ClassDef)):
            for pair in pairwise(node.body):
                match pair:
                    case ast.AnnAssign(target=ast.Name(field)), ast.Expr(ast.Constant(str(text))):
                        yield (node.name, field), text
