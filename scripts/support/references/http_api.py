"""One page for each topic of the HTTP API, from the OpenAPI document."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator

from .api_types import FieldDescriptions, JsonObject, get_fields, list_referenced_types, load_document, shorten_type_name
from .descriptions import Problems, require_description
from .endpoints import Endpoint, format_permissions, load_endpoints
from .markup import Part, escape, format_code, format_link, format_table

_PARAMETERS_HEAD = ("Parameter", "Type", "Description")
_COMMON_HEADING = "Common parameters"
_PERMISSIONS_TEXT = (
    "With ACLs enabled, a request without the listed [permissions](../acl-rules.md) is denied. Where results are filtered, "
    "the response leaves out what the token can't read."
)
_MIN_COMMON_USES = 4
"""A parameter that this many endpoints on a page have is explained only once there."""
_TAGS = {
    "agent": ("agent", "agent-command"),
    "catalog": ("catalog", "health", "coordinate", "discovery", "callers"),
    "kv": ("kv", "session", "txn"),
    "query": ("query",),
    "events": ("event", "events", "history"),
    "acl": ("acl",),
    "mesh": ("connect", "config", "discovery-chain"),
    "peering": ("peering", "peerings"),
    "operator": ("operator", "status", "snapshot", "pprof", "openapi.json"),
}
"""OpenAPI tags of each page. All other tags are on the page `internal`."""


def generate(problems: Problems) -> Iterator[Part]:
    page_of_tag = {tag: page for page, tags in _TAGS.items() for tag in tags}
    pages: dict[str, JsonObject] = defaultdict(dict)
    for path, methods in load_document()["paths"].items():
        for method, operation in methods.items():
            pages[page_of_tag.get(operation["tags"][0], "internal")][f"{method.upper()} {path}"] = operation
    descriptions = FieldDescriptions(problems)
    endpoints = load_endpoints(problems)
    for page, operations in pages.items():
        blocks = [*_format_operations(operations, endpoints, problems), *_format_types(operations, descriptions)]
        yield Part(f"http/{page}.md", "endpoints", blocks)
    descriptions.report_unused()


def _format_operations(operations: JsonObject, endpoints: dict[str, Endpoint], problems: Problems) -> Iterator[str]:
    parameters = {name: list(_list_parameter_rows(operation, problems)) for name, operation in operations.items()}
    uses = Counter(row for rows in parameters.values() for row in rows)
    common = [row for row, count in uses.items() if count >= _MIN_COMMON_USES]
    yield "## Endpoints"
    yield _PERMISSIONS_TEXT
    for name, operation in operations.items():
        yield f"### `{name}`"
        yield escape(require_description(operation["summary"], f"The endpoint {name}", problems))
        facts = [f"- ACL permissions: {format_permissions(endpoints[name])}"]
        if "requestBody" in operation:
            facts.append(f"- Request body: {_format_body(operation['requestBody'])}")
        facts.append(f"- Response body: {_format_body(operation['responses']['200'])}")
        if names := [row[0] for row in parameters[name] if row in common]:
            facts.append(f"- {format_link(_COMMON_HEADING)}: {', '.join(names)}")
        yield "\n".join(facts)
        if own := [row for row in parameters[name] if row not in common]:
            yield format_table(_PARAMETERS_HEAD, own)
        if example := endpoints[name].example:
            yield f"```bash\n{example}```"
    if common:
        yield f"## {_COMMON_HEADING}"
        yield format_table(_PARAMETERS_HEAD, common)


def _list_parameter_rows(operation: JsonObject, problems: Problems) -> Iterator[tuple[str, str, str]]:
    for parameter in operation["parameters"]:
        if parameter["in"] == "query":
            name = parameter["name"]
            text = require_description(parameter["description"], f"The query parameter {name}", problems)
            yield f"`{name}`", _format_type(parameter["schema"]), escape(text)


def _format_types(operations: JsonObject, descriptions: FieldDescriptions) -> Iterator[str]:
    """Yield a section for each type that the operations use, directly or through other types."""
    schemas = load_document()["components"]["schemas"]
    used: set[str] = set()
    pending = [operations]
    while pending:
        names = set(list_referenced_types(pending.pop())) - used
        used |= names
        pending += (schemas[name] for name in names)
    yield "## Types"
    for name in sorted(used, key=_format_type_name):
        yield f"#### {_format_type_name(name)}"
        fields = get_fields(name).items()
        rows = [(f"`{field}`", _format_type(schema), descriptions.describe(name, field)) for field, schema in fields]
        yield format_table(("Field", "Type", "Description"), rows) if rows else _format_type(schemas[name])


def _format_type_name(name: str) -> str:
    short = f"`{shorten_type_name(name)}`"
    if argument := re.search(r"_list_.*\.([A-Za-z]+)__$", name):
        return f"{short} of `{argument[1]}`"
    return f"{short} in a config entry" if ".config_entries." in name else short


def _format_body(body: JsonObject) -> str:
    content = body.get("content", {}).items()
    return " or ".join(_format_type(media["schema"]) if media else f"`{name}`" for name, media in content) or "none"


def _format_type(schema: JsonObject) -> str:
    match schema:
        case {"$ref": str(reference)}:
            return format_link(_format_type_name(reference.rpartition("/")[2]))
        case {"anyOf": list(alternatives)} | {"oneOf": list(alternatives)}:
            return " or ".join(map(_format_type, alternatives))
        case {"const": ""}:
            return "empty"
        case {"enum": list(values)}:
            return f"one of {format_code(map(json.dumps, values))}"
        case {"items": dict(item)}:
            return f"array of {_format_type(item)}"
        case {"additionalProperties": dict(value)}:
            return f"map of {_format_type(value)}"
        case {"contentEncoding": encoding} | {"format": encoding}:
            return f"string ({encoding})"
        case {"type": list(names)}:
            return " or ".join(names)
    return str(schema.get("type", "any"))
