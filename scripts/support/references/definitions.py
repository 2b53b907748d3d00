"""Tables of the fields of service and check definitions. They share their descriptions with the types of the HTTP API."""

import re
from collections.abc import Iterator

from discovery.config.definitions import API_NAMES, NO_EFFECT_YET, SHAPES, Nested, Repetition
from discovery.model.settings.value_types import ValueType
from discovery.syntax.field_names import go_name

from .api_types import FieldDescriptions, get_fields, list_referenced_types
from .descriptions import Problems, split_default
from .markup import Part, format_table, format_value_type

_HEAD = ("Field", "API name", "Type", "Default", "Description")
_BLOCK_TYPES = {Repetition.ONE: "block", Repetition.MANY: "list of blocks", Repetition.BY_NAME: "map of blocks"}
_TOP_LEVEL_SHAPES = ("service", "check", "service_check")
"""Shapes whose fields are not repeated where they are nested."""
_HCL_NAMES = {go_name(name): name for fields in SHAPES.values() for name in fields}


def generate(problems: Problems) -> Iterator[Part]:
    descriptions = FieldDescriptions(problems)
    tables = {"check": list(_list_rows("check", "CheckSpec", "", descriptions)), "service": [], "proxy": [], "ai": []}
    for row in _list_rows("service", "ServiceSpec", "", descriptions):
        block = row[0].partition(".")[0].removeprefix("`")
        tables.get(block, tables["service"]).append(row)
    for name, rows in tables.items():
        yield Part("service-definition.md", name, [format_table(_HEAD, rows)])


def _list_rows(shape: str, type_name: str, prefix: str, descriptions: FieldDescriptions) -> Iterator[tuple[str, ...]]:
    """Yield the rows of the fields of `shape` and of its nested blocks, in the order of the API's type `type_name`."""
    api_fields = get_fields(type_name)
    positions = {name: position for position, name in enumerate(api_fields)}
    api_names = {name: API_NAMES.get((shape, name)) or go_name(name) for name in SHAPES[shape]}
    for name, api_name in sorted(api_names.items(), key=lambda names: positions.get(names[1], len(positions))):
        field = SHAPES[shape][name]
        if name in NO_EFFECT_YET.get(shape, ()):
            yield f"`{prefix}{name}`", "none", "string", "none", "Accepted so that Consul Enterprise files load, but ignored."
            continue
        meaning, default = split_default(_use_hcl_names(descriptions.describe(type_name, api_name)))
        kind = _BLOCK_TYPES[field.repetition] if isinstance(field, Nested) else format_value_type(field)
        yield f"`{prefix}{name}`", f"`{api_name}`", kind, default or ("`false`" if field is ValueType.BOOL else "none"), meaning
        if isinstance(field, Nested) and field.shape not in _TOP_LEVEL_SHAPES:
            (nested_type,) = list_referenced_types(api_fields[api_name])
            step = ".NAME." if field.repetition is Repetition.BY_NAME else "."
            yield from _list_rows(field.shape, nested_type, prefix + name + step, descriptions)


def _use_hcl_names(description: str) -> str:
    return re.sub(r"`(\w+)`", lambda code: f"`{_HCL_NAMES.get(code[1], code[1])}`", description)
