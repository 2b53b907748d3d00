"""`/v1/acl/auth-method`, `/v1/acl/binding-rule`, `/v1/acl/login`, `/v1/acl/logout` and `/v1/acl/oidc/`."""

from ipaddress import ip_network
from typing import Final

from discovery.features.login.schema import (
    ACL_AUTH_METHOD_DELETE,
    ACL_AUTH_METHOD_LIST,
    ACL_AUTH_METHOD_READ,
    ACL_AUTH_METHOD_SET,
    ACL_BINDING_RULE_DELETE,
    ACL_BINDING_RULE_LIST,
    ACL_BINDING_RULE_READ,
    ACL_BINDING_RULE_SET,
    ACL_LOGIN,
    ACL_LOGOUT,
    OIDC_AUTH_URL,
    OIDC_CALLBACK,
    OIDC_LIST,
    AuthMethodListRequest,
    AuthMethodStub,
    AuthUrl,
    AuthUrlParams,
    AuthUrlRequest,
    BindingRuleListRequest,
    CallbackParams,
    CallbackRequest,
    LoginParams,
    LoginRequest,
    LogoutRequest,
    OidcMethod,
)
from discovery.http.endpoints.access import server_decides
from discovery.http.endpoints.acl import AclObjects, requires_acl
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model import acl as a

_login_body: Final = Decoder(LoginParams)
_auth_url_body: Final = Decoder(AuthUrlParams)
_callback_body: Final = Decoder(CallbackParams)

# --- Auth methods --------------------------------------------------------------------------------------------------


@documented("Lists auth methods, without their configuration.", params=READ, reply=list[AuthMethodStub])
@requires_acl
async def list_methods(context: RequestContext) -> Reply:
    reply = await context.call(ACL_AUTH_METHOD_LIST, AuthMethodListRequest(**context.query_options()))
    return await context.query_reply(reply.auth_methods or [], reply)


_methods: Final = AclObjects(a.AuthMethod, "auth_method", "{name}", key="name")
read_method = _methods.reader("Reads an auth method.", ACL_AUTH_METHOD_READ)
create_method = _methods.creator("Creates or updates an auth method.", ACL_AUTH_METHOD_SET)
update_method = _methods.updater("Updates an auth method.", ACL_AUTH_METHOD_SET)
delete_method = _methods.deleter("Deletes an auth method and its binding rules and tokens.", ACL_AUTH_METHOD_DELETE)

# --- Binding rules -------------------------------------------------------------------------------------------------


@documented("Lists binding rules.", params=(*READ, "authmethod"), reply=list[a.BindingRule])
@requires_acl
async def list_rules(context: RequestContext) -> Reply:
    request = BindingRuleListRequest(auth_method=context.params.get("authmethod"), **context.query_options())
    reply = await context.call(ACL_BINDING_RULE_LIST, request)
    return await context.query_reply(reply.binding_rules or [], reply)


_rules: Final = AclObjects(a.BindingRule, "binding_rule", "{rule}")
read_rule = _rules.reader("Reads a binding rule.", ACL_BINDING_RULE_READ)
create_rule = _rules.creator("Creates a binding rule.", ACL_BINDING_RULE_SET)
update_rule = _rules.updater("Updates a binding rule.", ACL_BINDING_RULE_SET)
delete_rule = _rules.deleter("Deletes a binding rule.", ACL_BINDING_RULE_DELETE)

# --- Login and logout ----------------------------------------------------------------------------------------------


@documented("Logs in by exchanging external credentials for a token.", params=COMMON, body=LoginParams, reply=a.AclToken)
@requires_acl
async def log_in(context: RequestContext) -> Reply:
    """Log in. The token of the request, if there is one, has no effect."""
    params = await context.decode_body(_login_body, "Failed to decode request body: ")
    request = LoginRequest(auth=params, datacenter=context.datacenter)
    return context.json_reply(await context.call(ACL_LOGIN, request))


@documented("Logs out by deleting the request's token, which must come from a login.", params=COMMON, reply=bool)
@requires_acl
async def log_out(context: RequestContext) -> Reply:
    await context.call(ACL_LOGOUT, LogoutRequest(**context.request_fields()))
    return context.json_reply(True)


# --- OpenID Connect ------------------------------------------------------------------------------------------------


@documented("Lists OIDC auth methods. No token is required.", params=READ, reply=list[OidcMethod])
@requires_acl
async def list_oidc_methods(context: RequestContext) -> Reply:
    reply = await context.call(OIDC_LIST, AuthMethodListRequest(**context.query_options()))
    return await context.query_reply(reply.methods, reply)


@documented("Starts an OIDC login and returns the authorization URL.", params=COMMON, body=AuthUrlParams, reply=AuthUrl)
@requires_acl
async def begin_oidc_login(context: RequestContext) -> Reply:
    params = await context.decode_body(_auth_url_body, "Failed to decode request body: ")
    address = context.request.remote
    # One host can use all addresses of its IPv6 network.
    network = ip_network((address.partition("%")[0], 64), strict=False) if ":" in address and "." not in address else address
    request = AuthUrlRequest(auth=params, client=f"{context.api.receiver} {network}", datacenter=context.datacenter)
    return context.json_reply(await context.call(OIDC_AUTH_URL, request))


@documented("Exchanges an OIDC authorization code for a token.", params=COMMON, body=CallbackParams, reply=a.AclToken)
@requires_acl
async def finish_oidc_login(context: RequestContext) -> Reply:
    params = await context.decode_body(_callback_body, "Failed to decode request body: ")
    return context.json_reply(await context.call(OIDC_CALLBACK, CallbackRequest(auth=params, datacenter=context.datacenter)))


ROUTES: Final = (
    Route("/v1/acl/oidc/methods", {"GET": list_oidc_methods}, server_decides, originals=("/v1/acl/auth-methods",)),
    Route("/v1/acl/oidc/auth-url", {"POST": begin_oidc_login}, server_decides, originals=("/v1/acl/login",)),
    Route("/v1/acl/oidc/callback", {"POST": finish_oidc_login}, server_decides, originals=("/v1/acl/login",)),
    Route("/v1/acl/login", {"POST": log_in}, server_decides),
    Route("/v1/acl/logout", {"POST": log_out}, server_decides),
    Route("/v1/acl/auth-method", {"PUT": create_method}, server_decides),
    Route(
        "/v1/acl/auth-method/",
        {"GET": read_method, "PUT": update_method, "DELETE": delete_method},
        server_decides,
        meta_on_error=True,
    ),
    Route("/v1/acl/auth-methods", {"GET": list_methods}, server_decides, meta_on_error=True),
    Route("/v1/acl/binding-rule", {"PUT": create_rule}, server_decides),
    Route(
        "/v1/acl/binding-rule/", {"GET": read_rule, "PUT": update_rule, "DELETE": delete_rule}, server_decides, meta_on_error=True
    ),
    Route("/v1/acl/binding-rules", {"GET": list_rules}, server_decides, meta_on_error=True),
)
