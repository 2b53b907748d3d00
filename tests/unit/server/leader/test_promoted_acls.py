"""The bootstrap stays closed in a secondary datacenter that becomes the primary one."""

import asyncio
import copy
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.acl.identities import BUILTIN_POLICIES, GLOBAL_MANAGEMENT
from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.base.errors import RequestFailed
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model.rpc import methods
from discovery.server.execution.datacenters import Datacenters
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.calls import ENABLED, MANAGED, SECRET, bootstrap
from tests.unit.state.store_helpers import apply

from .primaries import Link

ANONYMOUS = a.TokenRow(ANONYMOUS_ACCESSOR, "anonymous")
POLICIES = list(BUILTIN_POLICIES)


async def assert_only_a_reset_opens(node: Node, file: Path) -> a.AclToken:
    with pytest.raises(RequestFailed, match="ACL bootstrap no longer allowed") as error:
        await bootstrap(node)
    assert error.value.status == 403
    await asyncio.to_thread(file.write_text, re.findall(r"\d+", error.value.text)[-1])
    token = await bootstrap(node)
    await node.call(methods.ACL_TOKEN_LIST, a.TokenListRequest(token=token.secret_id))
    return token


@pytest.mark.parametrize("initial_management", ["", SECRET])
@pytest.mark.parametrize("copies", ["nothing", "policies", "tokens"])
async def test_promoted_secondary_refuses_the_bootstrap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copies: str, initial_management: str
) -> None:
    file, tokens = tmp_path / "reset", copy.copy(ENABLED.tokens)
    tokens.replication = SECRET
    secondary = replace(ENABLED, primary_datacenter="main", replicate_tokens=copies == "tokens", tokens=tokens)
    async with (
        start_cluster(tmp_path / "a", 1, access=MANAGED) as first,
        start_cluster(tmp_path / "b", access=secondary, bootstrap_reset_file=file) as second,
    ):
        await first.nodes[0].server.context.access_task.wait_until_ready()
        link = Link(first.nodes[0], node := second.add_node(expect=1))
        monkeypatch.setattr(Datacenters, "call", link.call)
        link.error = link.error if copies == "nothing" else None
        await node.start()
        await second.leader()
        await node.server.context.access_task.wait_until_ready()
        acl = node.server.store.acl
        await wait_until(lambda: copies == "nothing" or acl.policies.rows, "the policies")
        await wait_until(lambda: copies != "tokens" or acl.find_token(SECRET), "the tokens")
        assert not [token for token in acl.tokens.rows.values() if token.local]

        second.options["access"] = replace(ENABLED, initial_management=initial_management)
        for _ in range(2):
            await node.restart()
            await second.leader()
            await node.server.context.access_task.wait_until_ready()
        await assert_only_a_reset_opens(node, file)


@pytest.mark.parametrize(
    "copies",
    [
        c.AclSet(policies=POLICIES),
        c.AclSet(policies=POLICIES, tokens=[ANONYMOUS, a.TokenRow("a", SECRET, policies=(GLOBAL_MANAGEMENT.id,))]),
        c.AclSet(policies=POLICIES, tokens=[ANONYMOUS, a.TokenRow("a", SECRET, legacy_type="management")]),
        c.AclSet(policies=[*POLICIES, a.AclPolicy(id="p", name="p")], tokens=[ANONYMOUS]),
        c.AclSet(policies=POLICIES, tokens=[ANONYMOUS], roles=[a.AclRole(id="r", name="r")]),
    ],
)
async def test_restored_copies_without_bootstrap_index_refuse_the_bootstrap(tmp_path: Path, copies: c.AclSet) -> None:
    """Consul's secondary datacenters and old backups have such states."""
    file, former = tmp_path / "reset", StateStore(SCHEMA)
    apply(former, copies)
    async with start_cluster(tmp_path, 1, access=ENABLED, bootstrap_reset_file=file) as cluster:
        node = await cluster.wait_for_reconciliation()
        await node.server.context.replace_state(former.capture().chunks(), ())
        await assert_only_a_reset_opens(node, file)


async def test_initial_tokens_and_restarts_leave_the_bootstrap_open(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, access=replace(ENABLED, initial_tokens={"agent": "a", "dns": "d"})) as cluster:
        node = await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        await node.restart()
        await cluster.leader()
        assert (await bootstrap(node)).secret_id
