"""MkDocs hook that generates the content of `docs/http-reference.md` from the OpenAPI document."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from discovery.__main__ import load_schema
from discovery.http.openapi.document import build_document
from discovery.http.router import list_routes

JsonObject = dict[str, Any]

_PLACEHOLDER = "<!-- HTTP operations and types -->"
_MARKUP_OR_CODE = re.compile(r"(`+.*?`+)|[<|*]")


def on_page_markdown(markdown: str, **_context: object) -> str:
    if _PLACEHOLDER not in markdown:
        return markdown
    return markdown.replace(_PLACEHOLDER, "\n".join(_format_document(build_document(list_routes(load_schema())))))


def _format_document(document: JsonObject) -> Iterator[str]:
    lines_by_tag: dict[str, list[str]] = defaultdict(list)
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            lines_by_tag[operation["tags"][0]] += [f"\n### `{method.upper()} {path}`\n", *_format_operation(operation)]
    for tag, lines in sorted(lines_by_tag.items()):
        yield from (f"\n## {tag}", *lines)
    yield "\n## Types"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield from (f'\n<a id="type-{name}"></a>\n\n### `{name}`\n', *_format_fields(schema))


def _format_operation(operation: JsonObject) -> Iterator[str]:
    yield f"{_escape(operation['summary'])}\n"
    if "requestBody" in operation:
        yield f"- Request body: {_format_body(operation['requestBody'])}"
    yield f"- Response body: {_format_body(operation['responses']['200'])}"
    if parameters := [parameter for parameter in operation["parameters"] if parameter["in"] == "query"]:
        yield "\n| parameter | type | meaning |\n|---|---|---|"
    for parameter in parameters:
        yield f"| `{parameter['name']}` | {_format_type(parameter['schema'])} | {_escape(parameter['description'])} |"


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
