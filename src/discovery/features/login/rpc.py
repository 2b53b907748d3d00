"""`ACL.AuthMethod*`, `ACL.BindingRule*`, `ACL.Login` and `ACL.Logout`: tokens for credentials of external systems."""

import logging
import re
import time
import uuid
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import Identity, PermissionDenied, TokenUnknown
from discovery.acl.rules import quote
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
    AuthMethodListResponse,
    AuthMethodReadRequest,
    AuthMethodResponse,
    AuthMethodSetRequest,
    AuthMethodStub,
    BindingRuleDeleteRequest,
    BindingRuleListRequest,
    BindingRuleListResponse,
    BindingRuleReadRequest,
    BindingRuleResponse,
    BindingRuleSetRequest,
    LoginRequest,
    LogoutRequest,
)
from discovery.model import acl as a
from discovery.model.acl import AuthMethod, BindingRule
from discovery.model.commands import AclDelete, AclSet
from discovery.model.duration import Duration
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.query import QueryResult
from discovery.server.access.tokens import MAX_LIFETIME, MIN_LIFETIME, create_token
from discovery.server.endpoints.acl_base import WRITE, AclService
from discovery.server.endpoints.dispatch import Dispatcher
from discovery.state.acl import AUTH_METHODS, BINDING_RULES
from discovery.state.lookup import require_uuid
from discovery.telemetry import fields

from .methods.bindings import bind, check_rule, check_token_name_format, format_token_name
from .methods.config import check_method
from .methods.verification import LoginVerifier

_GLOBAL: Final = "global"
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,128}")


class LoginEndpoints:
    def __init__(self, service: AclService, log: logging.Logger) -> None:
        self._service = service
        self._verifier = LoginVerifier()
        self._log = log

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(ACL_AUTH_METHOD_READ, self._read_method, allow_stale=True)
        dispatcher.add_endpoint(ACL_AUTH_METHOD_LIST, self._list_methods, allow_stale=True)
        dispatcher.add_endpoint(ACL_AUTH_METHOD_SET, self._set_method)
        dispatcher.add_endpoint(ACL_AUTH_METHOD_DELETE, self._delete_method)
        dispatcher.add_endpoint(ACL_BINDING_RULE_READ, self._read_rule, allow_stale=True)
        dispatcher.add_endpoint(ACL_BINDING_RULE_LIST, self._list_rules, allow_stale=True)
        dispatcher.add_endpoint(ACL_BINDING_RULE_SET, self._set_rule)
        dispatcher.add_endpoint(ACL_BINDING_RULE_DELETE, self._delete_rule)
        dispatcher.add_endpoint(ACL_LOGIN, self._log_in)
        dispatcher.add_endpoint(ACL_LOGOUT, self._log_out)

    # --- Auth methods -------------------------------------------------------------------------------------------------

    async def _read_method(self, request: AuthMethodReadRequest) -> AuthMethodResponse:
        def read(_: Identity | None) -> QueryResult[AuthMethod | None]:
            acl = self._service.acl
            return acl.read(acl.auth_methods.rows.get(fold(request.auth_method_name)), AUTH_METHODS)

        return await self._service.reply(AuthMethodResponse, request, "auth_method", read)

    async def _list_methods(self, request: AuthMethodListRequest) -> AuthMethodListResponse:
        def read(_: Identity | None) -> QueryResult[list[AuthMethodStub]]:
            rows, names = self._service.acl.auth_methods.rows, AuthMethodStub.__struct_fields__
            stubs = [AuthMethodStub(**{name: getattr(rows[key], name) for name in names}) for key in sorted(rows)]
            return self._service.acl.read(stubs, AUTH_METHODS)

        return await self._service.reply(AuthMethodListResponse, request, "auth_methods", read)

    async def _set_method(self, request: AuthMethodSetRequest) -> AuthMethod:
        await self._service.authorize(request, WRITE)
        method: AuthMethod
        (method,) = await self._service.write(AclSet(auth_methods=[await self._complete_method(request.auth_method)]))
        if not method.max_token_ttl:
            self._log.warning(
                "tokens of this auth method accumulate, because they never expire: set its MaxTokenTTL",
                extra=fields(auth_method=method.name),
            )
        return method

    async def _complete_method(self, method: AuthMethod) -> AuthMethod:
        """Return a new or changed auth method as it is to be stored."""
        if not method.name:
            raise InvalidRequest("Invalid Auth Method: no Name is set")
        if not _NAME.fullmatch(method.name):
            raise InvalidRequest("Invalid Auth Method: invalid Name. Only alphanumeric characters, '-' and '_' are allowed")
        existing = self._service.acl.auth_methods.rows.get(fold(method.name))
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
        return replace(method, max_token_ttl=ttl or None)

    async def _delete_method(self, request: AuthMethodDeleteRequest) -> bool:
        """Delete a method with its rules and tokens."""
        await self._service.authorize(request, WRITE)
        if fold(request.auth_method_name) in self._service.acl.auth_methods.rows:
            await self._service.write(AclDelete(auth_methods=[request.auth_method_name]))
        return True

    # --- Binding rules ------------------------------------------------------------------------------------------------

    async def _read_rule(self, request: BindingRuleReadRequest) -> BindingRuleResponse:
        def read(_: Identity | None) -> QueryResult[BindingRule | None]:
            require_uuid(request.binding_rule_id, "acl binding rule")
            return self._service.acl.read(self._service.acl.binding_rules.rows.get(request.binding_rule_id), BINDING_RULES)

        return await self._service.reply(BindingRuleResponse, request, "binding_rule", read)

    def _rules_of(self, method: str) -> list[BindingRule]:
        """Return the rules of a method, or all if it is empty."""
        rows, method = self._service.acl.binding_rules.rows, fold(method)
        return [rows[rule_id] for rule_id in sorted(rows) if method in ("", fold(rows[rule_id].auth_method))]

    async def _list_rules(self, request: BindingRuleListRequest) -> BindingRuleListResponse:
        def read(_: Identity | None) -> QueryResult[list[BindingRule]]:
            return self._service.acl.read(self._rules_of(request.auth_method), BINDING_RULES)

        return await self._service.reply(BindingRuleListResponse, request, "binding_rules", read)

    async def _set_rule(self, request: BindingRuleSetRequest) -> BindingRule:
        await self._service.authorize(request, WRITE)
        rule: BindingRule
        (rule,) = await self._service.write(AclSet(binding_rules=[await self._complete_rule(request.binding_rule)]))
        return rule

    async def _complete_rule(self, rule: BindingRule) -> BindingRule:
        """Return a new or changed binding rule as it is to be stored."""
        acl = self._service.acl
        if rule.id:
            existing = acl.binding_rules.rows.get(rule.id)
            if existing is None:
                raise InvalidRequest(f"cannot find binding rule {rule.id}")
            rule = replace(rule, auth_method=rule.auth_method or existing.auth_method)
            if rule.auth_method != existing.auth_method:
                raise InvalidRequest("the AuthMethod field of an Binding Rule is immutable")
        if not rule.auth_method:
            raise InvalidRequest("Invalid Binding Rule: no AuthMethod is set")
        method = acl.auth_methods.rows.get(fold(rule.auth_method))
        if method is None:
            raise InvalidRequest(f"cannot find auth method with name {quote(rule.auth_method)}")
        if not rule.bind_type:
            raise InvalidRequest("Invalid Binding Rule: no BindType is set")
        await check_rule(rule, method)
        return replace(rule, id=rule.id or str(uuid.uuid4()))

    async def _delete_rule(self, request: BindingRuleDeleteRequest) -> bool:
        await self._service.authorize(request, WRITE)
        require_uuid(request.binding_rule_id, "acl binding rule")
        if request.binding_rule_id in self._service.acl.binding_rules.rows:
            await self._service.write(AclDelete(binding_rules=[request.binding_rule_id]))
        return True

    # --- Login and logout ---------------------------------------------------------------------------------------------

    async def _log_in(self, request: LoginRequest) -> a.AclToken:
        """Create a token with the permissions that the binding rules grant. Without any, the login is refused."""
        service, login = self._service, request.auth
        service.require_enabled()
        if not service.has_local_tokens:
            return await service.forward_to_primary(ACL_LOGIN, request)
        method = service.acl.auth_methods.rows.get(fold(login.auth_method))
        if method is None:
            raise TokenUnknown
        attributes = await self._verifier.verify(method, login.bearer_token)
        await service.replica.finish_entry()
        bindings = bind(self._rules_of(method.name), attributes, service.datacenter)
        bindings.roles = [link for link in bindings.roles if service.acl.find_role(link.name) is not None]
        bindings.policies = [link for link in bindings.policies if service.acl.find_policy(link.name) is not None]
        if bindings.is_empty:
            raise PermissionDenied(f"Permission denied: no binding rule of auth method {quote(method.name)} matches this login")
        meta = msgspec.json.encode(login.meta, order="sorted").decode() if login.meta else ""
        token = a.AclToken(
            name=format_token_name(method, attributes),
            description=f"token created via login{f': {meta}' if meta else ''}",
            auth_method=method.name,
            local=method.token_locality != _GLOBAL,
            expiration_ttl=method.max_token_ttl,
            **msgspec.structs.asdict(bindings),
        )
        row = create_token(service.acl, token, time.time_ns(), is_login=True)
        (stored,) = await service.write(AclSet(tokens=[row]))
        self._log.info("token created by login", extra=fields(auth_method=method.name, accessor=stored.accessor))
        return service.acl.show_token(stored)

    async def _log_out(self, request: LogoutRequest) -> bool:
        """Delete the caller's token, which must come from a login."""
        service = self._service
        service.require_enabled()
        if not request.token:
            raise TokenUnknown
        if not service.has_local_tokens:
            return await service.forward_to_primary(ACL_LOGOUT, request)
        token = service.find_caller(request)
        if not token.auth_method:
            raise PermissionDenied("Permission denied")
        if not (token.local or service.is_primary):
            return await service.forward_to_primary(ACL_LOGOUT, request)
        await service.write(AclDelete(tokens=[token.accessor]))
        return True
