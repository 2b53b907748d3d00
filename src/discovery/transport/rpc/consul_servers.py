"""Calls to Consul's servers, for the methods whose bodies differ from ours (`wire.consul_forms`).

Each function takes our request as a document, and returns our reply as a document.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeAlias

from discovery.wire import consul_forms as forms
from discovery.wire import go_msgpack
from discovery.wire.consul_forms import Document

Send: TypeAlias = Callable[[str, object], Awaitable[bytes | memoryview]]
"""Function that calls a method on the server, and returns the encoded reply."""

_DEFAULT_WAIT_NANOSECONDS: Final = 300 * 10**9
_MAX_WAIT_NANOSECONDS: Final = 600 * 10**9


async def _call(name: str, send: Send, request: Document) -> Document:
    return await asyncio.to_thread(forms.read_document, await send(name, forms.to_go(request)))


async def _apply_intention(send: Send, request: Document) -> str:
    return go_msgpack.decode(await send("Intention.Apply", forms.to_go(request)), str)


async def _apply_entry(send: Send, request: Document) -> bool:
    kind, name, operation = request["Kind"], request["Name"], request["Op"]
    common = {"Datacenter": request["Datacenter"], "Token": request["Token"]}
    entry = {**(request["Entry"] or {}), "Kind": kind, "Name": name, "ModifyIndex": request["Cas"]}
    blob = forms.encode_blob(kind, {**common, "Op": operation, "Entry": forms.entry_to_go(entry)})
    if not operation.startswith("delete"):
        return go_msgpack.decode(await send("ConfigEntry.Apply", blob), bool)
    if operation == "delete-cas":
        # Servers before 1.11 ignore the index, and would delete an entry that has changed.
        present = await _get_entry(send, {**common, "Kind": kind, "Name": name})
        if [each.get("ModifyIndex") for each in present["Entries"]] != [request["Cas"]]:
            return False
    return go_msgpack.decode(await send("ConfigEntry.Delete", blob), dict[str, bool]).get("Deleted", True)


async def _get_entry(send: Send, request: Document) -> Document:
    values = forms.open_blob(await send("ConfigEntry.Get", request))
    entries = []
    if kind := go_msgpack.decode(next(values), str):
        data = next(values)
        entries.append(forms.entry_from_go(kind, go_msgpack.unpack(data) if forms.is_blob(data) else forms.read_document(data)))
    return {**forms.read_document(next(values)), "Entries": entries}


async def _list_entries(send: Send, request: Document) -> Document:
    values = forms.open_blob(await send("ConfigEntry.List", request))
    _count, _kind = next(values), next(values)
    reply = await asyncio.to_thread(forms.read_document, next(values))
    return {**reply, "Entries": [forms.entry_from_go(request["Kind"], entry) for entry in reply.get("Entries", ())]}


async def _resolve_service(send: Send, request: Document) -> Document:
    names = [each["ServiceName"]["Name"] for each in request["UpstreamServiceNames"]]
    request = {**request, "UpstreamIDs": [{"ID": name} for name in names]}
    reply = forms.read_document(next(forms.open_blob(await send("ConfigEntry.ResolveServiceConfig", request))))
    older = [
        {"Upstream": {"ServiceName": {"Name": each["Upstream"]["ID"]}}, "Config": each.get("Config")}
        for each in reply.get("UpstreamIDConfigs", ())
    ]
    return {**reply, "UpstreamConfigs": reply.get("UpstreamConfigs") or older}


async def _read_server_health(send: Send, request: Document) -> Document:
    reply = await _call("Operator.ServerHealth", send, request)
    return {**reply, "Servers": list(map(forms.autopilot_server_from_go, reply.get("Servers", ())))}


async def _set_autopilot(send: Send, request: Document) -> bool:
    reply = await send("Operator.AutopilotSetConfiguration", {**request, "CAS": request["Cas"]})
    # Consul replies false to a write without a condition.
    return go_msgpack.decode(reply, bool) or not request["Cas"]


async def _read_autopilot_state(send: Send, request: Document) -> Document:
    reply = await _call("Operator.AutopilotState", send, request)
    return {**reply, "Servers": {key: forms.autopilot_server_from_go(each) for key, each in reply.get("Servers", {}).items()}}


async def _read_usage(send: Send, request: Document) -> Document:
    reply = go_msgpack.decode(await send("Operator.Usage", request), dict[str, object])
    usage = forms.to_record(reply.get("Usage"), dict[str, object])
    return {**reply, "Usage": usage.get(request["Datacenter"])}


def is_unknown_kind(method: str, error_text: str) -> bool:
    """Return whether a read has failed because the server's release lacks the kind of entry, such as `mesh` in 1.8."""
    return method in ("ConfigEntry.Get", "ConfigEntry.List") and "invalid config entry kind" in error_text


async def read_unknown_kind(request: Document) -> Document:
    """Return the reply to a read of a kind that the server lacks: there are no entries, and they never change."""
    if request["MinQueryIndex"]:
        await asyncio.sleep(min(request["MaxQueryTime"] or _DEFAULT_WAIT_NANOSECONDS, _MAX_WAIT_NANOSECONDS) / 1e9)
    return {"Index": 1, "KnownLeader": True}


CALLS: Final[dict[str, Callable[[Send, Document], Awaitable[Any]]]] = {
    **{name: partial(_call, name) for name in ("Intention.Get", "Intention.List", "Intention.Match", "DiscoveryChain.Get")},
    "Intention.Apply": _apply_intention,
    "ConfigEntry.Apply": _apply_entry,
    "ConfigEntry.Get": _get_entry,
    "ConfigEntry.List": _list_entries,
    "ConfigEntry.ResolveServiceConfig": _resolve_service,
    "Operator.ServerHealth": _read_server_health,
    "Operator.AutopilotSetConfiguration": _set_autopilot,
    "Operator.AutopilotState": _read_autopilot_state,
    "Internal.Usage": _read_usage,
}
"""Function for each of our methods that Consul's servers need in another form."""
