"""Keys that a source has twice. As in Consul, the last value counts.

In JSON, this holds for every value, so a second block replaces the whole first one. In HCL, it holds for single values, and
`decode` joins lists and blocks. A source is rejected only if a replaced block takes a protection or a health check with it.
"""

import re
from collections.abc import Iterator
from typing import Final

from discovery.syntax.hcl import Array, Entry, Node, Scalar, Table

from .tree import ConfigError, Document

_PROTECTION: Final = re.compile(
    r"acl\.(enabled|default_policy)|tls\..*verify_\w+|auto_encrypt\.tls|http_config\.(block_endpoints|allow_write_http_from)"
    r"|(services?\.)?checks?\..*|serf_[lw]an_allowed_cidrs",
)
"""Paths of the settings that must not be lost."""


def drop_replaced_values(document: Document, *, is_json: bool) -> Document:
    """Return `document` without the values that later ones replace, and with a warning for each. Raises `ConfigError`."""
    warnings: list[str] = []
    root = _clean(document, document.root, "", is_json, warnings)
    assert isinstance(root, Table)
    return Document(document.name, document.text, root, tuple(warnings))


def _clean(document: Document, node: Node, path: str, is_json: bool, warnings: list[str]) -> Node:
    """Return `node`, which is at `path`, without its replaced values. Add a warning for each to `warnings`."""
    if isinstance(node, Scalar):
        return node
    if isinstance(node, Array):
        return Array([_clean(document, item, path, is_json, warnings) for item in node.nodes], node.offset)
    last = {entry.key: entry for entry in node.entries}
    kept = []
    for entry in node.entries:
        later = last[entry.key]
        label = f"{path}{entry.key}"
        if later is entry or not (is_json or (isinstance(entry.node, Scalar) and isinstance(later.node, Scalar))):
            kept.append(Entry(entry.key, entry.offset, _clean(document, entry.node, f"{label}.", is_json, warnings)))
            continue
        places = f"({document.location(later.offset)}; first at {document.location(entry.offset)})"
        if lost := _find_lost_protection(label.lower(), entry.node, later.node):
            raise ConfigError(f"failed to parse {document.name}: '{label}' is set twice, so {lost} would be lost {places}")
        warnings.append(f"'{label}' is set twice, only the last value counts {places}")
    return Table(kept, node.offset)


def _find_lost_protection(path: str, earlier: Node, later: Node) -> str:
    """Return the path of a protection in the block or list `earlier` that `later` does not repeat, or an empty text."""
    if isinstance(earlier, Scalar) or path in ("service", "services"):
        # The checks of a replaced service are not needed, because that service is not registered either.
        return ""
    kept = set(_list_values(later, path))
    return next(
        (key for key, value in _list_values(earlier, path) if value and (key, value) not in kept and _PROTECTION.fullmatch(key)),
        "",
    )


def _list_values(node: Node, path: str) -> Iterator[tuple[str, object]]:
    if isinstance(node, Scalar):
        yield path, node.value
    elif isinstance(node, Array):
        for item in node.nodes:
            yield from _list_values(item, path)
    else:
        for entry in node.entries:
            yield from _list_values(entry.node, f"{path}.{entry.key.lower()}")
