"""`/v1/config` and `/v1/config-entries`: central config entries."""

import hashlib
from functools import cache
from typing import Any, Final

import msgspec

from discovery.base.errors import InvalidRequest, NotFound
from discovery.features.mesh import entry_body
from discovery.features.mesh.entries import defaults, routing
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entry_threads import compute_for
from discovery.features.mesh.schema import (
    CONFIG_ENTRY_APPLY,
    CONFIG_ENTRY_LIST,
    CONFIG_ENTRY_NAMES,
    CONFIG_ENTRY_VALIDATE,
    ConfigEntryLocation,
)
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, READ, Operation, documented
from discovery.http.request.context import RequestContext, raw_query_reply
from discovery.http.request.json_body import DecodeError
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import ERROR_TEXT, Reply
from discovery.http.routes import PLAIN_NAME, Route
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ConfigEntryQuery, ConfigEntryRequest, IndexedConfigEntries
from discovery.syntax.duration import decode_duration
from discovery.tasks.filtering import apply_filter
from discovery.validation.unsupported_fields import find_gaps

_EMPTY_BLOCKS: Final[dict[str, dict[str, Any]]] = {
    "service-defaults": {"TransparentProxy": {}},
    "proxy-defaults": {"TransparentProxy": {}, "AccessLogs": {}},
}
"""Blocks that Consul returns even if they are empty, by kind. Terraform's provider crashes without them."""
_HASH_BYTES: Final = 6
"""Size of an entry's hash. It is small enough to stay exact in clients that read JSON numbers as floats."""


async def decode_entry(body: bytes) -> dict[str, Any]:
    """Return an entry with the field names and types of the API. Raises `InvalidRequest`."""
    try:
        return await compute_for(body, entry_body.decode_entry, body)
    except DecodeError as error:
        raise InvalidRequest(f"Request decoding failed: {error}") from None


@documented(
    "Creates or updates a config entry.",
    params=(*COMMON, "cas"),
    body=tuple(KINDS.values()),
    reply=bool,
    type_names={
        defaults.AccessLogs: "discovery.config_entries.defaults.AccessLogs",
        defaults.EnvoyExtension: "discovery.config_entries.defaults.EnvoyExtension",
        routing.FailoverTarget: "discovery.config_entries.routing.FailoverTarget",
    },
)
async def write(context: RequestContext) -> Reply:
    request = await _read_change(context, "upsert")
    if "cas" in context.params:
        request = msgspec.structs.replace(request, op="upsert-cas", cas=parse_uint(context.params.get("cas")))
    return context.boolean_reply(await context.call(CONFIG_ENTRY_APPLY, request))


@documented(
    "Validates a config entry on the servers without applying it.",
    params=(*COMMON, "delete"),
    body=dict[str, Any],
    reply=ConfigEntryLocation,
)
async def validate(context: RequestContext) -> Reply:
    request = await _read_change(context, "delete" if "delete" in context.params else "upsert")
    return context.json_reply(await context.call(CONFIG_ENTRY_VALIDATE, request))


async def _read_change(context: RequestContext, operation: str) -> ConfigEntryRequest:
    entry = await decode_entry(await context.read_body())
    context.require_addressable(entry["Name"])
    if operation == "upsert":
        context.warn(await compute_for(entry, list, find_gaps(entry["Kind"], entry)))
    return ConfigEntryRequest(op=operation, kind=entry["Kind"], name=entry["Name"], entry=entry, **context.request_fields())


@documented(
    "Lists the kind and name of every config entry.",
    params=(*READ, "name"),
    reply=list[dict[str, str]],
)
async def list_names(context: RequestContext) -> Reply:
    request = ConfigEntryQuery(name=context.params.get("name"), **context.query_options())
    reply, cache_policy = await context.read(CONFIG_ENTRY_NAMES, request)
    return await context.query_reply(reply.entries, reply, cache_policy=cache_policy)


def _to_record(entry: dict[str, Any]) -> Any:
    """Convert a stored entry to a record with the fields that Consul shows. Return entries of unknown kinds unchanged."""
    kind = entry.get("Kind", "")
    if kind not in KINDS:
        return entry
    content = {field: value for field, value in entry.items() if field not in ("CreateIndex", "ModifyIndex")}
    # The status is computed from other entries too, so it must not change the hash.
    content |= {"Status": {}} if "Status" in content else {}
    digest = hashlib.blake2b(msgspec.json.encode(content, order="deterministic"), digest_size=_HASH_BYTES).digest()
    shown = {**_EMPTY_BLOCKS.get(kind, {}), **entry, "Hash": int.from_bytes(digest)}
    if upstreams := entry.get("UpstreamConfig"):
        defaults = upstreams.get("Defaults")
        shown["UpstreamConfig"] = {
            "Overrides": [{"MeshGateway": {}, **each} for each in upstreams.get("Overrides") or ()] or None,
            "Defaults": None if defaults is None else {"MeshGateway": {}, **defaults},
        }
    return msgspec.convert(shown, _define_shown_type(kind), dec_hook=decode_duration)


@cache
def _define_shown_type(kind: str) -> type:
    """Return the record type of a kind with the field `Hash`, which changes with the content and is not stored."""
    return msgspec.defstruct(KINDS[kind].__name__, [("hash", int, 0)], bases=(KINDS[kind],), frozen=True, kw_only=True)


@documented(
    "Reads a config entry.",
    subpath="{kind}/{name}",
    params=READ,
    reply=dict[str, Any],
    variants={
        "{kind}": Operation("Lists config entries of the given kind.", params=(*READ, "filter"), reply=list[dict[str, Any]])
    },
)
async def read(context: RequestContext) -> Reply:
    kind, slash, name = context.subpath.partition("/")
    if kind not in ("", "bound-api-gateway", *KINDS):
        raise InvalidRequest(f"invalid config entry kind: {kind}")
    request = ConfigEntryQuery(kind=kind, name=name, **context.query_options())
    reply: IndexedConfigEntries
    reply, cache_policy = await context.read(methods.CONFIG_ENTRY_GET if slash else CONFIG_ENTRY_LIST, request)
    if not slash:
        records = [_to_record(entry) for entry in reply.entries or ()]
        if kind in KINDS:
            records = await apply_filter(context.params.get("filter"), KINDS[kind], records)
        return await context.query_reply(records, reply, cache_policy=cache_policy)
    if not reply.entries:
        text = f'Config entry not found for "{kind}" / "{name}"'
        return raw_query_reply(text.encode(), ERROR_TEXT, reply, status=404, cache_policy=cache_policy)
    return await context.query_reply(_to_record(reply.entries[0]), reply, cache_policy=cache_policy)


@documented("Deletes a config entry.", subpath="{kind}/{name}", params=(*COMMON, "cas"), reply=bool | dict[str, Any])
async def delete(context: RequestContext) -> Reply:
    kind, slash, name = context.subpath.partition("/")
    if not kind or not slash:
        raise NotFound("Must provide both a kind and name to delete")
    if kind not in KINDS:
        raise InvalidRequest(f"invalid config entry kind: {kind}")
    request = ConfigEntryRequest(op="delete", kind=kind, name=name, **context.request_fields())
    if "cas" not in context.params:
        await context.call(CONFIG_ENTRY_APPLY, request)
        return context.json_reply({})
    request = msgspec.structs.replace(request, op="delete-cas", cas=parse_uint(context.params.get("cas")))
    return context.boolean_reply(await context.call(CONFIG_ENTRY_APPLY, request))


ROUTES: Final = (
    Route("/v1/config", {"PUT": write}, server_decides, refuses_namespace=True),
    Route(
        "/v1/config/",
        {"GET": read, "DELETE": delete},
        server_decides,
        refuses_namespace=True,
        literal_names=rf"[\w-]+/{PLAIN_NAME}",
    ),
    Route("/v1/config-entries", {"GET": list_names}, server_decides, originals=("/v1/config/",)),
    Route("/v1/config-entries/validate", {"PUT": validate}, server_decides, originals=("/v1/config",)),
)
