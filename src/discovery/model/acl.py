"""ACL tokens, policies and roles, and the RPC messages about them.

A token grants the permissions of its policies, its roles and its identities. Field order and omitted fields are those of Consul's
HTTP API, and the messages are those of Consul 1.8.7, as observed.
"""

from typing import Any, Final

import msgspec

from discovery.syntax.duration import Duration
from discovery.syntax.field_names import always, new_dict, new_list, null
from discovery.syntax.timestamp import Timestamp

from .acl_explanation import Explanation
from .records import Record
from .rpc.requests import QueryMeta, QueryOptions, Request

REVOCATION_PREFIX: Final = "builtin/revoked-"
"""Start of the names of the roles that record revoked secrets (`server.leader.revocations`)."""
CAS_UNSUPPORTED: Final = "This request does not support the condition ?cas, and was not executed"
"""Whole response to `?cas` for an ACL object, if the agent or a server is too old for it."""


class AclLink(Record, frozen=True):
    """Link to a policy or a role."""

    id: str = always(str)
    name: str = always(str)


class ServiceIdentity(Record, frozen=True):
    """Permissions that a service and its sidecar proxy need, in the given datacenters or in all."""

    service_name: str = always(str)
    datacenters: list[str] | None = None


class NodeIdentity(Record, frozen=True):
    """Permissions that an agent needs, in one datacenter."""

    node_name: str = always(str)
    datacenter: str = always(str)


class TemplateVariables(Record, frozen=True):
    """Variables of a templated policy. Unlike other fields, `name` is in lower case in JSON, as in Consul."""

    name: str = always(str, name="name")


class TemplatedPolicy(Record, frozen=True):
    """Policy that is created from a built-in template, for example `builtin/service`."""

    template_name: str = always(str)
    template_variables: TemplateVariables | None = None
    datacenters: list[str] | None = None


class TokenRow(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Token as the servers store it, with only the ids of its policies and roles.

    It is compact, because there may be many tokens. `expires` and `created` are nanoseconds since 1970, and `expires` is 0 if the
    token does not expire. `legacy_type` is set for tokens from the API before Consul 1.4, which have their own `legacy_rules` in
    the old rule language.
    """

    accessor: str
    secret: str
    description: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    templated_policies: tuple[TemplatedPolicy, ...] = ()
    local: bool = False
    auth_method: str = ""
    expires: int = 0
    created: int = 0
    legacy_type: str = ""
    legacy_rules: str = ""
    create_index: int = 0
    modify_index: int = 0
    name: str = ""


class AclToken(Record, frozen=True, kw_only=True):
    """ACL token. `accessor_id` is its public name, and `secret_id` is the password that clients send with requests.

    A `local` token is valid only in its own datacenter. `expiration_ttl` is set only in requests. `rules` is set only if the
    token was created through the API before Consul 1.4.
    """

    accessor_id: str = always(str)
    secret_id: str = always(str)
    name: str = ""
    description: str = always(str)
    policies: list[AclLink] | None = None
    roles: list[AclLink] | None = None
    service_identities: list[ServiceIdentity] | None = None
    node_identities: list[NodeIdentity] | None = None
    templated_policies: list[TemplatedPolicy] | None = None
    local: bool = always(bool)
    auth_method: str = ""
    expiration_time: Timestamp | None = None
    expiration_ttl: Duration | None = None
    rules: str = ""
    create_time: Timestamp = always(Timestamp)
    hash: bytes | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)

    def __post_init__(self) -> None:
        # Consul's servers send 0, which responses must not show.
        if self.expiration_ttl == 0:
            msgspec.structs.force_setattr(self, "expiration_ttl", None)


def build_token_row(token: AclToken) -> TokenRow:
    """Convert a token from another datacenter or from Consul to its stored form. Its indexes are not copied."""
    return TokenRow(
        token.accessor_id,
        token.secret_id,
        token.description,
        name=token.name,
        policies=tuple(link.id for link in token.policies or ()),
        roles=tuple(link.id for link in token.roles or ()),
        service_identities=tuple(token.service_identities or ()),
        node_identities=tuple(token.node_identities or ()),
        templated_policies=tuple(token.templated_policies or ()),
        local=token.local,
        auth_method=token.auth_method,
        expires=int(token.expiration_time or 0),
        created=int(token.create_time),
        legacy_type="client" if token.rules else "",
        legacy_rules=token.rules,
    )


class AclTokenStub(Record, frozen=True, kw_only=True):
    """Token in a list. It has a secret only if the request asks for it."""

    accessor_id: str = always(str)
    secret_id: str = ""
    name: str = ""
    description: str = always(str)
    policies: list[AclLink] | None = None
    roles: list[AclLink] | None = None
    service_identities: list[ServiceIdentity] | None = None
    node_identities: list[NodeIdentity] | None = None
    templated_policies: list[TemplatedPolicy] | None = None
    local: bool = always(bool)
    auth_method: str = ""
    expiration_time: Timestamp | None = None
    create_time: Timestamp = always(Timestamp)
    hash: bytes | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)


class AclPolicy(Record, frozen=True, kw_only=True):
    """Named set of rules, as text in HCL or JSON. It applies in the given datacenters, or in all."""

    id: str = always(str)
    name: str = always(str)
    description: str = always(str)
    rules: str = always(str)
    datacenters: list[str] | None = None
    hash: bytes | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)


class AclPolicyStub(Record, frozen=True, kw_only=True):
    """Policy in a list, without its rules."""

    id: str = always(str)
    name: str = always(str)
    description: str = always(str)
    datacenters: list[str] | None = always(null)
    hash: bytes | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)


class AclRole(Record, frozen=True, kw_only=True):
    """Named group of policies and identities."""

    id: str = always(str)
    name: str = always(str)
    description: str = always(str)
    policies: list[AclLink] | None = None
    service_identities: list[ServiceIdentity] | None = None
    node_identities: list[NodeIdentity] | None = None
    templated_policies: list[TemplatedPolicy] | None = None
    hash: bytes | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)


class AuthMethod(Record, frozen=True, kw_only=True):
    """Method to check the credentials of an external system, for `acl/login`. `config` depends on the type.

    `token_name_format` is the name of its tokens, with placeholders for the attributes of the login.
    """

    max_token_ttl: Duration | None = None
    name: str = always(str)
    type: str = always(str)
    display_name: str = ""
    description: str = ""
    token_locality: str = ""
    token_name_format: str = ""
    config: dict[str, Any] | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)


class BindingRule(Record, frozen=True, kw_only=True):
    """Rule that gives permissions to the token of a login, if `selector` matches the attributes of that login.

    `bind_vars` has the variables for a rule that binds a templated policy.
    """

    id: str = always(str)
    description: str = always(str)
    auth_method: str = always(str)
    selector: str = always(str)
    bind_type: str = always(str)
    bind_name: str = always(str)
    bind_vars: TemplateVariables | None = None
    create_index: int = always(int)
    modify_index: int = always(int)


# --- Tokens --------------------------------------------------------------------------------------------------------

ACCESSOR = "accessor"
SECRET = "secret"
"""Values of `TokenReadRequest.token_id_type`."""


class TokenReadRequest(QueryOptions, frozen=True, kw_only=True):
    token_id: str = always(str)
    token_id_type: str = always(str)


class TokenResponse(QueryMeta, frozen=True, kw_only=True):
    """Reply to a read of one token. `token` is None if it does not exist. If `redacted` is true, its secret is hidden."""

    token: AclToken | None = always(null)
    redacted: bool = always(bool)
    source_datacenter: str = always(str)


class Condition(Record, frozen=True, kw_only=True):
    """Version of an ACL object that a write expects. An `index` of 0 means that the object must not exist.

    Each datacenter has its own indexes. So a secondary one checks `index` itself, and passes on the `digest` of its copy.
    """

    index: int = 0
    digest: bytes | None = None


class ConditionalRequest(Request, frozen=True, kw_only=True):
    """Write of one ACL object. With a `condition`, it must be sent to the method's `conditional` variant."""

    condition: Condition | None = None


class TokenSetRequest(ConditionalRequest, frozen=True, kw_only=True):
    """Request to create or update a token. With `create`, a token with the given accessor ID must not exist yet."""

    acl_token: AclToken = msgspec.field(name="ACLToken", default_factory=AclToken)
    create: bool = always(bool)


class TokenDeleteRequest(ConditionalRequest, frozen=True, kw_only=True):
    token_id: str = always(str)


class TokenListRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for a list of tokens. `policy`, `role`, `auth_method` and `service_name` filter the list if they are not empty."""

    include_local: bool = always(bool)
    include_global: bool = always(bool)
    policy: str = always(str)
    role: str = always(str)
    auth_method: str = always(str)
    service_name: str = ""
    include_secrets: bool = False


class TokenListResponse(QueryMeta, frozen=True, kw_only=True):
    tokens: list[AclTokenStub] | None = always(new_list)


class TokenBatchReadRequest(QueryOptions, frozen=True, kw_only=True):
    accessor_ids: list[str] | None = msgspec.field(name="AccessorIDs", default_factory=new_list)


class TokenBatchResponse(QueryMeta, frozen=True, kw_only=True):
    tokens: list[AclToken] | None = always(new_list)
    redacted: bool = always(bool)
    removed: bool = always(bool)


# --- Policies and roles --------------------------------------------------------------------------------------------


class PolicyReadRequest(QueryOptions, frozen=True, kw_only=True):
    policy_id: str = always(str)
    policy_name: str = always(str)


class PolicyResponse(QueryMeta, frozen=True, kw_only=True):
    policy: AclPolicy | None = always(null)


class PolicySetRequest(ConditionalRequest, frozen=True, kw_only=True):
    policy: AclPolicy = always(AclPolicy)


class PolicyDeleteRequest(ConditionalRequest, frozen=True, kw_only=True):
    policy_id: str = always(str)


class PolicyListRequest(QueryOptions, frozen=True, kw_only=True):
    pass


class PolicyListResponse(QueryMeta, frozen=True, kw_only=True):
    policies: list[AclPolicyStub] | None = always(new_list)


class PolicyBatchRequest(QueryOptions, frozen=True, kw_only=True):
    policy_ids: list[str] | None = msgspec.field(name="PolicyIDs", default_factory=new_list)


class PolicyBatchResponse(QueryMeta, frozen=True, kw_only=True):
    policies: list[AclPolicy] | None = always(new_list)


class RoleReadRequest(QueryOptions, frozen=True, kw_only=True):
    role_id: str = always(str)
    role_name: str = always(str)


class RoleResponse(QueryMeta, frozen=True, kw_only=True):
    role: AclRole | None = always(null)


class RoleSetRequest(ConditionalRequest, frozen=True, kw_only=True):
    role: AclRole = always(AclRole)


class RoleDeleteRequest(ConditionalRequest, frozen=True, kw_only=True):
    role_id: str = always(str)


class RoleListRequest(QueryOptions, frozen=True, kw_only=True):
    policy: str = always(str)


class RoleBatchRequest(QueryOptions, frozen=True, kw_only=True):
    role_ids: list[str] | None = msgspec.field(name="RoleIDs", default_factory=new_list)


class RoleBatchResponse(QueryMeta, frozen=True, kw_only=True):
    roles: list[AclRole] | None = always(new_list)


# --- Login ---------------------------------------------------------------------------------------------------------


# --- Other methods -------------------------------------------------------------------------------------------------


class BootstrapTokensRequest(Request, frozen=True, kw_only=True):
    """Creation of the first management token. `bootstrap_secret` is its secret, or empty for a random one."""

    bootstrap_secret: str = always(str)


class ReplicationStatusRequest(Request, frozen=True, kw_only=True):
    pass


class ReplicationStatus(Record, frozen=True, kw_only=True):
    """State of the replication from the primary datacenter."""

    enabled: bool = always(bool)
    running: bool = always(bool)
    source_datacenter: str = always(str)
    replication_type: str = always(str)
    replicated_index: int = always(int)
    replicated_role_index: int = always(int)
    replicated_token_index: int = always(int)
    last_success: Timestamp = always(Timestamp)
    last_error: Timestamp = always(Timestamp)
    last_error_message: str = ""


MAX_AUTHORIZATIONS = 64
"""Maximum number of queries in one `AuthorizeRequest`."""


class AuthorizationQuery(Record, frozen=True):
    """Permission to check. `segment` is the name of the object, such as a key or a service."""

    resource: str = always(str)
    segment: str = ""
    access: str = always(str)


class AuthorizationResult(AuthorizationQuery, frozen=True):
    """Result of checking one permission. `explanation` is present only if the request has set `explain`."""

    allow: bool = always(bool)
    explanation: Explanation | None = None


class AuthorizeRequest(QueryOptions, frozen=True, kw_only=True):
    """Request to check permissions of the caller's token, or of the token with `accessor_id` if that is set.

    With `explain`, the reply also has the rules that decided.
    """

    requests: list[AuthorizationQuery] | None = always(new_list)
    explain: bool = False
    accessor_id: str = ""


class LegacyToken(Record, frozen=True, kw_only=True):
    """Token as the API before Consul 1.4 shows it. `id` is its secret, and `rules` is text in the old rule language."""

    id: str = always(str)
    name: str = always(str)
    type: str = always(str)
    rules: str = always(str)
    create_index: int = always(int)
    modify_index: int = always(int)


class LegacyApplyRequest(Request, frozen=True, kw_only=True):
    """Request to write a token through the API before Consul 1.4. `op` is `set` or `delete`."""

    op: str = always(str)
    acl: LegacyToken = always(LegacyToken)


class LegacyReadRequest(QueryOptions, frozen=True, kw_only=True):
    """Request to read a token through the API before Consul 1.4. `acl` is the token's secret."""

    acl: str = always(str)


class LegacyResponse(QueryMeta, frozen=True, kw_only=True):
    acls: list[LegacyToken] | None = msgspec.field(name="ACLs", default_factory=new_list)


class PermissionsRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for the permissions of the token with the secret `token`, so that an agent can check requests itself.

    As a blocking query it returns as soon as the token, one of its policies or one of its roles changes.
    """


class PolicyText(Record, frozen=True):
    """Rules with the name of their policy or identity."""

    name: str = always(str)
    rules: str = always(str)


class Permissions(QueryMeta, frozen=True, kw_only=True):
    """Reply with a token's properties and the text of all rules that apply to it, but without its secret.

    `found` is whether the token exists. `expiration_time` is nanoseconds since 1970, or 0 if the token does not expire.
    `changed_index` is the state index at which its permissions last changed (see `acl.identity.Identity`).
    `is_watchable` is whether each change of these permissions ends a blocking query. An expiry does not, and neither does a
    change in another datacenter.
    """

    found: bool = always(bool)
    accessor_id: str = always(str)
    description: str = always(str)
    expiration_time: int = always(int)
    policies: list[PolicyText] | None = always(new_list)
    changed_index: int = 0
    is_watchable: bool = False


class TokenUseRequest(Request, frozen=True, kw_only=True):
    """Request to all servers for the last use of each token. `forwarded` marks a request from another server."""

    forwarded: bool = always(bool)


class TokenUse(Record, frozen=True):
    """Time at which each token was last used, in seconds since 1970. The keys of `last_uses` are accessor IDs.

    Uses before `recorded_since` may be missing. So may uses that were seen only by the servers in `unreachable`.
    """

    recorded_since: float = always(float)
    last_uses: dict[str, float] | None = always(new_dict)
    unreachable: list[str] | None = always(new_list)


class AccessDecisionsRequest(Request, frozen=True, kw_only=True):
    """Request for the latest ACL denials, and for the permissions that one token's requests have needed.

    `accessor_id` names that token. `forwarded` is true if another server sent the request.
    """

    accessor_id: str = always(str)
    forwarded: bool = always(bool)


class NeededPermission(Record, frozen=True):
    """Permission that recorded requests have needed.

    `access` is a level as written in a policy, such as `read`. With `is_prefix`, it is needed for all names that begin with
    `name`.
    """

    resource: str = always(str)
    access: str = always(str)
    name: str = always(str)
    is_prefix: bool = False


class RefusedPermission(NeededPermission, frozen=True):
    """Permission that a token does not have. `count` requests were denied for it, the latest at `time` (seconds since 1970)."""

    accessor_id: str = always(str)
    count: int = always(int)
    time: int = always(int)


class AccessDecisions(Record, frozen=True):
    """Denied and needed permissions, collected from all servers. `unreachable` names the servers whose records are missing."""

    refused: list[RefusedPermission] | None = always(new_list)
    needed: list[NeededPermission] | None = always(new_list)
    unreachable: list[str] | None = always(new_list)
