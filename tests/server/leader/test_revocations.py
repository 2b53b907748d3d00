"""Records of revoked secrets: expired tokens, their number, and their content."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model import methods
from tests.server.endpoints.test_acl import MANAGED, SECRET, create_token
from tests.server.rig import start_cluster

LEAKED = "a secret that has leaked"


async def test_expired_management_token_is_not_created_again(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        await node.server.context.access_duty.wait_until_ready()
        await node.server.replica.propose(c.AclSet(tokens=[a.TokenRow("a", LEAKED, policies=(GLOBAL_MANAGEMENT.id,), expires=1)]))
        await node.server.context.access_duty.remove_expired()
        cluster.options["access"] = replace(MANAGED, initial_management=LEAKED)
        await node.restart()
        await cluster.leader()
        await node.server.context.access_duty.wait_until_ready()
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
        await node.server.context.access_duty.wait_until_ready()
        assert node.server.store.acl.find_token(SECRET) is None
