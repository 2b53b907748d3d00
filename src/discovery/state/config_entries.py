"""Config entries. They are stored as received; proxies and gateways interpret them.

A result that is computed from entries must wake only the queries that it concerns, or a deployment would cost entries times
proxies. So compute it through an `EntryReader`, which collects the topics of exactly what was read.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.base.redaction import HIDDEN, remove_private_keys
from discovery.model.mesh.config_entries import MALFORMED_ERRORS, ConfigEntry, FindEntry
from discovery.model.mesh.service_kinds import INGRESS_GATEWAY, TERMINATING_GATEWAY
from discovery.model.query_results import QueryResult, Topic
from discovery.model.rpc.requests import ConfigEntryRequest

from .containers.tables import Changes, Index, NamedObject, Table, Topics

CONFIG_ENTRIES: Final = ("config-entries",)

_INDEXES: Final = ("CreateIndex", "ModifyIndex")
_COMMON_FIELDS: Final = {"Kind": str, "Name": str, "CreateIndex": int, "ModifyIndex": int}
"""Fields of all entries, with their types."""


def kind_topic(kind: str) -> Topic:
    return ("config-kind", kind)


def entry_topic(kind: str, name: str) -> Topic:
    return ("config-entry", kind, name)


def reference_topic(kind: str, name: str) -> Topic:
    """Return the topic of all entries of a kind that refer to `name`, such as the routes that name a gateway."""
    return ("config-reference", kind, name)


def find_successor(topic: Topic) -> Topic | None:
    """Return the topic that stands for an entry or a reference once its tombstone is reaped.

    Without it, a proxy that was cut off when an intention was deleted would find no higher index, and keep the intention.
    """
    return ("config-reaped", topic[1]) if topic[0] in ("config-entry", "config-reference") else None


def _list_references(
    references: dict[str, Callable[[ConfigEntry], Iterable[str]]], key: tuple[str, str], entry: ConfigEntry
) -> list[tuple[str, str]]:
    kind = key[0]
    try:
        names = references[kind](entry) if kind in references else ()
        return sorted({(kind, fold(name)) for name in names if isinstance(name, str)})
    except MALFORMED_ERRORS:
        # A snapshot may have a malformed entry.
        return []


def without_indexes(entry: ConfigEntry) -> dict[str, Any]:
    return {name: value for name, value in entry.items() if name not in _INDEXES}


def build_content(request: ConfigEntryRequest) -> dict[str, Any]:
    """Return the entry that a write stores, without its indexes."""
    return without_indexes({"Kind": request.kind, "Name": request.name, **(request.entry or {})})


def name_entry(key: tuple[str, str], entry: ConfigEntry) -> list[tuple[NamedObject, object]]:
    return [(NamedObject(*key, str(entry["Name"])), entry)]


def has_expected_index(request: ConfigEntryRequest, existing: ConfigEntry | None) -> bool:
    """Return whether the check-and-set index of `request` matches the stored entry `existing`.

    The result is always true for a plain write or delete. Raises `InvalidRequest` for an unknown operation.
    """
    if request.op in ("upsert", "delete"):
        return True
    if request.op not in ("upsert-cas", "delete-cas"):
        raise InvalidRequest(f"Invalid config entry operation '{request.op}'")
    if existing is None:
        return request.op == "upsert-cas" and request.cas == 0
    return bool(existing["ModifyIndex"] == request.cas)


class ConfigEntries:
    """Table of config entries. The key is the entry's kind and its name in lower case."""

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self.references: dict[str, Callable[[ConfigEntry], Iterable[str]]] = dict.fromkeys(
            (INGRESS_GATEWAY, TERMINATING_GATEWAY), list_linked_services
        )
        """Functions that list the names to which an entry refers, by its kind. Add them before the first entry is stored."""
        self._references_of = partial(_list_references, self.references)
        self.by_reference: Index[tuple[str, str], tuple[str, str], ConfigEntry] = Index(self._references_of)
        """Keys of the entries of a kind that refer to a name, which is in lower case."""
        self.table: Table[tuple[str, str], ConfigEntry] = Table(changes, self.by_reference)
        self.table.list_objects = name_entry
        self._changes = changes
        self._topics = topics
        self.views: dict[str, Callable[[str], QueryResult[ConfigEntry | None]]] = {}
        """Functions that `get` calls with an entry's name, instead of returning the stored entry. The key is the entry's kind.

        A kind has such a function if clients see its entries combined with rows of other tables.
        """

    def apply(self, request: ConfigEntryRequest) -> bool:
        """Execute an operation. Return False if the index of a `cas` operation does not match."""
        key = (request.kind, fold(request.name))
        existing = self.table.rows.get(key)
        if not has_expected_index(request, existing):
            return False
        if request.op in ("delete", "delete-cas"):
            self._delete(key)
            return True
        self._put(key, build_content(request), existing)
        return True

    def _put(self, key: tuple[str, str], content: dict[str, Any], existing: ConfigEntry | None) -> None:
        index = self._changes.index
        if existing is not None and content == without_indexes(existing):
            return
        created = existing["CreateIndex"] if existing is not None else index
        self.table.put(key, {**content, "CreateIndex": created, "ModifyIndex": index})
        self._topics.touch(CONFIG_ENTRIES, kind_topic(key[0]), entry_topic(*key))
        self._touch_references(key, existing, content)

    def _delete(self, key: tuple[str, str]) -> None:
        if (existing := self.table.rows.get(key)) is not None:
            self.table.remove(key)
            self._topics.touch(CONFIG_ENTRIES, kind_topic(key[0]))
            self._topics.delete(entry_topic(*key))
            self._touch_references(key, existing)

    def _touch_references(self, key: tuple[str, str], *versions: ConfigEntry | None) -> None:
        for reference in dict.fromkeys(each for entry in versions if entry for each in self._references_of(key, entry)):
            (self._topics.touch if self.by_reference[reference] else self._topics.delete)(reference_topic(*reference))

    def create_reader(self) -> EntryReader:
        return EntryReader(self, self._topics)

    def find(self, kind: str, name: str) -> ConfigEntry | None:
        """Return a config entry as it is stored. Unlike `get`, this does not hide the private key of a certificate."""
        return self.table.rows.get((kind, fold(name)))

    def overlay(self, kind: str, name: str, entry: ConfigEntry | None) -> FindEntry:
        """Return `find` as it would be after `entry` is stored under this kind and name. None stands for a deletion."""
        key = (kind, fold(name))
        rows = self.table.rows
        return lambda kind, name: entry if (other := (kind, fold(name))) == key else rows.get(other)

    def get(self, kind: str, name: str) -> QueryResult[ConfigEntry | None]:
        """Return an entry as clients see it."""
        return self.views[kind](name) if kind in self.views else self.get_stored(kind, name)

    def get_stored(self, kind: str, name: str) -> QueryResult[ConfigEntry | None]:
        entry = self.find(kind, name)
        return self._topics.read(entry and hide_private_key(entry), entry_topic(kind, fold(name)))

    def list_kind(self, kind: str) -> QueryResult[list[ConfigEntry]]:
        """Return all entries of a kind. An empty `kind` selects all entries."""
        found = [
            hide_private_key(entry)
            for key, entry in sorted(self.table.rows.items(), key=lambda row: row[0])
            if kind in ("", key[0])
        ]
        return self._topics.read(found, kind_topic(kind) if kind else CONFIG_ENTRIES)

    def gateways_of(self, kind: str, service: str) -> list[str]:
        """Return the names of the gateways of `kind` whose config entries list `service`. All names are in lower case.

        Pass `*` as `service` to find the gateways that have a wildcard.
        """
        return sorted(name for _, name in self.by_reference[kind, service])

    def load(self, rows: Iterable[ConfigEntry]) -> None:
        """Load entries. Raises `ValueError` if a field that all entries have is missing or has another type."""
        for entry in rows:
            for name, expected in _COMMON_FIELDS.items():
                if type(entry.get(name)) is not expected:
                    raise ValueError(f"an entry has {name} {entry.get(name)!r:.40}, expected {expected.__name__}")
            self.table.load({(entry["Kind"], fold(entry["Name"])): entry})


class EntryReader:
    """Access to the stored entries for one read. `topics` has the topics of all that it has found, or found to be missing."""

    def __init__(self, entries: ConfigEntries, indexes: Topics) -> None:
        self._entries = entries
        self._rows = entries.table.rows
        self._indexes = indexes
        self.topics: dict[Topic, None] = {}

    def find(self, kind: str, name: str) -> ConfigEntry | None:
        key = (kind, fold(name))
        entry = self._rows.get(key)
        self.watch(entry_topic(*key), exists=entry is not None)
        return entry

    def list_referring(self, kind: str, name: str) -> list[ConfigEntry]:
        """Return the entries of a kind that refer to `name` (see `ConfigEntries.references`), sorted by their names."""
        reference = (kind, fold(name))
        keys = self._entries.by_reference[reference]
        self.watch(reference_topic(*reference), exists=bool(keys))
        # After a snapshot of an earlier release, only the entries' own topics have their indexes.
        self.topics.update((entry_topic(*key), None) for key in keys)
        return [self._rows[key] for key in sorted(keys)]

    def list_kind(self, kind: str) -> list[ConfigEntry]:
        self.topics[kind_topic(kind)] = None
        return [self._rows[key] for key in sorted(key for key in self._rows if key[0] == kind)]

    def watch(self, topic: Topic, *, exists: bool) -> None:
        self.topics[topic] = None
        if not exists and (successor := find_successor(topic)):
            self.topics[successor] = None

    def finish[T](self, value: T) -> QueryResult[T]:
        """Return `value` as a result that changes with all that was read."""
        return self._indexes.read(value, *self.topics)


def hide_private_key(entry: ConfigEntry) -> ConfigEntry:
    if entry["Kind"] != "inline-certificate":
        return entry
    shown = {name: remove_private_keys(value) if isinstance(value, str) else value for name, value in entry.items()}
    return {**shown, "PrivateKey": HIDDEN}


def list_linked_services(gateway: ConfigEntry) -> list[str]:
    """Return the names of the services of a gateway, or of all its listeners. A malformed entry from a backup has none."""
    owners = gateway.get("Listeners") or () if gateway["Kind"] == INGRESS_GATEWAY else (gateway,)
    try:
        return [str(service.get("Name", "")) for owner in owners for service in owner.get("Services") or ()]
    except MALFORMED_ERRORS:
        return []
