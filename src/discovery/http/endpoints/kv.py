"""`/v1/kv/`: handlers that read, write and delete the keys of the KV store.

A handler turns an HTTP request into an RPC call, and the result of that call into an HTTP reply. It does not access the store or
check the permissions for a key: the server that executes the call does both.

Example: `PUT /v1/kv/a?cas=7` with the body `hello`.

1. `ROUTES`, at the end of this file, leads to the handler `write`. The rest of the path, `a`, is the key.
2. The parameters select the operation, here `cas` (check-and-set): write only if the key was last changed at index 7.
3. `write` puts the operation, the key and the value into a `KVSRequest`, and calls the RPC method `KVS.Apply`. The call goes
   through the delegate (`model/rpc/delegate.py`) to the leader, and returns when the write is committed and applied.
4. The body of the reply is `true`, or `false` if the condition was not met.

Most plain requests for a single key skip these handlers: `http/fastpath/` sends the same responses at a lower cost.
"""

import re
from typing import Any, Final

from discovery.base.errors import InvalidRequest
from discovery.base.structs import replace
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext, raw_query_reply
from discovery.http.request.query_string import parse_uint
from discovery.http.response.cache_policy import CachePolicy
from discovery.http.response.reply import JSON, NO_TYPE, Reply, to_json
from discovery.http.routes import ANY_NAME, NotLiteral, Route
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, IndexedKeyList, KeyListRequest, KeyRequest, KVSRequest, QueryMeta
from discovery.syntax.go_text import go_quote
from discovery.syntax.url_paths import is_clean

from .access import server_decides
from .unclean_keys import is_stored, require_stored_key, require_stored_prefix

RAW_TYPE: Final = b"Content-Type: text/plain\r\n"
RAW_HEADERS: Final = b"X-Content-Type-Options: nosniff\r\nContent-Security-Policy: sandbox\r\n"
_TOO_LARGE: Final = (
    "Request body({size} bytes) too large, max size: {limit} bytes. "
    "See https://www.consul.io/docs/agent/config/config-files#kv_max_value_size."
)
_MISSING_KEY: Final = "Missing key name"
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_UNCONDITIONAL: Final = frozenset({"set", "delete", "delete-tree"})
_CONDITIONAL_OPERATIONS: Final = {"cas": "cas", "acquire": "lock", "release": "unlock"}
"""Maps each query parameter that makes a write conditional to the name of its operation in `KVSRequest`."""


@documented(
    "Reads a key, or all keys under a prefix.",
    subpath="{key}",
    params=(*READ, "recurse", "keys", "separator", "raw"),
    reply=list[DirEntry],
)
async def read(context: RequestContext) -> Reply:
    if is_clean(context.path):
        return await _read(context)
    is_list = "keys" in context.params or "recurse" in context.params
    await (require_stored_prefix if is_list else require_stored_key)(context)
    # The watch of a cached response does not cover the keys that decide on the redirect.
    return replace(await _read(context), cache_policy=None)


async def _read(context: RequestContext) -> Reply:
    params = context.params
    if "keys" in params:
        return await _list_keys(context)
    if params.get("separator"):
        context.ignored.append("separator")
    request = KeyRequest(key=context.subpath, **context.query_options())
    if "recurse" in params:
        return await _list_entries(context, request)
    if not context.subpath:
        raise InvalidRequest(_MISSING_KEY)
    reply, cache_policy = await context.read(methods.KVS_GET, request)
    return key_reply(reply, raw="raw" in params, pretty=context.pretty, cache_policy=cache_policy)


def key_reply(reply: IndexedDirEntries, *, raw: bool, pretty: bool, cache_policy: CachePolicy | None = None) -> Reply:
    """Return the HTTP reply for the read of one key."""
    if not reply.entries:
        return raw_query_reply(b"", NO_TYPE, reply, status=404, cache_policy=cache_policy)
    if raw:
        return raw_query_reply(reply.entries[0].value or b"", RAW_TYPE, reply, headers=RAW_HEADERS, cache_policy=cache_policy)
    return raw_query_reply(to_json(reply.entries, pretty=pretty), JSON, reply, cache_policy=cache_policy)


async def _list_entries(context: RequestContext, request: KeyRequest) -> Reply:
    reply: IndexedDirEntries
    reply, cache_policy = await context.read(methods.KVS_LIST, request)
    if not reply.entries:
        return _empty_list_reply(reply)
    return await context.query_reply(reply.entries, reply, cache_policy=cache_policy)


async def _list_keys(context: RequestContext) -> Reply:
    separator = context.params.get("separator") or context.params.get("seperator")
    request = KeyListRequest(prefix=context.subpath, seperator=separator, **context.query_options())
    reply: IndexedKeyList
    reply, cache_policy = await context.read(methods.KVS_LIST_KEYS, request)
    if not reply.keys and context.subpath:
        return _empty_list_reply(reply)
    return await context.query_reply(reply.keys or [], reply, cache_policy=cache_policy)


def _empty_list_reply(meta: QueryMeta) -> Reply:
    """Return the reply for a prefix without keys. It is not cached, because its index also rises with keys it does not watch."""
    return raw_query_reply(b"", NO_TYPE, meta, status=404)


@documented(
    "Creates or updates a key, optionally with check-and-set or a lock.",
    subpath="{key}",
    params=(*COMMON, "flags", "cas", "acquire", "release"),
    body=bytes,
    reply=bool,
)
async def write(context: RequestContext) -> Reply:
    key = context.require_subpath(_MISSING_KEY)
    if not is_clean(context.path):
        await require_stored_key(context)
    elif context.api.options.filter_unprintable_paths and _CONTROL_CHARACTER.search(key) and not await is_stored(context, key):
        context.require_addressable(key)
        raise InvalidRequest(f"Invalid key {go_quote(key)}: it contains a control character")
    operation, fields = _parse_operation(context) if context.params else ("set", {})
    body = await context.read_body(context.api.options.limits.kv_max_value_size, _TOO_LARGE)
    entry = DirEntry(key=key, value=body or None, **fields)
    return await _apply(context, KVSRequest(datacenter=context.datacenter, token=context.token, op=operation, dir_ent=entry))


async def _apply(context: RequestContext, request: KVSRequest) -> Reply:
    """Call `KVS.Apply`, and reply `true` or `false` to tell whether the write took effect.

    An operation without a condition always gets `true`, although Consul's servers return false for it even if it succeeds.
    """
    succeeded = await context.call(methods.KVS_APPLY, request)
    if succeeded and request.op == "lock":
        context.api.locks.add(request.dir_ent.key, request.dir_ent.session)
    return context.boolean_reply(succeeded or request.op in _UNCONDITIONAL)


def _parse_operation(context: RequestContext) -> tuple[str, dict[str, Any]]:
    """Parse the query parameters of a PUT request. Return the operation's name, and the `DirEntry` fields that they set."""
    params = context.params
    conditions = [name for name in _CONDITIONAL_OPERATIONS if name in params]
    if len(conditions) > 1:
        raise InvalidRequest(f"Conflicting flags: {params.encode()}")
    fields: dict[str, Any] = {}
    if "flags" in params:
        fields["flags"] = parse_uint(params.get("flags"))
    if not conditions:
        return "set", fields
    condition = conditions[0]
    value = params.get(condition)
    if condition == "cas":
        fields["modify_index"] = parse_uint(value)
    elif not value:
        raise InvalidRequest("missing session")
    else:
        fields["session"] = value
    return _CONDITIONAL_OPERATIONS[condition], fields


@documented("Deletes a key, or all keys under a prefix.", subpath="{key}", params=(*COMMON, "recurse", "cas"), reply=bool)
async def delete(context: RequestContext) -> Reply:
    params = context.params
    recurse = "recurse" in params
    if recurse and "cas" in params:
        raise InvalidRequest(f"Conflicting flags: {params.encode()}")
    if not recurse and not context.subpath:
        raise InvalidRequest(_MISSING_KEY)
    if not is_clean(context.path):
        if recurse:
            raise NotLiteral
        await require_stored_key(context)
    entry = DirEntry(key=context.subpath)
    operation = "delete-tree" if recurse else "delete"
    if "cas" in params:
        operation = "delete-cas"
        entry = DirEntry(key=context.subpath, modify_index=parse_uint(params.get("cas")))
    return await _apply(context, KVSRequest(op=operation, dir_ent=entry, **context.request_fields()))


ROUTES: Final = (
    Route(
        "/v1/kv/", {"GET": read, "PUT": write, "DELETE": delete}, server_decides, refuses_namespace=True, literal_names=ANY_NAME
    ),
)
