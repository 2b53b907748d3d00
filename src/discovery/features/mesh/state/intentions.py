"""Intentions: rules that allow or deny connections between services.

The matching intention with the highest precedence decides. Sources: Consul's documentation of intentions (open source edition,
one namespace); the order of the checks and their errors are those of Consul 1.8.7.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import chain, product
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.permissions import INTENTION
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh.schema import Intention, IntentionRequest
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS, WILDCARD, ConfigEntry
from discovery.model.query_results import QueryResult, Topic
from discovery.state.config_entries import ConfigEntries, EntryReader, entry_topic, kind_topic, name_entry, reference_topic
from discovery.state.containers.tables import Changes, Index, NamedObject, Table, Topics
from discovery.state.lookup import error_context, require_uuid
from discovery.validation.sizes import measure_bytes

INTENTIONS: Final = ("intentions",)

_MAX_REPEATED_BYTES: Final = 8 << 20
_NAMESPACE: Final = "default"
SOURCE_TYPE: Final = "consul"
_SOURCE_FIELDS: Final = {
    "Name": "SourceName", "Peer": "SourcePeer", "SamenessGroup": "SourceSamenessGroup", "Type": "SourceType", "Action": "Action",
    "Permissions": "Permissions", "Description": "Description",
}  # fmt: skip
"""Fields of an intention, by the fields of a source in an entry."""
_EXACT_PARTS: Final = {(True, True): 0, (True, False): 0, (False, True): 1, (False, False): 2}
"""Number of parts of a service's name before its first wildcard, by whether its namespace and its name are wildcards."""

ServiceName = tuple[str, str]
"""Namespace and name."""

ServicePair = tuple[ServiceName, ServiceName, str, str]
"""Source, destination, and the peer and the sameness group of the source."""


def intention_topic(intention_id: str) -> Topic:
    return ("intention", intention_id)


def _source_topic(name: str) -> Topic:
    """Return the topic of the intentions with an ID that have this source."""
    return reference_topic(INTENTION, name)


def _list_local_sources(entry: ConfigEntry) -> list[str]:
    return [source.get("Name", "") for source in entry.get("Sources") or () if not source.get("Peer")]


def pair_key(intention: Intention) -> ServicePair:
    return (
        (fold(intention.source_ns), fold(intention.source_name)),
        (fold(intention.destination_ns), fold(intention.destination_name)),
        intention.source_peer,
        intention.source_sameness_group,
    )


def fits_in_entry(intention: Intention) -> bool:
    """Return whether a `service-intentions` entry can express the namespaces. Consul 1.8 accepts any."""
    return intention.source_ns == intention.destination_ns == _NAMESPACE


def read_sources(entry: ConfigEntry) -> list[Intention]:
    """Return the intentions of a `service-intentions` entry. Raises `ValueError` if it is malformed."""
    shared = {field: entry[field] for field in ("Meta", "CreateIndex", "ModifyIndex") if entry.get(field)}
    shared["DestinationName"] = entry["Name"]
    try:
        documents = [
            shared | {_SOURCE_FIELDS[field]: value for field, value in source.items() if field in _SOURCE_FIELDS}
            for source in entry.get("Sources") or ()
        ]
        return [with_defaults(intention) for intention in msgspec.convert(documents, list[Intention])]
    except (AttributeError, TypeError, msgspec.ValidationError) as error:
        raise ValueError(f"invalid Sources: {error}") from None


def _name_intention(intention: Intention) -> NamedObject:
    return NamedObject(INTENTION, pair_key(intention), intention.destination_name, intention.source_name)


def _fold_service(service: ServiceName) -> ServiceName:
    return fold(service[0]), fold(service[1])


class _EntrySources:
    """Intentions of the stored entries, by folded destination."""

    def __init__(self) -> None:
        self.by_destination: dict[str, list[Intention]] = {}
        self._latest: tuple[tuple[ConfigEntry | None, list[Intention]], ...] = ()
        """Both versions of the entry that was changed last, with their intentions. The change feed asks for them next."""

    def update(self, key: tuple[str, str], old: ConfigEntry | None, new: ConfigEntry | None) -> None:
        kind, name = key
        if kind == SERVICE_INTENTIONS:
            self._latest = ((old, self.by_destination.pop(name)),) if name in self.by_destination else ()
            if new is not None:
                sources = self.by_destination[name] = read_sources(new)
                self._latest += ((new, sources),)

    def list_objects(self, key: tuple[str, str], entry: ConfigEntry) -> list[tuple[NamedObject, object]]:
        """Return an entry and its intentions. These have the indexes of the entry, which also change with the other ones."""
        if key[0] != SERVICE_INTENTIONS:
            return name_entry(key, entry)
        known = [sources for version, sources in self._latest if version is entry]
        sources = known[0] if known else read_sources(entry)
        return name_entry(key, entry) + [(_name_intention(each), replace(each, modify_index=0)) for each in sources]


class DestinationRules:
    """Intentions that match one destination, by precedence."""

    def __init__(self, intentions: Iterable[Intention]) -> None:
        self.intentions = _sort_by_precedence(intentions)
        self._positions: dict[ServiceName, int] = {}
        """Position of the first intention of each local source, which may have wildcards."""
        for position, intention in enumerate(self.intentions):
            if intention.has_local_source:
                self._positions.setdefault(_source(intention), position)

    def find_deciding(self, source: ServiceName) -> Intention | None:
        """Return the intention that decides about `source`, or None if the default policy does."""
        patterns = product((source[0], WILDCARD), (source[1], WILDCARD))
        position = min((self._positions[each] for each in patterns if each in self._positions), default=None)
        return None if position is None else self.intentions[position]


class Intentions:
    """Intentions by id. Reads also return the sources of `service-intentions` entries, which have no id."""

    def __init__(self, changes: Changes, topics: Topics, entries: ConfigEntries) -> None:
        self._by_pair: Index[ServicePair, str, Intention] = Index(lambda _id, intention: [pair_key(intention)])
        self._by_destination: Index[str, str, Intention] = Index(
            lambda _id, intention: [fold(intention.destination_name)] if fits_in_entry(intention) else []
        )
        self._outside_entries: Index[bool, str, Intention] = Index(lambda _id, one: [] if fits_in_entry(one) else [True])
        self._by_source: Index[str, str, Intention] = Index(lambda _id, intention: [fold(intention.source_name)])
        self.table: Table[str, Intention] = Table(
            changes, self._by_pair, self._by_destination, self._outside_entries, self._by_source
        )
        entries.references[SERVICE_INTENTIONS] = _list_local_sources
        self.table.list_objects = lambda _id, row: [(_name_intention(row), row)]
        self._sources = _EntrySources()
        entries.table.list_objects = self._sources.list_objects
        entries.table.observers.append(self._sources.update)
        self._entries = entries
        self._changes = changes
        self._topics = topics

    # --- Writes -------------------------------------------------------------------------------------------------------

    def apply(self, request: IntentionRequest) -> str:
        intention = request.intention
        if intention is None:
            raise InvalidRequest("Must provide an intention")
        if request.op == "delete":
            self.remove(self.require_existing(intention.id, "delete"))
        elif request.op == "create":
            self._put(intention, None)
        elif request.op == "update":
            self._put(intention, self.require_existing(intention.id, "modify"))
        else:
            raise InvalidRequest(f"Unknown intention operation: {request.op}")
        return intention.id

    def require_existing(self, intention_id: str, verb: str) -> Intention:
        with error_context("Intention lookup failed: "):
            require_uuid(intention_id, "intention")
        existing = self.table.rows.get(intention_id)
        if existing is None:
            raise InvalidRequest(f"Cannot {verb} non-existent intention: '{intention_id}'")
        return existing

    def _put(self, given: Intention, existing: Intention | None) -> None:
        intention = _complete(given)
        for other in (self.find_with_id(intention), *self.without_id(intention.destination_name)):
            if other is not None and other.id != intention.id and pair_key(other) == pair_key(intention):
                raise InvalidRequest(f"duplicate intention found: {_describe(other)}")
        index = self._changes.index
        stored = replace(
            intention,
            created_at=existing.created_at if existing is not None else intention.created_at,
            create_index=existing.create_index if existing is not None else index,
            modify_index=index,
        )
        replaced = self.table.rows.get(intention.id)
        self.table.put(intention.id, stored)
        self._topics.touch(INTENTIONS, intention_topic(intention.id))
        self._touch_services(intention)
        if replaced is not None:
            self._touch_services(replaced)

    def remove(self, intention: Intention) -> None:
        self.table.remove(intention.id)
        self._topics.touch(INTENTIONS)
        self._topics.delete(intention_topic(intention.id))
        self._touch_services(intention)

    def _touch_services(self, intention: Intention) -> None:
        self.touch_entry(intention.destination_name)
        source = fold(intention.source_name)
        (self._topics.touch if self._by_source[source] else self._topics.delete)(_source_topic(source))

    def touch_entry(self, destination: str) -> None:
        """Record that the current command changes the `service-intentions` entry of `destination`."""
        topic = entry_topic(SERVICE_INTENTIONS, fold(destination))
        self._topics.touch(kind_topic(SERVICE_INTENTIONS), topic)
        if not self._by_destination[fold(destination)] and not self.without_id(destination):
            self._topics.delete(topic)

    # --- Reads --------------------------------------------------------------------------------------------------------

    def get(self, intention_id: str) -> QueryResult[Intention | None]:
        row = self.table.rows.get(intention_id)
        return self._topics.read(row and self._with_entry_fields([row])[0], intention_topic(intention_id))

    def _with_entry_fields(self, intentions: Iterable[Intention]) -> list[Intention]:
        """Return intentions as Consul shows them: each has the indexes and the JWT requirement of its destination's entry."""

        @cache
        def find_fields(destination: str) -> dict[str, Any]:
            sources = self.list_to(destination)
            return {
                "create_index": min(source.create_index for source in sources),
                "modify_index": max(source.modify_index for source in sources),
                "jwt": (self._entries.find(SERVICE_INTENTIONS, destination) or {}).get("JWT"),
            }

        return [replace(one, **find_fields(one.destination_name)) if fits_in_entry(one) else one for one in intentions]

    def find_with_id(self, intention: Intention) -> Intention | None:
        """Return the row with the same source and destination."""
        return next((self.table.rows[key] for key in self._by_pair[pair_key(intention)]), None)

    def with_id(self, destination: str) -> list[Intention]:
        """Return the rows that the entry of `destination` shows, oldest first."""
        rows = (self.table.rows[key] for key in self._by_destination[fold(destination)])
        return sorted(rows, key=lambda row: (row.create_index, row.id))

    def without_id(self, destination: str) -> Sequence[Intention]:
        """Return the sources in the stored entry of `destination`."""
        return self._sources.by_destination.get(fold(destination), ())

    def list_to(self, destination: str) -> list[Intention]:
        """Return the intentions in the entry of `destination`, whose letter case does not matter."""
        return [*self.with_id(destination), *self.without_id(destination)]

    def destinations(self) -> list[str]:
        """Return the folded names of all entries."""
        return sorted({*self._by_destination, *self._sources.by_destination})

    def _all(self) -> Iterable[Intention]:
        return chain(self.table.rows.values(), *self._sources.by_destination.values())

    def list_all(self) -> QueryResult[list[Intention]]:
        return self._topics.read(self._with_entry_fields(_sort_by_precedence(self._all())), INTENTIONS)

    def match(self, by: str, services: Sequence[ServiceName]) -> QueryResult[list[list[Intention]]]:
        """Return the intentions that match each service, by precedence. `by` is "source" or "destination".

        Raises `InvalidRequest` if the services share so many intentions that the result would be too large.
        """
        patterns = [set(product((namespace, WILDCARD), (name, WILDCARD))) for namespace, name in map(_fold_service, services)]
        uses = Counter(chain.from_iterable(patterns))
        rows: dict[ServiceName | None, list[Intention]] = {pattern: [] for pattern in uses}
        reader = self._entries.create_reader()
        list_named = self._list_from if by == "source" else self._list_to
        named = list_named(reader, {name for _, name in uses})
        for row in self._with_entry_fields(row for row in named if _find_pattern(row, by) in rows):
            rows[_find_pattern(row, by)].append(row)
        repeated = sum((count - 1) * measure_bytes(rows[pattern]) for pattern, count in uses.items() if count > 1)
        if repeated > _MAX_REPEATED_BYTES:
            raise InvalidRequest(
                f"the names of this match repeat {repeated} bytes of intentions, and the limit is {_MAX_REPEATED_BYTES}; "
                "ask for fewer names at a time"
            )
        matches = [_sort_by_precedence(row for pattern in sorted(own) for row in rows[pattern]) for own in patterns]
        return reader.finish(matches)

    def _list_to(self, reader: EntryReader, names: set[str]) -> list[Intention]:
        """Return the intentions whose folded destination is one of `names`, in any namespace."""
        found: list[Intention] = []
        for name in sorted(names):
            own = self.list_to(name)
            reader.watch(entry_topic(SERVICE_INTENTIONS, name), exists=bool(own))
            found += own
        others = (self.table.rows[key] for key in self._outside_entries[True])
        return found + [one for one in others if fold(one.destination_name) in names]

    def _list_from(self, reader: EntryReader, names: set[str]) -> list[Intention]:
        """Return the intentions whose folded source is one of `names`, in any namespace."""
        found: list[Intention] = []
        destinations: set[str] = set()
        for name in sorted(names):
            own = [self.table.rows[key] for key in self._by_source[name]]
            reader.watch(_source_topic(name), exists=bool(own))
            found += own
            destinations.update(entry["Name"] for entry in reader.list_referring(SERVICE_INTENTIONS, name))
        for destination in sorted(destinations):
            found += (one for one in self.without_id(destination) if fold(one.source_name) in names)
        # Each shows the indexes and the JWT requirement of its destination's entry.
        for one in filter(fits_in_entry, found):
            reader.watch(entry_topic(SERVICE_INTENTIONS, fold(one.destination_name)), exists=True)
        return found

    def list_from(self, source: str) -> list[Intention]:
        """Return the intentions that name a local service as their source, in no particular order."""
        return [one for one in self._all() if one.source_name == source and one.has_local_source]

    def find_rules(self, destination: ServiceName) -> DestinationRules:
        """Return the intentions that decide about the connections to a service."""
        in_entries = (one for name in {destination[1], WILDCARD} for one in self.list_to(name))
        others = (self.table.rows[key] for key in self._outside_entries[True])
        folded = _fold_service(destination)
        return DestinationRules(one for one in chain(in_entries, others) if _covers(_fold_service(_destination(one)), folded))

    def allows(self, source: ServiceName, destination: ServiceName) -> bool | None:
        """Return whether `source` may connect to `destination`, or None if no intention matches.

        As in Consul, the name of the source is case-sensitive and that of the destination is not.
        """
        intention = self.find_rules(destination).find_deciding(source)
        return None if intention is None else intention.action == "allow"


def _sort_by_precedence(intentions: Iterable[Intention]) -> list[Intention]:
    """Sort as Consul does: of intentions with the same precedence, those with local sources come first."""
    return sorted(
        intentions,
        key=lambda one: (-one.precedence, one.source_sameness_group, one.source_peer, *_source(one), *_destination(one)),
    )


def _source(intention: Intention) -> ServiceName:
    return intention.source_ns, intention.source_name


def _destination(intention: Intention) -> ServiceName:
    return intention.destination_ns, intention.destination_name


def _find_pattern(intention: Intention, by: str) -> ServiceName | None:
    """Return the folded source or destination, which may have wildcards. None: the source is in another cluster."""
    if by == "source":
        return _fold_service(_source(intention)) if intention.has_local_source else None
    return _fold_service(_destination(intention))


def _covers(pattern: ServiceName, service: ServiceName) -> bool:
    return pattern[0] in (service[0], WILDCARD) and pattern[1] in (service[1], WILDCARD)


def with_defaults(intention: Intention) -> Intention:
    """Fill in the defaults and the precedence."""
    return replace(
        intention,
        source_ns=intention.source_ns or _NAMESPACE,
        destination_ns=intention.destination_ns or _NAMESPACE,
        source_type=intention.source_type or SOURCE_TYPE,
        # From 1 (only wildcards) to 9 (no wildcards). The destination counts more than the source.
        precedence=1
        + _EXACT_PARTS[intention.source_ns == WILDCARD, intention.source_name == WILDCARD]
        + 3 * _EXACT_PARTS[intention.destination_ns == WILDCARD, intention.destination_name == WILDCARD],
    )


def _complete(intention: Intention) -> Intention:
    """Fill in the defaults, the precedence and the hash."""
    completed = with_defaults(intention)
    content = replace(completed, created_at="", updated_at="", hash=b"", create_index=0, modify_index=0)
    encoded = msgspec.msgpack.encode(content, order="deterministic")
    return replace(completed, hash=hashlib.blake2b(encoded, digest_size=32).digest())


def _describe(intention: Intention) -> str:
    source = f"{intention.source_ns}/{intention.source_name}"
    destination = f"{intention.destination_ns}/{intention.destination_name}"
    return f"{intention.action.upper()} {source} => {destination} (ID: {intention.id}, Precedence: {intention.precedence})"
