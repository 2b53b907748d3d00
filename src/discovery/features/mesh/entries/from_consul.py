"""Conversion of the entries and intentions of Consul's servers to the form that our store has."""

from functools import cache
from typing import Any, Final

import msgspec
from msgspec.structs import fields, replace

from discovery.base.errors import RequestFailed
from discovery.features.mesh.schema import Intention, MeshConfiguration
from discovery.features.mesh.state.intentions import read_sources, with_defaults
from discovery.state.config_entries import hide_private_key
from discovery.syntax.duration import decode_duration

from .intentions import ServiceIntentions, SourceIntention
from .kinds import KINDS

_list_fields: Final = cache(fields)


def convert_configuration(remote: MeshConfiguration) -> MeshConfiguration:
    """Return what a primary datacenter of ours would send instead. Raises `RequestFailed`.

    The entries are not validated: Consul has accepted them, and its datacenters enforce them.
    """
    entries = []
    intentions = [with_defaults(row) for row in remote.intentions]
    for document in remote.entries:
        try:
            entry = _omit_empty_parts(msgspec.convert(document, KINDS[document["Kind"]], dec_hook=decode_duration))
        except (KeyError, ValueError, msgspec.ValidationError) as error:
            name = f"{document['Kind']}/{document['Name']}"
            raise RequestFailed(f"the entry {name} cannot be read ({error}): correct or delete it in Consul") from None
        if isinstance(entry, ServiceIntentions):
            entry, rows = split_sources(entry)
            intentions += [*rows, *read_sources(msgspec.to_builtins(entry))]
            if not entry.sources:
                continue
        entries.append(dict(hide_private_key(msgspec.to_builtins(entry, enc_hook=str))))
    return MeshConfiguration(index=remote.index, entries=entries, intentions=intentions)


def _omit_empty_parts(value: Any) -> Any:
    """Remove the optional records that Consul sends although they are not set, as the conversion of a snapshot does."""
    if isinstance(value, list):
        return list(map(_omit_empty_parts, value))
    if not isinstance(value, msgspec.Struct):
        return value
    parts = {}
    for field in _list_fields(type(value)):
        part = _omit_empty_parts(getattr(value, field.name))
        is_empty = field.default is None and isinstance(part, msgspec.Struct) and part == type(part)()
        parts[field.name] = None if is_empty else part
    return replace(value, **parts)


def split_sources(entry: ServiceIntentions) -> tuple[ServiceIntentions, list[Intention]]:
    """Return the entry with its sources that have no ID, and the others as intentions, which have a table of their own.

    Sources in other namespaces and partitions are left out. The store would apply them to the local services with their names.
    """
    sources = [
        each for each in entry.sources or () if each.namespace in ("", "default", "*") and each.partition in ("", "default")
    ]
    without_id = [replace(source, namespace="", partition="") for source in sources if not source.legacy_id]
    return replace(entry, sources=without_id), [_build_intention(entry, source) for source in sources if source.legacy_id]


def _build_intention(entry: ServiceIntentions, source: SourceIntention) -> Intention:
    intention = Intention(
        id=source.legacy_id,
        description=source.description,
        source_name=source.name,
        destination_name=entry.name,
        action=source.action,
        meta=source.legacy_meta or {},
        created_at=source.legacy_create_time,
        updated_at=source.legacy_update_time,
        create_index=entry.create_index,
        modify_index=entry.modify_index,
    )
    return with_defaults(intention)
