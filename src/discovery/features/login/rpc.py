"""`ACL.AuthMethod*`, `ACL.BindingRule*`, `ACL.Login`, `ACL.Logout` and `OIDC.*`: tokens for credentials of external systems."""

import re
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import Identity, PermissionDenied, TokenUnknown
from discovery.acl.permissions import ACL, Access
from discovery.acl.rules import quote
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.identifiers import fold
from discovery.model import acl as a
from discovery.model.acl import AuthMethod, BindingRule
from discovery.model.commands import AclDelete
from discovery.model.query_results import QueryResult
from discovery.server.access.tokens import MAX_LIFETIME, MIN_LIFETIME, create_token
from discovery.server.context import ServerContext
from discovery.server.endpoints.acl_base import AclService, summarize
from discovery.state.acl import AUTH_METHODS, BINDING_RULES, AccessControl
from discovery.state.lookup import require_uuid
from discovery.syntax.duration import Duration
from discovery.tasks import authors, load_module, runtime
from discovery.tasks.filtering import load_parser
from discovery.telemetry import fields

from . import schema
from .methods.attributes import OIDC, Attributes
from .methods.bindings import bind, check_rule, check_token_name_format, clean_name, format_token_name
from .methods.config import check_method, hide_secrets
from .methods.verification import LoginVerifier

if TYPE_CHECKING:
    from .methods.oidc import CodeFlow

_GLOBAL: Final = "global"
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,128}")
_MAX_PERSON_LENGTH: Final = 128
_MAX_FIELD_LENGTH: Final = 1024
"""Limit for each text of a login that a server stores, in a token or in its memory."""
_MAX_CODE_LENGTH: Final = 16 * 1024


def install(server: ServerContext) -> None:
    service = AclService(server)
    service.add(schema.ACL_AUTH_METHOD_READ, _read_method, allow_stale=True)
    service.add_read(schema.ACL_AUTH_METHOD_LIST, lambda reply: reply.auth_methods, _list_methods)
    service.add_write(schema.ACL_AUTH_METHOD_SET, _set_method, in_primary=False)
    service.add_write(schema.ACL_AUTH_METHOD_DELETE, _delete_method, in_primary=False)
    service.add_read(schema.ACL_BINDING_RULE_READ, lambda reply: reply.binding_rule, _read_rule)
    service.add_read(
        schema.ACL_BINDING_RULE_LIST,
        lambda reply: reply.binding_rules,
        lambda acl, q: acl.read(_rules_of(acl, q.auth_method), BINDING_RULES),
    )
    service.add_write(schema.ACL_BINDING_RULE_SET, _set_rule, in_primary=False)
    service.add_write(schema.ACL_BINDING_RULE_DELETE, _delete_rule, in_primary=False)
    verifier = LoginVerifier()
    service.add(schema.ACL_LOGIN, partial(_log_in, verifier))
    service.add(schema.ACL_LOGOUT, _log_out)
    oidc = _OidcLogins(verifier)
    service.add(schema.OIDC_LIST, _list_oidc_methods, allow_stale=True)
    service.add(schema.OIDC_AUTH_URL, oidc.begin)
    service.add(schema.OIDC_CALLBACK, oidc.finish)


async def _read_method(service: AclService, request: schema.AuthMethodReadRequest) -> schema.AuthMethodResponse:
    def read(acl: AccessControl, caller: Identity | None) -> QueryResult[AuthMethod | None]:
        assert caller is not None
        method = _find_method(acl, request.auth_method_name)
        if method is not None and not caller.authorizer.allows(ACL, Access.WRITE):
            method = hide_secrets(method)
        return acl.read(method, AUTH_METHODS)

    result = await service.query(request, read)
    return service.server.build_reply(schema.AuthMethodResponse, request, result.index, auth_method=result.value)


def _find_method(acl: AccessControl, name: str) -> AuthMethod | None:
    return acl.auth_methods.rows.get(fold(name))


def _list_methods(acl: AccessControl, _request: schema.AuthMethodListRequest) -> QueryResult[list[schema.AuthMethodStub]]:
    rows = acl.auth_methods.rows
    return acl.read([summarize(schema.AuthMethodStub, rows[key]) for key in sorted(rows)], AUTH_METHODS)


async def _set_method(service: AclService, request: schema.AuthMethodSetRequest) -> AuthMethod:
    _require_local_tokens(service)
    return await service.write(await _complete_method(service, request.auth_method), request.condition)


def _require_local_tokens(service: AclService) -> None:
    """Reject a method or rule that no login would use. Older ones can be read and deleted, because a promotion activates them."""
    if not service.has_local_tokens:
        raise InvalidRequest(
            "Token replication is required for auth methods to function. Set acl.enable_token_replication in"
            f" {service.datacenter}, or write this in {service.primary}, which handles its logins"
        )


async def _complete_method(service: AclService, method: AuthMethod) -> AuthMethod:
    """Return a new or changed auth method as it is to be stored."""
    if not method.name:
        raise InvalidRequest("Invalid Auth Method: no Name is set")
    if not _NAME.fullmatch(method.name):
        raise InvalidRequest("Invalid Auth Method: invalid Name. Only alphanumeric characters, '-' and '_' are allowed")
    existing = await service.read(_find_method, method.name)
    if existing is not None:
        method = replace(method, type=method.type or existing.type)
        if method.type != existing.type:
            raise InvalidRequest("the Type field of an Auth Method is immutable")
    await check_method(method)
    check_token_name_format(method)
    ttl = method.max_token_ttl or Duration(0)
    if ttl and ttl < MIN_LIFETIME:
        raise InvalidRequest(f"MaxTokenTTL {ttl} cannot be less than {MIN_LIFETIME}")
    if ttl > MAX_LIFETIME:
        raise InvalidRequest(f"MaxTokenTTL {ttl} cannot be more than {MAX_LIFETIME}")
    if method.token_locality not in ("", "local", _GLOBAL):
        raise InvalidRequest("Invalid Auth Method: TokenLocality should be one of 'local' or 'global'")
    _check_locality(service, method)
    return replace(method, max_token_ttl=ttl or None)


def _check_locality(service: AclService, method: AuthMethod) -> None:
    """Reject global tokens in a secondary datacenter, where the replication would delete them."""
    if method.token_locality == _GLOBAL and not service.is_primary:
        raise InvalidRequest(
            "Invalid Auth Method: TokenLocality 'global' can only be used in the primary datacenter."
            f" Use 'local', or create the method in {service.primary}"
        )


async def _delete_method(service: AclService, request: schema.AuthMethodDeleteRequest) -> bool:
    """Delete a method with its rules and tokens. Return whether it existed."""
    if await service.read(_find_method, request.auth_method_name) is None:
        return False
    await service.delete(AclDelete(auth_methods=[request.auth_method_name]), request.condition)
    return True


def _find_rule(acl: AccessControl, rule_id: str) -> BindingRule | None:
    return acl.binding_rules.rows.get(rule_id)


def _read_rule(acl: AccessControl, request: schema.BindingRuleReadRequest) -> QueryResult[BindingRule | None]:
    require_uuid(request.binding_rule_id, "acl binding rule")
    return acl.read(_find_rule(acl, request.binding_rule_id), BINDING_RULES)


def _rules_of(acl: AccessControl, method: str) -> list[BindingRule]:
    """Return the rules of a method, or all if it is empty."""
    rows = acl.binding_rules.rows
    method = fold(method)
    return [rows[rule_id] for rule_id in sorted(rows) if method in ("", fold(rows[rule_id].auth_method))]


async def _set_rule(service: AclService, request: schema.BindingRuleSetRequest) -> BindingRule:
    _require_local_tokens(service)
    return await service.write(await _complete_rule(service, request.binding_rule), request.condition)


async def _complete_rule(service: AclService, rule: BindingRule) -> BindingRule:
    """Return a new or changed binding rule as it is to be stored."""
    if rule.id:
        existing = await service.read(_find_rule, rule.id)
        if existing is None:
            raise InvalidRequest(f"cannot find binding rule {rule.id}")
        rule = replace(rule, auth_method=rule.auth_method or existing.auth_method)
        if rule.auth_method != existing.auth_method:
            raise InvalidRequest("the AuthMethod field of an Binding Rule is immutable")
    if not rule.auth_method:
        raise InvalidRequest("Invalid Binding Rule: no AuthMethod is set")
    method = await service.read(_find_method, rule.auth_method)
    if method is None:
        raise InvalidRequest(f"cannot find auth method with name {quote(rule.auth_method)}")
    if not rule.bind_type:
        raise InvalidRequest("Invalid Binding Rule: no BindType is set")
    await check_rule(rule, method)
    if rule.id and await service.read(_find_rule, rule.id) is None:
        raise InvalidRequest(f"cannot find binding rule {rule.id}: it has just been deleted")
    return replace(rule, id=rule.id or runtime.create_uuid())


async def _delete_rule(service: AclService, request: schema.BindingRuleDeleteRequest) -> bool:
    require_uuid(request.binding_rule_id, "acl binding rule")
    if await service.read(_find_rule, request.binding_rule_id) is None:
        return False
    await service.delete(AclDelete(binding_rules=[request.binding_rule_id]), request.condition)
    return True


async def _log_in(verifier: LoginVerifier, service: AclService, request: schema.LoginRequest) -> a.AclToken:
    login = request.auth
    meta = _encode_meta(login.meta)
    _limit_fields(AuthMethod=login.auth_method)
    if not service.has_local_tokens:
        return await service.forward_to_primary(schema.ACL_LOGIN, request)
    method = await service.read(_require_method, service, login.auth_method)
    attributes = await verifier.verify(method, login.bearer_token)
    return await _create_token(service, method, attributes, "token created via login", meta)


def _require_method(acl: AccessControl, service: AclService, name: str) -> AuthMethod:
    """Return the auth method for a login. Raises `DiscoveryError`."""
    method = _find_method(acl, name)
    if method is None:
        raise DiscoveryError(f"ACL not found: auth method {quote(name)} not found", status=403, kind=ErrorKind.ACL_OBJECT_MISSING)
    _check_locality(service, method)
    return method


def _encode_meta(meta: dict[str, str] | None) -> str:
    """Return the metadata as the description of a token contains it. Raises `InvalidRequest`."""
    text = msgspec.json.encode(meta, order="sorted").decode() if meta else ""
    _limit_fields(Meta=text)
    return text


def _limit_fields(limit: int = _MAX_FIELD_LENGTH, /, **values: str) -> None:
    for name, value in values.items():
        if len(value) > limit:
            raise InvalidRequest(f"Invalid login: {name} has {len(value)} characters, expected at most {limit}")


async def _create_token(service: AclService, method: AuthMethod, attributes: Attributes, origin: str, meta: str) -> a.AclToken:
    """Create a token with the permissions that the binding rules grant. Without any, the login is rejected."""
    row = await service.read(_build_token, service, method, attributes, f"{origin}: {meta}" if meta else origin)
    stored = await service.write(row)
    service.server.log.info("token created by login", extra=fields(auth_method=method.name, accessor=stored.accessor))
    return await service.show_written(AccessControl.show_token, stored)


def _build_token(
    acl: AccessControl, service: AclService, method: AuthMethod, attributes: Attributes, description: str
) -> a.TokenRow:
    # The rules of a new method with the same name must not apply to what the old one has verified.
    current = _require_method(acl, service, method.name)
    if replace(current, modify_index=method.modify_index) != method:
        raise PermissionDenied(f"Permission denied: auth method {quote(method.name)} has changed during the login: log in again")
    bindings = bind(_rules_of(acl, method.name), attributes, service.datacenter)
    bindings.roles = [link for link in bindings.roles if acl.find_role(link.name) is not None]
    bindings.policies = [link for link in bindings.policies if acl.find_policy(link.name) is not None]
    if bindings.is_empty:
        raise PermissionDenied(f"Permission denied: no binding rule of auth method {quote(method.name)} matches this login")
    token = a.AclToken(
        name=format_token_name(method, attributes),
        description=description,
        auth_method=method.name,
        local=method.token_locality != _GLOBAL,
        expiration_ttl=method.max_token_ttl,
        **msgspec.structs.asdict(bindings),
    )
    if len(token.name) > _MAX_FIELD_LENGTH:
        reason = f"TokenNameFormat gives a name of {len(token.name)} characters, expected at most {_MAX_FIELD_LENGTH}"
        raise PermissionDenied(f"Permission denied: {reason}")
    return create_token(acl, token, runtime.time_ns(), is_login=True)


async def _list_oidc_methods(service: AclService, request: schema.AuthMethodListRequest) -> schema.OidcMethodsResponse:
    if not service.has_local_tokens:
        return await service.forward_to_primary(schema.OIDC_LIST, request)

    def read(acl: AccessControl, _caller: Identity | None) -> QueryResult[list[schema.OidcMethod]]:
        rows = acl.auth_methods.rows
        methods = [summarize(schema.OidcMethod, rows[key]) for key in sorted(rows) if rows[key].type == OIDC]
        return acl.read(methods, AUTH_METHODS)

    result = await service.query(request, read, access=None)
    return service.server.build_reply(schema.OidcMethodsResponse, request, result.index, methods=result.value)


class _OidcLogins:
    """Both steps of a login with OpenID Connect. The first login loads the libraries."""

    def __init__(self, verifier: LoginVerifier) -> None:
        self._verifier = verifier
        self._flow: CodeFlow | None = None

    async def begin(self, service: AclService, request: schema.AuthUrlRequest) -> schema.AuthUrl:
        if not service.has_local_tokens:
            return await service.forward_to_primary(schema.OIDC_AUTH_URL, request)
        params = request.auth
        _require_fields(AuthMethod=params.auth_method, RedirectURI=params.redirect_uri)
        _limit_fields(AuthMethod=params.auth_method, ClientNonce=params.client_nonce)
        method, flow = await self._prepare(service, params.auth_method)
        return schema.AuthUrl(auth_url=await flow.begin(method, params, _encode_meta(params.meta), request.client))

    async def finish(self, service: AclService, request: schema.CallbackRequest) -> a.AclToken:
        if not service.has_local_tokens:
            return await service.forward_to_primary(schema.OIDC_CALLBACK, request)
        params = request.auth
        _require_fields(AuthMethod=params.auth_method, State=params.state, Code=params.code)
        _limit_fields(AuthMethod=params.auth_method, ClientNonce=params.client_nonce)
        _limit_fields(_MAX_CODE_LENGTH, Code=params.code)
        method, flow = await self._prepare(service, params.auth_method)
        attributes, name, meta = await flow.finish(method, params)
        await load_parser()
        # The history and the audit log show the description, even after the token has expired.
        person = (format_token_name(method, attributes) or clean_name(name))[:_MAX_PERSON_LENGTH]
        return await _create_token(service, method, attributes, f"token created via OIDC login of {person}", meta)

    async def _prepare(self, service: AclService, name: str) -> tuple[AuthMethod, CodeFlow]:
        method = await service.read(_require_method, service, name)
        if method.type != OIDC:
            raise InvalidRequest(f"auth method {quote(method.name)} does not have the type {OIDC}: use acl/login")
        # A method from a snapshot of Consul has not been checked.
        await check_method(method)
        await load_module("discovery.features.login.methods.oidc")
        from discovery.features.login.methods.oidc import CodeFlow

        self._flow = self._flow or CodeFlow(self._verifier, service.server.log)
        return method, self._flow


def _require_fields(**values: str) -> None:
    for name, value in values.items():
        if not value:
            raise InvalidRequest(f"Invalid login: no {name} is set")


async def _log_out(service: AclService, request: schema.LogoutRequest) -> bool:
    """Delete the caller's token, which must come from a login."""
    if not request.token:
        raise TokenUnknown
    if not service.has_local_tokens:
        return await service.forward_to_primary(schema.ACL_LOGOUT, request)
    token = await service.read(service.find_caller, request)
    if not token.auth_method:
        raise PermissionDenied("Permission denied")
    if not (token.local or service.is_primary):
        return await service.forward_to_primary(schema.ACL_LOGOUT, request)
    authors.set_token(token.accessor, token.description)
    await service.delete(AclDelete(tokens=[token.accessor]))
    return True
