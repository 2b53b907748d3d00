"""Decoder for config entries. An agent loads it with the first entry."""

from collections.abc import Iterator
from typing import Any, Final, get_args

import msgspec

from discovery.http.request.json_body import DecodeError, Decoder, FieldRules, find_unknown_fields, parse_json
from discovery.syntax.field_names import match_names
from discovery.syntax.go_text import go_quote
from discovery.validation.services import format_errors

from .entries.kinds import KINDS
from .loose_types import coerce


def _find_records(annotation: Any) -> Iterator[type[msgspec.Struct]]:
    """Yield the record types that can occur in a value of this type."""
    inner = get_args(annotation)
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        yield annotation
        inner = tuple(field.type for field in msgspec.structs.fields(annotation))
    for part in inner:
        yield from _find_records(part)


_SNAKE_CASE: Final[dict[type, FieldRules]] = {
    record: FieldRules(snake_case=record.__struct_fields__) for kind in KINDS.values() for record in _find_records(kind)
}
_DECODERS: Final = {kind: Decoder(record_type, _SNAKE_CASE) for kind, record_type in KINDS.items()}
_GO_TYPES: Final = {list: "slice", str: "string", bool: "bool"}


def decode_entry(body: bytes) -> dict[str, Any]:
    """Return an entry with the field names and types of the API. Raises `DecodeError`."""
    value = parse_json(body)
    if not isinstance(value, dict | None):
        raise DecodeError(f"'' expected a map, got '{_GO_TYPES.get(type(value), 'float64')}'")
    kind = _read_kind(value or {})
    if kind not in KINDS:
        raise DecodeError(f"invalid config entry kind: {kind}")
    # Responses have this field, and clients write back what they have read.
    value = {field: item for field, item in (value or {}).items() if field.lower() != "hash"}
    value = coerce(value, KINDS[kind], _SNAKE_CASE)
    errors = [_unknown_field_error(path) for path in find_unknown_fields(value, KINDS[kind], _SNAKE_CASE)]
    if errors:
        raise DecodeError(format_errors(errors))
    entry: dict[str, Any] = msgspec.to_builtins(_DECODERS[kind].convert(value), enc_hook=str)
    return entry


def _read_kind(value: dict[str, Any]) -> str:
    kind = match_names(value, ["Kind"]).get("Kind")
    if kind is None:
        raise DecodeError("Payload does not contain a kind/Kind key at the top level")
    if not isinstance(kind, str):
        raise DecodeError("Kind value in payload is not a string")
    return kind


def _unknown_field_error(path: str) -> str:
    hint = ", namespaces are a consul enterprise feature" if path.rpartition(".")[2].lower() == "namespace" else ""
    return f"invalid config key {go_quote(path)}{hint}"
