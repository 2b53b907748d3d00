"""Lookup of a token's permissions at Consul's servers, which do not have our RPC method that returns all permissions at once.

Consul's servers cannot report changes of permissions either. So the agent asks again whenever the cache's TTL has passed.
"""

from collections.abc import Iterable
from typing import Protocol

import msgspec

from discovery.acl.identities import IdentityHolder, identity_rules
from discovery.acl.identity import ANONYMOUS_SECRET
from discovery.model.acl import (
    AclLink,
    AclPolicy,
    AclRole,
    AclToken,
    Permissions,
    PermissionsRequest,
    PolicyBatchRequest,
    PolicyText,
    RoleBatchRequest,
    TokenReadRequest,
)
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryArguments


class Call(Protocol):
    async def __call__[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply: ...


async def read_permissions(call: Call, request: PermissionsRequest) -> Permissions:
    """Return what `Internal.Permissions` would return. Raises `DiscoveryError`."""
    datacenter = request.datacenter
    secret = request.token or ANONYMOUS_SECRET
    options: QueryArguments = {"datacenter": datacenter, "token": secret, "allow_stale": request.allow_stale}
    reply = await call(methods.ACL_TOKEN_READ, TokenReadRequest(token_id=secret, token_id_type="secret", **options))
    token = reply.token
    # Servers without token replication also return the local tokens of the primary datacenter.
    if token is None or (token.local and reply.source_datacenter not in ("", datacenter)):
        return Permissions(index=reply.index)
    roles: list[AclRole] = []
    if token.roles:
        roles = (await call(methods.ACL_ROLE_RESOLVE, RoleBatchRequest(role_ids=_ids(token.roles), **options))).roles or []
    links = [*(token.policies or ()), *(link for role in roles for link in role.policies or ())]
    policies: list[AclPolicy] = []
    if links:
        policies = (await call(methods.ACL_POLICY_RESOLVE, PolicyBatchRequest(policy_ids=_ids(links), **options))).policies or []
    return Permissions(
        index=reply.index,
        last_contact=reply.last_contact,
        found=True,
        accessor_id=token.accessor_id,
        description=token.description,
        expiration_time=int(token.expiration_time or 0),
        policies=[*_list_rules(token, roles, policies, datacenter)],
    )


def _ids(links: Iterable[AclLink]) -> list[str]:
    return list(dict.fromkeys(link.id for link in links))


def _list_rules(
    token: AclToken, roles: Iterable[AclRole], policies: Iterable[AclPolicy], datacenter: str
) -> Iterable[PolicyText]:
    for policy in policies:
        if not policy.datacenters or datacenter in policy.datacenters:
            yield PolicyText(policy.name, policy.rules)
    holders: list[IdentityHolder] = [token, *roles]
    for holder in holders:
        for name, rules in identity_rules(holder, datacenter):
            yield PolicyText(name, rules)
