"""Rules for intentions. The order of the checks and their errors are those of Consul."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.mesh.schema import Intention, IntentionRequest
from discovery.features.mesh.state.intentions import SOURCE_TYPE, Intentions, fits_in_entry, with_defaults
from discovery.features.mesh.state.service_intentions import read_given_sources
from discovery.model.mesh.config_entries import (
    HTTP_PROTOCOLS,
    SERVICE_DEFAULTS,
    SERVICE_INTENTIONS,
    WILDCARD,
    ConfigEntry,
    find_protocol,
)
from discovery.state.config_entries import ConfigEntries
from discovery.validation.problems import Problem, Problems
from discovery.validation.services import format_errors

_JWT_PROVIDER: Final = "jwt-provider"
_MAX_DESCRIPTION: Final = 512
"""Maximum length in bytes, like the other lengths."""
_META_PAIRS: Final = 64
_META_KEY_LENGTH: Final = 128
_META_VALUE_LENGTH: Final = 512


def find_other_spelling(intentions: Intentions, request: IntentionRequest) -> Problems:
    """Yield a problem if the intention of `Web` would replace that of `web`, to whose connections it does not apply."""
    if request.intention is not None and request.op == "upsert":
        source = request.intention.source_name
        for other in intentions.list_to(request.intention.destination_name):
            if other.source_name != source and fold(other.source_name) == fold(source) and other.has_local_source:
                yield Problem(f'duplicate intention found for the source "{other.source_name}": use this spelling, or delete it')


def find_intention_problems(given: Intention, entry: ConfigEntry | None, *, has_id: bool) -> Problems:
    """Yield the problems of an intention that is stored with an ID, or else as a source of the stored `entry`."""
    intention = with_defaults(given)
    if has_id and (intention.permissions or not intention.has_local_source):
        yield from _join(
            ["An intention with an ID cannot have Permissions or a remote source. Write a service-intentions entry."]
        )
    yield from _join(_validate(intention))
    if not has_id and not fits_in_entry(intention):
        yield from _join(['SourceNS and DestinationNS must be "default"'])
    if not has_id and intention.meta and intention.meta != (entry or {}).get("Meta"):
        yield from _join(["Meta must be omitted or unchanged. Set it in the service-intentions entry."])


def find_source_problems(entry: ConfigEntry) -> Problems:
    """Yield the problems of the sources of a `service-intentions` entry. They share its `Meta`, which is checked once."""
    for position, intention in enumerate(read_given_sources(entry)):
        yield from _join(_validate(replace(intention, meta=None) if position else intention))
        yield None


def find_unmet_requirements(entries: ConfigEntries, kind: str, name: str, new: ConfigEntry | None) -> Problems:
    """Yield what the intentions are missing once this entry is `new`: an HTTP protocol, or a JWT provider."""
    find = entries.overlay(kind, name, new)
    services = [fold(name)] if kind in (SERVICE_INTENTIONS, SERVICE_DEFAULTS) else []
    if kind in ("proxy-defaults", _JWT_PROVIDER):
        services = sorted(other for other_kind, other in entries.table.rows if other_kind == SERVICE_INTENTIONS)
    for service in services:
        entry = find(SERVICE_INTENTIONS, service) or {}
        permissions = [permission for source in entry.get("Sources") or () for permission in source.get("Permissions") or ()]
        if permissions and (protocol := find_protocol(find, service)) not in HTTP_PROTOCOLS:
            yield Problem(f'service "{service}" has protocol "{protocol}", which is incompatible with L7 intentions permissions')
        for part in (entry, *permissions):
            for provider in (each.get("Name", "") for each in (part.get("JWT") or {}).get("Providers") or ()):
                if find(_JWT_PROVIDER, provider) is None:
                    yield Problem(f'the intentions of "{service}" require the jwt-provider "{provider}" to exist')
        yield None


def _join(problems: Iterable[str]) -> list[Problem]:
    """Return one problem that lists all `problems` in Consul's format, or none."""
    found = list(problems)
    return [Problem(format_errors(found))] if found else []


def _validate(intention: Intention) -> Iterator[str]:
    """Yield the problems of an intention."""
    sides = (
        ("Source", intention.source_ns, intention.source_name),
        ("Destination", intention.destination_ns, intention.destination_name),
    )
    for side, _, name in sides:
        if not name:
            yield f"{side}Name must be set"
    for side, namespace, name in sides:
        for part, text in (("NS", namespace), ("Name", name)):
            if WILDCARD in text and text != WILDCARD:
                yield f"{side}{part}: wildcard character '*' cannot be used with partial values"
        if namespace == WILDCARD and name != WILDCARD:
            yield f"{side}Name: exact value cannot follow wildcard namespace"
    if _byte_length(intention.description) > _MAX_DESCRIPTION:
        yield f"Description exceeds maximum length {_MAX_DESCRIPTION}"
    yield from validate_meta(intention.meta or {})
    if intention.action not in ("allow", "deny") and not intention.permissions:
        yield "Action must be set to 'allow' or 'deny'"
    if intention.source_type != SOURCE_TYPE:
        yield "SourceType must be set to 'consul'"


def validate_meta(meta: Mapping[str, str]) -> Iterator[str]:
    """Yield the problems in the metadata of an intention or an entry."""
    if len(meta) > _META_PAIRS:
        yield f"Meta exceeds maximum element count {_META_PAIRS}"
    for key, value in meta.items():
        if _byte_length(key) > _META_KEY_LENGTH:
            yield f'Meta key "{key}" exceeds maximum length {_META_KEY_LENGTH}'
        if _byte_length(value) > _META_VALUE_LENGTH:
            yield f'Meta value for key "{key}" exceeds maximum length {_META_VALUE_LENGTH}'


def _byte_length(text: str) -> int:
    return len(text.encode())
