"""Sessions, prepared queries and settings above a limit, as old logs and backups have them."""

import asyncio
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.features.mesh import schema as mesh
from discovery.features.mesh.ca.certificates import create_intermediate_request, create_key
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.model.acl import AuthMethod, TokenRow
from discovery.model.records import PreparedQuery, QueryDNS, QueryService, QueryTemplate, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from tests.agents.security.cost.counting import count_work
from tests.features.cases import CLUSTER_ID
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.calls import destroy_session, exists, renew
from tests.unit.state.store_helpers import uuid

ZEROS: Final = "0s" * 50_000
MAX_CALLS: Final = 20_000
SESSION: Final = Session(id=uuid(1), node="worker", behavior="release", ttl=ZEROS + "1h")
QUERY: Final = PreparedQuery(id=uuid(2), name="q", service=QueryService(service="web"), dns=QueryDNS(ttl=ZEROS + "1s"))
TEMPLATE: Final = PreparedQuery(
    id=uuid(3), name="t", service=QueryService(service="${name.full}" * 5000), template=QueryTemplate(type="name_prefix_match")
)


async def store(node: Node, *objects: Session | PreparedQuery) -> None:
    await node.register("worker")
    for each in objects:
        if isinstance(each, Session):
            await node.server.context.propose(c.SessionChange(r.SessionRequest(op="create", session=each)))
        else:
            await node.server.context.propose(c.PreparedQueryChange(r.PreparedQueryRequest(op="create", query=each)))


async def test_server_starts_names_the_objects_and_deletes_them(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def list_named() -> set[Any]:
        text = str([vars(record) for record in caplog.records if record.levelname == "WARNING"])
        return {each.id for each in (SESSION, QUERY, TEMPLATE) if each.id in text}

    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await store(only, SESSION, QUERY, TEMPLATE)
        await only.restart()
        await wait_until(lambda: list_named() == {SESSION.id, QUERY.id, TEMPLATE.id}, "the warnings")
        assert only.server.store.sessions.list_with_ttl()[0].ttl == SESSION.ttl
        await destroy_session(only, SESSION.id)
        for query in (QUERY, TEMPLATE):
            await only.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="delete", query=PreparedQuery(id=query.id)))
        assert not exists(only, SESSION.id)
        assert only.server.store.queries.list_all().value == []


async def test_server_names_auth_methods_and_tokens_of_logins(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def has_warning(name: str) -> bool:
        return any(name in str(vars(record)) for record in caplog.records if record.levelname == "WARNING")

    method = AuthMethod(name="slow-method", type="jwt", config={"expirationLeeway": ZEROS})
    token = TokenRow(uuid(5), uuid(6), description=ZEROS, auth_method=method.name, local=True)
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await cluster.leader()
        await only.server.context.propose(c.AclSet(auth_methods=[method]))
        await only.server.context.propose(c.AclSet(tokens=[token]))
        await only.restart()
        await wait_until(lambda: has_warning(method.name) and has_warning(token.accessor), "the warnings")


async def test_stored_texts_are_not_parsed(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await store(only, SESSION, QUERY, TEMPLATE)
        only.server.leader_tasks.sessions.stop()
        with count_work() as work:
            only.server.leader_tasks.sessions.update(only.server.store)
            assert await renew(only, SESSION.id)
            reply = await only.call(methods.PREPARED_QUERY_EXECUTE, r.PreparedQueryExecuteRequest(query_id_or_name="q"))
        assert work.calls < MAX_CALLS
        assert reply.dns.ttl == ""
        with pytest.raises(RequestFailed, match="too large, replace or delete it"):
            await only.call(methods.PREPARED_QUERY_EXECUTE, r.PreparedQueryExecuteRequest(query_id_or_name="t1"))


async def test_session_does_not_expire_early(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await store(only, replace(SESSION, ttl=ZEROS + "24h"), replace(SESSION, id=uuid(4), ttl=ZEROS))
        timers = only.server.leader_tasks.sessions
        now = asyncio.get_running_loop().time()
        timers.stop()
        timers.update(only.server.store)
        assert list(timers._timers) == [SESSION.id]
        assert timers._timers[SESSION.id].when() >= now + 2 * 86400


async def test_ca_with_a_long_duration_signs(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, connect_ca={"ClusterID": CLUSTER_ID}) as cluster:
        (only,) = cluster.nodes
        await wait_until(lambda: only.server.store.feature(MeshState).connect_ca.roots().value, "the root")
        state = only.server.store.feature(MeshState).connect_ca
        ca = state.ca().value
        assert ca is not None
        changed = replace(ca, config={**ca.config, "LeafCertTTL": ZEROS + "72h"})
        await only.server.context.propose(mesh.CaChange(changed, state.roots().value, ca.version))
        request = create_intermediate_request(create_key("ec", 256), f"{CLUSTER_ID}.consul")
        assert await only.call(mesh.CONNECT_CA_SIGN_INTERMEDIATE, mesh.CaSignRequest(csr=request))
