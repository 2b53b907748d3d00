"""Parsed HCL and JSON sources. `repeated_keys` and `decode` decide what a repeated key means."""

from typing import Final

import msgspec

from discovery.syntax.hcl import Array, Node, Scalar, Table

_MAX_DEPTH: Final = 100
"""Maximum number of blocks and lists inside each other. It lets all code that reads a tree use recursion."""


class ConfigError(Exception):
    """Invalid configuration. The text is complete for the operator: location, key and expected value."""


class NestedTooDeeply(ConfigError):
    """Source with more levels of blocks and lists than `check_depth` allows."""

    def __init__(self, name: str) -> None:
        super().__init__(f"failed to parse {name}: nested too deeply; expected at most {_MAX_DEPTH} levels")


class Document(msgspec.Struct, frozen=True):
    """Parsed source. `name` is its path or the flag that contained it."""

    name: str
    text: str
    root: Table
    warnings: tuple[str, ...] = ()

    @classmethod
    def empty(cls, name: str) -> Document:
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


def check_depth(name: str, root: Table) -> None:
    """Raise `NestedTooDeeply` if the source `name` has too many blocks and lists inside each other."""
    level: list[Array | Table] = [root]
    for _ in range(_MAX_DEPTH + 1):
        level = [child for node in level for child in _list_children(node) if not isinstance(child, Scalar)]
        if not level:
            return
    raise NestedTooDeeply(name)


def _list_children(node: Array | Table) -> list[Node]:
    return node.nodes if isinstance(node, Array) else [entry.node for entry in node.entries]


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
