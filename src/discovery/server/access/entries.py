"""Rules for reads of config entries."""

from typing import Final

from discovery.acl.permissions import INTENTION, MESH, OPERATOR, SERVICE, Access
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.model.rpc import requests as r
from discovery.state.store import StateStore

from .call import READ, Call

SERVICE_KINDS: Final = frozenset({"service-defaults", "service-router", "service-splitter", "service-resolver"})
GATEWAY_KINDS: Final = frozenset({"ingress-gateway", "terminating-gateway", "api-gateway"})
OPERATOR_KINDS: Final = frozenset({"control-plane-request-limit", "rate-limit"})
PUBLIC_KINDS: Final = frozenset({"proxy-defaults", "mesh"})


def check_entry_read(_store: StateStore, call: Call[r.ConfigEntryQuery]) -> None:
    request = call.request
    if request.kind not in PUBLIC_KINDS:
        call.require(*find_read_permission(request.kind, request.name))


async def filter_entry(call: Call[r.ConfigEntryQuery], reply: r.IndexedConfigEntries) -> r.IndexedConfigEntries:
    """Require read access to a config entry's stored name, which may differ in letter case from the requested name."""
    for entry in reply.entries:
        if entry["Name"] != call.request.name and entry["Kind"] not in PUBLIC_KINDS:
            call.require_stored(*find_read_permission(entry["Kind"], entry["Name"]))
    return reply


def find_read_permission(kind: str, name: str) -> tuple[str, Access, str]:
    if kind in SERVICE_KINDS or kind in GATEWAY_KINDS:
        return SERVICE, READ, name
    if kind == SERVICE_INTENTIONS:
        return INTENTION, READ, name
    return OPERATOR if kind in OPERATOR_KINDS else MESH, READ, ""
