"""`/v1/acl/auth-method`, `/v1/acl/binding-rule`, `/v1/acl/login` and `/v1/acl/logout`."""

from typing import Final

from msgspec.structs import replace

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
    AuthMethodDeleteRequest,
    AuthMethodListRequest,
    AuthMethodReadRequest,
    AuthMethodSetRequest,
    AuthMethodStub,
    BindingRuleDeleteRequest,
    BindingRuleListRequest,
    BindingRuleReadRequest,
    BindingRuleSetRequest,
    LoginParams,
    LoginRequest,
    LogoutRequest,
)
from discovery.http.endpoints.access import server_decides
from discovery.http.endpoints.acl import match_id, require_name, requires_acl
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import JSON, Reply
from discovery.http.routes import Route
from discovery.model import acl as a

_method_body: Final = Decoder(a.AuthMethod)
_rule_body: Final = Decoder(a.BindingRule)
_login_body: Final = Decoder(LoginParams)
_METHOD_FAILED: Final = "Bad request: AuthMethod decoding failed: "
_RULE_FAILED: Final = "Bad request: BindingRule decoding failed: "

# --- Auth methods --------------------------------------------------------------------------------------------------


@documented("Lists the auth methods, without their configuration.", params=READ, reply=list[AuthMethodStub])
@requires_acl
async def list_methods(context: RequestContext) -> Reply:
    reply = await context.call(ACL_AUTH_METHOD_LIST, AuthMethodListRequest(**context.query_options()))
    stubs = reply.auth_methods or []
    if not context.api.options.has_newer_api:
        stubs = [replace(stub, max_token_ttl=None, token_locality="") for stub in stubs]
    return await context.query_reply(stubs, reply)


@documented("Reads an auth method.", subpath="{name}", params=READ, reply=a.AuthMethod)
@requires_acl
async def read_method(context: RequestContext) -> Reply:
    name = require_name(context, "auth method name")
    reply = await context.call(ACL_AUTH_METHOD_READ, AuthMethodReadRequest(auth_method_name=name, **context.query_options()))
    if reply.auth_method is None:
        return context.not_found_reply(reply, None)
    return await context.query_reply(reply.auth_method, reply)


@documented("Creates or replaces an auth method.", params=COMMON, body=a.AuthMethod, reply=a.AuthMethod)
@requires_acl
async def create_method(context: RequestContext) -> Reply:
    return await _write_method(context, await context.decode_body(_method_body, _METHOD_FAILED))


@documented("Replaces an auth method.", subpath="{name}", params=COMMON, body=a.AuthMethod, reply=a.AuthMethod)
@requires_acl
async def update_method(context: RequestContext) -> Reply:
    require_name(context, "auth method name")
    method = await context.decode_body(_method_body, _METHOD_FAILED)
    return await _write_method(context, replace(method, name=match_id(context, method.name, "AuthMethod Name")))


async def _write_method(context: RequestContext, method: a.AuthMethod) -> Reply:
    request = AuthMethodSetRequest(auth_method=method, **context.request_fields())
    return context.json_reply(await context.call(ACL_AUTH_METHOD_SET, request))


@documented("Deletes an auth method with its binding rules and tokens.", subpath="{name}", params=COMMON, reply=bool)
@requires_acl
async def delete_method(context: RequestContext) -> Reply:
    name = require_name(context, "auth method name")
    request = AuthMethodDeleteRequest(auth_method_name=name, **context.request_fields())
    await context.call(ACL_AUTH_METHOD_DELETE, request)
    return context.boolean_reply(True)


# --- Binding rules -------------------------------------------------------------------------------------------------


@documented("Lists the binding rules.", params=(*READ, "authmethod"), reply=list[a.BindingRule])
@requires_acl
async def list_rules(context: RequestContext) -> Reply:
    request = BindingRuleListRequest(auth_method=context.params.get("authmethod"), **context.query_options())
    reply = await context.call(ACL_BINDING_RULE_LIST, request)
    return await context.query_reply(reply.binding_rules or [], reply)


@documented("Reads a binding rule.", subpath="{rule}", params=READ, reply=a.BindingRule)
@requires_acl
async def read_rule(context: RequestContext) -> Reply:
    rule_id = require_name(context, "binding rule ID")
    reply = await context.call(ACL_BINDING_RULE_READ, BindingRuleReadRequest(binding_rule_id=rule_id, **context.query_options()))
    if reply.binding_rule is None:
        return context.not_found_reply(reply, None)
    return await context.query_reply(reply.binding_rule, reply)


@documented("Creates a binding rule.", params=COMMON, body=a.BindingRule, reply=a.BindingRule)
@requires_acl
async def create_rule(context: RequestContext) -> Reply:
    rule = await context.decode_body(_rule_body, _RULE_FAILED)
    return await _write_rule(context, replace(rule, id=match_id(context, rule.id, "BindingRule ID")))


@documented("Replaces a binding rule.", subpath="{rule}", params=COMMON, body=a.BindingRule, reply=a.BindingRule)
@requires_acl
async def update_rule(context: RequestContext) -> Reply:
    require_name(context, "binding rule ID")
    rule = await context.decode_body(_rule_body, _RULE_FAILED)
    return await _write_rule(context, replace(rule, id=match_id(context, rule.id, "BindingRule ID")))


async def _write_rule(context: RequestContext, rule: a.BindingRule) -> Reply:
    request = BindingRuleSetRequest(binding_rule=rule, **context.request_fields())
    return context.json_reply(await context.call(ACL_BINDING_RULE_SET, request))


@documented("Deletes a binding rule.", subpath="{rule}", params=COMMON, reply=bool)
@requires_acl
async def delete_rule(context: RequestContext) -> Reply:
    rule_id = require_name(context, "binding rule ID")
    request = BindingRuleDeleteRequest(binding_rule_id=rule_id, **context.request_fields())
    await context.call(ACL_BINDING_RULE_DELETE, request)
    return context.boolean_reply(True)


# --- Login and logout ----------------------------------------------------------------------------------------------


@documented("Creates a token for credentials of an external system.", params=COMMON, body=LoginParams, reply=a.AclToken)
@requires_acl
async def log_in(context: RequestContext) -> Reply:
    """Log in. The token of the request, if there is one, has no effect."""
    params = await context.decode_body(_login_body, "Bad request: Failed to decode request body: ")
    request = LoginRequest(auth=params, datacenter=context.datacenter)
    return context.json_reply(await context.call(ACL_LOGIN, request))


@documented("Deletes the token of the request, which a login has created.", params=COMMON)
@requires_acl
async def log_out(context: RequestContext) -> Reply:
    await context.call(ACL_LOGOUT, LogoutRequest(**context.request_fields()))
    return Reply(200, b"", JSON)


ROUTES: Final = (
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
