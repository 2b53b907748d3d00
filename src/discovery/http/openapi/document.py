"""`/v1/openapi.json`: description of the API in OpenAPI 3.1, generated from the routes."""

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from discovery import __version__
from discovery.http.request.parameters import PARAMETERS
from discovery.http.response.views import ADDED_FIELDS
from discovery.http.routes import Route
from discovery.syntax.duration import Duration
from discovery.syntax.timestamp import Timestamp

from .operation import Operation, find_operation

_PATH_PARAMETER: Final = re.compile(r"\{(\w+)\}")
_REFERENCE: Final = "#/components/schemas/{name}"
_JSON: Final = "application/json"


def build_document(routes: Iterable[Route]) -> dict[str, Any]:
    operations = [*_operations(routes)]
    types = [kind for _, _, operation in operations for kind in (*_body_types(operation.body), operation.reply) if _is_json(kind)]
    schemas, components = msgspec.json.schema_components(types, schema_hook=_schema_of_other_type, ref_template=_REFERENCE)
    encoded = msgspec.json.encode((schemas, components)).decode()
    for _, _, operation in operations:
        for kind, name in operation.type_names.items():
            encoded = encoded.replace(f"{kind.__module__}.{kind.__qualname__}", name)
    schemas, components = msgspec.json.decode(encoded)
    for record, names in ADDED_FIELDS.items():
        if record.__name__ in components:
            components[record.__name__]["properties"] |= {name: {"type": "string", "default": ""} for name in names}
    for component in components.values():
        if "properties" in component:
            component["additionalProperties"] = False
    schema_of = dict(zip(map(repr, types), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for path, method, operation in operations:
        paths.setdefault(path, {})[method.lower()] = _operation_object(path, method, operation, schema_of)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "discovery",
            "version": __version__,
            "description": "Consul's HTTP API, plus discovery's extensions. Errors are returned as plain text.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": dict(sorted(paths.items())),
        "components": {"schemas": components},
    }


def _operations(routes: Iterable[Route]) -> Iterator[tuple[str, str, Operation]]:
    """Yield path template, HTTP method and documentation of each operation."""
    for route in routes:
        path = route.path
        for method, handler in route.methods.items():
            if method == "OPTIONS":
                continue
            operation = find_operation(handler)
            has_subpath = path.endswith("/")
            yield path + (operation.subpath or "{id}") if has_subpath else path, method, operation
            for subpath, variant in operation.variants.items():
                yield path + subpath, method, variant


def _body_types(body: Any) -> tuple[Any, ...]:
    """Return the alternative types of a body."""
    return body if isinstance(body, tuple) else (body,)


def _schema_of_other_type(kind: type) -> dict[str, Any]:
    """Return the JSON schema of a type that msgspec does not support."""
    if kind is Duration:
        return {"type": ["string", "integer"], "examples": ["10s", "1m30s"]}
    if kind is Timestamp:
        return {"type": "string", "format": "date-time"}
    if kind is object:
        return {"description": "Any JSON value."}
    raise TypeError(f"{kind} has no JSON schema: add one to _schema_of_other_type")


def _is_json(kind: Any) -> bool:
    return kind is not None and kind is not bytes and not isinstance(kind, str)


def _describe_query_parameter(key: str) -> dict[str, Any]:
    parameter = PARAMETERS[key]
    described = {"name": parameter.name or key, "in": "query", "schema": parameter.schema, "description": parameter.description}
    return {**described, "allowEmptyValue": True} if parameter.is_flag else described


def _operation_object(path: str, method: str, operation: Operation, schema_of: dict[str, Any]) -> dict[str, Any]:
    described: dict[str, Any] = {
        "operationId": f"{method.lower()}{re.sub(r'[^A-Za-z0-9]+', '_', path)}",
        "summary": operation.summary,
        "tags": [path.split("/")[2]],
        "parameters": [
            *_path_parameters(path),
            *map(_describe_query_parameter, operation.params),
        ],
        "responses": {
            "200": _content("Success.", operation.reply, schema_of),
            "default": _content("Error message.", "text/plain", schema_of),
        },
    }
    if operation.body is not None:
        described["requestBody"] = _content("", operation.body, schema_of)
    return described


def _path_parameters(path: str) -> Iterator[dict[str, Any]]:
    for name in _PATH_PARAMETER.findall(path):
        yield {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}


def _content(description: str, kind: Any, schema_of: dict[str, Any]) -> dict[str, Any]:
    described = {"description": description} if description else {}
    if kind is None:
        return described
    if kind is bytes or isinstance(kind, str):
        media_type = "application/octet-stream" if kind is bytes else kind
        return described | {"content": {media_type: {}}}
    schemas = [schema_of[repr(body_type)] for body_type in _body_types(kind)]
    return described | {"content": {_JSON: {"schema": schemas[0] if len(schemas) == 1 else {"oneOf": schemas}}}}
