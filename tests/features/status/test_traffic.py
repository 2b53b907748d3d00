"""Holders, second claimants, splits and overrides in `status`, the history and the metrics."""

import json

import pytest

from tests.framework.agents import HTTP_PORT, Cluster, running
from tests.framework.command_line import run_in_process
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

TOKENS = " ".join(f'{slot} = "{MANAGEMENT}"' for slot in ("initial_management", "agent", "default"))
SETTINGS = f"""acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}
history {{ retention = "1d" }} telemetry {{ prometheus_retention_time = "1h" }}"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("traffic"), 1, clients=1, flags=[f"-hcl={SETTINGS}"])) as cluster:
        yield cluster


@pytest.fixture
def agent(cluster):
    yield cluster.clients[0]
    server = cluster.servers[0]
    for node in ("N1", "N2"):
        server.http("PUT", "/v1/catalog/deregister", {"Node": node})
    for query in server.http("GET", "/v1/query"):
        server.http("DELETE", f"/v1/query/{query['ID']}")


def register(agent, node, name, status, **fields):
    check = {"CheckID": name, "ServiceID": name, "Status": status, "Output": "reported"}
    body = {"Node": node, "Address": f"192.0.2.{node[1]}", "Service": {"Service": name, "Port": 80, **fields}, "Check": check}
    agent.http("PUT", "/v1/catalog/register", body)


def claim(agent, name, first, second):
    for node, status in (("N1", first), ("N2", second)):
        register(agent, node, name, status, Meta={"exclusive": "true"})


def run(agent, *arguments, token=MANAGEMENT):
    return run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": token})


def expect(agent, arguments, code, *texts, token=MANAGEMENT):
    results = []

    def matches():
        results.append(run(agent, *arguments, token=token))
        return results[-1].code == code and all(text in results[-1].out for text in texts)

    try:
        until(matches, "the output")
    except AssertionError as error:
        raise AssertionError(results[-1]) from error
    return results[-1].out


def list_nodes_with_problems(agent):
    return [row["Name"] for row in agent.http("GET", "/v1/internal/ui/node-health")["Nodes"] if "Problem" in row]


def test_critical_standby_is_normal_only_while_the_name_has_a_holder(agent):
    claim(agent, "db", "passing", "critical")
    expect(agent, ["status"], 0, "No service is down or degraded", "Holder of db: db on N1")
    expect(agent, ["status", "db"], 0, "Holder: db on N1", "db on N2 is a standby: nothing to fix")
    assert list_nodes_with_problems(agent) == []
    register(agent, "N1", "db", "critical", Meta={"exclusive": "true"})
    assert "Holder" not in expect(agent, ["status"], 2, "db is down", "0 of 2")
    assert "standby" not in expect(agent, ["status", "db"], 2, "is critical (reported)")
    assert list_nodes_with_problems(agent) == ["N1", "N2"]


def test_second_claimant_is_a_problem_with_a_metric(cluster, agent):
    claim(agent, "pg", "warning", "passing")
    expect(agent, ["status"], 3, "1 service is degraded", "pg on N2: Second claimant", "Holder of pg: pg on N1")
    expect(agent, ["status", "pg"], 3, "with 1 of 2 instances", "Second claimant: pg on N2")
    metrics = cluster.servers[0].status_of("GET", "/v1/agent/metrics?format=prometheus")[2].decode()
    [line] = [each for each in metrics.splitlines() if each.startswith("consul_health_service_claimants")]
    assert ('service="pg"' in line, float(line.split()[-1])) == (True, 2)


def test_hidden_holder_is_neither_named_nor_replaced(agent):
    claim(agent, "kv", "passing", "passing")
    rules = 'service_prefix "" { policy = "read" } node "N2" { policy = "read" }'
    agent.http("PUT", "/v1/acl/policy", {"Name": "n2", "Rules": rules})
    token = agent.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "n2"}]})["SecretID"]
    expect(agent, ["history", "service", "kv"], 0, "holder kv on n1")
    for arguments, code in ((["status"], 1), (["status", "kv"], 1), (["history", "service", "kv"], 0)):
        output = expect(agent, arguments, code, "N2", token=token).lower()
        assert ("n1" in output, "holder" in output) == (False, False)


def test_history_follows_the_holder_and_the_second_claimant(agent):
    claim(agent, "redis", "passing", "passing")
    register(agent, "N1", "redis", "critical", Meta={"exclusive": "true"})
    output = expect(agent, ["history", "service", "-format=json", "redis"], 0, '"holder"', '"deleted"')
    rows = [(row["Kind"], row["Source"], row["Action"]) for row in json.loads(output)["Rows"] if row["Type"] == "object"]
    assert rows[::-1] == [
        ("holder", "redis on n1", "created"),
        ("claimant", "redis on n2", "created"),
        ("holder", "redis on n1", "deleted"),
        ("claimant", "redis on n2", "deleted"),
        ("holder", "redis on n2", "created"),
    ]


def test_split_is_rated_by_the_parts_that_get_traffic(agent):
    register(agent, "N1", "shop", "passing", Tags=["blue"])
    register(agent, "N2", "shop", "passing", Tags=["green"])
    assert run(agent, "query", "split", "shop", "blue=90", "green=10").code == 0
    for name in ([], ["shop"], ["shop.query.consul"]):
        expect(agent, ["status", *name], 0, "Split: shop sends the lookups of shop: 90% to blue, 10% to green.")
    expect(agent, ["status", "shop.query.consul"], 0, "with 2 of 2 instances")
    register(agent, "N2", "shop", "passing", Tags=["gren"])
    for name in ([], ["shop.query.consul"]):
        expect(agent, ["status", *name], 3, "sends 100% to blue: green=10 has no healthy instance")
    assert run(agent, "query", "split", "-force", "shop", "blue=0", "green=100").code == 0
    expect(agent, ["status"], 2, "The split shop sends traffic nowhere.")
    expect(agent, ["status", "shop.query.consul"], 2, "is in no part of the split")
    expect(agent, ["history", "service", "shop"], 0, "query blue=90 green=10 => shop", "query blue=0 green=100 => shop")


def test_override_is_listed_with_its_author_until_it_is_reset(cluster, agent):
    server = cluster.servers[0]
    token = agent.http("PUT", "/v1/acl/token", {"Description": "ann", "ServiceIdentities": [{"ServiceName": "web"}]})
    agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    assert run(server, "services", "set", "-node=c1", "-weight=5", "web", token=token["SecretID"]).code == 0
    expect(server, ["status"], 0, "Overrides of web: 1 instance")
    expect(server, ["status", "web"], 0, "Override: web on c1: -weight=5")
    history = expect(server, ["history", "service", "web"], 0, "override: -weight=5")
    assert "(ann)" in next(line for line in history.splitlines() if "override" in line)
    assert run(agent, "services", "set", "-reset", "web").code == 0
    assert "Override" not in run(server, "status").out
    changes = server.http("GET", "/v1/internal/ui/changes?service=web")["Changes"]
    assert [each.get("Override") for each in changes] == ["-reset", "-weight=5", None]
