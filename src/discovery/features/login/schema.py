"""RPC methods for auth methods, binding rules, login and logout. The core stores their objects with the other ACL tables."""

from typing import Final

from discovery.model.acl import AclToken, AuthMethod, BindingRule, ConditionalRequest
from discovery.model.capabilities import Capability
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions, Request
from discovery.syntax.duration import Duration
from discovery.syntax.field_names import always, new_list, null


class AuthMethodStub(Record, frozen=True, kw_only=True):
    """Auth method in a list, without its configuration."""

    name: str = always(str)
    type: str = always(str)
    display_name: str = ""
    description: str = ""
    max_token_ttl: Duration | None = None
    token_locality: str = ""
    create_index: int = always(int)
    modify_index: int = always(int)


class AuthMethodReadRequest(QueryOptions, frozen=True, kw_only=True):
    auth_method_name: str = always(str)


class AuthMethodResponse(QueryMeta, frozen=True, kw_only=True):
    auth_method: AuthMethod | None = always(null)


class AuthMethodSetRequest(ConditionalRequest, frozen=True, kw_only=True):
    auth_method: AuthMethod = always(AuthMethod)


class AuthMethodDeleteRequest(ConditionalRequest, frozen=True, kw_only=True):
    auth_method_name: str = always(str)


class AuthMethodListRequest(QueryOptions, frozen=True, kw_only=True):
    pass


class AuthMethodListResponse(QueryMeta, frozen=True, kw_only=True):
    auth_methods: list[AuthMethodStub] | None = always(new_list)


class BindingRuleReadRequest(QueryOptions, frozen=True, kw_only=True):
    binding_rule_id: str = always(str)


class BindingRuleResponse(QueryMeta, frozen=True, kw_only=True):
    binding_rule: BindingRule | None = always(null)


class BindingRuleSetRequest(ConditionalRequest, frozen=True, kw_only=True):
    binding_rule: BindingRule = always(BindingRule)


class BindingRuleDeleteRequest(ConditionalRequest, frozen=True, kw_only=True):
    binding_rule_id: str = always(str)


class BindingRuleListRequest(QueryOptions, frozen=True, kw_only=True):
    auth_method: str = always(str)


class BindingRuleListResponse(QueryMeta, frozen=True, kw_only=True):
    binding_rules: list[BindingRule] | None = always(new_list)


class LoginParams(Record, frozen=True, kw_only=True):
    """Credentials of an external system. `meta` becomes part of the token's description."""

    auth_method: str = always(str)
    bearer_token: str = always(str)
    meta: dict[str, str] | None = always(null)


class LoginRequest(Request, frozen=True, kw_only=True):
    auth: LoginParams = always(LoginParams)


class LogoutRequest(Request, frozen=True, kw_only=True):
    """Deletion of the caller's token, which a login has created."""


class OidcMethod(Record, frozen=True, kw_only=True):
    """Auth method of the type `oidc`, as a client without a token sees it."""

    name: str = always(str)
    display_name: str = always(str)


class OidcMethodsResponse(QueryMeta, frozen=True, kw_only=True):
    methods: list[OidcMethod] = always(new_list)


class AuthUrlParams(Record, frozen=True, kw_only=True):
    """Start of a login in a browser. The callback must repeat `client_nonce`. `meta` becomes part of the token's description."""

    auth_method: str = always(str)
    redirect_uri: str = always(str)
    client_nonce: str = ""
    meta: dict[str, str] | None = None


class AuthUrlRequest(Request, frozen=True, kw_only=True):
    """`client` identifies the agent and the address from which it has received the request."""

    auth: AuthUrlParams = always(AuthUrlParams)
    client: str = ""


class AuthUrl(Record, frozen=True, kw_only=True):
    auth_url: str = always(str, "AuthURL")


class CallbackParams(Record, frozen=True, kw_only=True):
    """Parameters with which the provider has redirected the browser. `issuer` is its `iss`, if there is one."""

    auth_method: str = always(str)
    state: str = always(str)
    code: str = always(str)
    client_nonce: str = ""
    issuer: str = ""


class CallbackRequest(Request, frozen=True, kw_only=True):
    auth: CallbackParams = always(CallbackParams)


ACL_AUTH_METHOD_READ: Final = Method("ACL.AuthMethodRead", AuthMethodReadRequest, AuthMethodResponse)
ACL_AUTH_METHOD_SET: Final = Method("ACL.AuthMethodSet", AuthMethodSetRequest, AuthMethod, write=True)
ACL_AUTH_METHOD_DELETE: Final = Method("ACL.AuthMethodDelete", AuthMethodDeleteRequest, bool, write=True)
ACL_AUTH_METHOD_LIST: Final = Method("ACL.AuthMethodList", AuthMethodListRequest, AuthMethodListResponse)
ACL_BINDING_RULE_READ: Final = Method("ACL.BindingRuleRead", BindingRuleReadRequest, BindingRuleResponse)
ACL_BINDING_RULE_SET: Final = Method("ACL.BindingRuleSet", BindingRuleSetRequest, BindingRule, write=True)
ACL_BINDING_RULE_DELETE: Final = Method("ACL.BindingRuleDelete", BindingRuleDeleteRequest, bool, write=True)
ACL_BINDING_RULE_LIST: Final = Method("ACL.BindingRuleList", BindingRuleListRequest, BindingRuleListResponse)
ACL_LOGIN: Final = Method("ACL.Login", LoginRequest, AclToken, write=True)
ACL_LOGOUT: Final = Method("ACL.Logout", LogoutRequest, bool, write=True)
CONDITIONAL_METHODS: Final = tuple(
    each.add_conditional()
    for each in (ACL_AUTH_METHOD_SET, ACL_AUTH_METHOD_DELETE, ACL_BINDING_RULE_SET, ACL_BINDING_RULE_DELETE)
)
CONDITIONAL_WRITES: Final = Capability("lcas", methods=CONDITIONAL_METHODS, disposable=True)
OIDC_LIST: Final = Method("OIDC.List", AuthMethodListRequest, OidcMethodsResponse)
OIDC_AUTH_URL: Final = Method("OIDC.AuthURL", AuthUrlRequest, AuthUrl)
OIDC_CALLBACK: Final = Method("OIDC.Callback", CallbackRequest, AclToken, write=True)
OIDC_METHODS: Final = (OIDC_LIST, OIDC_AUTH_URL, OIDC_CALLBACK)
OIDC_LOGIN: Final = Capability("oidc", methods=OIDC_METHODS, disposable=True)
