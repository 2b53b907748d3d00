"""The memory watermark in virtual time, through a client agent and with ACLs."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from discovery.replication import memory_admission
from discovery.state import growth
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, background, running
from tests.framework.command_line import run_in_process
from tests.framework.faults.low_memory import add_limit_file, set_level
from tests.framework.operations.acls import MANAGEMENT, Operator, call
from tests.framework.operations.doctor import examine
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.virtual.doctor import on_machine_of
from tests.framework.waiting import until

ACL = f"""-hcl=acl {{
  enabled = true
  default_policy = "deny"
  tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" dns = "{MANAGEMENT}" }}
}}"""
REJECTED = "not enough memory for new data"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because only virtual time fixes the use of memory."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, 3, clients=1, flags=[ACL, "-hcl=connect { enabled = true }"])
    add_limit_file(*cluster.servers)
    with running(cluster):
        register(cluster.clients[0], "web")
        until(lambda: resolves(cluster, "web"), "the service in DNS")
        yield cluster
        assert not any("Traceback" in agent.log() for agent in cluster.agents)


def succeed(agent: Agent, method: str, path: str, body: object = None) -> Any:
    status, reply = call(agent, method, path, body)
    assert status == 200, reply
    return reply


def is_rejected(agent: Agent, path: str, body: object = None) -> bool:
    status, reply = call(agent, "PUT", path, body)
    assert status == 200 or (status == 503 and REJECTED in reply), (status, reply)
    return bool(status == 503)


def register(client: Agent, name: str, **changes: object) -> None:
    check = {"CheckID": name, "TTL": "1h", "Status": "passing"}
    succeed(client, "PUT", "agent/service/register", {"Name": name, "Port": 80, "Check": check, **changes})


def resolves(cluster: Cluster, name: str) -> bool:
    return bool(cluster.leader().dns(f"{name}.service.consul").rr)


def fail_and_recover(cluster: Cluster, note: str = "") -> None:
    (client,) = cluster.clients
    succeed(client, "PUT", f"agent/check/fail/web?note={note}")
    until(lambda: not resolves(cluster, "web"), "the failure", 3)
    assert succeed(client, "GET", "health/checks/web")[0]["Status"] == "critical"
    succeed(client, "PUT", f"agent/check/pass/web?note={note}")
    until(lambda: resolves(cluster, "web"), "the recovery", 3)


@pytest.mark.effect_of("limits.max_memory")
def test_each_watermark_rejects_more_and_writes_resume(cluster: Cluster, tmp_path: Path) -> None:
    (client,) = cluster.clients
    session = succeed(client, "PUT", "session/create", {"TTL": "1h"})["ID"]
    token = succeed(client, "PUT", "acl/token", {})["AccessorID"]
    set_level(70, *cluster.servers)
    assert not is_rejected(client, "kv/old", "value")

    set_level(75, *cluster.servers)
    external = {"Node": "external", "Address": "10.0.0.9"}
    assert is_rejected(client, "kv/new")
    assert is_rejected(client, "catalog/register", external)
    assert is_rejected(client, "catalog/register", external | {"IsReturning": True})
    assert is_rejected(client, "txn", [{"KV": {"Verb": "set", "Key": "new"}}])
    assert call(client, "POST", "query", {"Name": "q", "Service": {"Service": "web"}})[0] == 503
    assert not is_rejected(client, "session/create")
    assert not is_rejected(client, "acl/token", {})
    assert succeed(client, "PUT", f"kv/lock?acquire={session}") is True
    succeed(client, "GET", "agent/connect/ca/leaf/web")

    set_level(85, *cluster.servers)
    assert is_rejected(client, "session/create")
    assert is_rejected(client, "acl/token", {})
    assert is_rejected(client, f"kv/other-lock?acquire={session}")
    fail_and_recover(cluster, "x" * 2000)
    assert len(succeed(client, "GET", "health/checks/web")[0]["Output"]) < 100
    succeed(client, "PUT", f"session/renew/{session}")
    assert succeed(client, "PUT", f"kv/lock?release={session}") is True
    succeed(client, "DELETE", "kv/old")
    succeed(client, "DELETE", f"acl/token/{token}")
    Operator(client, MANAGEMENT).run("snapshot", "save", str(tmp_path / "backup"))
    Operator(client, MANAGEMENT).run("snapshot", "restore", str(tmp_path / "backup"))

    set_level(50, *cluster.servers)
    until(lambda: not is_rejected(client, "kv/new"), "writes to resume", 3)


@pytest.mark.parametrize("level", [85, 120])
def test_operator_can_take_access_away_at_every_level(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    def build_entry(**actions: str) -> object:
        sources = [{"Name": name, "Action": action} for name, action in actions.items()]
        return {"Kind": "service-intentions", "Name": "cache", "Sources": sources}

    def exact(source: str, destination: str = "db") -> str:
        return f"connect/intentions/exact?source={source}&destination={destination}"

    (client,) = cluster.clients
    monkeypatch.setattr(memory_admission, "RESERVED_COMMANDS", 2)
    allow, deny = {"Action": "allow"}, {"Action": "deny", "Description": "compromised " * 20}
    bodies = [{"SourceName": name, "DestinationName": "db"} for name in "ab"]
    ids = [succeed(client, "POST", "connect/intentions", body | allow)["ID"] for body in bodies]
    succeed(client, "PUT", exact("c"), allow)
    succeed(client, "PUT", "config", build_entry(a="allow", b="allow"))
    set_level(level, *cluster.servers)

    assert is_rejected(client, exact("new"), allow)
    large = {"Meta": {f"k{number}": "x" * 500 for number in range(20)}}
    assert is_rejected(client, f"connect/intentions/{ids[0]}", bodies[0] | deny | large)
    assert [is_rejected(client, exact(f"new-{number}"), deny) for number in range(3)] == [False, False, True]

    # The reserve for new denials is now exhausted.
    succeed(client, "PUT", f"connect/intentions/{ids[0]}", bodies[0] | deny)
    succeed(client, "PUT", exact("b"), deny)
    succeed(client, "PUT", exact("c"), deny)
    succeed(client, "PUT", "config", build_entry(a="deny", b="allow"))
    assert is_rejected(client, "config", build_entry(a="allow", b="deny"))
    assert is_rejected(client, "config", build_entry(a="deny", b="deny", c="deny"))
    assert is_rejected(client, exact("c"), deny | {"Description": "x" * 500})
    succeed(client, "PUT", exact("b", "cache"), deny)
    assert {each["Action"] for each in succeed(client, "GET", "connect/intentions")} == {"deny"}

    assert is_rejected(client, "catalog/deregister-everywhere", {"Node": client.name, "ServiceID": "missing"})
    succeed(client, "PUT", "catalog/deregister-everywhere", {"Node": client.name, "ServiceID": "web"})
    until(lambda: not resolves(cluster, "web"), "the deregistration")


def test_transaction_that_cannot_be_undone_in_memory_is_rejected(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    (client,) = cluster.clients
    for batch in range(80):
        succeed(client, "PUT", "txn", [{"KV": {"Verb": "set", "Key": f"tree/{batch}/{each}"}} for each in range(64)])
    monkeypatch.setattr(growth, "_UNDO_BYTES_PER_KEY", 100_000)
    set_level(74, *cluster.servers)
    assert not is_rejected(client, "txn", [{"KV": {"Verb": "delete-tree", "Key": "tree/0/"}}])
    status, reply = call(client, "PUT", "txn", [{"KV": {"Verb": "delete-tree", "Key": "tree/"}}])
    assert (status, "kv delete -recurse" in reply) == (503, True)
    assert client.get("tree/1/1", f"&token={MANAGEMENT}") == b""
    assert succeed(client, "DELETE", "kv/tree/?recurse") is True


def test_follower_forwards_only_the_large_writes_that_fit_in_its_memory(cluster: Cluster) -> None:
    follower = cluster.followers()[0]
    value = "x" * 300_000
    writes: list[tuple[str, object]] = [(f"kv/large/{number}", value) for number in range(12)]
    writes += [("txn", [{"KV": {"Verb": "set", "Key": f"txn/{number}", "Value": value}}]) for number in range(12)]
    writes += [(f"kv/small/{number}", "x") for number in range(8)]

    def list_rejected() -> list[str]:
        with background(len(writes)) as executor:
            results = [executor.submit(is_rejected, follower, *write) for write in writes]
            return [path for (path, _), result in zip(writes, results, strict=True) if result.result()]

    assert list_rejected() == []
    succeed(follower, "DELETE", "kv/large?recurse")
    set_level(92, follower)
    rejected = list_rejected()
    assert {path.rpartition("/")[0] or path for path in rejected} == {"kv/large", "txn"}
    assert [path for path in rejected if path != "txn" and call(follower, "GET", path)[0] != 404] == []
    assert not is_rejected(follower, *writes[0])


def test_leader_considers_only_the_voters_of_a_quorum(cluster: Cluster) -> None:
    leader = cluster.leader()
    short, other = cluster.followers()
    set_level(90, short)
    assert not is_rejected(leader, "kv/a")
    other.kill()
    keys = (f"kv/{number}" for number in range(1000))
    until(lambda: is_rejected(leader, next(keys)), "the rejection", 10)
    other.start().ready()
    until(lambda: not is_rejected(leader, "kv/b"), "writes to resume")
    set_level(80, other)
    until(lambda: is_rejected(leader, next(keys)), "the rejection", 2)
    assert not is_rejected(leader, "session/create")
    assert cluster.leader() is leader


def test_leader_hands_over_only_to_a_quorum_with_more_memory(cluster: Cluster, back_end: BackEnd) -> None:
    leader = cluster.leader()
    first, _ = cluster.followers()
    set_level(65, first)
    back_end.sleep(2)
    set_level(80, leader)
    back_end.sleep(5)
    assert is_rejected(cluster.clients[0], "kv/a")
    assert cluster.leader() is leader
    set_level(50, first)
    until(lambda: not is_rejected(cluster.clients[0], "kv/a"), "writes to resume", 5)
    assert cluster.leader() is not leader


def test_rejected_services_do_not_delay_other_updates(cluster: Cluster) -> None:
    (client,) = cluster.clients
    set_level(80, *cluster.servers)
    for number in range(70):
        register(client, f"new-{number}")
    fail_and_recover(cluster)
    succeed(client, "PUT", "agent/maintenance?enable=true")
    until(lambda: not resolves(cluster, "web"), "the maintenance", 3)
    succeed(client, "PUT", "agent/maintenance?enable=false")
    until(lambda: resolves(cluster, "web"), "the end of the maintenance", 3)
    assert not resolves(cluster, "new-0")
    assert REJECTED in client.log()
    set_level(50, *cluster.servers)
    until(lambda: resolves(cluster, "new-69"), "the next sync", 35)


@pytest.mark.parametrize("level", [80, 90])
@pytest.mark.parametrize("change", ["tag", "check"])
def test_rejected_change_of_a_service_does_not_stop_its_health_updates(cluster: Cluster, level: int, change: str) -> None:
    (client,) = cluster.clients
    set_level(level, *cluster.servers)
    if change == "tag":
        register(client, "web", Tags=["new"])
    else:
        succeed(client, "PUT", "agent/check/register", {"Name": "z", "ServiceID": "web", "TTL": "1h", "Status": "passing"})
    fail_and_recover(cluster)
    assert "withdrawn" not in client.log()


@pytest.mark.parametrize("service_id", ["web", ""])
def test_new_failing_check_does_not_deregister_the_instance(cluster: Cluster, service_id: str) -> None:
    (client,) = cluster.clients
    set_level(80, *cluster.servers)
    succeed(client, "PUT", "agent/check/register", {"Name": "new", "ServiceID": service_id, "TTL": "1h"})
    until(lambda: not resolves(cluster, "web"), "the failure", 3)
    assert "withdrawn" not in client.log()


def test_recovery_does_not_reveal_the_previous_port(cluster: Cluster) -> None:
    (client,) = cluster.clients
    succeed(client, "PUT", "agent/check/fail/web")
    set_level(90, *cluster.servers)
    register(client, "web", Port=81)
    succeed(client, "PUT", "agent/check/pass/web")
    until(lambda: not succeed(client, "GET", "catalog/service/web"), "the withdrawal", 3)


def test_agent_of_a_server_rejects_new_registrations_above_the_last_watermark(cluster: Cluster) -> None:
    server = cluster.leader()
    register(server, "old")
    set_level(90, *cluster.servers)
    check = {"Name": "new", "ServiceID": "old", "TTL": "1h"}
    assert is_rejected(server, "agent/service/register", {"Name": "new"})
    assert is_rejected(server, "agent/service/register", {"Name": "old", "Port": 80, "Tags": ["new"]})
    assert is_rejected(server, "agent/service/register", {"Name": "old", "Port": 80, "Check": {"CheckID": "new", "TTL": "1h"}})
    assert is_rejected(server, "agent/check/register", check)
    register(server, "old")
    succeed(server, "PUT", "agent/service/deregister/old")


def test_new_leader_accepts_revocations_although_it_must_create_a_token(cluster: Cluster) -> None:
    (client,) = cluster.clients
    token = succeed(client, "PUT", "acl/token", {})["AccessorID"]
    set_level(90, *cluster.servers)
    secret = "5f0c1f0e-7b55-4b6c-9d0e-3c7f3b1a2d44"
    for server in cluster.servers:
        server.kill()
        server.flags += (f'-hcl=acl {{ tokens {{ initial_management = "{secret}" }} }}',)
    for server in cluster.servers:
        server.start()
    until(lambda: call(client, "DELETE", f"acl/token/{token}")[0] == 200, "the revocation", 30)
    assert client.http("GET", f"/v1/acl/token/self?token={secret}")["SecretID"] == secret
    assert is_rejected(client, "acl/token", {})


@pytest.mark.parametrize("event", ["leave", "deregistration"])
def test_agent_returns_with_only_the_services_that_it_had(cluster: Cluster, event: str) -> None:
    (client,) = cluster.clients
    set_level(80, *cluster.servers)
    register(client, "new")
    if event == "leave":
        client.signal(signal.SIGINT)
        client.wait()
    else:
        succeed(client, "PUT", "catalog/deregister", {"Node": client.name})
    until(lambda: not resolves(cluster, "web"), "the deregistration")
    if event == "leave":
        succeed(client.start().ready(), "PUT", "agent/check/pass/web")
    until(lambda: resolves(cluster, "web"), "the return", 130)
    assert not resolves(cluster, "new")


def test_failed_node_leaves_dns_above_the_last_watermark(cluster: Cluster) -> None:
    (client,) = cluster.clients
    set_level(90, *cluster.servers)
    client.kill()
    until(lambda: not resolves(cluster, "web"), "the failure", 60)
    succeed(client.start().ready(), "PUT", "agent/check/pass/web")
    until(lambda: resolves(cluster, "web"), "the return", 60)


def test_secondary_datacenter_copies_a_new_denial_above_the_last_watermark(tmp_path: Path) -> None:
    flags = ("-server", "-bootstrap", ACL, '-hcl=primary_datacenter = "dc1"')
    replication = f'-hcl=acl {{ enable_token_replication = true tokens {{ replication = "{MANAGEMENT}" }} }}'
    primary = Agent(tmp_path, "p", *flags)
    secondary = Agent(tmp_path, "s", *flags, replication, "-datacenter=dc2", f"-retry-join-wan={primary.address}")
    add_limit_file(secondary)

    def create_policy(access: str) -> Any:
        return {
            "ID": succeed(primary, "PUT", "acl/policy", {"Name": access, "Rules": f'key "a" {{ policy = "{access}" }}'})["ID"]
        }

    with ExitStack() as stack:
        for server in (primary, secondary):
            stack.callback(server.kill)
            server.start().ready()
        until(lambda: call(primary, "PUT", "kv/a")[0] == 200, "the management token")
        policies = [create_policy("read")]
        token = succeed(primary, "PUT", "acl/token", {"Policies": policies})
        until(lambda: call(secondary, "GET", "kv/a", token=token["SecretID"])[0] == 404, "the copy of the token")
        set_level(90, secondary)
        role = succeed(primary, "PUT", "acl/role", {"Name": "denied", "Policies": [create_policy("deny")]})
        succeed(primary, "PUT", f"acl/token/{token['AccessorID']}", {"Policies": policies, "Roles": [{"ID": role["ID"]}]})
        until(lambda: call(secondary, "GET", "kv/a", token=token["SecretID"])[0] == 403, "the denial")


def test_doctor_and_log_name_the_largest_consumers(cluster: Cluster) -> None:
    server = cluster.leader()
    succeed(server, "PUT", "kv/large", "x" * 400_000)
    set_level(80, *cluster.servers)
    register(server, "new")
    with on_machine_of(server):
        findings = examine(server, f"-token={MANAGEMENT}")
    finding = findings["error memory"]
    assert '"rejected by the servers"' in findings["error services"]
    assert "writes that add data are rejected" in finding
    assert "keys (39" in finding
    assert "keys 39" in server.log()
    with on_machine_of(cluster.clients[0]):
        assert "its memory is low" in "".join(examine(cluster.clients[0], f"-token={MANAGEMENT}").values())


@pytest.mark.parametrize("value", ["2", "lots", "1MiB"])
def test_invalid_memory_limit_is_rejected(tmp_path: Path, value: str) -> None:
    (path := tmp_path / "a.hcl").write_text(f'data_dir = "{tmp_path}"\nserver = true\nlimits {{ max_memory = "{value}" }}')
    result = run_in_process("validate", str(path), address="", variables={})
    assert result.code == 1
    assert f'limits.max_memory cannot be "{value}"' in result.out + result.err
