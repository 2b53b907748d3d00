"""`/v1/acl/bootstrap`, `/v1/acl/replication`, `/v1/internal/acl/authorize`, and the endpoints of Consul before version 1.4."""

import asyncio
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.acl.decision_report import merge, report
from discovery.acl.identity import ANONYMOUS_ACCESSOR, PermissionDenied
from discovery.acl.legacy import translate
from discovery.acl.rules import InvalidRules, check_length
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import DecodeError, Decoder
from discovery.http.response.reply import NO_TYPE, Reply
from discovery.http.routes import Route
from discovery.model import acl as a
from discovery.model.acl import AccessDecisions, AccessDecisionsRequest, TokenUse, TokenUseRequest
from discovery.model.records import Record
from discovery.model.rpc import methods
from discovery.syntax.field_names import always

from .access import server_decides
from .acl import require_name, requires_acl, unknown_token_reply


class BootstrapBody(Record, frozen=True):
    """Optional secret of the new token, which must be a UUID."""

    bootstrap_secret: str = always(str)


class LegacyId(Record, frozen=True):
    """Secret of a token, which the old endpoints call its ID."""

    id: str = always(str)


class BootstrapToken(a.AclToken, frozen=True, kw_only=True):
    """New management token. `id` is its secret, as in Consul 1.8."""

    id: str = always(str)


_bootstrap_body: Final = Decoder(BootstrapBody)
_queries_body: Final = Decoder(list[a.AuthorizationQuery])
_legacy_body: Final = Decoder(a.LegacyToken)


async def _decode_optional[T](context: RequestContext, decoder: Decoder[T], prefix: str) -> T:
    """Decode the JSON body. An empty body means an empty object."""
    try:
        return decoder.decode(await context.read_body() or b"{}")
    except DecodeError as error:
        raise InvalidRequest(f"{prefix}{error}") from None


@documented(
    "Bootstraps the ACL system by creating the initial management token.", params=COMMON, body=BootstrapBody, reply=BootstrapToken
)
@requires_acl
async def bootstrap(context: RequestContext) -> Reply:
    body = await _decode_optional(context, _bootstrap_body, "Failed to decode request body: ")
    request = a.BootstrapTokensRequest(bootstrap_secret=body.bootstrap_secret, datacenter=context.datacenter)
    try:
        token = await context.call(methods.ACL_BOOTSTRAP_TOKENS, request)
    except DiscoveryError as error:
        if error.kind is not ErrorKind.ALREADY_BOOTSTRAPPED:
            raise
        raise PermissionDenied(f"Permission denied: {error.text}") from None
    return context.json_reply(BootstrapToken(id=token.secret_id, **msgspec.structs.asdict(token)))


@documented("Returns the status of ACL replication from the primary datacenter.", params=COMMON, reply=a.ReplicationStatus)
@requires_acl
async def read_replication(context: RequestContext) -> Reply:
    request = a.ReplicationStatusRequest(**context.request_fields())
    return context.json_reply(await context.call(methods.ACL_REPLICATION_STATUS, request))


@documented(
    "Checks whether the request's token has the given permissions. Add `?explain` to include the deciding rules.",
    params=(*COMMON, "explain", "accessor"),
    body=list[a.AuthorizationQuery],
    reply=list[a.AuthorizationResult],
)
@requires_acl
async def authorize(context: RequestContext) -> Reply:
    queries = await context.decode_body(_queries_body, "Failed to decode request body: ")
    if len(queries) > a.MAX_AUTHORIZATIONS:
        raise InvalidRequest(f"Refusing to process more than {a.MAX_AUTHORIZATIONS} authorizations at once")
    request = a.AuthorizeRequest(
        requests=queries,
        explain="explain" in context.params,
        accessor_id=context.params.get("accessor"),
        **context.request_fields(),
    )
    try:
        return context.json_reply(await context.call(methods.ACL_AUTHORIZE, request))
    except DiscoveryError as error:
        # Errors of Consul's servers have no status.
        if error.kind is ErrorKind.INVALID_ARGUMENT:
            raise InvalidRequest(error.text) from None
        raise


@documented(
    "Lists recently denied requests, and the permissions that a token's requests needed in report mode.",
    params=(*COMMON, "accessor"),
    reply=AccessDecisions,
)
@requires_acl
async def list_decisions(context: RequestContext) -> Reply:
    accessor = context.params.get("accessor") or ANONYMOUS_ACCESSOR
    request = AccessDecisionsRequest(accessor_id=accessor, **context.request_fields())
    decisions = await context.call(methods.INTERNAL_ACCESS_DECISIONS, request)
    own = context.api.identities.own_decisions
    return context.json_reply(decisions if own is None else merge([report(own, accessor), decisions]))


@documented("Returns the time each token was last used, by accessor ID.", params=COMMON, reply=TokenUse)
@requires_acl
async def list_uses(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.INTERNAL_TOKEN_USE, TokenUseRequest(**context.request_fields())))


# --- Translation of old rules --------------------------------------------------------------------------------------


@documented("Converts legacy rules to the current syntax.", params=COMMON, body=bytes, reply=bytes)
@requires_acl
async def translate_rules(context: RequestContext) -> Reply:
    rules = (await context.read_body()).decode("utf-8", "replace")
    # This request needs the same permission.
    await context.call(methods.ACL_POLICY_LIST, a.PolicyListRequest(**context.request_fields()))
    try:
        check_length(rules)
        return Reply(200, (await asyncio.to_thread(translate, rules)).encode(), NO_TYPE)
    except InvalidRules as error:
        raise InvalidRequest(error.text) from None


@documented("Converts a legacy token's rules to the current syntax.", subpath="{accessor}", params=READ, reply=bytes)
@requires_acl
async def translate_token(context: RequestContext) -> Reply:
    accessor = require_name(context, "token ID")
    request = a.TokenReadRequest(token_id=accessor, token_id_type=a.ACCESSOR, **context.query_options())
    reply = await context.call(methods.ACL_TOKEN_READ, request)
    if reply.token is None:
        return unknown_token_reply()
    if not reply.token.rules:
        raise InvalidRequest("The specified token does not have any rules set")
    return Reply(200, (await asyncio.to_thread(translate, reply.token.rules)).encode(), NO_TYPE)


# --- Endpoints of Consul before version 1.4 ------------------------------------------------------------------------


async def _apply_legacy(context: RequestContext, operation: str, token: a.LegacyToken) -> str:
    request = a.LegacyApplyRequest(op=operation, acl=token, **context.request_fields())
    return await context.call(methods.ACL_LEGACY_APPLY, request)


def _require_legacy_id(context: RequestContext) -> str:
    if not context.subpath:
        raise InvalidRequest("Missing ACL")
    return context.subpath


@documented("Creates a legacy token with embedded rules.", params=COMMON, body=a.LegacyToken, reply=LegacyId)
@requires_acl
async def create_legacy(context: RequestContext) -> Reply:
    token = await _decode_optional(context, _legacy_body, "Request decode failed: ")
    return context.json_reply(LegacyId(await _apply_legacy(context, "set", replace(token, type=token.type or "client"))))


@documented("Updates a legacy token with embedded rules.", params=COMMON, body=a.LegacyToken, reply=LegacyId)
@requires_acl
async def update_legacy(context: RequestContext) -> Reply:
    token = await _decode_optional(context, _legacy_body, "Request decode failed: ")
    if not token.id:
        raise InvalidRequest("ACL ID must be set")
    return context.json_reply(LegacyId(await _apply_legacy(context, "set", replace(token, type=token.type or "client"))))


@documented("Deletes a token by its secret ID (legacy API).", subpath="{secret}", params=COMMON, reply=bool)
@requires_acl
async def delete_legacy(context: RequestContext) -> Reply:
    await _apply_legacy(context, "delete", a.LegacyToken(id=_require_legacy_id(context)))
    return context.boolean_reply(True)


async def _find_legacy(context: RequestContext) -> a.LegacyResponse:
    request = a.LegacyReadRequest(acl=_require_legacy_id(context), **context.query_options())
    return await context.call(methods.ACL_LEGACY_GET, request)


@documented("Reads a token by its secret ID (legacy API).", subpath="{secret}", params=READ, reply=list[a.LegacyToken])
@requires_acl
async def read_legacy(context: RequestContext) -> Reply:
    reply = await _find_legacy(context)
    return await context.query_reply(reply.acls or [], reply)


@documented("Clones a token by its secret ID (legacy API).", subpath="{secret}", params=COMMON, reply=LegacyId)
@requires_acl
async def clone_legacy(context: RequestContext) -> Reply:
    reply = await _find_legacy(context)
    if not reply.acls:
        raise PermissionDenied("Permission denied")
    secret = await _apply_legacy(context, "set", replace(reply.acls[0], id=""))
    return await context.query_reply(LegacyId(secret), reply)


@documented("Lists legacy tokens.", params=READ, reply=list[a.LegacyToken])
@requires_acl
async def list_legacy(context: RequestContext) -> Reply:
    reply = await context.call(methods.ACL_LEGACY_LIST, a.LegacyReadRequest(**context.query_options()))
    return await context.query_reply(reply.acls or [], reply)


ROUTES: Final = (
    Route("/v1/acl/bootstrap", {"PUT": bootstrap}, server_decides),
    Route("/v1/acl/replication", {"GET": read_replication}, server_decides),
    Route("/v1/acl/rules/translate", {"POST": translate_rules}, server_decides),
    Route("/v1/acl/rules/translate/", {"GET": translate_token}, server_decides, meta_on_error=True),
    Route("/v1/acl/create", {"PUT": create_legacy}, server_decides),
    Route("/v1/acl/update", {"PUT": update_legacy}, server_decides),
    Route("/v1/acl/destroy/", {"PUT": delete_legacy}, server_decides),
    Route("/v1/acl/clone/", {"PUT": clone_legacy}, server_decides),
    Route("/v1/acl/info/", {"GET": read_legacy}, server_decides, meta_on_error=True),
    Route("/v1/acl/list", {"GET": list_legacy}, server_decides, meta_on_error=True),
    Route("/v1/internal/acl/authorize", {"POST": authorize}, server_decides),
    Route(
        "/v1/internal/acl/decisions", {"GET": list_decisions}, server_decides, originals=("/v1/acl/tokens", "/v1/agent/monitor")
    ),
    Route("/v1/internal/acl/token-use", {"GET": list_uses}, server_decides, originals=("/v1/acl/tokens",)),
)
