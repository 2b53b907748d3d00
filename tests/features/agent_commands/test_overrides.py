"""`services set` on the instance's own agent and through another one, with ACLs."""

import json

import pytest

from tests.framework.agents import HTTP_PORT, Cluster, running
from tests.framework.command_line import run_in_process
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

TOKENS = " ".join(f'{slot} = "{MANAGEMENT}"' for slot in ("initial_management", "agent", "dns"))
FLAGS = [f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}', '-hcl=history { retention = "1d" }']


def send(agent, method, path, body=None):
    return agent.http(method, f"/v1/{path}{'&' if '?' in path else '?'}token={MANAGEMENT}", body)


def create_token(agent, service):
    return send(agent, "PUT", "acl/token", {"Description": service, "ServiceIdentities": [{"ServiceName": service}]})["SecretID"]


def run(agent, *arguments, token=MANAGEMENT):
    return run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": token})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("overrides"), 1, clients=1, flags=FLAGS)) as cluster:
        yield cluster


@pytest.mark.parametrize("is_remote", [False, True])
def test_override_reaches_dns_and_survives_a_crash(cluster, is_remote):
    server, client = cluster.agents
    name = f"web{is_remote:d}"
    sender, flags = (server, ["-node=c1"]) if is_remote else (client, [])
    send(client, "PUT", "agent/service/register", {"Name": name, "Port": 80, "Tags": ["v1"]})
    token, command = create_token(server, name), ("services", "set", *flags, "-weight=5", "-add-tag=canary", name)
    assert run(sender, *command, token=create_token(server, "other")).code == 1
    assert run(sender, *command, token=token) == (
        0,
        f"{name}: weight 5, tags v1, canary (override: -weight=5 -add-tag=canary)\n",
        "",
    )
    client.kill()
    client.start().ready()
    assert send(client, "GET", f"agent/service/{name}")["Tags"] == ["v1", "canary"]
    [record] = until(lambda: server.dns(f"canary.{name}.service.consul", "SRV").rr, "the canary")
    assert record.rdata.weight == 5
    [result] = json.loads(run(sender, "services", "set", *flags, "-reset", "-format=json", name, token=token).out)
    assert result == {"ID": name, "Weights": {"Passing": 1, "Warning": 1}, "Tags": ["v1"], "Override": ""}
    until(lambda: send(server, "GET", f"catalog/service/{name}?tag=canary") == [], "the reset")


def test_id_selects_one_instance_and_name_selects_all(cluster):
    _, client = cluster.agents
    for service_id, name in (("api", "api"), ("api-2", "api"), ("db-1", "db"), ("db-2", "db")):
        send(client, "PUT", "agent/service/register", {"ID": service_id, "Name": name})
    for name, ids in (("api", ["api"]), ("db", ["db-1", "db-2"])):
        assert [each["ID"] for each in json.loads(run(client, "services", "set", "-weight=2", "-format=json", name).out)] == ids


@pytest.mark.parametrize(
    ("arguments", "message"),
    [((), "Pass -weight"), (("-weight=0",), "use maintenance mode"), (("-node=c1", "-add-tag="), "is empty")],
)
def test_invalid_command_says_what_to_do(cluster, arguments, message):
    _, client = cluster.agents
    send(client, "PUT", "agent/service/register", {"Name": "cache"})
    result = run(client, "services", "set", *arguments, "cache")
    assert (result.code, message in result.err) == (1, True)
