"""Tests of the ACL methods that need servers: bootstrap, the leader tasks, and permissions for client agents."""

import asyncio
import threading
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.acl import syntax
from discovery.acl.identity import ANONYMOUS_ACCESSOR, TokenUnknown
from discovery.acl.rules import InvalidRules
from discovery.acl.settings import AccessOptions
from discovery.base.errors import NoLeader, RequestFailed
from discovery.client.token_cache import ClientIdentityResolver
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model.rpc import methods
from discovery.server.leader import access
from discovery.syntax.hcl import Table
from tests.framework.server_rig import TIMEOUT, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.calls import ENABLED, MANAGED, SECRET, bootstrap, create_token


async def create_policy(node: Node, rules: str, policy_id: str = "") -> a.AclPolicy:
    policy = a.AclPolicy(id=policy_id, name="p", rules=rules)
    return await node.call(methods.ACL_POLICY_SET, a.PolicySetRequest(policy=policy, token=SECRET))


async def test_bootstrap_works_once_and_after_a_reset(tmp_path: Path) -> None:
    file = tmp_path / "acl-bootstrap-reset"
    async with start_cluster(tmp_path, 1, access=ENABLED, bootstrap_reset_file=file) as cluster:
        node = await cluster.leader()
        token = await bootstrap(node)
        await node.call(methods.ACL_TOKEN_LIST, a.TokenListRequest(token=token.secret_id))
        with pytest.raises(RequestFailed, match=r"ACL bootstrap no longer allowed \(reset index: \d+\)") as error:
            await bootstrap(node)
        index = error.value.text.rpartition(" ")[2].rstrip(")")
        file.write_text("999")
        with pytest.raises(RequestFailed, match=rf"Invalid bootstrap reset index \(specified 999, reset index: {index}\)"):
            await bootstrap(node)
        file.write_text("soon")
        with pytest.raises(RequestFailed, match="no longer allowed"):
            await bootstrap(node)
        file.write_text(f"{index}\n")
        second = await bootstrap(node)
        assert not file.exists()
        for secret in (token.secret_id, second.secret_id):
            await node.call(methods.ACL_TOKEN_LIST, a.TokenListRequest(token=secret))


async def test_leader_creates_the_configured_token_and_removes_expired_ones(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        token = await create_token(node)
        with pytest.raises(RequestFailed, match="no longer allowed"):
            await bootstrap(node)
        store = node.server.store
        assert store.acl.tokens.rows[ANONYMOUS_ACCESSOR].secret == "anonymous"
        await node.server.replica.propose(c.AclSet(tokens=[a.TokenRow("old", "old", expires=1)]))
        with pytest.raises(TokenUnknown):
            await node.server.identities.resolve("old")
        await node.server.context.access_task.remove_expired()
        assert "old" not in store.acl.tokens.rows
        assert token.accessor_id in store.acl.tokens.rows

        cluster.options["access"] = AccessOptions(enabled=True, initial_management="another secret")
        await node.restart()
        await cluster.leader()
        await wait_until(lambda: node.server.store.acl.find_token("another secret"), "the second management token")
        assert node.server.store.acl.find_token(SECRET) is not None


async def test_initial_tokens_are_created_once(tmp_path: Path) -> None:
    options = AccessOptions(
        enabled=True, allow_by_default=False, initial_management=SECRET, initial_tokens={"agent": "a", "dns": "", "metrics": "m"}
    )
    async with start_cluster(tmp_path, 1, access=options) as cluster:
        node = await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        acl = node.server.store.acl
        policies = {row.secret: [acl.policies.rows[one].name for one in row.policies] for row in acl.tokens.rows.values()}
        assert policies == {"anonymous": [], "a": ["agents"], "m": ["metrics"], SECRET: ["global-management"]}

        deleted = [row.accessor for row in acl.tokens.rows.values() if row.secret == "m"]
        await node.server.replica.propose(c.AclDelete(tokens=deleted))
        await node.restart()
        await cluster.leader()
        await node.server.context.access_task.wait_until_ready()
        assert {row.secret for row in node.server.store.acl.tokens.rows.values()} == {"anonymous", "a", SECRET}


async def test_anonymous_token_exists_as_soon_as_the_configured_one_works(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        acl = (await cluster.leader()).server.store.acl
        await wait_until(lambda: len(acl.tokens.rows) == 2, "both tokens")
        assert acl.tokens.rows[ANONYMOUS_ACCESSOR].create_index < acl.bootstrap_index


async def test_nothing_is_written_before_all_servers_can_read_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers of older versions announce `acls` = 0, and cannot read the commands."""
    monkeypatch.setattr(access, "READY_TIMEOUT", 0.2)
    async with start_cluster(tmp_path, access=MANAGED) as cluster:
        nodes = [cluster.add_node(expect=2, acls="0") for _ in range(2)]
        await asyncio.gather(*(node.start() for node in nodes))
        leader = await cluster.leader()
        (old,) = await cluster.followers()
        with pytest.raises(RequestFailed, match=rf"set acl.enabled on all servers \({old.name}\)"):
            await bootstrap(leader)
        for node in nodes:
            node.tags["acls"] = "1"
            cluster.pool.put(node.member())
        await wait_until(lambda: leader.server.store.acl.find_token(SECRET), "the management token")


async def test_client_agents_learn_at_once_that_permissions_change(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        policy = await create_policy(node, 'key "a" { policy = "read" }')
        token = await create_token(node, policies=[a.AclLink(policy.id)], service_identities=[a.ServiceIdentity("web")])

        async def read(index: int = 0) -> a.Permissions:
            return await node.call(methods.ACL_PERMISSIONS, a.PermissionsRequest(token=token.secret_id, min_query_index=index))

        first = await read()
        assert first.found
        assert [found.name for found in first.policies or ()] == ["p", 'service identity "web"']
        waiting = asyncio.create_task(read(first.index))
        await wait_until(lambda: node.server.blocking_queries.waiting, "the query to wait")
        await create_token(node)
        await create_policy(node, "", policy.id)
        second = await waiting
        assert (second.policies or [])[0].rules == ""
        waiting = asyncio.create_task(read(second.index))
        await wait_until(lambda: node.server.blocking_queries.waiting, "the query to wait")
        await node.call(methods.ACL_TOKEN_DELETE, a.TokenDeleteRequest(token_id=token.accessor_id, token=SECRET))
        assert not (await waiting).found


async def test_deleted_token_is_refused_although_the_follower_is_cut_off(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, access=MANAGED, rpc_hold_time=2) as cluster:
        token = await create_token(await cluster.leader())
        await cluster.wait_for_replication()
        follower, other = await cluster.followers()
        servers = [follower]

        async def call(request: a.PermissionsRequest) -> a.Permissions:
            try:
                return await servers[-1].server.call(methods.ACL_PERMISSIONS, request)
            except NoLeader:
                servers.append(other)
                raise

        # The query must end because of the fault, not after its wait time.
        resolver = ClientIdentityResolver(replace(ENABLED, cache_ttl=600), datacenter="dc1", read=call, wait=call)
        try:
            await resolver.resolve(token.secret_id)
            await wait_until(lambda: follower.server.blocking_queries.waiting, "the query to wait at the follower")
            changes: list[None] = []
            resolver.on_change(token.secret_id, partial(changes.append, None))
            with follower.isolated():
                await other.call(methods.ACL_TOKEN_DELETE, a.TokenDeleteRequest(token_id=token.accessor_id, token=SECRET))
                await wait_until(lambda: changes, "the deletion to reach the resolver")
                with pytest.raises(TokenUnknown):
                    await resolver.resolve(token.secret_id)
        finally:
            await resolver.close()


async def test_question_about_a_token_moves_from_a_silent_leader_to_the_next(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, access=MANAGED, rpc_hold_time=TIMEOUT) as cluster:
        leader = await cluster.leader()
        token = await create_token(leader)
        follower, _ = await cluster.followers()
        endpoints, arrived = leader.server.dispatcher.endpoints, asyncio.Event()

        async def hang(_request: object) -> None:
            arrived.set()
            await asyncio.Future()

        endpoints[methods.ACL_PERMISSIONS] = replace(endpoints[methods.ACL_PERMISSIONS], handler=hang)
        asking = asyncio.create_task(follower.call(methods.ACL_PERMISSIONS, a.PermissionsRequest(token=token.secret_id)))
        await wait_until(lambda: arrived.is_set() or asking.done(), "the question to reach the leader")
        with leader.isolated():
            assert (await asking).found


async def test_agents_resolve_only_the_policies_of_their_caller(tmp_path: Path) -> None:
    """Client agents of Consul read the token, and then its policies and roles."""
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        policy = await create_policy(node, "")
        secret = (await create_token(node, policies=[a.AclLink(policy.id)])).secret_id
        request = a.PolicyBatchRequest(policy_ids=[policy.id], token=secret)
        assert (await node.call(methods.ACL_POLICY_RESOLVE, request)).policies == [policy]
        foreign = a.PolicyBatchRequest(policy_ids=["00000000-0000-0000-0000-000000000001"], token=secret)
        with pytest.raises(Exception, match="Permission denied"):
            await node.call(methods.ACL_POLICY_RESOLVE, foreign)


async def test_leader_names_stored_policies_that_refuse_everything(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        token = await create_token(node)
        policy = a.AclPolicy(id="p", name="unfinished", rules='{"key_prefix": {"": {"policy": "read"}}')
        row = replace(node.server.store.acl.tokens.rows[token.accessor_id], policies=("p",))
        await node.server.replica.propose(c.AclSet(policies=[policy], tokens=[row]))
        with pytest.raises(InvalidRules, match="is never closed"):
            await node.server.identities.resolve(token.secret_id)
        await node.server.context.access_task.report_unreadable_policies()
        (record,) = [record for record in caplog.records if "its rules cannot be read" in record.message]
        assert "unfinished" in str(vars(record))


async def test_only_the_first_use_of_a_policy_parses_it_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = f'key "{tmp_path}" {{ policy = "read" }}'
    loop_thread, on_loop = threading.current_thread(), []

    def read(rules: str) -> Table:
        if rules == text and threading.current_thread() is loop_thread:
            on_loop.append(rules)
        return syntax.read(rules)

    monkeypatch.setattr("discovery.acl.rules.read", read)
    monkeypatch.setattr("discovery.acl.legacy.read", read)
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        policy = await create_policy(node, text)
        legacy = a.LegacyToken(type="client", rules=text)
        await node.call(methods.ACL_LEGACY_APPLY, a.LegacyApplyRequest(op="set", acl=legacy, token=SECRET))
        await node.server.context.access_task.report_unreadable_policies()
        assert on_loop == []

        token = await create_token(node, policies=[a.AclLink(policy.id)])
        queries = [a.AuthorizationQuery("key", str(tmp_path), "read")] * a.MAX_AUTHORIZATIONS
        results = await node.call(
            methods.ACL_AUTHORIZE, a.AuthorizeRequest(requests=queries, explain=True, token=token.secret_id)
        )
        assert [result.explanation and result.explanation.allow for result in results] == [True] * len(queries)
        assert on_loop == [text]


async def test_ignored_denial_is_rejected_only_in_changed_rules(tmp_path: Path) -> None:
    rules = 'key_prefix "" { policy = "read" } namespace "default" { key "a" { policy = "deny" } }'
    policy = a.AclPolicy(id="7c1e4b90-2d3a-4f65-8b17-9a0e5d6c3f42", name="stored", rules=rules)
    async with start_cluster(tmp_path, 1, access=MANAGED) as cluster:
        node = await cluster.leader()
        # Replication from the primary datacenter writes the same command.
        await node.server.replica.propose(c.AclSet(policies=[policy]))
        for policy_id, text in (("", rules), (policy.id, rules + ' operator = "read"')):
            with pytest.raises(InvalidRules, match="would grant more access"):
                await create_policy(node, text, policy_id)
        assert (await create_policy(node, rules, policy.id)).name == "p"
        token = await create_token(node, policies=[a.AclLink(id=policy.id)])
        request = a.AuthorizeRequest(requests=[a.AuthorizationQuery("key", "b", "read")], token=token.secret_id)
        assert [result.allow for result in await node.call(methods.ACL_AUTHORIZE, request)] == [True]
