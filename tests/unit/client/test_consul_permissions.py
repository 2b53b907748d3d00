"""Permissions that a client agent reads from Consul's servers, with the RPC methods that they have."""

from typing import Any

from discovery.client.consul_permissions import read_permissions
from discovery.model.acl import (
    AclLink,
    AclPolicy,
    AclRole,
    AclToken,
    PermissionsRequest,
    PolicyBatchResponse,
    PolicyText,
    RoleBatchResponse,
    ServiceIdentity,
    TokenResponse,
)
from discovery.model.rpc import methods


class Servers:
    """Servers with one token, which has a policy of its own and a role with two more."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self.replies: dict[str, Any] = {
            methods.ACL_TOKEN_READ: TokenResponse(
                index=7, token=AclToken(accessor_id="a", policies=[AclLink("p1")], roles=[AclLink("r")])
            ),
            methods.ACL_ROLE_RESOLVE: RoleBatchResponse(
                roles=[AclRole(policies=[AclLink("p1"), AclLink("p2")], service_identities=[ServiceIdentity("web")])]
            ),
            methods.ACL_POLICY_RESOLVE: PolicyBatchResponse(
                policies=[AclPolicy(name="one", rules="1"), AclPolicy(name="two", rules="2", datacenters=["dc2"])]
            ),
        }

    async def call(self, method: Any, request: Any) -> Any:
        self.calls.append((method, request))
        return self.replies[method]


async def test_policies_roles_and_identities_are_combined() -> None:
    servers = Servers()
    found = await read_permissions(servers.call, PermissionsRequest(datacenter="dc1", token="secret"))
    assert (found.found, found.accessor_id, found.index) == (True, "a", 7)
    assert found.policies is not None
    assert found.policies[0] == PolicyText("one", "1")
    assert [policy.name for policy in found.policies] == ["one", 'service identity "web"']
    assert servers.calls[-1][1].policy_ids == ["p1", "p2"]
    assert {request.token for _, request in servers.calls} == {"secret"}


async def test_unknown_token_is_not_found() -> None:
    servers = Servers()
    servers.replies[methods.ACL_TOKEN_READ] = TokenResponse(index=7)
    assert not (await read_permissions(servers.call, PermissionsRequest(datacenter="dc1"))).found
    assert servers.calls[0][1].token_id == "anonymous"
