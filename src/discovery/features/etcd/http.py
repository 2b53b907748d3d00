"""`/v1/internal/etcd/`: etcd's keys and leases for the web UI."""

import re
from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, CONSISTENCY, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import Reply
from discovery.http.routes import Route, without_namespaces

from . import schema

_ORIGINALS: Final = ("/v1/snapshot",)


@documented(
    "Lists etcd keys, one page at a time.", params=(*COMMON, *CONSISTENCY, "prefix", "q", "lease", "cursor"), reply=schema.KeyList
)
async def list_keys(context: RequestContext) -> Reply:
    get = context.params.get
    request = schema.KeyListRequest(
        prefix=get("prefix"), text=get("q"), lease=_parse_lease(get("lease"), 0), cursor=get("cursor"), **context.query_options()
    )
    return context.json_reply(await context.call(schema.ETCD_LIST_KEYS, request))


@documented(
    "Returns an etcd key's value and version history.",
    params=(*COMMON, *CONSISTENCY, "key", "revision"),
    reply=schema.KeyVersions,
)
async def read_key(context: RequestContext) -> Reply:
    revision = parse_uint(context.params.get("revision") or "0")
    request = schema.KeyRequest(key=context.params.get("key"), revision=revision, **context.query_options())
    return context.json_reply(await context.call(schema.ETCD_READ_KEY, request))


@documented("Lists etcd leases, one page at a time.", params=(*COMMON, "cursor"), reply=schema.LeaseList)
async def list_leases(context: RequestContext) -> Reply:
    first_id = _parse_lease(context.params.get("cursor"), schema.LOWEST_LEASE_ID)
    request = schema.LeaseListRequest(first_id=first_id, **context.request_fields())
    return context.json_reply(await context.call(schema.ETCD_LIST_LEASES, request))


def _parse_lease(text: str, default: int) -> int:
    if not text:
        return default
    if not (re.fullmatch("-?[0-9a-fA-F]{1,16}", text) and schema.LOWEST_LEASE_ID <= int(text, 16) < 2**63):
        raise InvalidRequest(f'Invalid lease: "{text}" is not a hexadecimal number of 64 bits')
    return int(text, 16)


ROUTES: Final = without_namespaces(
    Route("/v1/internal/etcd/keys", {"GET": list_keys}, server_decides, originals=_ORIGINALS),
    Route("/v1/internal/etcd/value", {"GET": read_key}, server_decides, originals=_ORIGINALS),
    Route("/v1/internal/etcd/leases", {"GET": list_leases}, server_decides, originals=_ORIGINALS),
)
