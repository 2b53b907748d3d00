"""`ACL.Policy*` and `ACL.Role*`. The primary datacenter owns all policies and roles, and the other datacenters copy them."""

import asyncio
from collections.abc import Iterable
from functools import partial

from discovery.acl.permissions import ACL
from discovery.acl.rules import parse
from discovery.model import acl as a
from discovery.model.acl import AclPolicy, AclRole, TokenRow
from discovery.model.commands import AclDelete
from discovery.model.query_results import QueryResult
from discovery.model.rpc import methods
from discovery.server.access.call import READ
from discovery.server.access.tokens import check_policy_deletion, check_role_change, complete_policy, complete_role
from discovery.state.acl import POLICIES, ROLES, AccessControl, with_hash
from discovery.state.lookup import require_uuid

from .acl_base import AclService, summarize
from .acl_conditions import identify


def install(service: AclService) -> None:
    service.add_read(methods.ACL_POLICY_READ, lambda reply: reply.policy, _read_policy)
    service.add_read(methods.ACL_POLICY_LIST, lambda reply: reply.policies, _list_policies)
    service.add_read(
        methods.ACL_POLICY_BATCH_READ,
        lambda reply: reply.policies,
        lambda acl, q: acl.read(acl.linked(q.policy_ids or (), acl.policies), POLICIES),
    )
    service.add_read(methods.ACL_POLICY_RESOLVE, lambda reply: reply.policies, partial(_resolve_policies, service), None)
    service.add_write(methods.ACL_POLICY_SET, _set_policy, in_primary=True)
    service.add_write(methods.ACL_POLICY_DELETE, _delete_policy, in_primary=True)
    service.add_read(methods.ACL_ROLE_READ, lambda reply: reply.role, _read_role)
    service.add_read(methods.ACL_ROLE_LIST, lambda reply: reply.roles, _list_roles)
    service.add_read(
        methods.ACL_ROLE_BATCH_READ, lambda reply: reply.roles, lambda acl, q: acl.read(_show_roles(acl, q), ROLES, POLICIES)
    )
    service.add_read(methods.ACL_ROLE_RESOLVE, lambda reply: reply.roles, partial(_resolve_roles, service), None)
    service.add_write(methods.ACL_ROLE_SET, _set_role, in_primary=True)
    service.add_write(methods.ACL_ROLE_DELETE, _delete_role, in_primary=True)


def _read_policy(acl: AccessControl, request: a.PolicyReadRequest) -> QueryResult[AclPolicy | None]:
    if request.policy_name:
        return acl.read(acl.find_policy(request.policy_name), POLICIES)
    require_uuid(request.policy_id, "acl policy")
    return acl.read(acl.policies.rows.get(request.policy_id), POLICIES)


def _list_policies(acl: AccessControl, _request: a.PolicyListRequest) -> QueryResult[list[a.AclPolicyStub]]:
    rows = acl.policies.rows
    return acl.read([summarize(a.AclPolicyStub, rows[policy_id]) for policy_id in sorted(rows)], POLICIES)


def _resolve_policies(service: AclService, acl: AccessControl, request: a.PolicyBatchRequest) -> QueryResult[list[AclPolicy]]:
    """Return the requested policies of the caller's own token. Agents use this to evaluate permissions themselves."""
    token = service.find_caller(acl, request)
    own = {*token.policies, *(link.id for role in acl.linked(token.roles, acl.roles) for link in role.policies or ())}
    _require_own(service, token, request.policy_ids or (), own)
    return QueryResult(0, acl.linked(dict.fromkeys(request.policy_ids or ()), acl.policies), (POLICIES,))


async def _set_policy(service: AclService, request: a.PolicySetRequest) -> AclPolicy:
    policy = await service.read(complete_policy, request.policy)
    existing = await service.read(lambda acl: acl.policies.rows.get(policy.id))
    if existing is None or existing.rules != policy.rules:
        await asyncio.to_thread(parse, policy.rules)
    if existing is not None:
        await service.check(identify(existing), request.condition)
        await service.server.access_task.revocations.record_holders(existing, policy)
    # It may have been deleted meanwhile.
    policy = await service.read(complete_policy, request.policy)
    return await service.write(with_hash(policy), request.condition)


async def _delete_policy(service: AclService, request: a.PolicyDeleteRequest) -> str:
    """Delete a policy, and return its name, or an empty text if it did not exist."""
    require_uuid(request.policy_id, "acl policy")
    policy = await service.read(lambda acl: acl.policies.rows.get(request.policy_id))
    if policy is None:
        return ""
    check_policy_deletion(policy)
    await service.check(identify(policy), request.condition)
    await service.server.access_task.revocations.record_holders(policy, None)
    await service.delete(AclDelete(policies=[policy.id]), request.condition)
    return policy.name


def _require_own(service: AclService, token: TokenRow, wanted: Iterable[str], own: Iterable[str]) -> None:
    """Raise `PermissionDenied` if a `wanted` policy or role is not among the token's `own`, unless the token has `acl:read`."""
    if not set(wanted) <= set(own):
        service.resolver.find(token.secret).require(ACL, READ)


def _read_role(acl: AccessControl, request: a.RoleReadRequest) -> QueryResult[AclRole | None]:
    if request.role_name:
        return acl.read(acl.find_role(request.role_name), ROLES, POLICIES)
    require_uuid(request.role_id, "acl role")
    role = acl.roles.rows.get(request.role_id)
    return acl.read(None if role is None else acl.show_role(role), ROLES, POLICIES)


def _list_roles(acl: AccessControl, request: a.RoleListRequest) -> QueryResult[list[AclRole]]:
    roles = [acl.show_role(acl.roles.rows[role_id]) for role_id in sorted(acl.roles.rows)]
    if request.policy:
        roles = [role for role in roles if any(link.id == request.policy for link in role.policies or ())]
    return acl.read(roles, ROLES, POLICIES)


def _show_roles(acl: AccessControl, request: a.RoleBatchRequest) -> list[AclRole]:
    return [acl.show_role(role) for role in acl.linked(dict.fromkeys(request.role_ids or ()), acl.roles)]


def _resolve_roles(service: AclService, acl: AccessControl, request: a.RoleBatchRequest) -> QueryResult[list[AclRole]]:
    """Return the requested roles of the caller's own token. Agents use this to evaluate permissions themselves."""
    token = service.find_caller(acl, request)
    _require_own(service, token, request.role_ids or (), token.roles)
    return QueryResult(0, _show_roles(acl, request), (ROLES,))


async def _set_role(service: AclService, request: a.RoleSetRequest) -> AclRole:
    role = await service.read(complete_role, request.role)
    if (existing := await service.read(lambda acl: acl.roles.rows.get(role.id))) is not None:
        await service.check(identify(existing), request.condition)
        await service.server.access_task.revocations.record_holders(existing, role)
        # It may have been deleted meanwhile.
        role = await service.read(complete_role, request.role)
    stored = await service.write(with_hash(role), request.condition)
    return await service.show_written(AccessControl.show_role, stored)


async def _delete_role(service: AclService, request: a.RoleDeleteRequest) -> str:
    """Delete a role, and return its name, or an empty text if it did not exist."""
    require_uuid(request.role_id, "acl role")
    role = await service.read(lambda acl: acl.roles.rows.get(request.role_id))
    if role is None:
        return ""
    check_role_change(role)
    await service.check(identify(role), request.condition)
    await service.server.access_task.revocations.record_holders(role, None)
    await service.delete(AclDelete(roles=[role.id]), request.condition)
    return role.name
