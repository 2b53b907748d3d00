"""Labels, parameters and errors of `/v1/discovery/prometheus`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.operations.acls import MANAGEMENT, call
from tests.framework.waiting import until

PATH = "discovery/prometheus"
ACL = f"""-hcl=primary_datacenter = "dc1" acl {{
  enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }}
}}"""
NODES, SERVICES = 'node_prefix "" { policy = "read" }', 'service_prefix "" { policy = "read" }'
N1 = {"Node": "n1", "Address": "10.0.0.1", "NodeMeta": {"rack-id": "7"}, "TaggedAddresses": {"wan": "192.0.2.1"}}
N2 = {"Node": "n2", "Address": "fd00::2"}
META = {"a-b": "1", "a_b": "2", "c-d_e": "3", "c_d-e": "4"}
CATALOG = [
    N1 | {"Service": {"ID": "web1", "Service": "web", "Port": 80, "Tags": ["v1", "metrics"], "Meta": META}},
    N2
    | {
        "Service": {"ID": "web2", "Service": "web", "Port": 81, "Tags": ["metrics"]},
        "Check": {"Name": "slow", "ServiceID": "web2", "Status": "warning"},
    },
    N2
    | {
        "Service": {"ID": "db1", "Service": "db", "Address": "db.example.com", "Port": 5432},
        "Check": {"Name": "off", "CheckID": "_service_maintenance:db1", "ServiceID": "db1", "Status": "critical"},
    },
    N1
    | {
        "Service": {
            "ID": "proxy1",
            "Service": "web-proxy",
            "Kind": "connect-proxy",
            "Address": "fd00::9",
            "Port": 21000,
            "Proxy": {"DestinationServiceName": "web"},
        },
        "Check": {"Name": "down", "ServiceID": "proxy1", "Status": "critical"},
    },
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("targets"), 1, clients=1, flags=[ACL])) as cluster:
        assert call(cluster.servers[0], "PUT", "catalog/register/bulk", CATALOG)[0] == 200
        yield cluster


def read_groups(agent: Agent, query: str = "", token: str = MANAGEMENT) -> dict[str, Any]:
    status, groups = call(agent, "GET", f"{PATH}?{query}", token=token)
    assert status == 200, groups
    return {group["labels"]["__meta_consul_service_id"]: group for group in groups}


def create_token(agent: Agent, name: str, rules: str, **fields: object) -> Any:
    assert call(agent, "PUT", "acl/policy", {"Name": name, "Rules": rules, **fields})[0] == 200
    return call(agent, "PUT", "acl/token", {"Policies": [{"Name": name}]})[1]


def test_labels_are_those_of_consul_sd_configs(cluster: Cluster) -> None:
    groups = read_groups(cluster.clients[0])
    assert groups["web1"]["labels"] == {
        "__meta_consul_address": "10.0.0.1",
        "__meta_consul_dc": "dc1",
        "__meta_consul_health": "passing",
        "__meta_consul_metadata_rack_id": "7",
        "__meta_consul_node": "n1",
        "__meta_consul_service": "web",
        "__meta_consul_service_address": "",
        "__meta_consul_service_id": "web1",
        "__meta_consul_service_metadata_a_b": "2",
        "__meta_consul_service_metadata_c_d_e": "3",
        "__meta_consul_service_port": "80",
        "__meta_consul_tagged_address_wan": "192.0.2.1",
        "__meta_consul_tags": ",v1,metrics,",
    }
    assert groups["db1"]["labels"]["__meta_consul_tags"] == ",,"
    assert {name: (*group["targets"], group["labels"]["__meta_consul_health"]) for name, group in groups.items()} == {
        "consul": (f"{cluster.servers[0].address}:8300", "passing"),
        "web1": ("10.0.0.1:80", "passing"),
        "web2": ("[fd00::2]:81", "warning"),
        "db1": ("db.example.com:5432", "maintenance"),
        "proxy1": ("[fd00::9]:21000", "critical"),
    }


def test_parameters_select_instances(cluster: Cluster) -> None:
    expected = {
        "service=WEB&service=db": {"web1", "web2", "db1"},
        "service=db&service=web-proxy": {"db1", "proxy1"},
        "service=absent": set(),
        "tag=metrics&stale": {"web1", "web2"},
        "tag=metrics&tag=v1": {"web1"},
        "passing&dc=dc1": {"consul", "web1"},
        "node-meta=rack-id:7": {"web1", "proxy1"},
        "filter=Service.Port==81": {"web2"},
    }
    for agent in cluster.agents:
        assert {query: set(read_groups(agent, query)) for query in expected} == expected


def test_invalid_parameters_are_errors(cluster: Cluster) -> None:
    expected = {"service=": 400, "tag=": 400, "filter=Service": 400, "ns=other": 400, "dc=absent": 500}
    assert {query: call(cluster.clients[0], "GET", f"{PATH}?{query}")[0] for query in expected} == expected
    assert call(cluster.clients[0], "PUT", "event/fire/deploy?service=web&service=db")[0] == 400


def test_token_sees_only_what_health_shows_it(cluster: Cluster) -> None:
    server = cluster.servers[0]
    narrow = create_token(server, "narrow", 'node "n1" { policy = "read" } service "web" { policy = "read" }')
    unused = create_token(server, "unused", NODES + ' service "absent" { policy = "read" }')
    for agent in cluster.agents:
        assert len(read_groups(agent)) == 5
        assert set(read_groups(agent, token=narrow["SecretID"])) == {"web1"}
        assert read_groups(agent, token=unused["SecretID"]) == {}


def test_token_that_can_read_no_instance_is_refused(cluster: Cluster) -> None:
    server = cluster.servers[0]
    expected = {
        "": "anonymous token lacks permission 'service:read'",
        "11111111-2222-3333-4444-555555555555": "ACL not found",
        create_token(server, "nodes", NODES)["SecretID"]: 'service_prefix ""',
        create_token(server, "services", SERVICES)["SecretID"]: 'node_prefix ""',
    }
    for agent in cluster.agents:
        for token, reason in expected.items():
            status, text = call(agent, "GET", PATH, token=token)
            assert (status, reason in text) == (403, True), text


@pytest.mark.parametrize("kind", ["token", "policy"])
def test_revocation_is_an_error_at_once(cluster: Cluster, kind: str) -> None:
    token = create_token(cluster.servers[0], f"revoked-{kind}", f"{NODES} {SERVICES}")
    assert all(read_groups(agent, token=token["SecretID"]) for agent in cluster.agents)
    deleted = token["AccessorID"] if kind == "token" else token["Policies"][0]["ID"]
    assert call(cluster.servers[0], "DELETE", f"acl/{kind}/{deleted}")[0] == 200
    assert [call(agent, "GET", PATH, token=token["SecretID"])[0] for agent in cluster.agents] == [403, 403]


def test_other_datacenter_decides_about_the_token(cluster: Cluster, tmp_path: Path) -> None:
    server, client = cluster.agents
    only_here = create_token(server, "here", f"{NODES} {SERVICES}", Datacenters=["dc1"])["SecretID"]
    only_there = create_token(server, "there", f"{NODES} {SERVICES}", Datacenters=["dc2"])["SecretID"]
    with run_agent(tmp_path, "far", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={server.address}", ACL):
        until(lambda: call(client, "GET", f"{PATH}?dc=dc2", token=only_there)[0] == 200, "the other datacenter")
        assert read_groups(client, "dc=dc2", only_there)["consul"]["labels"]["__meta_consul_dc"] == "dc2"
        assert call(client, "GET", f"{PATH}?dc=dc2", token=only_here)[0] == 403


def test_missing_leader_and_missing_servers_are_errors(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 2, clients=1)) as cluster:
        (follower,), client = cluster.followers(), cluster.clients[0]
        assert all(read_groups(agent) for agent in (follower, client))
        cluster.leader().kill()
        until(lambda: not follower.leader(), "the loss of the leader")
        assert [call(agent, "GET", PATH)[0] for agent in (follower, client)] == [500, 500]
        assert read_groups(follower, "stale")
        follower.kill()
        assert [call(client, "GET", PATH + query)[0] for query in ("", "?stale")] == [500, 500]
