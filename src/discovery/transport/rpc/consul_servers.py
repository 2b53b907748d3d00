"""Calls to Consul's servers, for the methods whose bodies differ from ours (`wire.consul_forms`).

Each function takes our request and returns our reply as a *document*: a dict with Go's field names. It raises `RequestFailed` for
a request that Consul's server would not execute correctly.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NoReturn

from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import find_kind
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.methods import INTERNAL_SERVICE_DUMP, Method
from discovery.model.rpc.requests import IndexedCheckServiceNodes, QueryMeta, QueryOptions, ServiceDumpRequest
from discovery.tasks import start_task
from discovery.validation.services import format_errors
from discovery.wire import consul_forms as forms
from discovery.wire import consul_intentions, go_msgpack
from discovery.wire.consul_forms import Document

type Send = Callable[[str, object], Awaitable[bytes | memoryview]]
"""Function that calls a method on the server, and returns the encoded reply."""

_DEFAULT_WAIT_NANOSECONDS: Final = 300 * 10**9
_MAX_WAIT_NANOSECONDS: Final = 600 * 10**9
_UNNAMED_SERVICE: Final = "~"
"""Service name that no ACL rule is expected to mention. A token can read it only through a rule for all services."""
_REPLICATION_RULES: Final = 'service_prefix "" { policy = "read" intentions = "read" }'


async def _call(name: str, send: Send, request: Document) -> Document:
    return await asyncio.to_thread(forms.read_document, await send(name, forms.to_go(request)))


async def _attempt[T](call: Awaitable[T], kind: ErrorKind) -> T | None:
    """Return the result of a call, or None if the server's error has this kind."""
    try:
        return await call
    except Exception as error:
        if find_kind(str(error)) is kind:
            return None
        raise


async def _require_known_fields(send: Send, request: Document, entry: Document) -> None:
    """Raise `InvalidRequest` if the intentions in `entry` use a field that the Consul server may not know, and would ignore."""
    query = {"Datacenter": request["Datacenter"], "Token": request["Token"]}
    for field, kind in consul_intentions.find_newer_fields(entry).items():
        if await _attempt(send("ConfigEntry.List", {**query, "Kind": kind}), ErrorKind.UNKNOWN_ENTRY_KIND) is None:
            raise InvalidRequest(f"Consul's servers may ignore {field} in intentions: remove it, or migrate these servers first")


async def _apply_intention(send: Send, request: Document) -> str:
    intention = request["Intention"] or {}
    operation = request["Op"]
    if consul_intentions.has_remote_source(intention) or (intention.get("Permissions") and operation in ("create", "update")):
        raise InvalidRequest(format_errors(["Write Permissions and remote sources in a service-intentions entry."]))
    await _require_known_fields(send, request, intention)
    call = send("Intention.Apply", forms.to_go(request))
    if operation == "upsert" or (operation == "delete" and intention.get("DestinationName") and not intention["ID"]):
        reply = await _attempt(call, ErrorKind.NEEDS_INTENTION_ID)
        if reply is None:
            await _apply_by_id(send, request)
        return ""
    return go_msgpack.decode(await call, str)


async def _apply_by_id(send: Send, request: Document) -> None:
    """Write or delete the intention between two services on Consul 1.8, which selects intentions only by their ID."""
    intention = request["Intention"]
    is_deletion = request["Op"] == "delete"
    if intention.get("Permissions"):
        raise InvalidRequest("Consul 1.8 has no intentions with Permissions: use Action, or migrate its servers first")
    destination = {"Namespace": intention["DestinationNS"] or "default", "Name": intention["DestinationName"]}
    query = {"Datacenter": request["Datacenter"], "Token": request["Token"]}
    # Unlike the list, this fails if the token may not see the intention.
    reply = await _call("Intention.Match", send, {**query, "Match": {"Type": "destination", "Entries": [destination]}})
    fields = ("SourceNS", "SourceName", "DestinationNS", "DestinationName")
    wanted = [intention[field] or "default" for field in fields]
    found = next((each["ID"] for each in reply["Matches"][0] or () if [each.get(field) for field in fields] == wanted), "")
    if found or not is_deletion:
        if is_deletion:
            operation = "delete"
        elif found:
            operation = "update"
        else:
            operation = "create"
        await send("Intention.Apply", forms.to_go({**request, "Op": operation, "Intention": {**intention, "ID": found}}))


async def _apply_entry(send: Send, request: Document) -> bool:
    kind = request["Kind"]
    name = request["Name"]
    operation = request["Op"]
    common = {"Datacenter": request["Datacenter"], "Token": request["Token"]}
    entry = {**(request["Entry"] or {}), "Kind": kind, "Name": name, "ModifyIndex": request["Cas"]}
    blob = forms.encode_blob(kind, {**common, "Op": operation, "Entry": forms.entry_to_go(entry)})
    if not operation.startswith("delete"):
        if kind == SERVICE_INTENTIONS:
            await _require_known_fields(send, request, entry)
        return go_msgpack.decode(await send("ConfigEntry.Apply", blob), bool)
    if operation == "delete-cas":
        # Servers before 1.11 ignore the index, and would delete an entry that has changed.
        present = await _get_entry(send, {**common, "Kind": kind, "Name": name})
        if [each.get("ModifyIndex") for each in present["Entries"]] != [request["Cas"]]:
            return False
    return go_msgpack.decode(await send("ConfigEntry.Delete", blob), dict[str, bool]).get("Deleted", True)


async def _get_entry(send: Send, request: Document) -> Document:
    values = forms.open_blob(await send("ConfigEntry.Get", request))
    entries = [_read_entry(kind, next(values))] if (kind := go_msgpack.decode(next(values), str)) else []
    return {**forms.read_document(next(values)), "Entries": entries}


def _read_entry(kind: str, data: bytes) -> Document:
    return forms.entry_from_go(kind, go_msgpack.unpack(data) if forms.is_blob(data) else forms.read_document(data))


async def _list_entries(send: Send, request: Document) -> Document:
    values = forms.open_blob(await send("ConfigEntry.List", request))
    _count = next(values)
    _kind = next(values)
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


# --- Replication from a primary datacenter ---


async def _read_mesh_configuration(send: Send, request: Document) -> Document:
    """Return all config entries, and also the intentions if the Consul server stores them in a separate table."""
    query = {"Datacenter": request["Datacenter"], "Token": request["Token"]}
    await _require_full_view(send, query)
    waited = request["MinQueryIndex"]
    changed = await _wait_for_change(send, request) if waited else 0
    # In this order, because an upgrade of Consul moves the intentions into the entries.
    intentions = await _attempt(_call("Intention.List", send, query), ErrorKind.MESH_DISABLED)
    entries = await asyncio.to_thread(_read_all_entries, await _request_entries(send, query))
    await _require_full_view(send, query, entries)
    if intentions is None or intentions.get("DataOrigin") == consul_intentions.ENTRY_ORIGIN:
        return {**entries, "IsFromConsul": True}
    return {
        # A higher index of the entries could hide a change of the intentions between the two reads.
        "Index": max(changed, intentions.get("Index", 1), min(waited, entries.get("Index", 1))),
        "Entries": [entry for entry in entries["Entries"] if entry["Kind"] != SERVICE_INTENTIONS],
        "Intentions": intentions.get("Intentions", []),
        "IsFromConsul": True,
    }


async def _wait_for_change(send: Send, request: Document) -> int:
    """Wait for a change of the config entries or the intentions, with one blocking query for each.

    Return the index in the first reply that arrives.
    """
    # The slower query runs until its wait time ends, because Consul logs an error for each call that is cancelled.
    entries = start_task(_request_entries(send, request), expected=(Exception,))
    intentions = start_task(_attempt(send("Intention.List", request), ErrorKind.MESH_DISABLED), expected=(Exception,))
    await asyncio.wait([entries, intentions], return_when=asyncio.FIRST_COMPLETED)
    if intentions.done() and (body := intentions.result()) is not None:
        return (await asyncio.to_thread(go_msgpack.decode, body, QueryMeta)).index
    return int((await asyncio.to_thread(_read_all_entries, await asyncio.shield(entries))).get("Index", 0))


async def _request_entries(send: Send, request: Document) -> bytes | memoryview:
    return await send("ConfigEntry.ListAll", {**request, "Kinds": consul_intentions.KINDS})


def _read_all_entries(body: bytes | memoryview) -> Document:
    values = forms.open_blob(body)
    count = go_msgpack.decode(next(values), int)
    entries = [_read_entry(go_msgpack.decode(next(values), str), next(values)) for _ in range(count)]
    return {**forms.read_document(next(values)), "Entries": entries}


async def _require_full_view(send: Send, query: Document, *replies: Document) -> None:
    """Raise `RequestFailed` if Consul hides some config entries or intentions from the token.

    Replicating an incomplete list would delete the hidden intentions here, including those that deny connections. Consul marks a
    filtered reply only since 1.11, so this function also tests that the token can read an arbitrary service.
    """
    match = {"Type": "destination", "Entries": [{"Namespace": "default", "Name": _UNNAMED_SERVICE}]}

    async def read_service() -> bool:
        await send("ConfigEntry.Get", {**query, "Kind": "service-defaults", "Name": _UNNAMED_SERVICE})
        await _attempt(send("Intention.Match", {**query, "Match": match}), ErrorKind.MESH_DISABLED)
        return True

    is_filtered = any(reply.get("ResultsFilteredByACLs") for reply in replies)
    if is_filtered or not await _attempt(read_service(), ErrorKind.PERMISSION_DENIED):
        raise RequestFailed(
            f"Permission denied: Consul hides entries or intentions from the replication token: give it {_REPLICATION_RULES}"
            ' and operator = "write"',
            kind=ErrorKind.PERMISSION_DENIED,
        )


async def _refuse(name: str, _send: Send, _request: Document) -> NoReturn:
    """Raise Consul's error for an unknown method without calling the server, which would log each such call."""
    raise RequestFailed(f"rpc: can't find method {name}", kind=ErrorKind.UNKNOWN_METHOD)


# --- Cluster peers ---


class _ImportedInstances(IndexedCheckServiceNodes, frozen=True, kw_only=True):
    imported_nodes: list[CheckServiceNode] | None = None


PEERING_TEST: Final = Method("Internal.PeeredUpstreams", QueryOptions, QueryMeta)
"""Method that Consul has had since it has cluster peering. Earlier releases ignore a peer's name, and return local data."""
IMPORTED_DUMP: Final = Method(str(INTERNAL_SERVICE_DUMP), ServiceDumpRequest, _ImportedInstances)
"""Consul's form of `Internal.ServiceDump` for a peer, whose instances are in a field of their own."""


# --- Kinds that a server does not have ---


ENTRY_READS: Final = ("ConfigEntry.Get", "ConfigEntry.List")
"""Methods that fail if the server's release does not have the kind of entry, such as `mesh` in 1.8."""


async def read_unknown_kind(request: Document) -> Document:
    """Return an empty reply for a kind of config entry that the server does not know.

    A blocking query first waits for its whole wait time, because the result never changes.
    """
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
    "Internal.MeshConfiguration": _read_mesh_configuration,
    "Internal.Origin": partial(_refuse, "Internal.Origin"),
}
"""Function for each of our methods that Consul's servers need in another form."""
