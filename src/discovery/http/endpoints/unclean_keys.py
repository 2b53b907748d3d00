"""Keys whose names new writes may not use, but which a release, a transaction or a restore has stored.

The path of a key such as `app//db` is unclean (`http/routes.py`). It names that key while the key exists. Otherwise a read is
redirected to `app/db`, as in Consul, and a write is rejected. The servers apply the ACL rules of both names
(`server/access/keys.py`).
"""

from itertools import takewhile
from typing import Any, Final

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.http.request.context import RequestContext
from discovery.http.routes import NotLiteral
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import KeyListRequest, KeyRequest, QueryOptions
from discovery.syntax.go_text import go_quote
from discovery.syntax.url_paths import clean_key

_WITHOUT_WAITING: Final[dict[str, Any]] = {"min_query_index": 0}


async def is_stored(context: RequestContext, key: str) -> bool:
    """Return whether exactly this key exists, and the token may read it. Raises `DiscoveryError`."""
    options = context.query_options() | _WITHOUT_WAITING if context.method == "GET" else context.request_fields()
    reply = await _read_if_allowed(context, methods.KVS_GET, KeyRequest(key=key, **options))
    return bool(reply and reply.entries)


async def require_stored_key(context: RequestContext) -> None:
    """Raise `NotLiteral` unless the key of an unclean path exists."""
    if not await is_stored(context, context.subpath):
        raise NotLiteral


async def require_stored_prefix(context: RequestContext) -> None:
    """Raise `NotLiteral` if the list of the clean prefix has all keys that an unclean path can mean.

    Raise `InvalidRequest` if each spelling has keys of its own, because either list would look complete.
    """
    prefix = context.subpath
    cleaned = clean_key(prefix)
    if prefix.startswith(cleaned) or not await _has_keys(context, prefix):
        raise NotLiteral
    if await _has_keys(context, cleaned):
        common = "".join(own for own, _ in takewhile(lambda pair: pair[0] == pair[1], zip(prefix, cleaned, strict=False)))
        raise InvalidRequest(
            f"Ambiguous prefix: there are keys under both {go_quote(prefix)} and {go_quote(cleaned)}. "
            f"Use the second prefix, or list {go_quote(common)} to get both."
        )


async def _has_keys(context: RequestContext, prefix: str) -> bool:
    request = KeyListRequest(prefix=prefix, seperator="/", **context.query_options() | _WITHOUT_WAITING)
    reply = await _read_if_allowed(context, methods.KVS_LIST_KEYS, request)
    return bool(reply and reply.keys)


async def _read_if_allowed[Query: QueryOptions, Reply](
    context: RequestContext, method: Method[Query, Reply], request: Query
) -> Reply | None:
    try:
        return await context.call(method, request)
    except DiscoveryError as error:
        # An application that doubles a slash by mistake has no permission for that spelling, and relies on the redirect.
        if error.kind is ErrorKind.PERMISSION_DENIED:
            return None
        raise
