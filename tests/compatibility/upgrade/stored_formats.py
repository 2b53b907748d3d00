"""Description of the commands and snapshot sections of the imported release. As a program, it prints it as JSON.

Each recording keeps the description of its release. The names of the structs are not stored, and so are not compared.
"""

import json
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from typing import Any, get_args

import msgspec


def describe(commands: list[Any], sections: dict[int, Any]) -> dict[str, Any]:
    """Return each struct's fields, by position or encoded name, with the structs in them. The struct "" has the roots."""
    structs: dict[str, Any] = {}
    roots = {f"command {kind.__struct_config__.tag}": kind for kind in commands}
    roots |= {f"section {number}": kind for number, kind in sections.items()}
    structs[""] = {name: list(_add_structs(kind, structs)) for name, kind in roots.items()}
    return structs


def _add_structs(kind: Any, structs: dict[str, Any]) -> Iterator[str]:
    """Add the structs in a type, and yield the names of the outermost ones."""
    if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
        for part in get_args(getattr(kind, "__value__", kind)):
            yield from _add_structs(part, structs)
        return
    if kind.__name__ not in structs:
        fields = structs[kind.__name__] = {}
        for position, field in enumerate(msgspec.structs.fields(kind)):
            key = str(position) if kind.__struct_config__.array_like else field.encode_name
            fields[key] = list(_add_structs(field.type, structs))
    yield kind.__name__


def list_removed(old: dict[str, Any], new: dict[str, Any]) -> set[str]:
    """Return the fields in `old` that `new` does not have at the same place, as `Struct.field` with the new struct's name."""
    removed, pairs = set(), [("", "")]
    for before, after in pairs:
        for field, inner in old[before].items():
            if field not in new[after]:
                removed.add(f"{after}.{field}")
            else:
                pairs += [pair for pair in zip(inner, new[after][field], strict=False) if pair not in pairs]
    return removed


def describe_imported() -> dict[str, Any]:
    if find_spec("discovery.model.feature"):
        schema = import_module("discovery.model.feature").Schema(import_module("discovery.features").FEATURES)
        commands, sections = list(schema.commands.values()), schema.sections
    else:
        # The first releases had no features.
        commands = list(get_args(import_module("discovery.model.commands").Command))
        sections = import_module("discovery.state.snapshot").SECTIONS
    return describe(commands, {number: kind for number, (_, kind) in sections.items()})


if __name__ == "__main__":
    print(json.dumps(describe_imported(), separators=(",", ":")))
