"""Conversion of stored config entries to records, for the code that configures proxies.

The store and the RPC replies hold an entry as a *document*: a dictionary with the field names of the HTTP API. A misspelled key
in code that reads a document would drop a setting without an error. So an agent converts each document once, when it arrives,
and mypy checks the attributes of the record.

The conversion applies no validation rules, because a stored entry may come from an older release, a snapshot or Consul. It
ignores unknown fields, and accepts nulls and both forms of a duration. An entry is *unreadable* if a value still has the wrong
type. The conversion then returns an error text, and the caller must reject the traffic that the entry applies to. Raising an
exception would not work: the query would fail, and the proxy would continue with its previous settings.
"""

from collections.abc import Mapping
from functools import cache
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin

import msgspec

from discovery.model.records import Record
from discovery.syntax.duration import Duration, InvalidDuration, Nanoseconds, decode_duration

from .base import ConfigEntry

type Document = Mapping[str, Any]

_list_fields: Final = cache(msgspec.structs.fields)


class StoredEntry[E: ConfigEntry](msgspec.Struct, frozen=True):
    """Entry in both forms. If it is unreadable, `error` says why, `record` has only its name, and `document` is empty."""

    record: E
    document: Document = {}
    """Stored form, for the functions that the servers use too, such as `merge_defaults`."""
    error: str = ""


def convert_entry[E: ConfigEntry](document: Document, record: type[E]) -> StoredEntry[E]:
    """Convert a whole entry. An empty document stands for an entry that does not exist."""
    name = str(document.get("Name", ""))
    try:
        return StoredEntry(to_record(document, record, str(document.get("Kind")), name), document)
    except ValueError as error:
        return StoredEntry(record(name=name), error=str(error))


def to_record[R: Record](document: Document, record: type[R], kind: str, name: str) -> R:
    """Convert an entry or a part of it. Raises `ValueError` with the field, and with the `kind` and `name` of the entry."""
    try:
        try:
            return msgspec.convert(document, record, dec_hook=decode_duration)
        except msgspec.ValidationError:
            # Few documents need this slower conversion.
            return msgspec.convert(_simplify(document, record), record, strict=False, dec_hook=decode_duration)
    except msgspec.ValidationError as error:
        raise ValueError(f'the {kind} entry "{name[:200]}" cannot be read ({error!s:.300}), write it again') from None


def to_document(record: Record | None) -> dict[str, Any]:
    """Return the stored form of a record. That of None is empty."""
    document: dict[str, Any] = msgspec.to_builtins(record, enc_hook=str) or {}
    return document


def if_set[R: Record](record: R | None) -> R | None:
    """Return None for a record without any field, which Go clients send for a block that the user has omitted."""
    return None if record is None or record == type(record)() else record


def _simplify(value: Any, annotation: Any) -> Any:
    """Return a value without the fields that are null or an empty text, and with numbers where `annotation` has `Nanoseconds`."""
    if get_origin(annotation) in (Union, UnionType):
        annotation = get_args(annotation)[0]
    if annotation is Nanoseconds and isinstance(value, str):
        try:
            return int(Duration.parse(value))
        except InvalidDuration:
            # The error of msgspec names the field.
            return value
    if get_origin(annotation) is list and isinstance(value, list):
        return [_simplify(item, get_args(annotation)[0]) for item in value]
    if get_origin(annotation) is dict and isinstance(value, dict):
        return {key: _simplify(item, get_args(annotation)[1]) for key, item in value.items()}
    if hasattr(annotation, "__struct_fields__") and isinstance(value, dict | None):
        given = {key: item for key, item in (value or {}).items() if item not in (None, "")}
        return {key: _simplify(given[key], each.type) for each in _list_fields(annotation) if (key := each.encode_name) in given}
    return value
