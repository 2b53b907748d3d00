"""Translation of RPC calls from Consul's agents, for methods that only Consul has or whose bodies differ from ours.

`wire.consul_forms` converts the bodies. Each call becomes one or more calls of our own methods, so it follows their rules for
tokens, forwarding and blocking queries.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from discovery.acl.expanded_token import expand_token
from discovery.acl.settings import AccessOptions
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest, NotFound, RequestFailed
from discovery.base.identifiers import fold
from discovery.model import acl as a
from discovery.model.mesh.config_entries import with_protocol
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, QueryMeta
from discovery.model.server_members import ENTRY_INTENTIONS_TAG, Member, find_consul_release
from discovery.tasks import run_in_steps
from discovery.transport.rpc.backlog import caller_backlog
from discovery.transport.rpc.server import Dispatch, Translation, caller
from discovery.wire import bounded_decode, consul_intentions, go_msgpack
from discovery.wire import consul_forms as forms
from discovery.wire.consul_forms import Document

_NO_FILTER: Final[Document] = {"Filter": ""}
"""Empty filter expression that overwrites the one in a request, for methods whose filter Consul ignores but we would apply."""
_GO_TIME: Final = re.compile(rb"CreatedAt(?:\xaf|\xc4\x0f|\xd9\x0f)\x01")
_PEERING_RELEASE: Final = (1, 13)
_NEWEST_KNOWN_RELEASE: Final = (1, 16, 4)
"""Version of Consul that a calling Consul agent is assumed to run if gossip lists no Consul agent in this datacenter."""


class _Call:
    """One RPC call that a Consul agent has sent to this server, with its encoded request in `body`."""

    def __init__(self, known: Mapping[str, Method[Any, Any]], body: bytes, dispatch: Dispatch) -> None:
        self._known = known
        self.body = body
        self.dispatch = dispatch

    async def read(self, shape: type[msgspec.Struct] = Empty) -> Document:
        """Decode and return the request. Raises `DecodeError` if it is malformed or does not fit `shape`."""
        return await _read(self.body, shape)

    async def execute(self, name: str, request: Document) -> Any:
        """Execute our RPC method `name`, and return the reply as a document in the form that Consul's Go code expects.

        Raises `DiscoveryError` and `DecodeError`.
        """
        method = self._known.get(name)
        if method is None:
            raise InvalidRequest(f"rpc: can't find method {name}", kind=ErrorKind.UNKNOWN_METHOD)
        reply = await self.dispatch(method, await asyncio.to_thread(_to_request, request, method.request_type))
        backlog = caller_backlog.get()
        shared = None if backlog is None else backlog.take_shared(reply)
        if shared is None:
            return await asyncio.to_thread(_to_go, reply)
        # The converted reply is shared as bytes, because the callers change the document.
        convert = partial(asyncio.to_thread, lambda: msgspec.msgpack.encode(_to_go(reply)))
        document = await asyncio.to_thread(msgspec.msgpack.decode, await shared.compute_once("consul", convert, len))
        meta = QueryMeta(**{name: getattr(reply, name) for name in QueryMeta.__struct_fields__})
        return {**document, "ResultsFilteredByACLs": False, **_to_go(meta)}


def _to_request(document: Document, request_type: type) -> Any:
    forms.refuse_unsupported(document, request_type)
    return forms.to_record(document, request_type)


def _to_go(reply: object) -> Any:
    return forms.to_go(forms.to_document(reply))


async def _read(data: bytes, shape: type[msgspec.Struct] = Empty) -> Document:
    # This also applies the limits for the structure of a request, which do not see into a blob.
    await run_in_steps(bounded_decode.decode_in_steps(data, shape))
    return await asyncio.to_thread(forms.read_document, data)


async def _convert(name: str, call: _Call) -> Any:
    return await call.execute(name, await call.read())


# --- Config entries ---


async def _read_entry_change(call: _Call) -> Document:
    values = forms.open_blob(call.body)
    kind = go_msgpack.decode(next(values), str)
    request = await _read(next(values))
    entry = request.get("Entry", {})
    entry = forms.entry_from_go(kind, await _read(next(forms.split_blob(entry))) if isinstance(entry, bytes) else entry)
    return {**request, "Kind": kind, "Name": entry["Name"], "Cas": entry.get("ModifyIndex", 0), "Entry": entry}


async def _apply_entry(call: _Call) -> Any:
    request = await _read_entry_change(call)
    return await call.execute(
        "ConfigEntry.Apply", {**request, "Op": "upsert-cas" if request.get("Op") == "upsert-cas" else "upsert"}
    )


async def _delete_entry(call: _Call) -> Document:
    request = await _read_entry_change(call)
    forms.refuse_unsupported(request["Entry"], Empty)
    operation = "delete-cas" if request.get("Op") == "delete-cas" else "delete"
    return {"Deleted": await call.execute("ConfigEntry.Apply", {**request, "Op": operation, "Entry": None})}


async def _get_entry(call: _Call) -> bytes:
    reply = await _convert("ConfigEntry.Get", call)
    entries = reply.pop("Entries")
    return (
        forms.encode_blob(entries[0]["Kind"], forms.entry_to_go(entries[0]), reply) if entries else forms.encode_blob("", reply)
    )


async def _list_entries(call: _Call) -> bytes:
    request = await call.read()
    reply = await call.execute("ConfigEntry.List", request)
    kind = request.get("Kind", "")
    entries = await asyncio.to_thread(list, map(forms.entry_to_go, reply["Entries"]))
    return forms.encode_blob(len(entries), kind, {**reply, "Kind": kind, "Entries": entries})


class _ListAllRequest(msgspec.Struct, rename="pascal"):
    kinds: list[str] | None = None


async def _list_all_entries(call: _Call) -> bytes:
    """Return the config entries of the requested kinds.

    A request of Consul 1.8 lists no kinds, and that version fails on kinds that it does not know. So a request without kinds gets
    only the kinds that exist in Consul 1.8.
    """
    request = await call.read(_ListAllRequest) | _NO_FILTER
    kinds = set(request.get("Kinds") or consul_intentions.KINDS_OF_1_8)
    reply = await call.execute("ConfigEntry.List", {**request, "Kind": ""})
    rows = {(entry["Kind"], fold(entry["Name"])): entry for entry in reply.pop("Entries")}
    entries = []
    for entry in (entry for entry in rows.values() if entry["Kind"] in kinds - {"service-intentions"}):
        shown = with_protocol(lambda kind, name: rows.get((kind, fold(name))), entry)
        # Consul copies an entry again only if its index has risen, and proxy-defaults may have changed or been deleted.
        may_inherit = entry["Kind"] == "service-defaults" and not entry.get("Protocol")
        entries.append({**shown, "ModifyIndex": reply["Index"]} if may_inherit else entry)
    if "service-intentions" in kinds:
        # Only the list of this kind contains the intentions that have an ID.
        query = {**request, "Kind": "service-intentions", "MinQueryIndex": 0}
        found = (await call.execute("ConfigEntry.List", query))["Entries"]
        entries += await asyncio.to_thread(list, filter(None, (consul_intentions.restrict_entry(each, kinds) for each in found)))
    return forms.encode_blob(len(entries), *(part for each in entries for part in (each["Kind"], forms.entry_to_go(each))), reply)


class _ServiceId(msgspec.Struct):
    id: str = msgspec.field(name="ID", default="")


class _OlderUpstreams(msgspec.Struct, rename="pascal"):
    upstreams: list[str] | None = None
    upstream_ids: list[_ServiceId] | None = msgspec.field(name="UpstreamIDs", default=None)


async def _resolve_service(call: _Call) -> bytes:
    """Return the central configuration of a service.

    Consul's agents before 1.15 name the upstreams in one of two older fields, and each field needs its own form of the reply.
    """
    request = await call.read(_OlderUpstreams)
    ids = [each.get("ID", "") for each in request.get("UpstreamIDs", ()) if each]
    older = [] if request.get("UpstreamServiceNames") else ids or request.get("Upstreams", [])
    if older:
        request["UpstreamServiceNames"] = [{"ServiceName": {"Name": name}} for name in older]
    reply = await call.execute("ConfigEntry.ResolveServiceConfig", request)
    configs = reply["UpstreamConfigs"]
    reply["UpstreamConfigs"] = None
    by_name = {each["Upstream"]["ServiceName"]["Name"]: each["Config"] for each in configs}
    if older and ids:
        reply["UpstreamIDConfigs"] = [{"Upstream": {"ID": name}, "Config": config} for name, config in by_name.items()]
    elif configs:
        reply["UpstreamConfigs"] = by_name if older else configs
    return forms.encode_blob(reply)


async def _get_chain(call: _Call) -> Any:
    reply = await call.execute("DiscoveryChain.Get", await call.read())
    for node in reply["Chain"]["Nodes"].values():
        for split in node.get("Splits", ()):
            # Consul's agents use the definition without checking that it exists.
            split.setdefault("Definition", {"Weight": split["Weight"]})
    return reply


# --- Intentions ---


async def _list_intentions(has_tag_on_all_servers: Callable[[str], bool], call: _Call) -> Document:
    """Return the intentions in the form that the calling version of Consul expects.

    Consul 1.8 stores intentions in a table of their own. Later versions store them as config entries. The request's field
    `Legacy` shows what the caller needs:

    - The field is missing: the caller stores or shows the old table, and gets the intentions in that form.
    - It is true: a new secondary datacenter asks for the old table. It gets an empty list with index 1, which makes it copy the
      intentions as config entries instead.
    - It is false: the caller gets the current form.
    """
    request = await call.read()
    if request.get("Legacy"):
        return {**await call.execute("Intention.List", {**request, "MinQueryIndex": 0}), "Intentions": [], "Index": 1}
    has_entries = b"\xa6Legacy" in call.body
    reply: Document = await (call.execute("Intention.List", request) if has_entries else _list_legacy_intentions(call, request))
    # A secondary datacenter that gets this field stops copying the table, and waits for the tags in a loop without a pause.
    return {**reply, "DataOrigin": consul_intentions.ENTRY_ORIGIN} if has_tag_on_all_servers(ENTRY_INTENTIONS_TAG) else reply


async def _list_legacy_intentions(call: _Call, request: Document) -> Document:
    known_index = 0
    while True:
        reply = await call.execute("Intention.List", request)
        request = {**request, "MinQueryIndex": 0}
        entries = await call.execute("ConfigEntry.List", {**request, "Kind": "service-intentions"} | _NO_FILTER)
        # Otherwise an intention may be older than its entry, and be missing the JWT requirement that it had.
        if entries["Index"] <= max(reply["Index"], known_index):
            break
        known_index = entries["Index"]
    guarded = {fold(entry["Name"]) for entry in entries["Entries"] if entry.get("JWT")}
    intentions = (
        consul_intentions.to_legacy_intention(each, requires_jwt=fold(each["DestinationName"]) in guarded)
        for each in reply["Intentions"]
        if not consul_intentions.has_remote_source(each)
    )
    return {**reply, "Intentions": await asyncio.to_thread(lambda: list(intentions))}


async def _find_by_derived_id(call: _Call, request: Document, intention_id: object) -> Document | None:
    """Return the intention whose derived ID is `intention_id`, or None.

    Consul 1.8 expects each intention to have an ID. So if an intention has none, we derive an ID for our replies to that version.
    """
    if consul_intentions.may_be_derived(intention_id):
        query = {name: request.get(name, "") for name in ("Datacenter", "Token")}
        rows: list[Document] = (await call.execute("Intention.List", query))["Intentions"]
        for row in rows:
            if (
                not row["ID"]
                and not consul_intentions.has_remote_source(row)
                and consul_intentions.derive_id(row) == intention_id
            ):
                return row
    return None


class _IntentionChange(msgspec.Struct, rename="pascal"):
    intention: dict[str, Any] | None = None


async def _apply_intention(call: _Call) -> Any:
    request = await call.read(_IntentionChange)
    given = request.get("Intention", {})
    operation = request.get("Op")
    present = await _find_by_derived_id(call, request, given.get("ID")) if operation in ("update", "delete") else None
    if present is None:
        return await call.execute("Intention.Apply", request)
    names = {name: present[name] for name in ("SourceName", "DestinationName")}
    if operation == "update" and (present.get("Permissions") or any(given.get(name) != names[name] for name in names)):
        raise InvalidRequest("this change needs the service-intentions entry: write it in the primary datacenter")
    change = {"Op": "delete", "Intention": names} if operation == "delete" else {"Op": "upsert", "Intention": {**given, "ID": ""}}
    await call.execute("Intention.Apply", request | change)
    return given["ID"]


class _ExactRequest(msgspec.Struct, rename="pascal"):
    exact: dict[str, str] | None = None


async def _get_intention(call: _Call) -> Any:
    request = await call.read(_ExactRequest)
    exact = request.get("Exact")
    if consul_intentions.may_be_derived(intention_id := request.get("IntentionID")):
        reply = await _list_legacy_intentions(call, request | _NO_FILTER)
        if found := [each for each in reply["Intentions"] if each["ID"] == intention_id]:
            return {**reply, "Intentions": found, "ResultsFilteredByACLs": False}
    if exact is None:
        return await call.execute("Intention.Get", request)
    forms.refuse_unsupported(exact, Empty)
    wanted = {name: exact.get(name, "") for name in ("SourceName", "DestinationName", "SourcePeer", "SourceSamenessGroup")}
    wanted |= {name: exact.get(name, "default") for name in ("SourceNS", "DestinationNS")}
    reply = await call.execute("Intention.List", request | _NO_FILTER)
    for intention in reply["Intentions"]:
        if all(intention.get(name, "") == value for name, value in wanted.items()):
            return {**reply, "Intentions": [intention], "ResultsFilteredByACLs": False}
    raise NotFound("Intention not found", kind=ErrorKind.INTENTION_NOT_FOUND)


async def _match_intentions(members: Callable[[], Iterable[Member]], call: _Call) -> Any:
    """Return the intentions that a Consul agent uses to allow or deny connections.

    - The JWT requirement of a config entry is copied to each of its intentions, where Consul's agents expect it.
    - Intentions whose source is in a cluster peer are left out for Consul before 1.13, which would mistake the source for a local
      service. Those with a sameness group are always left out.
    - Intentions with newer conditions are adapted to the caller's version of Consul. The request does not contain that version,
      so it is taken from gossip.
    """
    request = await call.read()
    reply = await call.execute("Intention.Match", request)
    matches = [[each for each in found if not each.get("SourceSamenessGroup")] for found in reply["Matches"]]
    if any(each.get("SourcePeer") for found in matches for each in found):
        if (release := _find_release(members)) is None:
            # A newer agent would keep a reply without the denials of peers until the next change. After an error it asks again.
            raise RequestFailed(
                "cannot return intentions that name a cluster peer, because gossip lists no agent of Consul in this datacenter, "
                "so the caller's version is unknown. Try again, or ask an agent of this datacenter"
            )
        if release < _PEERING_RELEASE:
            matches = [[each for each in found if not each.get("SourcePeer")] for found in matches]
    if request["Match"].get("Type") == "destination":
        requirements = {}
        for name in {intention["DestinationName"] for found in matches for intention in found}:
            query = {**request, "Kind": "service-intentions", "Name": name, "MinQueryIndex": 0}
            for entry in (await call.execute("ConfigEntry.Get", query))["Entries"]:
                requirements[name] = entry.get("JWT")
        matches = [[{**each, "JWT": requirements.get(each["DestinationName"])} for each in found] for found in matches]
    if consul_intentions.find_newer_fields(matches):
        release = _find_release(members)
        release = _NEWEST_KNOWN_RELEASE if release is None else release
        matches = [[consul_intentions.restrict_match(each, release) for each in found] for found in matches]
    return {**reply, "Matches": matches}


def _find_release(members: Callable[[], Iterable[Member]]) -> tuple[int, ...] | None:
    connection = caller.get()
    return find_consul_release(members(), connection.peer_host if connection else "")


# --- Catalog ---


async def _list_service_names(call: _Call) -> Document:
    reply = await call.execute("Catalog.ListServices", await call.read() | _NO_FILTER)
    return {**reply, "Services": [{"Name": name} for name in reply["Services"]]}


async def _dump_gateway_services(call: _Call) -> Document:
    request = await call.read() | _NO_FILTER
    reply = await call.execute("Catalog.GatewayServices", request)
    dump = []
    for linked in reply.pop("Services"):
        query = {**request, "ServiceName": linked["Service"]["Name"], "MinQueryIndex": 0}
        instances = (await call.execute("Health.ServiceNodes", query))["Nodes"]
        dump += [{**instance, "GatewayService": linked} for instance in instances or [{}]]
    return {**reply, "Dump": dump}


# --- Operator ---


async def _set_autopilot(call: _Call) -> Any:
    request = await call.read()
    return await call.execute("Operator.AutopilotSetConfiguration", {**request, "Cas": request.get("CAS", False)})


async def _read_autopilot_state(call: _Call) -> Document:
    reply = await _convert("Operator.AutopilotState", call)
    return {**reply, "Servers": {key: forms.autopilot_server_to_go(each) for key, each in reply["Servers"].items()}}


async def _read_usage(own_datacenter: str, call: _Call) -> Document:
    request = await call.read()
    reply = await call.execute("Internal.Usage", request)
    usage = {request.get("Datacenter", own_datacenter): reply["Usage"]}
    for datacenter in await call.execute("Catalog.ListDatacenters", {}) if request.get("Global") else ():
        if datacenter not in usage:
            query = {**request, "Datacenter": datacenter, "MinQueryIndex": 0}
            usage[datacenter] = (await call.execute("Internal.Usage", query))["Usage"]
    return {**reply, "Usage": usage}


async def _list_tokens(call: _Call) -> Any:
    """Return the list of tokens, including their secrets if the caller may write tokens.

    Our method returns secrets only on request. Consul's agents have no field for that request, so this function sets it for them.
    """
    request = _to_request(await call.read() | {"IncludeSecrets": True}, a.TokenListRequest)
    return await call.dispatch(methods.ACL_TOKEN_LIST, request)


async def _read_expanded_token(own_datacenter: str, access: AccessOptions, node_name: str, call: _Call) -> Any:
    request = _to_request(await call.read(), a.TokenReadRequest)
    reply: Any = await call.dispatch(methods.ACL_TOKEN_READ, request)
    if reply.token is None:
        return reply
    datacenter = request.datacenter or own_datacenter
    token = await expand_token(
        reply.token, call.dispatch, datacenter=datacenter, secret=request.token, access=access, node_name=node_name
    )
    plain = forms.to_document(reply)
    return {**{name: value for name, value in forms.to_document(token).items() if name not in plain["Token"]}, **plain}


# --- Table ---


def _is_consul_read(body: bytes) -> bool | None:
    """Return True if a read request certainly comes from a Consul agent, or None if its body does not show that.

    The requests of our agents have the same fields as those of Consul 1.8.
    """
    return None if b"\xaeMustRevalidate" in body and b"\xb8AllowNotModifiedResponse" not in body else True


def create_translations(
    known: Mapping[str, Method[Any, Any]],
    *,
    datacenter: str,
    access: AccessOptions,
    node_name: str,
    has_tag_on_all_servers: Callable[[str], bool] = lambda _tag: True,
    members: Callable[[], Iterable[Member]] = tuple,
) -> dict[str, Translation]:
    """Return the translations by the name of Consul's RPC method. `known` has our own RPC methods by name."""

    def translate(
        handle: Callable[[_Call], Awaitable[object]], applies: Callable[[bytes], bool | None] = _is_consul_read
    ) -> Translation:
        return Translation(applies, lambda body, dispatch: handle(_Call(known, body, dispatch)))

    return {
        "Operator.ServerHealth": translate(partial(_convert, "Operator.ServerHealth")),
        "Intention.List": translate(partial(_list_intentions, has_tag_on_all_servers)),
        "Intention.Apply": translate(_apply_intention, lambda body: bool(_GO_TIME.search(body))),
        "Intention.Match": translate(partial(_match_intentions, members)),
        "Intention.Get": translate(_get_intention),
        "ConfigEntry.Apply": translate(_apply_entry, forms.is_blob),
        "ConfigEntry.Delete": translate(_delete_entry),
        "ConfigEntry.Get": translate(_get_entry),
        "ConfigEntry.List": translate(_list_entries),
        "ConfigEntry.ListAll": translate(_list_all_entries),
        "ConfigEntry.ResolveServiceConfig": translate(_resolve_service),
        "DiscoveryChain.Get": translate(_get_chain),
        "Catalog.ServiceList": translate(_list_service_names),
        "Internal.GatewayServiceDump": translate(_dump_gateway_services),
        "Operator.AutopilotSetConfiguration": translate(_set_autopilot, lambda body: b"\xa3CAS\xc3" in body),
        "Operator.AutopilotState": translate(_read_autopilot_state),
        "Operator.Usage": translate(partial(_read_usage, datacenter)),
        "ACL.TokenList": translate(_list_tokens),
        "ACL.TokenRead": translate(
            partial(_read_expanded_token, datacenter, access, node_name), lambda body: b"\xa8Expanded\xc3" in body
        ),
    }
