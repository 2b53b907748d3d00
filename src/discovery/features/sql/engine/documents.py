"""Operators and functions of `json` and `jsonb`. Both are stored as text. Source: PostgreSQL 15, section 9.16."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from ..errors import SqlError, State
from .casts import cast, format_output, resolve_unknown
from .values import JSONS, NUMBERS, Value, get_constant, make_value, quote, refuse

_MAX_CHANGED_DEPTH: Final = 5
"""The time that DuckDB needs to plan a query grows quickly with the length of the path."""


def get_part(document: Value, key: Value) -> Value:
    """Return `document -> key`."""
    source, parent = _get_origin(document)
    if key.type != "text":
        part = f"json_extract({parent}, '$[' || CASE WHEN {key.sql} < 0 THEN '#' ELSE '' END || {key.sql} || ']')"
        if document.type == "jsonb":
            # A scalar of this type counts as an array with one element.
            is_itself = f"{key.sql} IN (0, -1) AND NOT _is_container(CAST({parent} AS VARCHAR))"
            part = f"CASE WHEN {is_itself} THEN json({parent}) ELSE {part} END"
    elif key.is_constant and not str(key.constant).isdigit():
        part = f"json_extract({parent}, _pointer({key.sql}))"
    else:
        part = f"CASE WHEN json_type({parent}) = 'OBJECT' THEN json_extract({parent}, _pointer({key.sql})) END"
    return _make_part(source, part, document.type, key.sql if key.type == "text" else "NULL")


def get_path(document: Value, *keys: Value) -> Value:
    """Return `document #> keys`. `keys` is one array, or one text for each step."""
    source, parent = _get_origin(document)
    if keys[0].type == "text[]" and keys[0].items is None:
        get_constant(keys[0], "a path")
        return make_value("NULL", document.type)
    steps = keys[0].items if keys[0].items is not None else keys
    if not all(step.is_constant and not str(step.constant).startswith("-") for step in steps):
        raise refuse("a path that is not constant, or has a negative index,")
    pointer = " || ".join(f"_pointer({step.sql})" for step in steps) or "'$'"
    return _make_part(source, f"json_extract({parent}, {pointer})", document.type)


def _get_origin(document: Value) -> tuple[str, str]:
    """Return SQL for the outermost document, and for this one as the input of DuckDB's functions."""
    return document.part_of or (document.sql, f"_mark_numbers({document.sql})")


def _make_part(source: str, part: str, type_name: str, key: str = "NULL") -> Value:
    sql = f"list_transform([_unmark_numbers({part})], lambda part: _find_source({source}, {key}, part))[1]"
    if "SELECT" in source + key:
        # DuckDB allows no subquery in a lambda.
        sql = f"_find_source({source}, {key}, _unmark_numbers({part}))"
    return replace(make_value(sql, type_name), part_of=(source, part))


def as_text(part: Value) -> Value:
    """Return a part as `->>` does: a string without its quotes, and NULL for null."""
    text = "_unquote(found)"
    if part.type == "jsonb":
        text = "CASE WHEN _is_container(found) THEN _format_jsonb(found) ELSE _unquote(trim(found)) END"
    return make_value(f"list_transform([{part.sql}], lambda found: {text})[1]", "text")


def list_keys(document: Value) -> Value:
    function = "_jsonb_keys" if document.type == "jsonb" else "json_keys"
    return make_value(f"{function}(_require_kind({document.sql}, 'OBJECT'))", "text[]")


def list_values(document: Value, *, is_text: bool) -> Value:
    """Return the values of an object, in the order of `list_keys`."""
    part = get_part(document, Value("name", "text"))
    return _transform(list_keys(document).sql, "name", as_text(part) if is_text else part)


def list_elements(document: Value, *, is_text: bool) -> Value:
    part = _make_part(document.sql, "element", document.type)
    elements = f"json_extract(_mark_numbers(_require_kind({document.sql}, 'ARRAY')), '$[*]')"
    return _transform(elements, "element", as_text(part) if is_text else part)


def _transform(items: str, variable: str, result: Value) -> Value:
    return make_value(f"list_transform({items}, lambda {variable}: {result.sql})", result.type + "[]")


def _rewrite(document: Value, other: str, members: str) -> Value:
    """Return the document with `members`, an expression of `given.members` and `given.other`. It is NULL if either is."""
    given = f"{{'members': _split_jsonb({document.sql}), 'other': {other}}}"
    result = f"CASE WHEN given.members IS NOT NULL AND given.other IS NOT NULL THEN _join_jsonb({members}) END"
    return make_value(f"list_transform([{given}], lambda given: {result})[1]", "jsonb")


def concatenate(document: Value, other: Value) -> Value:
    """Return `document || other`: the keys of two objects, or else an array."""
    members = """CASE WHEN given.members[1] = '{' AND given.other[1] = '{' THEN given.members || given.other[2:]
        ELSE ['['] || flatten(list_transform([given.members, given.other], lambda side: _as_elements(side))) END"""
    return _rewrite(document, f"_split_jsonb({other.sql})", members)


def remove_key(document: Value, key: Value) -> Value:
    """Return `document - key`."""
    members = """CASE given.members[1] WHEN '{' THEN given.members || [given.other, NULL]
        WHEN '[' THEN list_filter(given.members, lambda member: member <> given.other)
        ELSE _fail('22023 cannot delete from scalar') END"""
    return _rewrite(document, encode(key).sql, members)


def set_path(document: Value, path: Value, new: Value) -> Value:
    """Return `jsonb_set(document, path, new)`, for a path through objects."""
    if path.items is None:
        get_constant(path, "a path")
        return make_value("NULL", "jsonb")
    if not 1 <= len(path.items) <= _MAX_CHANGED_DEPTH:
        raise refuse(f"a path that is empty or has more than {_MAX_CHANGED_DEPTH} keys")
    keys = [f"coalesce({encode(key).sql}, _fail('22004 a path element is null'))" for key in path.items]
    scalar = "_fail('22023 cannot set path in scalar')"
    return _rewrite(document, f"_format_jsonb({new.sql})", _set_member("given.members", keys, scalar))


def _set_member(members: str, keys: Sequence[str], for_scalar: str) -> str:
    """Return `members` with `given.other` at the end of a path. As in PostgreSQL, only the last key is created."""
    value = "given.other"
    if len(keys) > 1:
        child = f"level{len(keys)}"
        changed = f"lambda {child}: _join_jsonb({_set_member(child, keys[1:], child)})"
        value = f"list_transform([_split_jsonb(_find_member({members}, {keys[0]}))], {changed})[1]"
    return f"""CASE {members}[1] WHEN '{{' THEN {members} || [{keys[0]}, {value}]
        WHEN '[' THEN _fail('0A000 jsonb_set in an array is not supported') ELSE {for_scalar} END"""


def contains(document: Value, wanted: Value) -> Value:
    """Return `document @> wanted`. DuckDB's `json_contains` would also find it in nested objects."""
    text = get_constant(wanted, "a contained document")
    if text is None:
        return make_value("NULL", "bool")
    tree = json.loads(text)
    condition = _contains(document.sql, tree, 0)
    if not isinstance(tree, dict | list):
        condition += f" OR {_contains(document.sql, [tree], 0)}"
    return Value(f"(CASE WHEN {document.sql} IS NOT NULL THEN coalesce({condition}, false) END)", "bool")


def equals(document: Value, other: Value) -> Value:
    if document.is_constant:
        document, other = other, document
    text = get_constant(other, "a comparison with a document")
    if text is None:
        return make_value("NULL", "bool")
    condition = _equals(document.sql, json.loads(text))
    return Value(f"(CASE WHEN {document.sql} IS NOT NULL THEN coalesce({condition}, false) END)", "bool")


def _equals(sql: str, wanted: object) -> str:
    if isinstance(wanted, dict):
        size = f"json_type({sql}) = 'OBJECT' AND len(_jsonb_keys({sql}))"
        steps = list(wanted.items())
    elif isinstance(wanted, list):
        size = f"json_type({sql}) = 'ARRAY' AND json_array_length({sql})"
        steps = list(enumerate(wanted))
    else:
        return _contains(sql, wanted, 0)
    parts = (_equals(f"json_extract({sql}, _pointer({quote(str(step))}))", each) for step, each in steps)
    return "(" + " AND ".join([f"{size} = {len(steps)}", *parts]) + ")"


def _contains(sql: str, wanted: object, depth: int) -> str:
    if isinstance(wanted, dict):
        kind = "object"
        parts = [_contains(f"json_extract({sql}, _pointer({quote(key)}))", each, depth) for key, each in wanted.items()]
    elif isinstance(wanted, list):
        kind = "array"
        tests = (_contains(f"e{depth}", each, depth + 1) for each in wanted)
        parts = [f"len(list_filter(json_extract({sql}, '$[*]'), lambda e{depth}: {test})) > 0" for test in tests]
    elif isinstance(wanted, str):
        kind = "string"
        parts = [f"json_extract_string({sql}, '$') = {quote(wanted)}"]
    elif wanted is None or isinstance(wanted, bool):
        return f"(CAST(json_extract({sql}, '$') AS VARCHAR) = '{json.dumps(wanted)}')"
    else:
        # The decimal tells long integers apart, and the float small fractions.
        kind = "number"
        number = f"json_extract_string({sql}, '$')"
        parts = [f"TRY_CAST({number} AS {each}) = {quote(str(wanted))}" for each in ("DECIMAL(38,15)", "DOUBLE")]
    return "(" + " AND ".join([f"_json_kind({sql}) = '{kind}'", *parts]) + ")"


def encode(value: Value) -> Value:
    """Return `to_json(value)`."""
    value = resolve_unknown(value)
    if value.type == "record" and value.items:
        fields = (
            f"{quote(json.dumps(name, ensure_ascii=False) + ':')} || {encode_or_null(item)}"
            for name, item in zip(value.names, value.items, strict=True)
        )
        sql = "'{' || " + " || ',' || ".join(fields) + " || '}'"
        if value.sql:
            sql = f"CASE WHEN {value.sql} THEN {sql} END"
    elif value.type.endswith("[]"):
        item = encode_or_null(Value("item", value.type[:-2], value.scale, value.digits))
        sql = f"'[' || _join(list_transform({value.sql}, lambda item: {item}), ',') || ']'"
    elif value.type in (*JSONS, *NUMBERS, "bool"):
        sql = cast(value, "text").sql
    elif value.type.startswith("timestamp"):
        # An offset always has its minutes here.
        sql = rf"""'"' || regexp_replace(replace({cast(value, "text").sql}, ' ', 'T'), '[-+]\d\d$', '\0:00') || '"'"""
    else:
        sql = f"to_json({format_output(value)})"
    return make_value(sql, "json")


def encode_or_null(value: Value) -> str:
    return f"coalesce({encode(value).sql}, 'null')"


def encode_pair(key: Value, value: Value) -> str:
    is_spelled_as_value = key.type in ("bool", "timestamp", "timestamptz")
    text = f"""trim({encode(key).sql}, '"')""" if is_spelled_as_value else format_output(key)
    name = f"coalesce({text}, _fail('22023 the key of an object must not be null'))"
    return f"CAST(to_json({name}) AS VARCHAR) || ' : ' || {encode_or_null(value)}"


def build_object(*arguments: Value) -> Value:
    if len(arguments) % 2:
        raise SqlError(State.INVALID_PARAMETER_VALUE, "argument list must have even number of elements")
    return _enclose("{", [encode_pair(*arguments[index : index + 2]) for index in range(0, len(arguments), 2)], "}")


def build_array(*arguments: Value) -> Value:
    return _enclose("[", [encode_or_null(argument) for argument in arguments], "]")


def _enclose(start: str, parts: Sequence[str], end: str) -> Value:
    inner = " || ', ' || ".join(parts) or "''"
    return make_value(f"'{start}' || {inner} || '{end}'", "json")
