"""`/v1/callers` in whole clusters: the inputs of an answer, the way to a server with records, and other datacenters."""

import asyncio
import json
import signal
from functools import partial
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.features.callers.answer import RESTART_SECONDS
from discovery.features.callers.rpc import install
from discovery.features.callers.schema import CALLERS_READ, ReadRequest
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.requests import RegisterManyRequest, RegisterRequest
from tests.framework.agents import BackEnd, Cluster, run_agent, running
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import until

from .helpers import ENABLED, ask, list_missing, list_uses, register, run_cluster, wait_for_reports

ROOT: Final = "aaaaaaaa-0000-0000-0000-000000000001"
ACLS: Final = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" agent = "{ROOT}" }} }}'


def test_questions_use_the_catalog_and_the_members(tmp_path: Path) -> None:
    with run_cluster(tmp_path) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        for name in ("Web", "db"):
            register(server, name)
        register(server, "db-proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "db"})
        wait_for_reports(cluster)
        client.dns("web.service.consul")
        client.dns("old.service.consul")
        until(lambda: list_uses(client) == [("Web", "c1"), ("old", "c1")], "both lookups")
        assert ask(client, "service=web")["Complete"]
        assert list_uses(client, "missing") == [("old", "c1")]
        assert list_uses(client, "node=s1") == []
        # The cluster is younger than the default period.
        assert [ask(client, "unused")[key] for key in ("Unused", "Lacking", "Complete")] == [["db"], [], False]
        assert ask(client, "unused=false")["Unused"] == []
        for query in ("service=web&unused", "service=", "since=soon", "since=0s", "since=-1h", "peer=east"):
            assert client.status_of("GET", f"/v1/callers?{query}")[0] == 400

        exports = {"Kind": "exported-services", "Name": "default", "Services": [{"Name": "db", "Consumers": [{"Peer": "east"}]}]}
        server.http("PUT", "/v1/config", exports)
        assert list_missing(server, "service=db") == [("dc1", "peers")]
        client.kill()
        until(lambda: list_missing(server, "service=web") == [("c1", "down")], "the failed agent in the answer")
        assert list_uses(server, "service=web") == [("Web", "c1")]


async def test_answers_never_list_services_of_a_failed_bulk_registration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.replication.applier.APPLY_BUDGET", 0.0)
    node = RegisterRequest(node="external", address="10.0.0.1")
    valid = [replace(node, service=NodeService(service=f"web{number}")) for number in range(200)]
    invalid = replace(node, checks=[HealthCheck(check_id="lost", service_id="missing")])
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        collector = await leader.server.context.load_feature(install)
        await leader.call(methods.CATALOG_REGISTER, replace(node, service=NodeService(service="db")))
        writes = []

        async def load_while_registering() -> list[bytes]:
            request = RegisterManyRequest(registrations=[*valid, invalid])
            writes.append(asyncio.create_task(leader.call(methods.CATALOG_REGISTER_MANY, request)))
            while not leader.server.store.catalog.services.any_instance("web0"):
                assert not writes[0].done()
                await asyncio.sleep(0)
            return []

        collector.store = Mock(is_behind=False, load=load_while_registering)
        answer = (await leader.call(CALLERS_READ, ReadRequest(unused=True))).answer
        assert (await writes[0]).errors
        assert answer is not None
        assert answer.unused + answer.unknown == ["db"]


@pytest.mark.effect_of("callers.enabled")
def test_agent_that_turns_the_feature_on_later_has_a_gap(tmp_path: Path, back_end: BackEnd) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    (server,), (client,) = cluster.servers, cluster.clients
    server.flags += (ENABLED,)
    with running(cluster):
        assert list_missing(server) == [("c1", "off")]
        back_end.sleep(RESTART_SECONDS + 15)
        client.signal(signal.SIGTERM)
        client.wait()
        client.flags += (ENABLED,)
        client.start().ready()
        until(lambda: list_missing(server) == [("c1", "gap")], "the gap")


def test_server_without_records_asks_another_one(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    recorder, other, _ = cluster.servers
    recorder.flags += (ENABLED,)
    with running(cluster):
        until(lambda: list_missing(other) == [("s2", "off"), ("s3", "off")], "an answer of the first server")
        recorder.kill()
        status, _, body = other.status_of("GET", "/v1/callers")
        assert (status, body.decode().strip().endswith(": s1")) == (503, True)


def test_tokens_decide_what_an_answer_shows(tmp_path: Path) -> None:
    with run_cluster(tmp_path, flags=[ACLS]) as cluster:
        (client,) = cluster.clients
        root = f"token={ROOT}"
        register(client, "web", root)
        rules = 'service "web" { policy = "read" } node_prefix "" { policy = "read" }'
        client.http("PUT", f"/v1/acl/policy?{root}", {"Name": "web", "Rules": rules})
        token = client.http("PUT", f"/v1/acl/token?{root}", {"Description": "billing", "Policies": [{"Name": "web"}]})
        client.http("GET", f"/v1/health/service/web?token={token['SecretID']}")
        client.http("GET", f"/v1/health/service/db?{root}")
        until(lambda: list_uses(client, root) == [("db", "c1"), ("web", "c1")], "both lookups")
        row = ask(client, root)["Callers"][1]
        assert (row["AccessorID"], row["TokenDescription"]) == (token["AccessorID"], "billing")
        assert token["SecretID"] not in json.dumps(ask(client, root))
        own = ask(client, f"token={token['SecretID']}")
        assert (own["Callers"], own["Hidden"]) == ([row | {"AccessorID": "", "TokenDescription": ""}], True)
        assert [ask(client)[key] for key in ("Callers", "Hidden", "Complete")] == [[], True, False]
        assert client.status_of("GET", "/v1/callers?token=unknown")[0] == 403


@pytest.mark.parametrize("is_enabled", [True, False])
def test_other_datacenter_adds_its_callers_or_is_missing(tmp_path: Path, is_enabled: bool) -> None:
    flags = ("-server", "-bootstrap", "-retry-interval-wan=1s")
    with (
        run_agent(tmp_path, "near", *flags, ENABLED) as near,
        run_agent(tmp_path, "far", *flags, "-datacenter=dc2", f"-retry-join-wan={near.address}", *[ENABLED] * is_enabled) as far,
    ):
        for name in ("web", "db"):
            register(near, name)
        until(partial(far.http, "GET", "/v1/catalog/service/web?dc=dc1"), "a lookup in the other datacenter")
        if is_enabled:
            until(lambda: list_uses(near, "service=web") == [("web", "far")], "the caller in the other datacenter")
            for name in ("web", "web&dc=dc1", "web.service.dc1.consul", "_web._tcp.dc1.dc.consul"):
                assert list_uses(far, f"service={name}") == [("web", "far")]
            assert (list_uses(far, "service=web.service.consul"), list_uses(far, "missing")) == ([], [])
            assert (ask(near, "unused")["Unused"], list_missing(near)) == (["db"], [])
            far.signal(signal.SIGSTOP)
        else:
            status, _, body = far.status_of("GET", "/v1/callers")
            assert (status, b"callers { enabled = true }" in body) == (404, True)
        assert list_missing(near, "service=web") == [("dc2", "datacenter")]
