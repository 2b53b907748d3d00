"""Differences between the config entries and intentions of a secondary datacenter and those of the primary one. Pure.

The primary datacenter has admitted its entries, so a secondary one stores them as they are, without any rule.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest, MeshConfiguration
from discovery.features.mesh.state.intentions import fits_in_entry, pair_key
from discovery.model.commands import encode_block
from discovery.model.mesh.config_entries import CHAIN_KINDS, PROTOCOL_KINDS, SERVICE_INTENTIONS, ConfigEntry
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.config_entries import without_indexes

LOCAL_KIND: Final = "exported-services"
"""Kind that each datacenter has for itself, as in Consul."""
MAX_GROUP_BYTES: Final = 32 << 20
"""Maximum size of the commands in one `Group`. It is half the maximum size of a message between servers."""

Key = tuple[str, str]
"""Kind and folded name."""

Group = list[ConfigEntryChange | IntentionChange]
"""Commands that must be in one log entry."""

_OTHER_NAMESPACES: Final = (SERVICE_INTENTIONS, "")
"""Key for the intentions that name another namespace, and so belong to no `service-intentions` entry."""


class Content(NamedTuple):
    """Entry without its indexes. A write of `service-intentions` removes the intentions with an ID, so they belong to it."""

    entry: ConfigEntry
    intentions: Mapping[str, Intention] = {}


NOTHING: Final = Content({})
Contents = Mapping[Key, Content]


def plan_changes(local: MeshConfiguration, remote: MeshConfiguration, primary: str) -> list[Group]:
    """Return the commands that make `local` equal to `remote`, which is the state of the datacenter `primary`.

    The groups may end up in separate log entries. So those that deny come first, and all parts of discovery chains share a group,
    because a chain may be invalid while only some of its entries have changed.
    """
    present = index_contents(local)
    wanted = index_contents(remote)
    unchanged = {row.id: row for row in local.intentions if row.id}
    groups: list[Group] = []
    chains: list[Group] = []
    losing = {_locate(row) for row in find_lost_intentions(local, remote) if row.action != "allow"}
    for key in sorted(list_changed(present, wanted), key=lambda key: (key[0] != SERVICE_INTENTIONS, key in losing)):
        entry, rows = present.get(key, NOTHING)
        before = Content(entry, {each: rows[each] for each in rows if each in unchanged})
        after = wanted.get(key, NOTHING)
        if group := list_commands(key, before, after, unchanged, primary):
            (chains if key[0] in (*CHAIN_KINDS, *PROTOCOL_KINDS) else groups).append(group)
        for each in (*rows, *after.intentions):
            unchanged.pop(each, None)
    together = [command for group in chains for command in group]
    return [*groups, *([together] if chains and len(encode_block(together)) <= MAX_GROUP_BYTES else chains)]


def list_changed(present: Contents, wanted: Contents) -> list[Key]:
    return [key for key in sorted({*present, *wanted}) if present.get(key) != wanted.get(key)]


def list_commands(key: Key, before: Content, after: Content, stored: Mapping[str, Intention], primary: str) -> Group:
    """Return the commands that change the content of `key`. `stored` has intentions by ID, also those of other destinations."""
    group: Group = []
    kept = before.intentions
    if before.entry != after.entry:
        operation, name = ("upsert", after.entry["Name"]) if after.entry else ("delete", key[1])
        request = ConfigEntryRequest(datacenter=primary, op=operation, kind=key[0], name=name, entry=dict(after.entry) or None)
        group.append(ConfigEntryChange(request, is_admitted=True))
        kept = {}
    wanted = after.intentions
    deleted = [row for row in kept.values() if row.id not in wanted or pair_key(wanted[row.id]) != pair_key(row)]
    moved = [stored[each] for each in wanted if each in stored and each not in before.intentions]
    written = [row for row in wanted.values() if kept.get(row.id) != row]
    for operation, rows in (("delete", [*deleted, *moved]), ("create", written)):
        group += [IntentionChange(IntentionRequest(op=operation, intention=row), is_admitted=True) for row in rows]
    return group


# --- Comparison ---


def describe_lost(local: MeshConfiguration, wanted: MeshConfiguration) -> list[str]:
    """Describe the local intentions and entries that `wanted` removes or changes."""
    entries = index_entries(wanted)
    lost = [
        key
        for key, entry in index_entries(local).items()
        if (entry != entries.get(key) if key[0] != SERVICE_INTENTIONS else entry.get("JWT") != entries.get(key, {}).get("JWT"))
    ]
    return [*map(describe_intention, find_lost_intentions(local, wanted)), *map("/".join, lost)]


def find_lost_intentions(local: MeshConfiguration, remote: MeshConfiguration) -> list[Intention]:
    """Return the local intentions for which `remote` has another decision, or none."""
    wanted = {pair_key(row): (row.source_name, row.action, row.permissions) for row in remote.intentions}
    return [row for row in local.intentions if wanted.get(pair_key(row)) != (row.source_name, row.action, row.permissions)]


def describe_intention(intention: Intention) -> str:
    return f"{intention.source_name} => {intention.destination_name} ({intention.action or 'permissions'})"


def index_entries(configuration: MeshConfiguration) -> dict[Key, ConfigEntry]:
    entries = (entry for entry in configuration.entries if entry["Kind"] != LOCAL_KIND)
    return {(entry["Kind"], fold(entry["Name"])): without_indexes(entry) for entry in entries}


def index_contents(configuration: MeshConfiguration) -> Contents:
    entries = index_entries(configuration)
    intentions: dict[Key, dict[str, Intention]] = {}
    for row in configuration.intentions:
        if row.id:
            intentions.setdefault(_locate(row), {})[row.id] = without_computed_fields(row)
    return {key: Content(entries.get(key, {}), intentions.get(key, {})) for key in (*entries, *intentions)}


def _locate(row: Intention) -> Key:
    return (SERVICE_INTENTIONS, fold(row.destination_name)) if fits_in_entry(row) else _OTHER_NAMESPACES


def without_computed_fields(row: Intention) -> Intention:
    return replace(row, hash=b"", create_index=0, modify_index=0)
