"""Interface of a kind, and the conversions that several kinds use."""

import json
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from http import HTTPStatus
from typing import Any, Final

import msgspec

from discovery.api_client.client import RequestError, StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import find_kind
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.config.sources.read import HCL, SourceText, parse
from discovery.config.sources.tree import ConfigError, to_python
from discovery.features.apply.cluster import Cluster
from discovery.features.apply.plan import Change, Declared, Document, Rules, Stored
from discovery.features.mesh import FEATURE as MESH
from discovery.features.mesh.entries.stored import to_record
from discovery.features.mesh.loose_types import coerce
from discovery.http.request.json_body import CATALOG_RULES, Decoder
from discovery.model.feature import Schema
from discovery.model.records import Record
from discovery.state.store import StateStore
from discovery.syntax.duration import Duration
from discovery.syntax.user_files import decode_text

INVALID: Final = (DiscoveryError, ConfigError, ValueError)
"""Exceptions with which the decoders and validators reject an object."""
_INDEXES: Final = ("create_index", "modify_index", "hash")
_ONE_OBJECT: Final = "Remove one of them, or give each object its own file."
_SCHEMA: Final = Schema((MESH,))


class Conflict(Exception):
    """Failed check-and-set."""


class Kind(Rules, ABC):
    noun: str

    @abstractmethod
    def decode(self, file: str, data: bytes) -> Iterable[Document]:
        """Return the objects in a file, whose path is relative to the directory. Raises one of `INVALID`."""

    def merge(self, first: Declared, _second: Document, /) -> Document:
        """Combine two files for one object. Raises `InvalidRequest`."""
        raise InvalidRequest(f'{first.file} also defines the {self.noun} "{self.get_name(first.document)}". Remove one of them.')

    @abstractmethod
    def validate(self, change: Change, /, *, is_preview: bool) -> None:
        """Raise one of `INVALID` if the servers would reject `change.new`. A preview may have masks instead of secrets."""

    def find_problems(
        self, _changes: list[Change], _scope: Mapping[str, Sequence[str]], _cluster: Cluster | None, /
    ) -> Iterator[tuple[Change, str]]:
        """Yield the changes that are invalid because of other objects. This may reorder the list, which has all kinds."""
        return iter(())

    @abstractmethod
    def read(self, cluster: Cluster, patterns: Sequence[str], /) -> Iterable[Stored]:
        """Return at least the objects that match `patterns`. Raises `RequestError` and `CommandError`."""

    @abstractmethod
    def write(self, cluster: Cluster, old: Stored | None, new: Document | None, /) -> None:
        """Create, replace or delete an object. Raises `RequestError` and `Conflict`."""

    def export(self, document: Document) -> Iterable[tuple[str, Document | bytes]]:
        """Return the name and the content of each file for an object. A document gets the extension `.json`."""
        return [(self.get_name(document), document)]

    def read_again(self, cluster: Cluster, change: Change) -> Stored | None:
        return self.read_owned(cluster, [change.name]).get(self.identify(change.new or change.before))

    def read_owned(self, cluster: Cluster, patterns: Sequence[str]) -> dict[str, Stored]:
        found = self.read(cluster, patterns)
        return {self.identify(each.document): each for each in found if self.is_owned(self.get_name(each.document), patterns)}

    def execute(self, cluster: Cluster, change: Change) -> None:
        """Make a change, unless the object has changed since the comparison. Raises `RequestError` and `Conflict`.

        It is read again, because not all writes have check-and-set, and because new runtime state must not stop the command.
        """
        current = self.read_again(cluster, change)
        if current is None or change.old is None:
            if current is not change.old:
                raise Conflict
            self.write(cluster, None, change.new)
        elif (
            current.protection
            or (change.new is None and self.explain_use(current.document))
            or not self.is_equal(change.before, current.document)
        ):
            raise Conflict
        else:
            self.write(cluster, current, change.new and self.complete(change.new, current.document))


class KindWithIds(Kind):
    """Kind whose objects are at `path`, followed by their ID."""

    path: str

    @abstractmethod
    def load(self, cluster: Cluster, row: Document, /) -> Stored:
        """Convert a response. Raises `ValueError`."""

    def read_again(self, cluster: Cluster, change: Change) -> Stored | None:
        # A list for each change would take quadratic time. A creation needs no read, as the servers reject a name in use.
        row = change.old and cluster.read(f"{self.path}/{change.old.id}")
        if not row:
            return None
        # A query comes in a list.
        return self.load(cluster, row[0] if isinstance(row, list) else row)


@contextmanager
def translate_conflict() -> Iterator[None]:
    """Raise `Conflict` if a transaction fails because of an index, and `RequestError` with the first reason otherwise."""
    try:
        yield
    except StatusError as error:
        if error.status != HTTPStatus.CONFLICT:
            raise
        reason = json.loads(error.text)["Errors"][0]["What"]
        raise (Conflict(reason) if find_kind(reason) is ErrorKind.INDEX_STALE else RequestError(reason)) from None


def require_addressable(name: str) -> None:
    """Raise `InvalidRequest` for a name that the HTTP API rejects, because a URL cannot have it."""
    if "\0" in name or {".", ".."} & set(name.split("/")):
        raise InvalidRequest(f'invalid name "{name}": choose one without NUL, and without "." or ".." between slashes')


def create_store() -> StateStore:
    """Return an empty state for the servers' validators."""
    return StateStore(_SCHEMA)


def parse_file(file: str, data: bytes) -> Document:
    """Return the content of a file in HCL or JSON. Raises one of `INVALID`."""
    document = parse(SourceText(file, HCL, decode_text(file, data)))
    if document.warnings:
        # With a second object in the file, `-prune` would delete the first one.
        raise InvalidRequest(f"{document.warnings[0]}. {_ONE_OBJECT}")
    value = to_python(document.root)
    assert isinstance(value, dict)
    return value


def warn(file: str, text: object) -> None:
    print(f"Warning: {file}: {text}", file=sys.stderr)


@cache
def _create_decoder(record: type) -> Decoder[Any]:
    return Decoder(record, CATALOG_RULES)


def decode_body[R: Record](value: Document, record: type[R]) -> R:
    """Convert the content of a file as the HTTP API converts a request. Raises one of `INVALID`, also for unknown fields."""
    coerced = coerce(value, record, {})
    for field, item in value.items():
        if isinstance(item, list) and len(item) > 1 and isinstance(coerced.get(field), dict):
            raise InvalidRequest(f"'{field}' is set twice. {_ONE_OBJECT}")
    result: R = _create_decoder(record).convert(coerced)
    return result


def convert[R: Record](document: Mapping[str, Any], record: type[R]) -> R:
    """Convert a document or a response. Unknown fields are ignored. Raises `ValueError`."""
    return to_record(document, record, record.__name__, str(document.get("Name", "")))


@cache
def _list_fields(record: type[Record]) -> list[tuple[str, str, object]]:
    blank = record()
    fields = (field for field in msgspec.structs.fields(record) if field.name not in _INDEXES)
    return [(field.name, field.encode_name, getattr(blank, field.name)) for field in fields]


def normalize(value: Any) -> Any:
    """Return a record as a document without indexes, defaults and empty blocks, which servers add or omit as they like."""
    match value:
        case Record():
            items = ((name, getattr(value, field), default) for field, name, default in _list_fields(type(value)))
            given = {name: normalize(item) for name, item, default in items if item != default}
            return {name: item for name, item in given.items() if item not in (None, [], {})}
        case Duration():
            return str(value) if value else None
        case dict():
            return {name: normalize(item) for name, item in sorted(value.items())}
        case list():
            return list(map(normalize, value))
    return value


def without(document: Mapping[str, Any], *fields: str) -> Document:
    return {name: value for name, value in document.items() if name not in fields}


def select(document: Mapping[str, Any], *fields: str) -> Document:
    return {name: document[name] for name in fields if name in document}


def encode_json(document: object) -> bytes:
    return json.dumps(document, indent=2, ensure_ascii=False).encode() + b"\n"
