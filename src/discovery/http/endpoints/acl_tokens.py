"""`/v1/acl/token` and `/v1/acl/tokens`."""

from typing import Final

from msgspec.structs import replace

from discovery.acl.expanded_token import ExpandedToken, expand_token
from discovery.acl.identities import has_service_identity
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model import acl as a
from discovery.model.rpc import methods
from discovery.tasks import in_batches

from .access import server_decides
from .acl import WRITE, AclObjects, call_write, match_id, require_name, requires_acl, unknown_token_reply

_body: Final = Decoder(a.AclToken)
_DECODING_FAILED: Final = "Token decoding failed: "


async def _read(context: RequestContext, token_id: str, kind: str) -> Reply:
    request = a.TokenReadRequest(token_id=token_id, token_id_type=kind, **context.query_options())
    reply = await context.call(methods.ACL_TOKEN_READ, request)
    if reply.token is None:
        return unknown_token_reply()
    token = await _expand(context, reply.token) if "expanded" in context.params else reply.token
    return await context.query_reply(token, reply)


async def _expand(context: RequestContext, token: a.AclToken) -> ExpandedToken:
    return await expand_token(
        token,
        context.call,
        datacenter=context.datacenter,
        secret=context.token,
        access=context.api.access,
        node_name=context.api.agent.node_name,
    )


@documented("Reads the token used to make the request.", params=(*READ, "expanded"), reply=a.AclToken)
@requires_acl
async def read_own(context: RequestContext) -> Reply:
    return await _read(context, context.token, a.SECRET)


@documented("Reads a token.", subpath="{accessor}", params=(*READ, "expanded"), reply=a.AclToken)
@requires_acl
async def read(context: RequestContext) -> Reply:
    return await _read(context, require_name(context, "token ID"), a.ACCESSOR)


@documented(
    "Lists tokens.",
    params=(*READ, "policy", "role", "authmethod", "servicename"),
    reply=list[a.AclTokenStub],
)
@requires_acl
async def list_all(context: RequestContext) -> Reply:
    params = context.params
    request = a.TokenListRequest(
        include_local=True,
        include_global=True,
        policy=params.get("policy"),
        role=params.get("role"),
        auth_method=params.get("authmethod"),
        service_name=params.get("servicename"),
        include_secrets=True,
        **context.query_options(),
    )
    reply = await context.call(methods.ACL_TOKEN_LIST, request)
    tokens = reply.tokens or []
    if name := request.service_name:
        # Older servers of Consul ignore this field.
        tokens = [token async for batch in in_batches(tokens) for token in batch if has_service_identity(token, name)]
    return await context.query_reply(tokens, reply)


@documented("Creates a token.", params=WRITE, body=a.AclToken, reply=a.AclToken)
@requires_acl
async def create(context: RequestContext) -> Reply:
    token = await context.decode_body(_body, _DECODING_FAILED)
    return await _write(context, token, create=True)


@documented("Updates a token.", subpath="{accessor}", params=WRITE, body=a.AclToken, reply=a.AclToken)
@requires_acl
async def update(context: RequestContext) -> Reply:
    require_name(context, "token ID")
    token = await context.decode_body(_body, _DECODING_FAILED)
    accessor = match_id(context, token.accessor_id, "Token Accessor ID")
    return await _write(context, replace(token, accessor_id=accessor), create=False)


async def _write(context: RequestContext, token: a.AclToken, *, create: bool) -> Reply:
    request = a.TokenSetRequest(acl_token=token, create=create, **context.request_fields())
    return context.json_reply(await call_write(context, methods.ACL_TOKEN_SET, request))


@documented(
    "Clones a token.",
    subpath="{accessor}/clone",
    params=COMMON,
    body=a.AclToken,
    reply=a.AclToken,
)
@requires_acl
async def clone(context: RequestContext) -> Reply:
    accessor = require_name(context, "token ID")
    token = await context.decode_body(_body, _DECODING_FAILED)
    request = a.TokenSetRequest(acl_token=replace(token, accessor_id=accessor), **context.request_fields())
    return context.json_reply(await context.call(methods.ACL_TOKEN_CLONE, request))


delete = AclObjects(a.AclToken, "token", "{accessor}").deleter("Deletes a token.", methods.ACL_TOKEN_DELETE)

ROUTES: Final = (
    Route("/v1/acl/token", {"PUT": create}, server_decides),
    Route("/v1/acl/token/", {"GET": read, "PUT": update, "DELETE": delete}, server_decides, meta_on_error=True),
    Route("/v1/acl/token/", {"PUT": clone}, server_decides, suffix="/clone"),
    Route("/v1/acl/token/self", {"GET": read_own}, server_decides, meta_on_error=True),
    Route("/v1/acl/tokens", {"GET": list_all}, server_decides, meta_on_error=True),
)
