"""Paths into a response, such as `body[0].Service.Tags`, `header.X-Consul-Index`, `body[CheckID=web].Status` or `body.*`."""

import re
from collections.abc import Callable
from typing import Any

from .scenario_files import ScenarioError

Part = int | str | tuple[str, str]
MISSING = object()
DROP = object()
PATH_PART = re.compile(
    r'\.?(?:\[(?P<index>-?\d+)\]|\["(?P<quoted>[^"]*)"\]'
    r"|\[(?P<field>[A-Za-z0-9_.]+)=(?P<value>[^\]]*)\]"
    r"|\[(?P<all>\*)\]|(?P<star>\*)|(?P<key>[^.\[\]]+))"
)


def parse_path(path: str) -> list[Part]:
    """Split a path into parts: int, str, '*' or a (field, value) pair."""
    parts: list[Part] = []
    at = 0
    while at < len(path):
        matched = PATH_PART.match(path, at)
        if not matched or matched.end() == at:
            raise ScenarioError(f"bad path {path!r}")
        at = matched.end()
        if matched["index"] is not None:
            parts.append(int(matched["index"]))
        elif matched["quoted"] is not None:
            parts.append(matched["quoted"])
        elif matched["field"] is not None:
            parts.append((matched["field"], matched["value"]))
        elif matched["all"] or matched["star"]:
            parts.append("*")
        else:
            parts.append(matched["key"])
    return parts


def lookup(node: Any, path: str) -> Any:
    """Return the value at a path, or `MISSING`. `*` takes the first match."""
    for part in parse_path(path):
        if isinstance(part, tuple):
            rows = node if isinstance(node, list) else []
            node = next((r for r in rows if isinstance(r, dict) and str(r.get(part[0])) == part[1]), MISSING)
        elif isinstance(part, int):
            ok = isinstance(node, list) and -len(node) <= part < len(node)
            node = node[part] if ok else MISSING
        elif part == "*":
            values = list(node.values()) if isinstance(node, dict) else node
            node = values[0] if isinstance(values, list) and values else MISSING
        elif isinstance(node, dict):
            node = node.get(part, MISSING)
        else:
            return MISSING
        if node is MISSING:
            return MISSING
    return node


def collect(node: Any, parts: list[Part]) -> list[Any]:
    """Return all values that a path with `*` reaches, in order."""
    if not parts:
        return [node]
    head, rest = parts[0], parts[1:]
    if head == "*":
        rows = list(node.values()) if isinstance(node, dict) else node
        rows = rows if isinstance(rows, list) else []
        return [value for row in rows for value in collect(row, rest)]
    if isinstance(node, dict) and head in node:
        return collect(node[head], rest)
    if isinstance(node, list) and isinstance(head, int) and head < len(node):
        return collect(node[head], rest)
    return ["(absent)"]


def rewrite(node: Any, parts: list[Part], change: Callable[[Any], Any]) -> Any:
    """Apply `change` to every value that a path reaches. The result `DROP` removes the value."""
    if not parts:
        return change(node)
    head, rest = parts[0], parts[1:]
    if isinstance(node, list):
        out = []
        for at, item in enumerate(node):
            matched = (
                head == "*"
                or head == at
                or (isinstance(head, tuple) and isinstance(item, dict) and str(item.get(head[0])) == head[1])
            )
            item = rewrite(item, rest, change) if matched else item
            if item is not DROP:
                out.append(item)
        return out
    if isinstance(node, dict):
        members = {}
        for key, item in node.items():
            if head == "*" or head == key:
                item = rewrite(item, rest, change)
            if item is not DROP:
                members[key] = item
        return members
    return node
