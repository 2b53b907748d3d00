"""Instances at one agent whose TTL checks have the same ID."""

import json
from contextlib import ExitStack
from pathlib import Path

from tests.framework.agents import Agent, Cluster, current_back_end, running
from tests.framework.waiting import until


def register(agent: Agent, name: str, service_id: str, query: str = "") -> None:
    check = {"CheckID": "alive", "TTL": "30s"}
    agent.http("PUT", f"/v1/agent/service/register{query}", {"Name": name, "ID": service_id, "Check": check})


def test_heartbeats_keep_all_instances_healthy(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        server, client = cluster.agents

        def expect_healthy(*expected: str) -> None:
            path = "/v1/health/service/orders?passing"
            until(lambda: {each["Service"]["ID"] for each in server.http("GET", path)} == {*expected}, f"exactly {expected}", 10)

        def beat() -> None:
            for _ in range(3):
                current_back_end().sleep(15)
                client.http("PUT", "/v1/agent/check/pass/alive")

        for service_id in "abc":
            register(client, "orders", service_id)
        beat()
        expect_healthy(*"abc")
        client.kill()
        client.start().ready()
        beat()
        expect_healthy(*"abc")
        # This instance has the original ID.
        client.http("PUT", "/v1/agent/service/deregister/c")
        beat()
        expect_healthy(*"ab")
        current_back_end().sleep(30)
        expect_healthy()


def test_heartbeat_does_not_reach_a_service_that_its_token_may_not_write(tmp_path: Path) -> None:
    acl = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }'
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap", acl)
    with ExitStack() as stack:
        stack.callback(agent.start().kill)
        token = agent.ready().http("PUT", "/v1/acl/token?token=root", {"ServiceIdentities": [{"ServiceName": "web"}]})["SecretID"]
        for name, service_id in (("pay", "pay"), ("web", "a"), ("web", "b")):
            register(agent, name, service_id, "?token=root")
        update = f"/v1/agent/check/update/alive?token={token}", json.dumps({"Status": "passing"}).encode()
        assert agent.status_of("PUT", *update)[0] == 200
        for service_id in "ab":
            checks = agent.http("GET", "/v1/agent/checks?token=root").values()
            assert [check["ServiceID"] for check in checks if check["Status"] != "passing"] == ["pay"]
            agent.http("PUT", f"/v1/agent/service/deregister/{service_id}?token=root")
        assert agent.status_of("PUT", *update)[0] == 404
