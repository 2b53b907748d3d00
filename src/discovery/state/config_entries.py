"""Config entries. They are stored as received; proxies and gateways interpret them."""

from collections.abc import Callable, Iterable
from typing import Any, Final

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.base.redaction import HIDDEN, remove_private_keys
from discovery.model.mesh.config_entries import MALFORMED_ERRORS, ConfigEntry, FindEntry
from discovery.model.mesh.service_kinds import INGRESS_GATEWAY
from discovery.model.query_results import QueryResult, Topic
from discovery.model.rpc.requests import ConfigEntryRequest

from .containers.tables import Changes, NamedObject, Table, Topics

CONFIG_ENTRIES: Final = ("config-entries",)

_INDEXES: Final = ("CreateIndex", "ModifyIndex")
_COMMON_FIELDS: Final = {"Kind": str, "Name": str, "CreateIndex": int, "ModifyIndex": int}
"""Fields of all entries, with their types."""


def kind_topic(kind: str) -> Topic:
    return ("config-kind", kind)


def entry_topic(kind: str, name: str) -> Topic:
    return ("config-entry", kind, name)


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
        self.table: Table[tuple[str, str], ConfigEntry] = Table(changes)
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

    def _delete(self, key: tuple[str, str]) -> None:
        if key in self.table.rows:
            self.table.remove(key)
            self._topics.touch(CONFIG_ENTRIES, kind_topic(key[0]))
            self._topics.delete(entry_topic(*key))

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

    def watch_kinds(self, *kinds: str) -> QueryResult[None]:
        """Return a result without a value, which changes with each entry of these kinds."""
        return self._topics.read(None, *map(kind_topic, kinds))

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
        entries = sorted((name, entry) for (other, name), entry in self.table.rows.items() if other == kind)
        return [name for name, entry in entries if any(fold(given) == service for given in list_linked_services(entry))]

    def load(self, rows: Iterable[ConfigEntry]) -> None:
        """Load entries. Raises `ValueError` if a field that all entries have is missing or has another type."""
        for entry in rows:
            for name, expected in _COMMON_FIELDS.items():
                if type(entry.get(name)) is not expected:
                    raise ValueError(f"an entry has {name} {entry.get(name)!r:.40}, expected {expected.__name__}")
            self.table.load({(entry["Kind"], fold(entry["Name"])): entry})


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
