"""Entries and intentions that a datacenter had before it first copied from the primary one. Pure.

A plain copy would delete them, and so allow what they deny. Waiting until an operator has moved them would hold back the denials
of the primary datacenter. So everything is copied at once, and the datacenter keeps two things of its own: its denials, and the
entries that are not in the primary one. A connection is allowed only if the primary datacenter allows it and no own intention
denies it.

The union of both lists would not do that, because an exact allow in one list outranks a wildcard denial in the other. So
`_merge_intentions` decides each pair of services with both lists. For example, this datacenter denies `web => *`, and the
primary one allows `* => db`:

1. `web => *` is denied here, so it stays.
2. `* => db` is not denied here, so it is copied.
3. `web => db` is denied here, but the result of step 2 would allow it. So it gets a denial of its own.
"""

import uuid
from collections.abc import Collection, Iterator, Mapping
from itertools import product
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.mesh.schema import Intention, IntentionRequest, MeshConfiguration
from discovery.features.mesh.state.intentions import ServiceName, ServicePair, fits_in_entry, pair_key, with_defaults
from discovery.features.mesh.state.service_intentions import to_sources
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS, WILDCARD
from discovery.model.rpc.requests import ConfigEntryRequest, Request

from .entry_changes import describe_intention, index_entries

_JWT: Final = "JWT"

_Rows = Mapping[ServicePair, Intention]


class Merge(NamedTuple):
    """Result of `merge`. `wanted` is what the datacenter must store.

    `intentions` and `entries` are the parts of it that the primary datacenter does not have. `entries` has kinds and lower-case
    names.
    """

    wanted: MeshConfiguration
    intentions: list[Intention]
    entries: list[tuple[str, str]]

    def describe_own(self) -> list[str]:
        return [*map(describe_intention, self.intentions), *map("/".join, self.entries)]

    def is_deletion_of_own(self, request: Request) -> bool:
        if isinstance(request, ConfigEntryRequest) and request.op in ("delete", "delete-cas"):
            destinations = ((SERVICE_INTENTIONS, fold(row.destination_name)) for row in self.intentions)
            return (request.kind, fold(request.name)) in (*self.entries, *destinations)
        if not isinstance(request, IntentionRequest) or request.op != "delete" or request.intention is None:
            return False
        if request.is_by_name:
            return pair_key(with_defaults(request.intention)) in map(pair_key, self.intentions)
        return request.intention.id in (row.id for row in self.intentions)


def identify_all(configuration: MeshConfiguration) -> set[bytes]:
    """Return an identity for each entry, intention and JWT requirement. An object and its copies have the same identity."""
    entries = (_identify_entry(entry) for entry in index_entries(configuration).values())
    return {*entries, *map(_identify_intention, configuration.intentions)}


def _identify_entry(entry: Mapping[str, Any]) -> bytes:
    content = [fold(entry["Name"]), entry.get(_JWT)] if entry["Kind"] == SERVICE_INTENTIONS else entry
    return msgspec.msgpack.encode(content, order="sorted")


def _identify_intention(row: Intention) -> bytes:
    return msgspec.msgpack.encode([pair_key(row), _decision(row)], order="sorted")


def merge(local: MeshConfiguration, remote: MeshConfiguration, copies: Collection[bytes], *, allows_by_default: bool) -> Merge:
    """Return `remote` with the own entries and denials of `local` added.

    `copies` has the identities of all objects that the primary datacenter has or had. Any other local object is an own one.
    """
    present = index_entries(local)
    entries = index_entries(remote)
    own = []
    for key, entry in present.items():
        if _identify_entry(entry) in copies:
            continue
        if key[0] == SERVICE_INTENTIONS:
            if entry.get(_JWT) and not entries.get(key, {}).get(_JWT):
                entries[key] = {**entries.get(key, entry), _JWT: entry[_JWT]}
                own.append(key)
        elif key not in entries:
            entries[key] = entry
            own.append(key)

    originals = {pair_key(row): row for row in remote.intentions}
    with_jwt = {name for (kind, name), entry in entries.items() if kind == SERVICE_INTENTIONS and entry.get(_JWT)}
    denials = [row for row in local.intentions if row.action != "allow" and _identify_intention(row) not in copies]
    # An entry is stored only while it has a source without an ID, and its requirement of a JWT would disappear with it.
    required = [row for row in remote.intentions if fold(row.destination_name) in with_jwt]
    required += [row for row in local.intentions if (SERVICE_INTENTIONS, fold(row.destination_name)) in own]
    rows = _merge_intentions(
        {pair_key(row): row for row in local.intentions},
        originals,
        set(map(pair_key, denials)),
        set(map(pair_key, required)),
        "allow" if allows_by_default else "deny",
    )
    rows = [replace(row, id="") if fits_in_entry(row) and fold(row.destination_name) in with_jwt else row for row in rows]

    sources: dict[str, list[Intention]] = {}
    for row in rows:
        if not row.id:
            sources.setdefault(fold(row.destination_name), []).append(row)
    wanted = [dict(entry) for key, entry in entries.items() if key[0] != SERVICE_INTENTIONS]
    for name, in_entry in sources.items():
        empty = {"Kind": SERVICE_INTENTIONS, "Name": in_entry[0].destination_name}
        wanted.append({**entries.get((SERVICE_INTENTIONS, name), empty), "Sources": to_sources(in_entry)})
    differing = [row for row in rows if (other := originals.get(pair_key(row))) is None or _decision(other) != _decision(row)]
    return Merge(MeshConfiguration(entries=wanted, intentions=rows), differing, own)


def _merge_intentions(
    local: _Rows, remote: _Rows, denials: set[ServicePair], required: set[ServicePair], default: str
) -> list[Intention]:
    """Return intentions that decide like `remote`, except where one of the local `denials` decides.

    Each pair of services in `required` gets an intention, even if a wildcard already gives it the same decision.
    """
    fallback = Intention(action=default)
    taken_ids = {row.id for row in remote.values()}
    merged: dict[ServicePair, Intention] = {}
    patterns = {pair_key(row): row for row in (*_list_overlaps([*local.values(), *remote.values()]), *local.values())}
    patterns.update(remote)
    for pair, pattern in sorted(patterns.items(), key=lambda item: (item[1].precedence, item[0])):
        deciding = _find_deciding(remote, pair) or fallback
        own = _find_deciding(local, pair)
        if own is not None and pair_key(own) in denials and deciding.action != "deny" and _decision(own) != _decision(deciding):
            # Two different lists of permissions cannot be combined.
            deciding = own if deciding.action == "allow" else Intention(action="deny")
        row = replace(pattern, action=deciding.action, permissions=deciding.permissions)
        is_copy = pair in remote and _decision(row) == _decision(pattern)
        is_implied = _decision(row) == _decision(_find_deciding(merged, pair) or fallback)
        if is_copy or pair in denials or pair in required or not is_implied:
            merged[pair] = _make_storable(row if pair in remote or row.id not in taken_ids else replace(row, id=""))
    return list(merged.values())


def _list_overlaps(rows: Collection[Intention]) -> Iterator[Intention]:
    """Yield an intention for `a => b` wherever `rows` has both `a => *` and `* => b`, because both match that pair."""
    sources = {pair_key(row): row for row in rows if row.destination_name == WILDCARD}
    destinations = {(row.destination_ns, row.destination_name) for row in rows if row.source_name == WILDCARD}
    for row, (namespace, name) in product(sources.values(), sorted(destinations)):
        yield with_defaults(replace(row, id="", description="", meta={}, destination_ns=namespace, destination_name=name))


def _find_deciding(rows: _Rows, pair: ServicePair) -> Intention | None:
    def widen(service: ServiceName) -> list[ServiceName]:
        return [service, (service[0], WILDCARD), (WILDCARD, WILDCARD)]

    keys = ((source, destination, pair[2], pair[3]) for destination in widen(pair[1]) for source in widen(pair[0]))
    return next((rows[key] for key in keys if key in rows), None)


def _make_storable(row: Intention) -> Intention:
    """Return an intention that the store accepts: permissions need an entry, and other namespaces need an ID."""
    if fits_in_entry(row):
        return replace(row, id="") if row.permissions else row
    own_id = row.id or str(uuid.uuid5(uuid.NAMESPACE_OID, repr(pair_key(row))))
    return replace(row, id=own_id, action=row.action or "deny", permissions=None)


def _decision(row: Intention) -> tuple[str, object]:
    return row.action, row.permissions or None
