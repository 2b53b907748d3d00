"""Description of the commands, snapshot sections and messages of the imported release. As a program, it prints it as JSON."""

import json
from typing import Any, get_args

import msgspec

from discovery.model.commands import Command
from discovery.raft.messages import Message
from discovery.state.snapshot import SECTIONS
from tests.schema import METHODS


def describe() -> dict[str, Any]:
    roots = [Command, Message, *(kind for _, kind in SECTIONS.values())]
    roots += [kind for method in METHODS.values() for kind in (method.request_type, method.reply_type)]
    structs: dict[str, Any] = {}
    for root in roots:
        _add_structs(root, structs)
    return {
        "commands": {kind.__name__: kind.__struct_config__.tag for kind in get_args(Command)},
        "sections": {name: number for number, (name, _) in SECTIONS.items()},
        "methods": {str(name): method.write for name, method in METHODS.items()},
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
