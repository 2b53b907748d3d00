"""Decisions of all servers, as operators see them."""

from pathlib import Path

import pytest

from discovery.acl.decision_report import merge
from discovery.acl.identity import PermissionDenied
from discovery.acl.settings import AccessOptions
from discovery.model.acl import AccessDecisions, AccessDecisionsRequest, NeededPermission
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KeyRequest
from tests.framework.server_rig import Node

from .tokens import ROOT, start_protected_cluster

READ_DECISIONS = AccessDecisionsRequest(token=ROOT, accessor_id="accessor of weak")


async def read_key(node: Node, key: str, token: str = "weak") -> None:
    await node.call(methods.KVS_GET, KeyRequest(key=key, token=token, allow_stale=True))


async def test_refusals_of_all_servers_are_listed_together(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3) as (cluster, tokens):
        await tokens.grant("weak")
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            with pytest.raises(PermissionDenied):
                await read_key(node, "a")
        for node in cluster.nodes:
            reply = await node.call(methods.INTERNAL_ACCESS_DECISIONS, READ_DECISIONS)
            assert [(item.accessor_id, item.resource, item.access, item.name, item.count) for item in reply.refused or ()] == [
                ("accessor of weak", "key", "read", "a", 3)
            ]
            assert reply.unreachable == []


async def test_report_mode_records_what_requests_need(tmp_path: Path) -> None:
    access = AccessOptions(enabled=True, allow_by_default=False, report_only=True)
    async with start_protected_cluster(tmp_path, access=access) as (cluster, tokens):
        (node,) = cluster.nodes
        await tokens.grant("weak", "key:read:a")
        await read_key(node, "a")
        await read_key(node, "b")
        reply = await node.call(methods.INTERNAL_ACCESS_DECISIONS, READ_DECISIONS)
        assert reply.needed == [NeededPermission("key", "read", "a"), NeededPermission("key", "read", "b")]
        assert [item.name for item in reply.refused or ()] == ["b"]


def test_unreachable_servers_are_named() -> None:
    assert merge([AccessDecisions(), AccessDecisions(unreachable=["s2"])]) == AccessDecisions(unreachable=["s2"])
