"""`KVS.*`, `Txn.*` and `Session.*` on one server with ACLs. Source: Consul's documentation of these endpoints."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from discovery.acl.identity import PermissionDenied
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError
from discovery.model.records import DirEntry, HealthCheck, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.state import store
from tests.framework.server_rig import Node
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.server.access.tokens import ROOT, start_protected_cluster

SECOND = 10**9


async def write(node: Node, op: str, key: str, token: str = ROOT, **fields: Any) -> bool:
    return await node.call(methods.KVS_APPLY, r.KVSRequest(token=token, op=op, dir_ent=DirEntry(key=key, **fields)))


def kv_op(verb: str, key: str, **fields: Any) -> r.TxnOp:
    return r.TxnOp(kv=r.TxnKVOp(verb=verb, dir_ent=DirEntry(key=key, **fields)))


async def change_session(node: Node, op: str, token: str = ROOT, /, **fields: Any) -> str:
    return await node.call(methods.SESSION_APPLY, r.SessionRequest(token=token, op=op, session=Session(**fields)))


async def create_session(node: Node, name: str = "n1", **fields: Any) -> str:
    await node.register(name, token=ROOT)
    return await change_session(node, "create", node=name, node_checks=[], **fields)


@pytest.mark.parametrize("long_list", [0, 1000])
@in_virtual_time
async def test_keys_are_read_and_written_with_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, long_list: int) -> None:
    monkeypatch.setattr(store, "LONG_LIST", long_list)
    access = AccessOptions(enabled=True, allow_by_default=False, requires_key_list=True)
    async with start_protected_cluster(tmp_path, access=access) as (cluster, tokens):
        node, token = await cluster.leader(), await tokens.grant("t", "key:list:a/*", "key:deny:a/hidden/*")
        for key in ("a/hidden/1", "a/open/1", "b"):
            assert await write(node, "set", key)
        last = (await node.call(methods.KVS_GET, r.KeyRequest(token=token, key="a/open/1"))).entries
        assert last
        listed = await node.call(methods.KVS_LIST, r.KeyRequest(token=token, key="a/"))
        assert (listed.entries, listed.index, listed.results_filtered_by_acls) == (last, last[0].modify_index, True)
        keys = await node.call(methods.KVS_LIST_KEYS, r.KeyListRequest(token=token, prefix="a/", seperator="/"))
        assert (keys.keys, keys.index, keys.results_filtered_by_acls) == (["a/open/"], last[0].modify_index, True)
        assert (await node.call(methods.KVS_LIST, r.KeyRequest(token=ROOT, key="c"))).entries is None
        assert (await node.call(methods.KVS_LIST_KEYS, r.KeyListRequest(token=ROOT, prefix="c"))).keys is None

        # The flag must not reveal whether hidden keys exist.
        assert await write(node, "delete-tree", "a/hidden/")
        assert (await node.call(methods.KVS_LIST, r.KeyRequest(token=token, key="a/"))).results_filtered_by_acls
        assert (await node.call(methods.KVS_LIST_KEYS, r.KeyListRequest(token=token, prefix="a/"))).results_filtered_by_acls
        for refused in (
            lambda: write(node, "set", "a/open/1", token),
            lambda: node.get("b", token=token),
            lambda: node.call(methods.KVS_LIST, r.KeyRequest(token=token, key="b")),
            lambda: node.call(methods.KVS_LIST_KEYS, r.KeyListRequest(token=token, prefix="b")),
        ):
            with pytest.raises(PermissionDenied):
                await refused()


@in_virtual_time
async def test_transactions_are_checked_and_filtered(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        node, token = await cluster.leader(), await tokens.grant("t", "key:write:a")
        assert await write(node, "set", "ab")
        get_all = kv_op("get-tree", "a")
        written = await node.call(methods.TXN_APPLY, r.TxnRequest(token=token, ops=[kv_op("set", "a"), get_all]))
        assert ([each.kv and each.kv.key for each in written.results or ()], written.errors) == (["a", "a"], None)
        read = await node.call(methods.TXN_READ, r.TxnReadRequest(token=token, ops=[get_all]))
        assert ([each.kv and each.kv.key for each in read.results or ()], read.errors, read.known_leader) == (["a"], None, True)
        assert await write(node, "delete", "ab")
        read = await node.call(methods.TXN_READ, r.TxnReadRequest(token=token, ops=[get_all]))
        assert read.results_filtered_by_acls

        kinds: list[tuple[Any, Any]] = [(methods.TXN_APPLY, r.TxnRequest), (methods.TXN_READ, r.TxnReadRequest)]
        for method, request in kinds:
            for key, error in (("b", "Permission denied"), ("a", "index")):
                ops = [kv_op("get", "a"), kv_op("check-index", key, modify_index=1)]
                reply = await node.call(method, request(token=token, ops=ops))
                assert (reply.results, [(each.op_index, error in each.what) for each in reply.errors]) == (None, [(1, True)])
            with pytest.raises(DiscoveryError, match="operation 1 of the transaction is not supported"):
                await node.call(method, request(token=ROOT, ops=[get_all, r.TxnOp()]))
            others = [r.TxnOp(node=r.TxnNodeOp("get")), r.TxnOp(service=r.TxnServiceOp("get"))]
            others.append(r.TxnOp(check=r.TxnCheckOp("get", HealthCheck())))
            assert (await node.call(method, request(token=ROOT, ops=others))).errors


@in_virtual_time
async def test_invalid_writes_are_refused(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, _):
        node = await cluster.leader()
        for refused, error in (
            (lambda: write(node, "get", "a"), "Invalid KVS operation"),
            (lambda: write(node, "set", ""), "Must provide key"),
            (lambda: change_session(node, "destroy"), "Must provide ID"),
            (lambda: change_session(node, "update"), "Invalid session operation"),
            (lambda: change_session(node, "create"), "Must provide Node"),
            (lambda: create_session(node, behavior="keep"), "Invalid Behavior"),
            (lambda: create_session(node, ttl="soon"), "TTL 'soon' invalid"),
            (lambda: create_session(node, ttl="9s"), "must be between"),
            (lambda: create_session(node, ttl="86401s"), "must be between"),
        ):
            with pytest.raises(DiscoveryError, match=error):
                await refused()
        for ttl in ("0s", "10s", "24h"):
            assert await create_session(node, ttl=ttl)
        assert await write(node, "delete-tree", "")
        await change_session(node, "destroy", id="no UUID")


@in_virtual_time
async def test_sessions_need_permission_for_their_node(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        node, token = await cluster.leader(), await tokens.grant("t", "session:read:n1")

        async def read(method: Any, request: Any, **fields: Any) -> tuple[list[str], bool]:
            reply = await node.call(method, request(token=token, **fields))
            return [session.id for session in reply.sessions or ()], reply.results_filtered_by_acls

        assert await read(methods.SESSION_NODE_SESSIONS, r.NodeSpecificRequest, node="n2") == ([], True)
        visible, hidden = await create_session(node), await create_session(node, "n2")
        assert await read(methods.SESSION_LIST, r.DCSpecificRequest) == ([visible], True)
        assert await read(methods.SESSION_NODE_SESSIONS, r.NodeSpecificRequest, node="n1") == ([visible], False)
        assert await read(methods.SESSION_NODE_SESSIONS, r.NodeSpecificRequest, node="n2") == ([], True)
        for field in ("session_id", "session"):
            assert (await read(methods.SESSION_GET, r.SessionSpecificRequest, **{field: visible}))[0] == [visible]
            assert await read(methods.SESSION_GET, r.SessionSpecificRequest, **{field: hidden}) == ([], True)
            with pytest.raises(PermissionDenied):
                await read(methods.SESSION_RENEW, r.SessionSpecificRequest, **{field: visible})
        with pytest.raises(PermissionDenied):
            await change_session(node, "create", token, node="n1", node_checks=[])
        with pytest.raises(PermissionDenied):
            await change_session(node, "destroy", token, id=visible)

        await tokens.grant(token, "session:write:n1")
        for field in ("session_id", "session"):
            assert (await read(methods.SESSION_RENEW, r.SessionSpecificRequest, **{field: visible}))[0] == [visible]
        await change_session(node, "destroy", token, id=visible)
        assert (await read(methods.SESSION_RENEW, r.SessionSpecificRequest, session=visible))[0] == []
        assert await read(methods.SESSION_GET, r.SessionSpecificRequest, session=visible) == ([], True)


@in_virtual_time
async def test_lock_ends_with_its_renewed_session_and_is_then_delayed(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, session_ttl_min=0.1) as (cluster, _):
        node = await cluster.leader()
        first, second = await create_session(node, ttl="500ms", lock_delay=SECOND, behavior="delete"), await create_session(node)
        assert await write(node, "lock", "a", session=first, value=b"1")
        await asyncio.sleep(0.8)
        renewed = await node.call(methods.SESSION_RENEW, r.SessionSpecificRequest(token=ROOT, session=first))
        assert (renewed.index, renewed.known_leader) == (node.server.store.sessions.get(first).index, True)
        await asyncio.sleep(0.8)
        assert await node.get("a", token=ROOT) == b"1"
        await asyncio.sleep(0.8)
        assert await node.get("a", token=ROOT) is None

        assert not await write(node, "lock", "a", session=second)
        assert await write(node, "set", "a")
        ops = [kv_op("set", "a"), kv_op("lock", "b", session=second), kv_op("lock", "a", session=second)]
        reply = await node.call(methods.TXN_APPLY, r.TxnRequest(token=ROOT, ops=ops))
        assert reply.errors == [r.TxnError(op_index=2, what='failed to lock key "a" due to lock delay')]
        await asyncio.sleep(0.5)
        assert await write(node, "lock", "a", session=second)
