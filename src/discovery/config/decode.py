"""Conversion of a parsed source to settings: one value for each known key, checked for its type, with its location.

All errors of a source are collected and reported together. Each consists of Consul's text, then file, line and column, and what
was expected there.
"""

import difflib
import math
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from discovery.model.settings.value_types import LISTS, ValueType
from discovery.syntax.duration import Duration, InvalidDuration
from discovery.syntax.field_names import go_name
from discovery.syntax.go_text import parse_bool, parse_int
from discovery.syntax.hcl import Array, Entry, Node, Scalar, Table
from discovery.validation import services

from . import definitions, schema
from .definitions import SHAPES, Nested, Repetition
from .sources.tree import ConfigError, Document, Position, to_python

_TYPO_SIMILARITY = 0.8
"""Minimum `difflib` similarity at which an unknown key is a likely typo of a known key."""
_WEAK_SIMILARITY = 0.6
"""Minimum similarity for suggesting a known key if nothing better was found."""
_MIN_PREFIX_LENGTH: Final = 3


class Setting(msgspec.Struct, frozen=True):
    value: object
    location: str
    """Place where the key was set: `file:line:column`, or the flag."""
    alias: str = ""
    """Alternative name that the operator used for this key (from `schema.KEY_ALIASES` or etcd's file), or an empty string."""
    items: tuple[Position, ...] = ()
    """Position of each item, if the value is a list of blocks."""


type Settings = dict[str, Setting]
"""Settings by the path of their key."""


class Decoded(msgspec.Struct, frozen=True):
    settings: Settings = msgspec.field(default_factory=dict)
    warnings: list[str] = msgspec.field(default_factory=list)


def decode(document: Document, *, skips_mistakes: bool = False) -> Decoded:
    """Decode a source. Raise a `ConfigError` that lists all errors.

    With `skips_mistakes`, return the valid settings instead, unless a block is unknown, as in another program's file.
    """
    decoder = _Decoder(document)
    decoder.decode_object(document.root, "", "")
    if decoder.errors and (decoder.has_unknown_block or not skips_mistakes):
        raise ConfigError(f"failed to parse {document.name}: {format_errors(decoder.errors)}")
    return decoder.decoded


def format_errors(errors: list[str]) -> str:
    """Return a list of errors as `consul validate` prints it: without the empty line at the end that responses have."""
    return services.format_errors(errors).removesuffix("\n")


def parse_value(value_type: ValueType, text: str) -> object:
    """Parse the text of a flag. Raise `ValueError` if it does not fit the type."""
    match value_type:
        case ValueType.BOOL:
            return parse_bool(text)
        case ValueType.INT:
            return parse_int(text)
        case ValueType.DURATION:
            return Duration.parse(text).seconds
        case _:
            return text


_GO_TYPES: Final = {bool: "bool", int: "int", float: "float64", str: "string"}
_EXPECTED_GO_TYPES: Final = {ValueType.BOOL: "bool", ValueType.INT: "int", ValueType.FLOAT: "float64"}
_KEYS_WITH_DAYS: Final = ("history.retention",)
"""Keys whose duration may have the unit `d` (days). Consul rejects that unit in its own keys."""
_MAP_TYPES: Final = frozenset({ValueType.MAP, ValueType.DURATIONS, ValueType.HEADERS, ValueType.OBJECT})
_INT64: Final = range(-(2**63), 2**63)
_SHAPES_BY_TYPE: Final = {ValueType.SERVICES: "service", ValueType.CHECKS: "check"}
_MAX_LISTED_KEYS: Final = 16


class _TypeMismatch(Exception):
    """Error for a value of the wrong type."""

    def __init__(self, path: str, value_type: ValueType | Repetition, node: Node) -> None:
        super().__init__(path)
        self.path = path
        self.value_type = value_type
        self.node = node

    def __str__(self) -> str:
        actual = _type_name(self.node)
        if self.value_type in LISTS or self.value_type is Repetition.MANY:
            return f"'{self.path}': source data must be an array or slice, got {actual}"
        if self.value_type in _MAP_TYPES or isinstance(self.value_type, Repetition):
            return f"'{self.path}' expected a map, got '{actual}'"
        expected = _EXPECTED_GO_TYPES.get(self.value_type, "string")
        return f"'{self.path}' expected type '{expected}', got unconvertible type '{actual}'"


def _type_name(node: Node) -> str:
    if isinstance(node, Scalar):
        return _GO_TYPES.get(type(node.value), "nil")
    return "map" if isinstance(node, Table) else "slice"


class _Decoder:
    """Decoder of one document.

    `path` is the path of a known key, `label` the path in the operator's spelling, which messages show.
    """

    def __init__(self, document: Document) -> None:
        self._document = document
        self.decoded = Decoded(warnings=list(document.warnings))
        self.has_unknown_block = False
        self.errors: list[str] = []

    # --- Keys of the configuration ----------------------------------------------------------------------------------

    def decode_object(self, table: Table, path: str, label: str) -> None:
        seen: dict[str, Entry] = {}
        for entry in _non_null_entries(table):
            name = entry.key.lower()
            entry_path = f"{path}.{name}" if path else name
            entry_label = f"{label}.{entry.key}" if label else entry.key
            if name not in schema.keys_by_section().get(path, ()):
                self._add_unknown_key(label, entry, schema.keys_by_section()[path], schema.known_keys())
            elif entry_path in schema.keys_by_section():
                self._decode_section(entry, entry_path, entry_label, is_repeated=name in seen)
            else:
                self._decode_key(entry_path, entry, entry_label, seen.get(name))
            seen.setdefault(name, entry)

    def _decode_section(self, entry: Entry, path: str, label: str, *, is_repeated: bool) -> None:
        node = entry.node
        if isinstance(node, Array) and len(node.nodes) == 1:
            node = node.nodes[0]
        if is_repeated or not isinstance(node, Table):
            actual = "slice" if is_repeated else _type_name(node)
            self._add_error(f"'{label}' expected a map, got '{actual}'", entry.offset, "expected one block")
        else:
            self.decode_object(node, path, label)

    def _decode_key(self, path: str, entry: Entry, label: str, first_entry: Entry | None) -> None:
        key = schema.known_keys()[schema.KEY_ALIASES.get(path, path)]
        previous = self.decoded.settings.get(key.path)
        if previous is not None and key.value_type not in LISTS:
            if first_entry is not None:
                self._add_error(
                    f"'{label}' is set twice", entry.offset, f"first at {self._document.location(first_entry.offset)}"
                )
                return
            # A file may have both the older and the newer name of a key. Consul uses the newer one.
            older_location = self._document.location(entry.offset) if previous.alias else previous.location
            self.decoded.warnings.append(f"{key.path} has no effect: {previous.alias or path} replaces it ({older_location})")
            if previous.alias:
                return
            previous = None
        earlier_items = previous.value if previous is not None and isinstance(previous.value, list) else []
        try:
            if key.value_type in _SHAPES_BY_TYPE:
                first_index = None if path != key.path and not earlier_items else len(earlier_items)
                shape = _SHAPES_BY_TYPE[key.value_type]
                value: object = self._decode_definitions(shape, key.value_type, entry.node, label, first_index)
            else:
                value = self._decode_value(key.value_type, entry.node, label)
        except _TypeMismatch as mismatch:
            self._add_mismatch(mismatch)
            return
        if isinstance(value, list):
            value = earlier_items + value
        location = previous.location if previous else self._document.location(entry.offset)
        items = previous.items if previous else ()
        if key.value_type in (*_SHAPES_BY_TYPE, ValueType.OBJECTS):
            blocks = _expect_tables(key.value_type, entry.node, label)
            offsets = [entry.offset if block is entry.node else block.offset for block in blocks]
            items += tuple(Position(self._document.name, self._document.text, offset) for offset in offsets)
        self.decoded.settings[key.path] = Setting(value, location, path if path != key.path else "", items)

    def _add_unknown_key(self, parent: str, entry: Entry, known: Iterable[str], all_paths: Iterable[str] = ()) -> None:
        label = f"{parent}.{entry.key}" if parent else entry.key
        name = entry.key.lower()
        names = sorted(known)
        self.has_unknown_block |= not parent and isinstance(entry.node, Table)
        if "." in name and name in all_paths:
            outer, _, inner = name.rpartition(".")
            hint = f"write {outer} {{ {inner} = ... }}"
        elif suggestion := schema.REMOVED_KEYS.get(label.lower()) or suggest_key(name, names, all_paths):
            path = suggestion if "." in suggestion or not parent else f"{parent}.{suggestion}"
            hint = f"nearest known key: {path}"
        elif isinstance(entry.node, Table) and "name" in names:
            hint = f'blocks have no labels; write name = "{entry.key}" inside the block'
        else:
            hint = f"known keys: {', '.join(names)}" if len(names) <= _MAX_LISTED_KEYS else ""
        self._add_error(f"invalid config key {label}", entry.offset, hint)

    def _add_mismatch(self, mismatch: _TypeMismatch) -> None:
        self._add_error(str(mismatch), mismatch.node.offset, f"expected {mismatch.value_type}")

    def _add_error(self, text: str, offset: int, hint: str = "") -> None:
        self.errors.append(f"{text} ({self._document.location(offset)}{'; ' if hint else ''}{hint})")

    # --- Values -----------------------------------------------------------------------------------------------------

    def _decode_value(self, value_type: ValueType, node: Node, label: str) -> object:
        """Return the value of `node`. Raise `_TypeMismatch` for the wrong type, and collect other errors."""
        match value_type:
            case ValueType.OBJECT:
                return to_python(_expect_table(value_type, node, label))
            case ValueType.OBJECTS:
                return [to_python(item) for item in _expect_tables(value_type, node, label)]
            case ValueType.TEXTS | ValueType.HOSTS:
                return self._decode_strings(value_type, node, label)
            case ValueType.MAP:
                return self._decode_map(
                    value_type, node, label, lambda item, item_label: _expect_string(ValueType.TEXT, item, item_label)
                )
            case ValueType.DURATIONS:
                return self._decode_map(value_type, node, label, self._decode_duration)
            case ValueType.HEADERS:
                return self._decode_map(
                    value_type, node, label, lambda item, item_label: self._decode_strings(ValueType.TEXTS, item, item_label)
                )
            case ValueType.DURATION:
                return self._decode_duration(node, label)
            case ValueType.DURATION_TEXT:
                self._decode_duration(node, label)
                return to_python(node)
            case ValueType.ADDRESSES:
                return _expect_string(value_type, node, label)
            case ValueType.INT:
                return self._decode_int(node, label)
            case _:
                return _expect_scalar(value_type, node, label)

    def _decode_int(self, node: Node, label: str) -> int:
        if isinstance(node, Scalar) and isinstance(node.value, float) and not node.value.is_integer():
            location = self._document.location(node.offset)
            self.decoded.warnings.append(
                f"{label} must be a whole number, so {node.value} counts as {int(node.value)} ({location})"
            )
        value = _expect_scalar(ValueType.INT, node, label)
        assert isinstance(value, int)
        if value not in _INT64:
            self._add_error(f"'{label}' is out of range: {value}", node.offset, f"expected {ValueType.INT} of at most 64 bits")
        return value

    def _decode_strings(self, value_type: ValueType, node: Node, label: str) -> list[str]:
        if not isinstance(node, Array):
            raise _TypeMismatch(label, value_type, node)
        return [_expect_string(ValueType.TEXT, item, f"{label}[{index}]") for index, item in enumerate(node.nodes)]

    def _decode_map(
        self, value_type: ValueType | Repetition, node: Node, label: str, decode_item: Callable[[Node, str], object]
    ) -> dict[str, object]:
        found: dict[str, object] = {}
        offsets: dict[str, int] = {}
        for entry in _non_null_entries(_expect_table(value_type, node, label)):
            item_label = f"{label}[{entry.key}]"
            first = offsets.setdefault(entry.key, entry.offset)
            if first != entry.offset:
                self._add_error(f"'{item_label}' is set twice", entry.offset, f"first at {self._document.location(first)}")
            found[entry.key] = decode_item(entry.node, item_label)
        return found

    def _decode_duration(self, node: Node, label: str) -> float:
        text = _expect_string(ValueType.DURATION, node, label)
        try:
            return Duration.parse(text, with_days=label in _KEYS_WITH_DAYS).seconds
        except InvalidDuration as error:
            self._add_error(f'{label}: invalid duration: "{text}": {error}', node.offset, f"expected {ValueType.DURATION}")
            return 0.0

    # --- Definitions of services and checks -------------------------------------------------------------------------

    def _decode_definitions(
        self, shape: str, value_type: ValueType | Repetition, node: Node, label: str, first_index: int | None
    ) -> list[dict[str, object]]:
        """Decode a list of service or check definitions.

        `first_index` is the index that error messages give to the first definition. If it is None, a single definition is shown
        without an index.
        """
        if isinstance(node, Table) and first_index is None:
            return [self._decode_definition(shape, node, label)]
        numbered = enumerate(_expect_tables(value_type, node, label), first_index or 0)
        return [self._decode_definition(shape, item, f"{label}[{index}]") for index, item in numbered]

    def _decode_definition(self, shape: str, table: Table, label: str) -> dict[str, object]:
        fields = SHAPES[shape]
        aliases = definitions.FIELD_ALIASES.get(shape, {})
        ignored = definitions.NO_EFFECT_YET.get(shape, frozenset())
        found: dict[str, object] = {}
        offsets: dict[str, int] = {}
        for entry in _non_null_entries(table):
            name = aliases.get(entry.key.lower(), entry.key.lower())
            field_label = f"{label}.{entry.key}"
            if name not in fields:
                self._add_unknown_key(label, entry, fields)
                continue
            api_name = definitions.API_NAMES.get((shape, name)) or go_name(name)
            value = self._decode_field(fields[name], entry.node, field_label, found.get(api_name))
            if name in ignored:
                self.decoded.warnings.append(f"{field_label} has no effect yet ({self._document.location(entry.offset)})")
                continue
            self._store_field(found, offsets, api_name, value, entry, field_label)
        # Unlike in the API, a weight that a file omits is 1.
        return {"Passing": 1, "Warning": 1} | found if shape == "weights" else found

    def _store_field(
        self, found: dict[str, object], offsets: dict[str, int], name: str, value: object, entry: Entry, label: str
    ) -> None:
        """Add a decoded field to `found`, or report an error if the field is set twice and may not be repeated.

        `offsets` records where each field first appeared in the source, for the error message.
        """
        if name == "Check" and name in found:
            name = "Checks"
            value = [value]
        first = offsets.setdefault(name, entry.offset)
        previous = found.get(name)
        if name in _REPEATABLE_FIELDS and isinstance(previous, list) and isinstance(value, list):
            found[name] = previous + value
        elif name in found:
            self._add_error(f"'{label}' is set twice", entry.offset, f"first at {self._document.location(first)}")
        else:
            found[name] = value

    def _decode_field(self, field_type: definitions.FieldType, node: Node, label: str, previous: object) -> object:
        """Decode a field. `previous` is the value that an earlier entry gave to the same field."""
        try:
            if isinstance(field_type, ValueType):
                return self._decode_value(field_type, node, label)
            return self._decode_nested(field_type, node, label, len(previous) if isinstance(previous, list) else 0)
        except _TypeMismatch as mismatch:
            self._add_mismatch(mismatch)
            return None

    def _decode_nested(self, nested: Nested, node: Node, label: str, first_index: int) -> object:
        if nested.repetition is Repetition.MANY:
            return self._decode_definitions(nested.shape, nested.repetition, node, label, first_index)
        if nested.repetition is Repetition.ONE:
            return self._decode_definition(nested.shape, _expect_table(Repetition.ONE, node, label), label)

        def decode_item(item: Node, item_label: str) -> object:
            return self._decode_definition(nested.shape, _expect_table(Repetition.ONE, item, item_label), item_label)

        return self._decode_map(nested.repetition, node, label, decode_item)


_REPEATABLE_FIELDS: Final = frozenset({"Tags", "Checks", "Upstreams", "Paths", "Ports", "LocalServicePorts", "EnvoyExtensions"})


def _non_null_entries(table: Table) -> Iterable[Entry]:
    """Return the entries except JSON's `null`, which leaves a key unset."""
    return (entry for entry in table.entries if not (isinstance(entry.node, Scalar) and entry.node.value is None))


def _expect_table(value_type: ValueType | Repetition, node: Node, label: str) -> Table:
    if isinstance(node, Array) and len(node.nodes) == 1:
        node = node.nodes[0]
    if not isinstance(node, Table):
        raise _TypeMismatch(label, value_type, node)
    return node


def _expect_tables(value_type: ValueType | Repetition, node: Node, label: str) -> list[Table]:
    if isinstance(node, Table):
        return [node]
    if not isinstance(node, Array):
        raise _TypeMismatch(label, value_type, node)
    for index, item in enumerate(node.nodes):
        if not isinstance(item, Table):
            raise _TypeMismatch(f"{label}[{index}]", Repetition.ONE, item)
    return [item for item in node.nodes if isinstance(item, Table)]


def _expect_string(value_type: ValueType, node: Node, label: str) -> str:
    if not isinstance(node, Scalar) or not isinstance(node.value, str):
        raise _TypeMismatch(label, value_type, node)
    return node.value


def _expect_scalar(value_type: ValueType, node: Node, label: str) -> object:
    value = node.value if isinstance(node, Scalar) else None
    expected: type = {ValueType.BOOL: bool, ValueType.INT: int, ValueType.FLOAT: float}.get(value_type, str)
    if expected is float and type(value) is int:
        return float(value)
    if expected is int and isinstance(value, float) and math.isfinite(value):
        return int(value)
    if type(value) is not expected:
        raise _TypeMismatch(label, value_type, node)
    return value


def suggest_key(name: str, known: Iterable[str], all_paths: Iterable[str] = ()) -> str:
    """Return the known key that is most similar to `name`, or an empty string.

    `known` are the keys of the same section. A path in `all_paths` is suggested if it is the only one that ends with `name`.
    """
    normalized = _normalize(name)
    candidates = {_normalize(key): key for key in known}
    if exact := candidates.get(normalized):
        return exact
    elsewhere = [path for path in all_paths if path.rpartition(".")[2] == name]
    if len(elsewhere) == 1:
        return elsewhere[0]
    is_prefix = len(normalized) >= _MIN_PREFIX_LENGTH
    longer = sorted((key for key in candidates if is_prefix and key.startswith(normalized)), key=len)
    matches = (
        difflib.get_close_matches(normalized, candidates, n=1, cutoff=_TYPO_SIMILARITY)
        or longer
        or difflib.get_close_matches(normalized, candidates, n=1, cutoff=_WEAK_SIMILARITY)
    )
    return candidates[matches[0]] if matches else ""


def _normalize(name: str) -> str:
    return name.replace("_", "").replace("-", "").lower()
