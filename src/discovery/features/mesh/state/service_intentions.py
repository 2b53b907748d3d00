"""`service-intentions` entries, which show the intentions grouped by their destination.

Consul has two APIs for intentions, and each stores them in its own way. An intention that was created at `/v1/connect/intentions`
has an ID, and is a row of `Intentions.table`. Any other intention has no ID, and is one of the `Sources` in a stored entry. Both
APIs return the intentions of both kinds. As in Consul, writing or deleting an entry replaces all intentions of its destination,
including those with an ID.
"""

import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh.chains.compiler import related_services
from discovery.features.mesh.schema import Intention, IntentionRequest
from discovery.model.mesh.config_entries import CHAIN_KINDS, SERVICE_INTENTIONS, ConfigEntry
from discovery.model.query_results import QueryResult
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.config_entries import ConfigEntries, build_content, entry_topic, has_expected_index, kind_topic
from discovery.state.containers.sampling import estimate_texts
from discovery.state.containers.tables import Topics
from discovery.state.growth import Watermark

from .intentions import INTENTIONS, Intentions, pair_key, read_sources, with_defaults

_DELETIONS: Final = ("delete", "delete-cas")
_DENIAL_BYTES: Final = 1024
"""Growth that a denial may bring with it, such as a description."""


class ServiceIntentions:
    """Reads and writes that concern both the intentions and the entries."""

    def __init__(self, topics: Topics, entries: ConfigEntries, intentions: Intentions) -> None:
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
        stored = self._entries.get_stored(SERVICE_INTENTIONS, name)
        rows = self._intentions.with_id(name)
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

    # --- What a write would do, for the rules ---

    def has_expected_index(self, request: ConfigEntryRequest) -> bool:
        """Return whether a request passes its check-and-set. The index of intentions is that of their view."""
        is_view = request.kind == SERVICE_INTENTIONS and request.op.endswith("-cas")
        return has_expected_index(
            request, self._build_entry(request.name) if is_view else self._entries.find(request.kind, request.name)
        )

    def writes_row(self, request: IntentionRequest) -> bool:
        """Return whether a request stores an intention with an ID. Raises `InvalidRequest` if it updates an unknown ID."""
        if (intention := request.intention) is None:
            return False
        if request.op == "update":
            self._intentions.require_existing(intention.id, "modify")
        if request.op == "upsert":
            return not intention.permissions and self._intentions.find_with_id(with_defaults(intention)) is not None
        return request.op in ("create", "update")

    def preview_entry(self, request: ConfigEntryRequest) -> ConfigEntry | None:
        """Return the entry that a request stores, or None for a deletion. Raises `InvalidRequest` for malformed sources."""
        if request.op in _DELETIONS:
            return None
        if request.kind != SERVICE_INTENTIONS:
            return build_content(request)
        entry = {**(request.entry or {}), "Name": request.name}
        return _with_sources(entry, read_given_sources(entry))

    def preview_intention(self, request: IntentionRequest) -> ConfigEntry | None:
        """Return the entry of the destination after a request by name that writes no row. None: no source remains."""
        assert request.intention is not None
        intention = with_defaults(request.intention)
        name = intention.destination_name
        sources = {pair_key(other): other for other in self._intentions.without_id(name)}
        if request.op == "upsert":
            sources[pair_key(intention)] = intention
        else:
            sources.pop(pair_key(intention), None)
        return _with_sources(self._entries.find(SERVICE_INTENTIONS, name) or {"Name": name}, list(sources.values()))

    def find_watermark(self, request: ConfigEntryRequest | IntentionRequest) -> Watermark:
        """Return the memory watermark of a request that stores intentions. To replace intentions by denials is a revocation.

        Growth is bounded, because each revocation that adds a description also removes an `allow`, and none can be added.
        """
        growth = 0
        if isinstance(request, ConfigEntryRequest):
            entry = {**(request.entry or {}), "Name": request.name}
            old = [*self._intentions.with_id(request.name), *self._intentions.without_id(request.name)]
            new = read_given_sources(entry)
            growth = _measure_entry(entry) - _measure_entry(self._entries.find(SERVICE_INTENTIONS, request.name) or {})
        else:
            given = with_defaults(request.intention or Intention())
            row = self._intentions.find_with_id(given) if request.is_by_name else self._intentions.table.rows.get(given.id)
            sources = self._intentions.without_id(given.destination_name) if request.is_by_name else []
            old = [row] if row else [each for each in sources if pair_key(each) == pair_key(given)]
            new = [replace(given, id=row.id) if row else given]
        allowed = {pair_key(each): _count_allows(each) for each in old}
        if any(_count_allows(each) > allowed.get(pair_key(each), 0) for each in new):
            return Watermark.LAST
        revoked = sum(allowed.values()) - sum(map(_count_allows, new))
        growth += sum(map(_measure_intention, new)) - sum(map(_measure_intention, old))
        if len(new) <= len(old) and growth <= _DENIAL_BYTES * revoked:
            return Watermark.NEVER
        return Watermark.RESERVE if growth <= 4 * _DENIAL_BYTES else Watermark.LAST

    # --- Writes ---

    def apply_entry(self, request: ConfigEntryRequest) -> bool:
        """Change an entry of any kind. Return False if the index of a `cas` operation does not match."""
        if not self.has_expected_index(request):
            return False
        entry = self.preview_entry(request)
        if request.kind != SERVICE_INTENTIONS:
            if entry is not None:
                _require_shape(request.kind, entry)
            return self._entries.apply(request)
        for row in self._intentions.with_id(request.name):
            self._intentions.remove(row)
        self._store(request.name, entry)
        return True

    def apply_intention(self, request: IntentionRequest) -> str:
        """Change one intention. Return its ID, or an empty text if the request selects it by the names of the services."""
        if request.intention is None or not request.is_by_name:
            return self._intentions.apply(request)
        intention = with_defaults(request.intention)
        row = self._intentions.find_with_id(intention)
        if row is not None and self.writes_row(request):
            self._intentions.apply(replace(request, op="update", intention=replace(intention, id=row.id)))
            return ""
        if row is not None:
            self._intentions.remove(row)
        name = intention.destination_name
        self._store((self._entries.find(SERVICE_INTENTIONS, name) or {"Name": name})["Name"], self.preview_intention(request))
        return ""

    def _store(self, name: str, entry: ConfigEntry | None) -> None:
        """Store the `service-intentions` entry of a destination, or delete it if `entry` is None."""
        before = self._entries.find(SERVICE_INTENTIONS, name)
        operation = "delete" if entry is None else "upsert"
        self._entries.apply(ConfigEntryRequest(op=operation, kind=SERVICE_INTENTIONS, name=name, entry=dict(entry or {})))
        if self._entries.find(SERVICE_INTENTIONS, name) is not before:
            self._topics.touch(INTENTIONS)
            self._intentions.touch_entry(name)


def read_given_sources(entry: ConfigEntry) -> list[Intention]:
    """Return the intentions of an entry in a request. Raises `InvalidRequest` if it is malformed."""
    try:
        return read_sources(entry)
    except ValueError as error:
        raise InvalidRequest(f"malformed config entry: {error}") from None


def _count_allows(intention: Intention) -> int:
    """Return the number of an intention's rules that allow requests."""
    return [intention.action, *(each.get("Action") for each in intention.permissions or ())].count("allow")


def _measure_intention(intention: Intention) -> int:
    """Return the size of the fields that a caller chooses, except the action. Without an ID, `meta` is that of the entry."""
    meta = (intention.id and intention.meta) or None
    texts = intention.description, meta, intention.permissions or None, intention.default_addr, intention.source_type
    return estimate_texts((pair_key(intention), texts))


def _measure_entry(entry: ConfigEntry) -> int:
    return estimate_texts((entry.get("Meta") or None, entry.get("JWT") or None))


def _require_shape(kind: str, entry: ConfigEntry) -> None:
    """Reject an entry in which the indexes cannot find the names of services."""
    try:
        if kind in CHAIN_KINDS:
            related_services(entry)
    except (AttributeError, TypeError) as error:
        raise InvalidRequest(f"malformed config entry: {error!r}") from None


def _with_sources(entry: ConfigEntry, intentions: list[Intention]) -> ConfigEntry | None:
    return {**entry, "Sources": to_sources(intentions)} if intentions else None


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
