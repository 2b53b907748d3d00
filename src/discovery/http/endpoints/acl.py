"""What the endpoints below `/v1/acl/` have in common."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import wraps
from typing import Any, Final

from msgspec.structs import replace

from discovery.acl.rules import InvalidRules, parse
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext, raw_query_reply
from discovery.http.request.json_body import Decoder
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import ERROR_TEXT, Reply
from discovery.model.acl import CAS_UNSUPPORTED, AclPolicy, Condition, ConditionalRequest
from discovery.model.capabilities import is_unavailable
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta

AclHandler = Callable[[RequestContext], Awaitable[Reply]]
WRITE: Final = (*COMMON, "cas")
"""Parameters of a write that uses `call_write`."""


def requires_acl(handler: AclHandler) -> AclHandler:
    """Let the decorated handler raise `DiscoveryError` (401) while ACLs are disabled, whatever the request contains."""

    @wraps(handler)
    async def guarded(context: RequestContext) -> Reply:
        if not context.api.identities.enabled:
            raise DiscoveryError("ACL support disabled", status=401)
        return await handler(context)

    return guarded


def unknown_token_reply() -> Reply:
    """Return the reply for a token that does not exist. As in Consul, the query headers have zero values."""
    return raw_query_reply(b"token does not exist: ACL not found", ERROR_TEXT, QueryMeta(), status=403)


def require_name(context: RequestContext, what: str) -> str:
    """Return the last part of the path. If it is missing, raise `InvalidRequest` with `what` as the name of the missing value."""
    if not context.subpath:
        raise InvalidRequest(f"Missing {what}")
    return context.subpath


def match_id(context: RequestContext, given: str, what: str) -> str:
    """Return the ID in the path. Raise `InvalidRequest` if `given`, the ID in the request's body, contradicts it."""
    if given not in ("", context.subpath):
        raise InvalidRequest(f"{what} in URL and payload do not match")
    return context.subpath


async def call_write[Request: ConditionalRequest, Result](
    context: RequestContext, method: Method[Request, Result], request: Request
) -> Result:
    """Write an object, with the condition of `?cas` if there is one. Raises `DiscoveryError`, with status 409 for a conflict."""
    if "cas" not in context.params:
        return await context.call(method, request)
    request = replace(request, condition=Condition(index=parse_uint(context.params.get("cas"))))
    try:
        return await context.call(method.select_variant(request), request)
    except DiscoveryError as error:
        if is_unavailable(error):
            raise InvalidRequest(CAS_UNSUPPORTED) from error
        raise


class AclObjects:
    """Builds the handlers that read, write and delete one kind of ACL object. Each method takes the handler's summary.

    `field` is the name of the object in requests and replies, such as `binding_rule`. `key` is its identifying attribute, which
    requests call `<field>_<key>`. `subpath` is the path parameter in the OpenAPI description. The texts of errors are Consul's.
    """

    def __init__(self, kind: type, field: str, subpath: str, *, key: str = "id") -> None:
        self._kind = kind
        self._field = field
        self._subpath = subpath
        self._key = key
        self._decoder: Decoder[Any] = Decoder(kind)
        self._title = field.title().replace("_", "")
        self._noun = field.replace("_", " ")
        self._key_text = f"{self._noun} {'ID' if key == 'id' else key}"

    def reader(self, summary: str, method: Method[Any, Any], *, by_name: bool = False) -> AclHandler:
        """Return a handler that reads an object."""
        key, text = ("name", f"{self._field} Name") if by_name else (self._key, self._key_text)

        @documented(summary, subpath="{name}" if by_name else self._subpath, params=READ, reply=self._kind)
        @requires_acl
        async def read(context: RequestContext) -> Reply:
            request = method.request_type(**{f"{self._field}_{key}": require_name(context, text)}, **context.query_options())
            reply = await context.call(method, request)
            found = getattr(reply, self._field)
            if found is None:
                return context.not_found_reply(reply, None, f"Requested {self._noun} does not exist: ACL not found")
            return await context.query_reply(found, reply)

        return read

    def creator(self, summary: str, method: Method[Any, Any], refusal: str = "") -> AclHandler:
        """Return a handler that creates an object.

        If the body already has an ID, the handler raises `InvalidRequest` with the text `refusal`.
        """

        @documented(summary, params=WRITE, body=self._kind, reply=self._kind)
        @requires_acl
        async def create(context: RequestContext) -> Reply:
            value = await self._decode(context)
            if self._key == "id" and value.id:
                raise InvalidRequest(refusal or f"{self._title} ID in URL and payload do not match")
            return await self._write(context, method, value)

        return create

    def updater(self, summary: str, method: Method[Any, Any]) -> AclHandler:
        """Return a handler that replaces the object in the path."""

        @documented(summary, subpath=self._subpath, params=WRITE, body=self._kind, reply=self._kind)
        @requires_acl
        async def update(context: RequestContext) -> Reply:
            require_name(context, self._key_text)
            value = await self._decode(context)
            key = match_id(context, getattr(value, self._key), f"{self._title} {'ID' if self._key == 'id' else 'Name'}")
            return await self._write(context, method, replace(value, **{self._key: key}))

        return update

    def deleter(self, summary: str, method: Method[Any, Any]) -> AclHandler:
        """Return a handler that deletes the object in the path. It raises `NotFound` if there is none."""

        @documented(summary, subpath=self._subpath, params=WRITE, reply=bool)
        @requires_acl
        async def delete(context: RequestContext) -> Reply:
            fields = {f"{self._field}_{self._key}": require_name(context, self._key_text)}
            try:
                has_existed = bool(await call_write(context, method, method.request_type(**fields, **context.request_fields())))
            except DiscoveryError as error:
                # Servers of Consul 1.15 and later report a missing object with an error.
                if error.kind is not ErrorKind.ACL_OBJECT_MISSING:
                    raise
                has_existed = False
            if not has_existed:
                raise NotFound(f"Cannot find {self._noun} to delete")
            return context.boolean_reply(True)

        return delete

    async def _decode(self, context: RequestContext) -> Any:
        return await context.decode_body(self._decoder, f"{self._title} decoding failed: ")

    async def _write(self, context: RequestContext, method: Method[Any, Any], value: Any) -> Reply:
        request = method.request_type(**{self._field: value}, **context.request_fields())
        stored = await call_write(context, method, request)
        if isinstance(stored, AclPolicy):
            # The servers decide which rules are valid, and may be of a later release.
            with suppress(InvalidRules):
                context.warn((await asyncio.to_thread(parse, stored.rules, strict=False)).ignored)
        return context.json_reply(stored)
