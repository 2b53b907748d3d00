"""Rules for reads of config entries."""

from discovery.acl.config_entries import PUBLIC_KINDS, find_read_permission
from discovery.model.rpc import requests as r
from discovery.state.store import StateStore

from .call import Call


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
