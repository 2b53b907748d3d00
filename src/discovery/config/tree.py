"""Parsed HCL and JSON sources. `decode` decides what a repeated key means, because this depends on the key."""

import msgspec

from discovery.model.hcl import Array, Node, Scalar, Table


class ConfigError(Exception):
    """Invalid configuration. The text is complete for the operator: location, key and expected value."""


class Document(msgspec.Struct, frozen=True):
    """Parsed source. `name` is its path or the flag that contained it."""

    name: str
    text: str
    root: Table

    @classmethod
    def empty(cls, name: str) -> "Document":
        return cls(name, "", Table([], 0))

    def location(self, offset: int) -> str:
        return format_location(self.name, self.text, offset)


class Position(msgspec.Struct, frozen=True):
    """Place in a configuration source.

    Its text, `file:line:column`, is computed only when needed, because doing so for each item of a large file would be slow.
    """

    name: str
    text: str
    offset: int

    def __str__(self) -> str:
        return format_location(self.name, self.text, self.offset)

    __repr__ = __str__


def format_location(name: str, text: str, offset: int) -> str:
    """Return `file:line:column`. Lines and columns count from 1."""
    offset = min(offset, len(text))
    line = text.count("\n", 0, offset) + 1
    column = offset - text.rfind("\n", 0, offset)
    return f"{name}:{line}:{column}"


def to_python(node: Node) -> object:
    """Return the value without positions. A repeated key gets a list of its values."""
    if isinstance(node, Scalar):
        return node.value
    if isinstance(node, Array):
        return [to_python(item) for item in node.nodes]
    result: dict[str, object] = {}
    repeated: dict[str, list[object]] = {}
    for entry in node.entries:
        value = to_python(entry.node)
        if entry.key in result:
            result[entry.key] = repeated.setdefault(entry.key, [result[entry.key]])
            repeated[entry.key].append(value)
        else:
            result[entry.key] = value
    return result
