"""Records of revoked secrets: expired tokens, their number, and their content."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model.rpc import methods
from tests.framework.server_rig import start_cluster
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.server.calls import MANAGED, SECRET, create_token

LEAKED = "a secret that has leaked"


async def test_expired_management_token_is_not_created_again(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        await node.server.replica.propose(c.AclSet(tokens=[a.TokenRow("a", LEAKED, policies=(GLOBAL_MANAGEMENT.id,), expires=1)]))
        await node.server.context.access_task.remove_expired()
        cluster.options["access"] = replace(MANAGED, initial_management=LEAKED)
        await node.restart()
        await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        assert LEAKED.encode() not in b"".join(node.server.store.capture().chunks())


async def test_only_records_of_configured_secrets_are_permanent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.server.leader.revocations.MAX_RECENT", 2)
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        operator, *others = [await create_token(node, policies=[a.AclLink(GLOBAL_MANAGEMENT.id)]) for _ in range(5)]
        initial = node.server.store.acl.find_token(SECRET)
        assert initial is not None
        for accessor in [initial.accessor, *(token.accessor_id for token in others)]:
            await node.call(methods.ACL_TOKEN_DELETE, a.TokenDeleteRequest(token_id=accessor, token=operator.secret_id))
        assert len(node.server.store.acl.roles.rows) == 3
        await node.restart()
        await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        assert node.server.store.acl.find_token(SECRET) is None


@in_virtual_time
@pytest.mark.parametrize("has_role", [False, True])
@pytest.mark.parametrize("loss", ["none", "token updated", "link changed", "link deleted", "policy changed", "policy deleted"])
async def test_deleted_token_that_could_manage_acls_is_not_created_again(tmp_path: Path, has_role: bool, loss: str) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        ordinary = await create_token(node)
        policy = a.AclPolicy(name="admin", rules='acl = "write"')
        policy = await node.call(methods.ACL_POLICY_SET, a.PolicySetRequest(policy=policy, token=SECRET))
        role = a.AclRole(name="admin", policies=[a.AclLink(policy.id)])
        role = await node.call(methods.ACL_ROLE_SET, a.RoleSetRequest(role=role, token=SECRET))
        token = await (create_token(node, roles=[a.AclLink(role.id)]) if has_role else create_token(node, policies=role.policies))
        if loss == "token updated":
            updated = replace(token, roles=None, policies=None)
            await node.call(methods.ACL_TOKEN_SET, a.TokenSetRequest(acl_token=updated, token=SECRET))
        elif loss == "link changed" and has_role:
            await node.call(methods.ACL_ROLE_SET, a.RoleSetRequest(role=replace(role, policies=None), token=SECRET))
        elif loss == "link deleted" and has_role:
            await node.call(methods.ACL_ROLE_DELETE, a.RoleDeleteRequest(role_id=role.id, token=SECRET))
        elif loss.endswith("changed"):
            changed = replace(policy, rules='acl = "read"') if loss == "policy changed" else replace(policy, datacenters=["far"])
            await node.call(methods.ACL_POLICY_SET, a.PolicySetRequest(policy=changed, token=SECRET))
        elif loss.endswith("deleted"):
            await node.call(methods.ACL_POLICY_DELETE, a.PolicyDeleteRequest(policy_id=policy.id, token=SECRET))
        for each in (token, ordinary):
            await node.call(methods.ACL_TOKEN_DELETE, a.TokenDeleteRequest(token_id=each.accessor_id, token=SECRET))
        cluster.options["access"] = replace(MANAGED, initial_management=token.secret_id)
        await node.restart()
        await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        assert node.server.store.acl.find_token(token.secret_id) is None
        assert sum(each.name.startswith(a.REVOCATION_PREFIX) for each in node.server.store.acl.roles.rows.values()) == 1
