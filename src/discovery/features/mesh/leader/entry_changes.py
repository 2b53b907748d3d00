"""Comparison of the configuration entries and intentions of a secondary datacenter with those of the primary one."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest, MeshConfiguration
from discovery.features.mesh.state.intentions import pair_key
from discovery.model.commands import Command
from discovery.model.config_entries import SERVICE_INTENTIONS
from discovery.model.identifiers import fold
from discovery.model.requests import ConfigEntryRequest
from discovery.state.config_entries import without_indexes
from discovery.state.discovery_chain import ConfigEntry

LOCAL_KIND: Final = "exported-services"
"""Kind that each datacenter has for itself, as in Consul."""
_REQUIRED_FIRST: Final = ("proxy-defaults", "service-defaults", "jwt-provider", "service-resolver")
"""Kinds on which other entries depend."""


def plan_changes(local: MeshConfiguration, remote: MeshConfiguration, datacenter: str) -> list[Command]:
    """Return the commands that make `local` equal to `remote`. The store may refuse some until the others are applied."""
    entries = list(_change_entries(local, remote, datacenter))
    # A write of such an entry also removes the intentions of its destination that have an ID.
    rewritten = {fold(request.name) for request in entries if request.kind == SERVICE_INTENTIONS}
    present, wanted = _index_intentions(local), _index_intentions(remote)
    deleted = [row for key, row in present.items() if key not in wanted or pair_key(wanted[key]) != pair_key(row)]
    written = [row for key, row in wanted.items() if present.get(key) != row or fold(row.destination_name) in rewritten]
    return [
        *(IntentionChange(IntentionRequest(op="delete", intention=row)) for row in deleted),
        *map(ConfigEntryChange, entries),
        *(IntentionChange(IntentionRequest(op="create", intention=row)) for row in written),
    ]


def _change_entries(local: MeshConfiguration, remote: MeshConfiguration, datacenter: str) -> Iterator[ConfigEntryRequest]:
    present, wanted = _index_entries(local), _index_entries(remote)
    for key, entry in reversed(present.items()):
        if key not in wanted:
            yield ConfigEntryRequest(datacenter=datacenter, op="delete", kind=entry["Kind"], name=entry["Name"])
    for key, entry in wanted.items():
        if present.get(key) != entry:
            yield ConfigEntryRequest(
                datacenter=datacenter, op="upsert", kind=entry["Kind"], name=entry["Name"], entry=dict(entry)
            )


def find_local_only(local: MeshConfiguration, remote: MeshConfiguration) -> list[str]:
    """Describe the entries and intentions whose effect a copy of `remote` would remove or change."""
    wanted = _index_entries(remote)
    entries = [key for key, entry in _index_entries(local).items() if not _has_same_effect(entry, wanted.get(key, {}))]
    return [*map(describe_intention, find_lost_intentions(local, remote)), *map("/".join, entries)]


def _has_same_effect(entry: ConfigEntry, other: ConfigEntry) -> bool:
    """Compare two entries, except for the intentions in them."""
    if entry["Kind"] == SERVICE_INTENTIONS:
        return not entry.get("JWT") or entry["JWT"] == other.get("JWT")
    return entry == other


def find_lost_intentions(local: MeshConfiguration, remote: MeshConfiguration) -> list[Intention]:
    """Return the local intentions for which `remote` has another decision, or none."""
    wanted = {pair_key(row): (row.source_name, row.action, row.permissions) for row in remote.intentions}
    return [row for row in local.intentions if wanted.get(pair_key(row)) != (row.source_name, row.action, row.permissions)]


def describe_intention(intention: Intention) -> str:
    return f"{intention.source_name} => {intention.destination_name} ({intention.action or 'permissions'})"


def _index_entries(configuration: MeshConfiguration) -> dict[tuple[str, str], ConfigEntry]:
    entries = sorted(configuration.entries, key=lambda entry: entry["Kind"] not in _REQUIRED_FIRST)
    return {(entry["Kind"], fold(entry["Name"])): without_indexes(entry) for entry in entries if entry["Kind"] != LOCAL_KIND}


def _index_intentions(configuration: MeshConfiguration) -> dict[str, Intention]:
    """Return the intentions with an ID, without the fields that each store computes."""
    return {row.id: replace(row, hash=b"", create_index=0, modify_index=0) for row in configuration.intentions if row.id}
