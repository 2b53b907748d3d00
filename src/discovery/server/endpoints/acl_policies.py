"""`ACL.Policy*` and `ACL.Role*`. They belong to the primary datacenter, and the others replicate them."""

from collections.abc import Callable, Iterable
from typing import Any

from discovery.acl.identity import Identity
from discovery.acl.permissions import ACL
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.acl import AclPolicy, AclRole, TokenRow
from discovery.model.commands import AclDelete, AclSet
from discovery.model.query import QueryResult
from discovery.server.access.tokens import check_policy_deletion, complete_policy, complete_role
from discovery.state.acl import POLICIES, ROLES, with_hash
from discovery.state.lookup import require_uuid

from .acl_base import READ, WRITE, AclService
from .dispatch import Dispatcher


def _stub(policy: AclPolicy) -> a.AclPolicyStub:
    return a.AclPolicyStub(**{name: getattr(policy, name) for name in a.AclPolicyStub.__struct_fields__})


class PolicyEndpoints:
    def __init__(self, service: AclService) -> None:
        self._service = service

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.ACL_POLICY_READ, self._read, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_POLICY_LIST, self._list, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_POLICY_BATCH_READ, self._read_batch, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_POLICY_RESOLVE, self._resolve, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_POLICY_SET, self._set)
        dispatcher.add_endpoint(methods.ACL_POLICY_DELETE, self._delete)

    async def _read(self, request: a.PolicyReadRequest) -> a.PolicyResponse:
        def read(_: Identity | None) -> QueryResult[AclPolicy | None]:
            acl = self._service.acl
            if request.policy_name:
                return acl.read(acl.find_policy(request.policy_name), POLICIES)
            require_uuid(request.policy_id, "acl policy")
            return acl.read(acl.policies.rows.get(request.policy_id), POLICIES)

        return await self._service.reply(a.PolicyResponse, request, "policy", read)

    async def _list(self, request: a.PolicyListRequest) -> a.PolicyListResponse:
        def read(_: Identity | None) -> QueryResult[list[a.AclPolicyStub]]:
            rows = self._service.acl.policies.rows
            return self._service.acl.read([_stub(rows[policy_id]) for policy_id in sorted(rows)], POLICIES)

        return await self._service.reply(a.PolicyListResponse, request, "policies", read)

    async def _read_batch(self, request: a.PolicyBatchRequest) -> a.PolicyBatchResponse:
        def read(_: Identity | None) -> QueryResult[list[AclPolicy]]:
            acl = self._service.acl
            return acl.read(acl.linked(request.policy_ids or (), acl.policies), POLICIES)

        return await self._service.reply(a.PolicyBatchResponse, request, "policies", read)

    async def _resolve(self, request: a.PolicyBatchRequest) -> a.PolicyBatchResponse:
        """Return policies of the caller's own token, for agents that decide themselves."""
        service = self._service

        def read(_: Identity | None) -> QueryResult[list[AclPolicy]]:
            acl, token = service.acl, service.find_caller(request)
            roles = acl.linked(token.roles, acl.roles)
            own = {*token.policies, *(link.id for role in roles for link in role.policies or ())}
            require_own(service, token, request.policy_ids or (), own)
            return QueryResult(0, acl.linked(request.policy_ids or (), acl.policies), (POLICIES,))

        return await service.reply(a.PolicyBatchResponse, request, "policies", read, None)

    async def _set(self, request: a.PolicySetRequest) -> AclPolicy:
        service = self._service
        service.require_enabled()
        if not service.is_primary:
            return await service.forward_to_primary(methods.ACL_POLICY_SET, request)
        await service.authorize(request, WRITE)
        policy: AclPolicy
        (policy,) = await service.write(AclSet(policies=[with_hash(complete_policy(service.acl, request.policy))]))
        return policy

    async def _delete(self, request: a.PolicyDeleteRequest) -> str:
        """Delete a policy, and return its name, or an empty text if it did not exist."""
        service = self._service
        service.require_enabled()
        if not service.is_primary:
            return await service.forward_to_primary(methods.ACL_POLICY_DELETE, request)
        await service.authorize(request, WRITE)
        require_uuid(request.policy_id, "acl policy")
        policy = service.acl.policies.rows.get(request.policy_id)
        if policy is None:
            return ""
        check_policy_deletion(policy)
        await service.write(AclDelete(policies=[policy.id]))
        return policy.name


def require_own(service: AclService, token: TokenRow, wanted: Iterable[str], own: Iterable[str]) -> None:
    """Refuse ids that do not belong to the caller's token, unless it may read everything."""
    if not set(wanted) <= set(own):
        service.resolver.find(token.secret).require(ACL, READ)


class RoleEndpoints:
    def __init__(self, service: AclService) -> None:
        self._service = service

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.ACL_ROLE_READ, self._read, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_ROLE_LIST, self._list, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_ROLE_BATCH_READ, self._read_batch, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_ROLE_RESOLVE, self._resolve, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_ROLE_SET, self._set)
        dispatcher.add_endpoint(methods.ACL_ROLE_DELETE, self._delete)

    def _show(self, roles: Iterable[AclRole], matches: Callable[[AclRole], Any] = lambda role: True) -> list[AclRole]:
        return [shown for role in roles if matches(shown := self._service.acl.show_role(role))]

    async def _read(self, request: a.RoleReadRequest) -> a.RoleResponse:
        def read(_: Identity | None) -> QueryResult[AclRole | None]:
            acl = self._service.acl
            if request.role_name:
                return acl.read(acl.find_role(request.role_name), ROLES, POLICIES)
            require_uuid(request.role_id, "acl role")
            role = acl.roles.rows.get(request.role_id)
            return acl.read(None if role is None else acl.show_role(role), ROLES, POLICIES)

        return await self._service.reply(a.RoleResponse, request, "role", read)

    async def _list(self, request: a.RoleListRequest) -> a.RoleBatchResponse:
        def read(_: Identity | None) -> QueryResult[list[AclRole]]:
            rows, policy = self._service.acl.roles.rows, request.policy
            roles = self._show(
                (rows[role_id] for role_id in sorted(rows)),
                lambda role: not policy or any(link.id == policy for link in role.policies or ()),
            )
            return self._service.acl.read(roles, ROLES, POLICIES)

        return await self._service.reply(a.RoleBatchResponse, request, "roles", read)

    async def _read_batch(self, request: a.RoleBatchRequest) -> a.RoleBatchResponse:
        def read(_: Identity | None) -> QueryResult[list[AclRole]]:
            acl = self._service.acl
            return acl.read(self._show(acl.linked(request.role_ids or (), acl.roles)), ROLES, POLICIES)

        return await self._service.reply(a.RoleBatchResponse, request, "roles", read)

    async def _resolve(self, request: a.RoleBatchRequest) -> a.RoleBatchResponse:
        """Return roles of the caller's own token, for agents that decide themselves."""
        service = self._service

        def read(_: Identity | None) -> QueryResult[list[AclRole]]:
            acl, token = service.acl, service.find_caller(request)
            require_own(service, token, request.role_ids or (), token.roles)
            return QueryResult(0, self._show(acl.linked(request.role_ids or (), acl.roles)), (ROLES,))

        return await service.reply(a.RoleBatchResponse, request, "roles", read, None)

    async def _set(self, request: a.RoleSetRequest) -> AclRole:
        service = self._service
        service.require_enabled()
        if not service.is_primary:
            return await service.forward_to_primary(methods.ACL_ROLE_SET, request)
        await service.authorize(request, WRITE)
        (role,) = await service.write(AclSet(roles=[with_hash(complete_role(service.acl, request.role))]))
        return service.acl.show_role(role)

    async def _delete(self, request: a.RoleDeleteRequest) -> str:
        """Delete a role, and return its name, or an empty text if it did not exist."""
        service = self._service
        service.require_enabled()
        if not service.is_primary:
            return await service.forward_to_primary(methods.ACL_ROLE_DELETE, request)
        await service.authorize(request, WRITE)
        require_uuid(request.role_id, "acl role")
        role = service.acl.roles.rows.get(request.role_id)
        if role is None:
            return ""
        await service.write(AclDelete(roles=[role.id]))
        return role.name
