"""MkDocs hook that generates one page of the HTTP reference for each topic from the OpenAPI document."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from discovery.__main__ import load_schema
from discovery.http.openapi.document import build_document
from discovery.http.router import list_routes

JsonObject = dict[str, Any]

_PLACEHOLDER = "<!-- HTTP topics -->"
_MARKUP_OR_CODE = re.compile(r"(`+.*?`+)|[<|*]")
_REFERENCE = re.compile(r'"#/components/schemas/([^"]+)"')
_PARAMETERS_HEAD = "\n| parameter | type | meaning |\n|---|---|---|"
_MIN_COMMON_USES = 4
"""A parameter of so many operations is explained only once on their page."""
_TOPICS = {
    "agent": ("Agent", ("agent", "agent-command")),
    "catalog": ("Catalog and health", ("catalog", "health", "coordinate", "discovery", "callers")),
    "kv": ("Keys, sessions and transactions", ("kv", "session", "txn")),
    "query": ("Prepared queries", ("query",)),
    "events": ("Events and history", ("event", "events", "history")),
    "acl": ("Access control", ("acl",)),
    "mesh": ("Mesh and config entries", ("connect", "config", "discovery-chain")),
    "peering": ("Cluster peering", ("peering", "peerings")),
    "operator": ("Cluster operation", ("operator", "status", "snapshot", "pprof", "openapi.json")),
    "internal": ("Web interface and internal", ("internal",)),
}
"""Title and OpenAPI tags of each page, by its name in the folder `http`."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    document = build_document(list_routes(load_schema()))
    topic_of_tag = {tag: topic for topic, (_, tags) in _TOPICS.items() for tag in tags}
    operations: dict[str, dict[str, JsonObject]] = defaultdict(dict)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            # A new tag appears on the last page until it gets a topic.
            operations[topic_of_tag.get(operation["tags"][0], "internal")][f"{method.upper()} {path}"] = operation
    for topic, (title, _) in _TOPICS.items():
        lines = _format_page(title, operations[topic], document["components"]["schemas"])
        files.append(File.generated(config, f"http/{topic}.md", content="\n".join(lines)))
    return files


def on_page_markdown(markdown: str, **_context: object) -> str:
    links = (f"- [{title}](http/{topic}.md): `{'`, `'.join(tags)}`" for topic, (title, tags) in _TOPICS.items())
    return markdown.replace(_PLACEHOLDER, "\n".join(links))


def _format_page(title: str, operations: dict[str, JsonObject], schemas: JsonObject) -> Iterator[str]:
    yield f"# {title}\n\n## Operations"
    uses = Counter(row for operation in operations.values() for row in _format_parameters(operation).values())
    common = [row for row, count in uses.items() if count >= _MIN_COMMON_USES]
    for name, operation in operations.items():
        yield from (f"\n### `{name}`\n", *_format_operation(operation, common))
    if common:
        yield from ("\n## Common parameters", _PARAMETERS_HEAD, *common)
    yield "\n## Types"
    for name in sorted(_find_types(operations, schemas)):
        yield from (f"\n#### `{name}` {{ #type-{name} }}\n", *_format_fields(schemas[name]))


def _find_types(operations: JsonObject, schemas: JsonObject) -> set[str]:
    """Return the names of the types that the operations use, also through other types."""
    found: set[str] = set()
    pending = [operations]
    while pending:
        names = set(_REFERENCE.findall(json.dumps(pending.pop()))) - found
        found |= names
        pending += (schemas[name] for name in names)
    return found


def _format_operation(operation: JsonObject, common_rows: list[str]) -> Iterator[str]:
    yield f"{_escape(operation['summary'])}\n"
    if "requestBody" in operation:
        yield f"- Request body: {_format_body(operation['requestBody'])}"
    yield f"- Response body: {_format_body(operation['responses']['200'])}"
    rows = _format_parameters(operation)
    if names := [f"`{name}`" for name, row in rows.items() if row in common_rows]:
        yield f"- [Common parameters](#common-parameters): {', '.join(names)}"
    if own_rows := [row for row in rows.values() if row not in common_rows]:
        yield from (_PARAMETERS_HEAD, *own_rows)


def _format_parameters(operation: JsonObject) -> dict[str, str]:
    """Return the table row of each query parameter, by its name."""
    return {
        one["name"]: f"| `{one['name']}` | {_format_type(one['schema'])} | {_escape(one['description'])} |"
        for one in operation["parameters"]
        if one["in"] == "query"
    }


def _format_body(body: JsonObject) -> str:
    content = body.get("content", {}).items()
    return " or ".join(_format_type(media["schema"]) if media else f"`{name}`" for name, media in content) or "none"


def _format_fields(schema: JsonObject) -> Iterator[str]:
    if not schema.get("properties"):
        yield _format_type(schema)
        return
    yield "| field | type |\n|---|---|"
    for name, field in schema["properties"].items():
        yield f"| `{name}` | {_format_type(field)} |"


def _format_type(schema: JsonObject) -> str:
    match schema:
        case {"$ref": reference}:
            name = reference.rpartition("/")[2]
            return f"[`{name}`](#type-{name})"
        case {"anyOf": alternatives} | {"oneOf": alternatives}:
            return " or ".join(map(_format_type, alternatives))
        case {"const": ""}:
            return "empty"
        case {"enum": values}:
            return " or ".join(f"`{json.dumps(value)}`" for value in values)
        case {"items": dict(item)}:
            return f"array of {_format_type(item)}"
        case {"additionalProperties": dict(value)}:
            return f"map of {_format_type(value)}"
        case {"contentEncoding": encoding} | {"format": encoding}:
            return f"string ({encoding})"
        case {"type": list(names)}:
            return " or ".join(names)
    return str(schema.get("type", "any"))


def _escape(text: str) -> str:
    """Replace the characters outside code spans that would start a tag, a table cell or an emphasis."""
    return _MARKUP_OR_CODE.sub(lambda found: found[1] or f"&#{ord(found[0])};", text)
