"""Generation of large requests from a valid one and its type.

A request is a document of maps, lists and texts, as JSON and MessagePack have them. A *place* is the path to one text, list or
map in it. The places come from the type, so they include the fields that the valid request leaves out.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

FILLERS: Final = ("a", "0s", "1", "a.", "a/", "${a}", "(", "[", " ", "é", "a==1 or ", 'key "a" {} ')
"""Texts that some parser accepts when they are repeated: names, durations, numbers, paths, templates, filters and rules."""

_UNIQUE_FIELDS: Final = frozenset({"ID", "CheckID", "Name", "Key", "Path", "DestinationName", "Datacenter", "Service", "Node"})
_PORT_FIELDS: Final = frozenset({"Port", "LocalBindPort", "ListenerPort"})

Path = tuple[str | int, ...]


class Place(NamedTuple):
    """Text, list or map in a request. `kind` is `text`, `bytes`, `list` or `map`. `item` is the type of the elements."""

    path: Path
    kind: str
    item: inspect.Type | None = None

    @property
    def names(self) -> list[str]:
        """Names of the fields on the path, without those that only contain a request or its parts."""
        return [step for step in self.path if isinstance(step, str) and step not in ("Body", "Ops", "Registrations")]

    @property
    def name(self) -> str:
        return ".".join(map(str, self.path)) + {"list": "[]", "map": "{}"}.get(self.kind, "")


def list_places(kind: inspect.Type, path: Path = (), outer: tuple[type, ...] = ()) -> Iterator[Place]:
    """Yield the places of a type. A list or map is represented by one of its elements."""
    if isinstance(kind, inspect.UnionType):
        for each in kind.types:
            yield from list_places(each, path, outer)
    elif isinstance(kind, inspect.StructType) and kind.cls not in outer:
        for field in kind.fields:
            yield from list_places(field.type, (*path, field.encode_name), (*outer, kind.cls))
    elif isinstance(kind, inspect.ListType | inspect.VarTupleType):
        yield Place(path, "list", kind.item_type)
        yield from list_places(kind.item_type, (*path, 0), outer)
    elif isinstance(kind, inspect.DictType):
        yield Place(path, "map", kind.value_type)
        yield from list_places(kind.value_type, (*path, "k"), outer)
    elif isinstance(kind, inspect.AnyType):
        yield Place(path, "text")
        yield Place(path, "list", inspect.StrType())
    elif isinstance(kind, inspect.BytesType):
        yield Place(path, "bytes")
    elif isinstance(kind, inspect.StrType | inspect.CustomType):
        # Durations and times are texts in JSON.
        yield Place(path, "text")


def grow(document: Any, place: Place, size: int, filler: str = "a") -> Any:
    """Return a copy of the document with `size` bytes or elements in one place."""
    old = _get(document, place.path)
    if place.kind == "bytes":
        return _put(document, place.path, bytes(size))
    if place.kind == "text":
        # A name keeps its beginning, and a filler that continues a duration keeps its value.
        start = old if isinstance(old, str) else ""
        return _put(document, place.path, start + filler * ((size - len(start)) // len(filler.encode())))
    items = list(old.values() if isinstance(old, dict) else old or ())
    first = items[0] if items else _create(place.item)
    grown = [first, *(first if filler == "same" else _vary(first, number) for number in range(1, size))]
    return _put(document, place.path, grown if place.kind == "list" else {f"k{n}": item for n, item in enumerate(grown)})


def append_text(document: Any, place: Place, text: str) -> Any:
    """Return a copy of the document in which the text of one place continues with `text`."""
    old = _get(document, place.path)
    return _put(document, place.path, (old if isinstance(old, str) else "") + text)


def to_document(value: object) -> Any:
    """Return a request as a document, with numbers for its durations."""
    return msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=int)


def encode_json(document: Any) -> bytes:
    return document if isinstance(document, bytes) else msgspec.json.encode(document)


def _get(document: Any, path: Path) -> Any:
    for step in path:
        if isinstance(document, dict):
            document = document.get(step)
        elif document and isinstance(document, list) and isinstance(step, int):
            document = document[step]
        else:
            return None
    return document


def _put(document: Any, path: Path, value: Any) -> Any:
    if not path:
        return value
    inner = _put(_get(document, path[:1]), path[1:], value)
    return [inner, *(document or ())[1:]] if isinstance(path[0], int) else {**(document or {}), path[0]: inner}


def _create(kind: inspect.Type | None) -> Any:
    """Return a small value of a type."""
    if isinstance(kind, inspect.UnionType):
        return _create(kind.types[0])
    if isinstance(kind, inspect.StructType):
        names = (field for field in kind.fields if field.encode_name in _UNIQUE_FIELDS)
        return {field.encode_name: _create(field.type) for field in names}
    if isinstance(kind, inspect.ListType):
        return [_create(kind.item_type)]
    if isinstance(kind, inspect.DictType):
        return {}
    return 1 if isinstance(kind, inspect.IntType | inspect.FloatType) else "a"


def _vary(item: Any, number: int) -> Any:
    """Return an element that differs from `item` in what identifies it, because duplicates are often rejected early."""
    if isinstance(item, str):
        return f"{item}{number}"
    if not isinstance(item, dict):
        return item
    # Further names in a nested record usually refer to other objects, which must exist.
    is_nested = any(isinstance(value, dict) and value for value in item.values())
    names = [name for name in item if name in _UNIQUE_FIELDS and isinstance(item[name], str) and item[name]]
    changed = {name: _vary(item[name], number) for name in names if name != "Node" or "Address" in item}
    changed |= {name: item[name] + number for name in _PORT_FIELDS & item.keys() if item[name]}
    if is_nested and not changed:
        changed = {name: _vary(value, number) for name, value in item.items() if isinstance(value, dict)}
    return item | changed
