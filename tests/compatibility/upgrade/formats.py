"""Description of the commands, snapshot sections and messages of the imported release. As a program, it prints it as JSON."""

import json
from typing import Any, get_args

import msgspec

from discovery.__main__ import load_schema
from discovery.raft.messages import Message


def describe() -> dict[str, Any]:
    schema = load_schema()
    commands, methods, sections = schema.commands.values(), schema.methods, schema.sections
    roots = [*commands, Message, *(kind for _, kind in sections.values())]
    roots += [kind for method in methods.values() for kind in (method.request_type, method.reply_type)]
    structs: dict[str, Any] = {}
    for root in roots:
        _add_structs(root, structs)
    return {
        "capabilities": list(schema.capabilities),
        "commands": {kind.__name__: kind.__struct_config__.tag for kind in commands},
        "sections": {name: number for number, (name, _) in sections.items()},
        "methods": {str(name): method.write for name, method in methods.items()},
        "structs": structs,
    }


def _add_structs(kind: Any, structs: dict[str, Any]) -> None:
    """Add the structs in a type. Each has its encoded fields, with positions if they matter, and whether they are required."""
    parts = get_args(kind)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__name__ not in structs:
        fields, is_array = msgspec.structs.fields(kind), kind.__struct_config__.array_like
        structs[kind.__name__] = {
            f"{position}:{field.name}" if is_array else field.encode_name: field.required for position, field in enumerate(fields)
        }
        parts = tuple(field.type for field in fields)
    for part in parts:
        _add_structs(part, structs)


if __name__ == "__main__":
    print(json.dumps(describe()))
