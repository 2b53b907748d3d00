"""`service-intentions` entries, which are a second view of the intentions.

An intention with an ID is a row of `Intentions.table`. An intention without an ID is a source in a stored entry. Both views show
both. As in Consul, writing or deleting an entry replaces all intentions of its destination.
"""

import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from discovery.features.mesh.schema import Intention, IntentionRequest
from discovery.model.config_entries import SERVICE_INTENTIONS, ConfigEntry
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.query import QueryResult
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_rules import format_errors
from discovery.state.config_entries import ConfigEntries, entry_topic, has_expected_index, kind_topic
from discovery.state.tables import Topics

from .intentions import INTENTIONS, Intentions, fits_in_entry, pair_key, read_sources, validate_intention, with_defaults
from .old_entry_rules import CheckedEntries

_DELETIONS: Final = ("delete", "delete-cas")


class ServiceIntentions:
    """Reads and writes that concern both the intentions and the entries."""

    def __init__(self, topics: Topics, entries: ConfigEntries, intentions: Intentions, checked: CheckedEntries) -> None:
        self._checked = checked
        self._topics = topics
        self._entries = entries
        self._intentions = intentions
        # A reference cycle would keep replaced tables in memory.
        entries.views[SERVICE_INTENTIONS] = partial(ServiceIntentions.get, weakref.proxy(self))

    def get(self, name: str) -> QueryResult[ConfigEntry | None]:
        return self._topics.read(self._build_entry(name), entry_topic(SERVICE_INTENTIONS, fold(name)))

    def list_all(self) -> QueryResult[list[ConfigEntry]]:
        entries = map(self._build_entry, self._intentions.destinations())
        return self._topics.read([entry for entry in entries if entry is not None], kind_topic(SERVICE_INTENTIONS))

    def _build_entry(self, name: str) -> ConfigEntry | None:
        stored, rows = self._entries.get_stored(SERVICE_INTENTIONS, name), self._intentions.with_id(name)
        if stored.value is None and not rows:
            return None
        intentions = [*rows, *self._intentions.without_id(name)]
        return {
            **(stored.value or {"Kind": SERVICE_INTENTIONS, "Name": rows[0].destination_name}),
            "Sources": to_sources(intentions),
            "CreateIndex": min((intention.create_index for intention in intentions), default=stored.index),
            # The index of the topic also rises when an intention is deleted.
            "ModifyIndex": max([stored.index, *(row.modify_index for row in rows)]),
        }

    def apply_entry(self, request: ConfigEntryRequest) -> bool:
        """Change an entry of any kind. Return False if the index of a `cas` operation does not match."""
        if request.kind != SERVICE_INTENTIONS:
            return self._checked.apply(request)
        if not has_expected_index(request, self._build_entry(request.name)):
            return False
        entry = {**(request.entry or {}), "Name": request.name}
        try:
            intentions = [] if request.op in _DELETIONS else _read_valid_sources(entry)
        except ValueError as error:
            raise InvalidRequest(f"malformed configuration entry: {error}") from None
        for row in self._intentions.with_id(request.name):
            self._intentions.remove(row)
        self._store(entry, intentions)
        return True

    def apply_intention(self, request: IntentionRequest) -> str:
        """Change one intention. Return its ID, or an empty text if the request selects it by the names of the services."""
        if request.intention is None or not request.is_by_name:
            return self._intentions.apply(request)
        intention = with_defaults(request.intention)
        row = self._intentions.find_with_id(intention)
        if row is not None and request.op == "upsert" and not intention.permissions:
            self._intentions.apply(replace(request, op="update", intention=replace(intention, id=row.id)))
            return ""
        if row is not None:
            self._intentions.remove(row)
        name = intention.destination_name
        entry = self._entries.get_stored(SERVICE_INTENTIONS, name).value or {"Name": name}
        sources = {pair_key(other): other for other in self._intentions.without_id(name)}
        if request.op == "upsert":
            _validate_source(intention, entry)
            sources[pair_key(intention)] = intention
        else:
            sources.pop(pair_key(intention), None)
        self._store(entry, list(sources.values()))
        return ""

    def _store(self, entry: ConfigEntry, intentions: list[Intention]) -> None:
        """Store `entry` with these sources, or delete it if there are none."""
        name, content = entry["Name"], {**entry, "Sources": to_sources(intentions)}
        before = self._entries.get_stored(SERVICE_INTENTIONS, name).value
        operation = "upsert" if intentions else "delete"
        self._checked.apply(ConfigEntryRequest(op=operation, kind=SERVICE_INTENTIONS, name=name, entry=content))
        if self._entries.get_stored(SERVICE_INTENTIONS, name).value is not before:
            self._topics.touch(INTENTIONS)
            self._intentions.touch_entry(name)


def _read_valid_sources(entry: ConfigEntry) -> list[Intention]:
    """Return the intentions of an entry. Each gets a copy of its `Meta`, so validate that with the first one."""
    sources = entry.get("Sources")
    for intention in read_sources({**entry, "Sources": sources[:1]}) if isinstance(sources, list) else ():
        validate_intention(intention)
    intentions = read_sources(entry)
    for intention in intentions:
        validate_intention(replace(intention, meta=None))
    return intentions


def _validate_source(intention: Intention, entry: ConfigEntry) -> None:
    validate_intention(intention)
    if not fits_in_entry(intention):
        raise InvalidRequest(format_errors(['SourceNS and DestinationNS must be "default"']))
    if intention.meta and intention.meta != entry.get("Meta"):
        raise InvalidRequest(format_errors(["Meta must be omitted or unchanged. Set it in the service-intentions entry."]))


def to_sources(intentions: Iterable[Intention]) -> list[dict[str, Any]]:
    return [_to_source(intention) for intention in sorted(intentions, key=lambda intention: -intention.precedence)]


def _to_source(intention: Intention) -> dict[str, Any]:
    source: dict[str, Any] = {
        "Name": intention.source_name,
        "Peer": intention.source_peer,
        "SamenessGroup": intention.source_sameness_group,
        "Action": intention.action,
        "Permissions": intention.permissions,
        "Precedence": intention.precedence,
        "Type": intention.source_type,
        "Description": intention.description,
    }
    if intention.id:
        source |= {
            "LegacyID": intention.id,
            "LegacyMeta": intention.meta,
            "LegacyCreateTime": intention.created_at,
            "LegacyUpdateTime": intention.updated_at,
        }
    return {field: value for field, value in source.items() if value}
