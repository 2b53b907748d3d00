"""Token together with the content of its policies and roles."""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from discovery.base.errors import DiscoveryError
from discovery.model import acl as a
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.syntax.field_names import always, new_list

from .identities import IdentityHolder, create_synthetic_policy, list_identities
from .identity import is_refusal
from .settings import AccessOptions


class ExpandedToken(a.AclToken, frozen=True, kw_only=True):
    """Token with the content of its policies and roles, as in later releases of Consul."""

    expanded_policies: list[a.AclPolicy] = always(new_list)
    expanded_roles: list[a.AclRole] = always(new_list)
    agent_acl_default_policy: str = always(str, name="AgentACLDefaultPolicy")
    agent_acl_down_policy: str = always(str, name="AgentACLDownPolicy")
    resolved_by_agent: str = always(str)


async def expand_token(
    token: a.AclToken,
    call: Callable[[Method[Any, Any], Any], Awaitable[Any]],
    *,
    datacenter: str,
    secret: str,
    access: AccessOptions,
    node_name: str,
) -> ExpandedToken:
    """Return `token` with the full content of its policies and roles.

    `secret` is the token of the request. It must be `token` itself, or a token that may read all tokens. Raises the
    `DiscoveryError` of `call`.
    """

    async def read(own: Method[Any, Any], other: Method[Any, Any], request: object) -> Any:
        try:
            return await call(own, request)
        except DiscoveryError as error:
            if not is_refusal(error):
                raise
        # Consul's servers resolve only what belongs to the token of the request.
        return await call(other, request)

    role_request = a.RoleBatchRequest(role_ids=[link.id for link in token.roles or ()], datacenter=datacenter, token=secret)
    roles = (await read(methods.ACL_ROLE_RESOLVE, methods.ACL_ROLE_BATCH_READ, role_request)).roles or []
    links = [*(token.policies or ()), *(link for role in roles for link in role.policies or ())]
    request = a.PolicyBatchRequest(policy_ids=list(dict.fromkeys(link.id for link in links)), datacenter=datacenter, token=secret)
    policies = (await read(methods.ACL_POLICY_RESOLVE, methods.ACL_POLICY_BATCH_READ, request)).policies or []
    holders: list[IdentityHolder] = [token, *roles]
    synthetic = [create_synthetic_policy(*each) for holder in holders for each in list_identities(holder, datacenter)]
    return ExpandedToken(
        expanded_policies=[*policies, *{each.id: each for each in synthetic}.values()],
        expanded_roles=roles,
        agent_acl_default_policy=access.default_policy,
        agent_acl_down_policy=access.down_policy,
        resolved_by_agent=node_name,
        **msgspec.structs.asdict(token),
    )
