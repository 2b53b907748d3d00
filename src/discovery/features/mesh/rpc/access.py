"""Access rules for config entries, discovery chains and intentions.

ACL rules distinguish letter case, but the store does not. So a request for `Web` could reach the data of `web`. Several rules
therefore also require the permission for the name as it is stored.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from discovery.acl.config_entries import GATEWAY_KINDS, OPERATOR_KINDS, PUBLIC_KINDS, SERVICE_KINDS, find_read_permission
from discovery.acl.permissions import INTENTION, MESH, OPERATOR, SERVICE, Access, Permission
from discovery.acl.registrations import find_raw_settings, is_dialed_directly
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.features.mesh import schema
from discovery.features.mesh.state import State as MeshState
from discovery.model.mesh.config_entries import CHAIN_KINDS, SERVICE_INTENTIONS
from discovery.model.rpc import requests as r
from discovery.server.access.call import READ, WRITE, Call, select
from discovery.server.access.catalog_writes import create_rules
from discovery.state.store import StateStore

_NAMED_SERVICE: Final = re.compile(r'(discovery chain|service|intentions of) "([^"]*)"')
_CYCLE: Final = re.compile(r"^(detected circular [a-z ]+: )\[.*", re.DOTALL)


# --- Config entries ---------------------------------------------------------------------------------------------------


def check_entry_change(store: StateStore, call: Call[r.ConfigEntryRequest]) -> None:
    """Require the permissions to write or delete an entry.

    An entry that belongs to a service needs write access to that service. A router, splitter or resolver also needs read access
    to the other services that it names. The other kinds need write access to intentions, `mesh` or `operator`.
    """
    request = call.request
    if request.kind == SERVICE_INTENTIONS:
        _require_destination_write(store, call, request.name)
    elif request.kind not in SERVICE_KINDS:
        call.require(OPERATOR if request.kind in OPERATOR_KINDS else MESH, WRITE)
    else:
        create_rules(store, call).require_service_name(request.name)
        stored = store.config_entries.get(request.kind, request.name).value
        if any(find_raw_settings(request.entry)) or _claims_addresses(request.entry or {}, stored or {}):
            call.require(MESH, WRITE)
        if stored is not None and stored["Name"] != request.name:
            call.require_stored(SERVICE, WRITE, stored["Name"])
        if request.kind in CHAIN_KINDS:
            for service in _find_services({**(request.entry or {}), "Meta": None}):
                if service != request.name:
                    call.require(SERVICE, READ, service)


def _claims_addresses(entry: Mapping[str, Any], stored: Mapping[str, Any]) -> bool:
    """Return whether an entry makes transparent proxies send the traffic for further addresses to its service.

    That needs `mesh:write`. Settings that are already in the `stored` entry do not count, so the service's owner may keep them.
    """
    has_new_destination = entry.get("Destination") not in (None, stored.get("Destination"))
    return has_new_destination or (is_dialed_directly(entry) and not is_dialed_directly(stored))


def redact_entry_error(call: Call[r.ConfigEntryRequest], text: str) -> str:
    """Return an error text without the names of the services that the token may not read.

    An error can name other services, because a change is also rejected if it makes their entries invalid.
    """
    request = call.request
    if request.kind in GATEWAY_KINDS or call.sees_all((SERVICE,)):
        return text

    def hide(found: re.Match[str]) -> str:
        return found[0] if found[2] == request.name or call.allows(SERVICE, READ, found[2]) else f'{found[1]} "<hidden>"'

    return _CYCLE.sub(r"\1[<hidden>]", _NAMED_SERVICE.sub(hide, text))


def _find_services(value: Any) -> Iterator[str]:
    """Yield the values of all fields `Service` in an entry."""
    if isinstance(value, Mapping):
        if isinstance(value.get("Service"), str) and value["Service"]:
            yield value["Service"]
        for item in value.values():
            yield from _find_services(item)
    elif isinstance(value, list):
        for item in value:
            yield from _find_services(item)


async def filter_chain(
    call: Call[schema.DiscoveryChainRequest], reply: schema.DiscoveryChainResponse
) -> schema.DiscoveryChainResponse:
    await call.reader.read(require_stored_names, call)
    row = await call.reader.read(lambda store: store.catalog.virtual_ips.get(call.request.name).value)
    if row is not None and reply.chain is not None and not call.allows(SERVICE, READ, row.name):
        return replace(reply, chain=replace(reply.chain, auto_virtual_ips=None, manual_virtual_ips=None))
    return reply


def require_stored_names(store: StateStore, call: Call[schema.DiscoveryChainRequest | schema.ServiceConfigRequest]) -> None:
    """Require read access to the stored names of the service's entries, which may have been written while the query blocked."""
    for kind in sorted(SERVICE_KINDS):
        stored = store.config_entries.get(kind, call.request.name).value
        if stored is not None and stored["Name"] != call.request.name:
            call.require_stored(SERVICE, READ, stored["Name"])


def check_api_gateway(_store: StateStore, call: Call[r.ConfigEntryQuery]) -> None:
    """Require the permissions of the gateway itself, because the reply has the private keys of its listeners."""
    call.require(SERVICE, WRITE, call.request.name)
    call.require(MESH, READ)


async def filter_api_gateway(call: Call[r.ConfigEntryQuery], reply: r.IndexedConfigEntries) -> r.IndexedConfigEntries:
    for entry in reply.entries:
        if entry["Name"] != call.request.name:
            call.require_stored(SERVICE, WRITE, entry["Name"])
    return reply


def _sees_listed_entry(call: Call[object], entry: dict[str, Any]) -> bool:
    return entry["Kind"] in PUBLIC_KINDS or call.allows(*find_read_permission(entry["Kind"], entry["Name"]))


async def filter_entries(call: Call[object], reply: r.IndexedConfigEntries) -> r.IndexedConfigEntries:
    visible = await select(call, reply.entries, _sees_listed_entry)
    return reply if len(visible) == len(reply.entries) else call.mark_filtered(replace(reply, entries=visible))


# --- Intentions -------------------------------------------------------------------------------------------------------


def _require_intention(store: StateStore, call: Call[object], access: Access, destination: str, requested: str) -> None:
    stored = store.catalog.services.any_instance(fold(destination))
    for name in (destination, stored.service if stored is not None else destination):
        call.require_stored(INTENTION, access, name, requested)


def _require_destination_write(store: StateStore, call: Call[object], destination: str) -> None:
    """Require write access to all stored spellings of `destination`: rules distinguish letter case, but the store does not."""
    _require_intention(store, call, WRITE, destination, destination)
    for name in sorted(
        {intention.destination_name for intention in store.feature(MeshState).intentions.list_to(destination)} - {destination}
    ):
        call.require_stored(INTENTION, WRITE, name)


def check_intention_change(store: StateStore, call: Call[schema.IntentionRequest]) -> None:
    """Require write access to the intention's new destination and to its current one.

    The deletion of an unknown ID needs no permission, because the store rejects it.
    """
    intention = call.request.intention
    if intention is None:
        return
    present = store.feature(MeshState).intentions.get(intention.id).value if intention.id else None
    if present is not None:
        _require_intention(store, call, WRITE, present.destination_name, intention.destination_name)
    if call.request.op != "delete" or call.request.is_by_name:
        _require_destination_write(store, call, intention.destination_name)


def sees_intention(call: Call[object], intention: schema.Intention) -> bool:
    """Return whether the token may read the intentions of the destination or the source."""
    return call.allows(INTENTION, READ, intention.destination_name) or (
        intention.has_local_source and call.allows(INTENTION, READ, intention.source_name)
    )


async def filter_intention(call: Call[object], reply: schema.IndexedIntentions) -> schema.IndexedIntentions:
    for intention in reply.intentions:
        if not sees_intention(call, intention):
            call.require_stored(INTENTION, READ, intention.destination_name)
    return reply


def check_match(store: StateStore, call: Call[schema.IntentionQueryRequest]) -> None:
    match = call.request.match
    for entry in match.entries if match is not None else ():
        _require_intention(store, call, READ, entry.name, entry.name)
    if call.request.peers_for:
        call.require(SERVICE, WRITE, call.request.peers_for)


async def filter_matches(
    call: Call[schema.IntentionQueryRequest], reply: schema.IndexedIntentionMatches
) -> schema.IndexedIntentionMatches:
    """Reject a reply with an intention that the token may not read, and that matches only if letter case is ignored.

    Leaving that intention out would not be safe, because it could be a denial.
    """
    match = call.request.match or schema.IntentionQueryMatch()
    for entry, intentions in zip(match.entries, reply.matches, strict=True):
        for intention in intentions:
            name = intention.source_name if match.type == "source" else intention.destination_name
            if name != entry.name and fold(name) == fold(entry.name) and not sees_intention(call, intention):
                raise call.identity.denial(Permission(INTENTION, READ, name), hides_name=True)
    return reply


def check_connection(_store: StateStore, call: Call[schema.IntentionQueryRequest]) -> None:
    check = call.request.check
    if check is not None:
        call.require(SERVICE, READ, check.destination_name)
