"""Attacks with narrow tokens on reserved names, on the agent's own token, and on names in errors and headers."""

import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running, time_of_day
from tests.framework.waiting import until

MANAGEMENT: Final = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
ACL: Final = f"""
acl {{
  enabled = true
  default_policy = "deny"
  tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }}
}}
"""
MARKER: Final = b"deregistered everywhere"
TTL: Final = {"Name": "x", "TTL": "1h"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("names"), 1, clients=1, flags=[f"-hcl={ACL}"])) as cluster:
        for agent in cluster.agents:
            until(lambda: manage(agent, "GET", f"health/node/{agent.name}"), "the registration of the node")  # noqa: B023
        yield cluster


def send(agent: Agent, method: str, path: str, token: str, body: object = None) -> tuple[int, dict[str, str], bytes]:
    return agent.status_of(method, f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)


def manage(agent: Agent, method: str, path: str, body: object = None) -> Any:
    return agent.http(method, f"/v1/{path}{'&' if '?' in path else '?'}token={MANAGEMENT}", body)


def grant(cluster: Cluster, *permissions: str) -> str:
    """Return the secret of a new token. A permission is `resource:name:policy`."""
    rules = "\n".join('{} "{}" {{ policy = "{}" }}'.format(*permission.split(":")) for permission in permissions)
    policy = manage(cluster.servers[0], "PUT", "acl/policy", {"Name": str(uuid4()), "Rules": rules})
    return str(manage(cluster.servers[0], "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"])


def register(agent: Agent, token: str, body: dict[str, Any]) -> None:
    """Register a service with an agent, and wait until the catalog has it."""
    assert send(agent, "PUT", "agent/service/register", token, body)[0] == 200
    until(lambda: manage(agent, "GET", f"catalog/service/{body['Name']}"), "the sync")


# --- Reserved IDs -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "check_id",
    ["serfHealth", "SERFHEALTH", "_node_maintenance", "_Node_Maintenance", "_service_maintenance:pay", "externalNodeHealth"],
)
def test_service_cannot_take_reserved_check_id(cluster: Cluster, check_id: str) -> None:
    client, token, node = cluster.clients[0], grant(cluster, "service:shop:write"), str(uuid4())
    register(client, token, {"Name": "shop"})
    manage(client, "PUT", "catalog/register", {"Node": node, "Address": "192.0.2.1", "Service": {"Service": "shop"}})
    check = {"CheckID": check_id, "Name": "x", "ServiceID": "shop", "Node": node}
    registration = {"Node": node, "SkipNodeUpdate": True}
    requests: list[tuple[str, object]] = [
        ("agent/check/register", TTL | {"ID": check_id, "ServiceID": "shop"}),
        ("agent/check/register", TTL | {"Name": check_id, "ServiceID": "shop"}),
        ("agent/service/register", {"Name": "shop", "Checks": [TTL | {"CheckID": check_id}]}),
        ("catalog/register", registration | {"Check": check}),
        ("catalog/register", registration | {"Checks": [{"Name": check_id, "ServiceID": "shop"}]}),
        ("catalog/register/bulk", [registration | {"Check": check}]),
        ("txn", [{"Check": {"Verb": "set", "Check": check}}]),
        ("txn", [{"Check": {"Verb": "cas", "Check": check}}]),
    ]
    for path, body in requests:
        status, _, text = send(client, "PUT", path, token, body)
        assert status == 403 or (status >= 400 and b"is reserved" in text), (path, status, text)
    assert manage(client, "GET", f"health/node/{node}") == []


def test_agent_refuses_its_other_internal_ids(cluster: Cluster) -> None:
    client, token = cluster.clients[0], grant(cluster, "service:shop:write")
    bodies = [{"Name": "shop", "ID": "Consul"}, {"Name": "shop", "Check": TTL | {"CheckID": "_lost_check:a"}}]
    assert [send(client, "PUT", "agent/service/register", token, body)[0] for body in bodies] == [400, 400]


def test_service_token_removes_neither_locks_nor_other_services(cluster: Cluster) -> None:
    client, token = cluster.clients[0], grant(cluster, "service:shop:write")
    register(client, MANAGEMENT, {"Name": "pay"})
    session = manage(client, "PUT", "session/create", {})["ID"]
    assert manage(client, "PUT", f"kv/lock?acquire={session}", b"")
    for path, body in [
        ("service/register", {"Name": "shop"}),
        ("check/register", TTL | {"ID": "SERFHEALTH", "ServiceID": "shop"}),
        ("check/deregister/SERFHEALTH", None),
        ("service/register", {"Name": "shop", "ID": "PAY"}),
        ("service/deregister/PAY", None),
        ("check/register", TTL | {"ID": "_node_maintenance", "ServiceID": "shop"}),
    ]:
        send(client, "PUT", f"agent/{path}", token, body)
    for enable in ("true", "false"):
        manage(client, "PUT", f"agent/maintenance?enable={enable}")
        wanted = enable == "true"
        until(lambda: ("Node Maintenance" in str(manage(client, "GET", f"health/node/{client.name}"))) == wanted, "the mode")  # noqa: B023
    assert manage(client, "GET", "kv/lock")[0]["Session"] == session
    assert manage(client, "GET", "catalog/service/pay")


def test_restart_does_not_make_a_refused_id_the_agents_own(cluster: Cluster, tmp_path: Path) -> None:
    server, token = cluster.servers[0], grant(cluster, "service:shop:write")
    # The sync would remove an instance that the agent may read.
    own = grant(cluster, "node:blind:write", "service:shop:read")
    settings = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ agent = "{own}" }} }}'

    def list_ids() -> set[str]:
        return set((manage(server, "GET", "catalog/node/blind") or {}).get("Services", ()))

    with run_agent(tmp_path, "blind", settings, f"-retry-join={server.address}", "-retry-interval=1s") as agent:
        until(lambda: manage(server, "GET", "health/node/blind"), "the registration of the node")
        manage(server, "PUT", "catalog/register", {"Node": "blind", "SkipNodeUpdate": True, "Service": {"Service": "foreign"}})
        assert send(agent, "PUT", "agent/service/register", token, {"Name": "shop", "ID": "foreign"})[0] == 200
        until(lambda: "Service registration blocked by ACLs" in agent.log(), "the rejection")
        assert send(agent, "PUT", "agent/service/register", token, {"Name": "shop", "ID": "first"})[0] == 200
        until(lambda: "first" in list_ids(), "the sync")
        agent.kill()
        agent.start().ready()
        until(lambda: send(agent, "GET", "agent/self", MANAGEMENT)[0] == 200, "the start")
        for service_id in ("foreign", "first"):
            assert send(agent, "PUT", f"agent/service/deregister/{service_id}", token)[0] == 200
        until(lambda: "first" not in list_ids(), "the deregistration")
        assert list_ids() == {"foreign"}


# --- Markers ----------------------------------------------------------------------------------------------------------


def test_only_markers_are_stored_under_their_names(cluster: Cluster) -> None:
    node = cluster.clients[0].name
    register(cluster.clients[0], MANAGEMENT, {"Name": "marked"})
    key, session = f"_dismissed/{node}/marked", manage(cluster.clients[0], "PUT", "session/create", {})["ID"]
    for permission in ("service:marked:write", f"node:{node}:write"):
        token = grant(cluster, "key_prefix::deny", permission)
        for agent in cluster.agents:
            for path, value in [
                (key, b"x" * 400_000),
                (key, b"x"),
                (key, b""),
                (f"{key}?cas=0", MARKER + b"x"),
                (f"{key}?acquire={session}", MARKER),
                (f"{key}?flags={int(time_of_day() + 86400) * 1000}", MARKER),
                (f"{key}/{'x' * 2000}", MARKER),
                (f"_dismissed/{node.upper()}/marked", MARKER),
            ]:
                assert send(agent, "PUT", f"kv/{path}", token, value)[0] == 403, path
            assert send(agent, "PUT", "txn", token, [{"KV": {"Verb": "set", "Key": key, "Value": "eA=="}}])[0] == 409
            assert send(agent, "GET", f"kv/{key}", MANAGEMENT)[0] == 404


@pytest.mark.parametrize("way", ["endpoint", "key", "transaction"])
def test_marker_removes_only_the_service_that_its_writer_may_write(cluster: Cluster, way: str) -> None:
    server, client, own, victim = cluster.servers[0], cluster.clients[0], f"own-{way}", f"victim-{way}"
    token, instance = grant(cluster, f"service:{own}:write"), {"Node": client.name, "ServiceID": victim}
    key, flags = f"_dismissed/{client.name}/{victim}", int(time_of_day() + 600) * 1000
    operation = {"Verb": "set", "Key": key, "Flags": flags, "Value": base64.b64encode(MARKER).decode()}
    path, body, status = {
        "endpoint": ("catalog/deregister-everywhere", instance, 200),
        "key": (f"kv/{key}?flags={flags}", MARKER, 200),
        "transaction": ("txn", [{"KV": operation}], 409),
    }[way]
    register(client, MANAGEMENT, {"Name": victim})
    register(client, token, {"Name": own})
    client.kill()
    manage(server, "PUT", "catalog/deregister", instance)
    taken = {"Node": client.name, "SkipNodeUpdate": True, "Service": {"Service": own, "ID": victim}}
    statuses = [
        send(server, "PUT", "catalog/register", token, taken)[0],
        send(server, "PUT", path, token, body)[0],
        send(server, "PUT", "catalog/deregister-everywhere", token, instance | {"ServiceID": own})[0],
    ]
    manage(server, "PUT", "catalog/deregister", instance)
    reader = grant(cluster, "node_prefix::read")
    listing = send(server, "GET", f"kv/_dismissed/{client.name}/?keys", reader)[2]
    client.start().ready()
    assert (statuses, own.encode() in listing) == ([200, status, 200], False)
    until(lambda: own not in manage(client, "GET", "agent/services"), "the removal of the writer's service")
    until(lambda: manage(server, "GET", f"catalog/service/{victim}"), "the return of the other service")


# --- Aliases ----------------------------------------------------------------------------------------------------------


def test_alias_shows_only_what_its_token_may_read(cluster: Cluster) -> None:
    client, narrow = cluster.clients[0], grant(cluster, "service_prefix:spy:write")
    wide = grant(cluster, "service:spy:write", "service:vault:read", "node_prefix::read")
    register(client, narrow, {"Name": "spy"})
    register(client, narrow, {"Name": "spy", "ID": "reused"})

    def add_alias(check_id: str, token: str, service: str, node: str = "") -> None:
        body = {"Name": check_id, "ServiceID": "spy", "AliasService": service, "AliasNode": node}
        assert send(client, "PUT", "agent/check/register", token, body)[0] == 200

    def read_output(check_id: str) -> str:
        return str(manage(client, "GET", "agent/checks")[check_id]["Output"])

    add_alias("early", narrow, "vault")
    add_alias("formerly-own", narrow, "reused")
    until(lambda: "passing" in read_output("formerly-own") or "No checks" in read_output("formerly-own"), "the own service")
    manage(client, "PUT", "agent/service/deregister/reused")
    for service_id in ("vault", "reused"):
        register(client, MANAGEMENT, {"Name": "vault", "ID": service_id, "Check": TTL})
        manage(client, "PUT", f"agent/check/fail/service:{service_id}?note=password")
    add_alias("late", narrow, "VAULT")
    add_alias("with-node", narrow, "vault", client.name)
    add_alias("permitted", wide, "vault")
    until(lambda: "password" in read_output("permitted"), "the output for a token that may read it")
    for check_id in ("early", "formerly-own", "late", "with-node"):
        assert "could not be found" in until(lambda: read_output(check_id), "the first result")  # noqa: B023


# --- Errors and headers -----------------------------------------------------------------------------------------------


def test_refusal_names_only_what_the_request_named(cluster: Cluster) -> None:
    client, narrow = cluster.clients[0], grant(cluster, "service:shop:write", "query:mine:write", "node:mine:write")
    register(client, narrow, {"Name": "shop"})
    register(client, MANAGEMENT, {"Name": "hidden-service", "ID": "s1", "Check": TTL | {"CheckID": "c1"}})
    node_id, on_client = str(uuid4()), {"Node": client.name, "SkipNodeUpdate": True}
    manage(client, "PUT", "catalog/register", {"Node": "hidden-node", "ID": node_id, "Address": "192.0.2.2"})
    session = manage(client, "PUT", "session/create", {"Node": "hidden-node", "Checks": []})["ID"]
    query = manage(client, "POST", "query", {"Name": "hidden-query", "Service": {"Service": "a"}})["ID"]
    allow = {"SourceName": "hidden-source", "DestinationName": "hidden-service", "Action": "allow"}
    intention = manage(client, "POST", "connect/intentions", allow)["ID"]
    requests: list[tuple[str, str, object]] = [
        *(("GET", f"agent/{path}/s1", None) for path in ("service", "health/service/id")),
        *(("PUT", f"agent/service/{path}", None) for path in ("deregister/s1", "maintenance/s1?enable=true", "drain/s1")),
        *(("PUT", f"agent/check/{verb}/c1", None) for verb in ("pass", "warn", "fail", "update", "run", "deregister")),
        ("PUT", "agent/service/register", {"Name": "shop", "ID": "s1"}),
        ("PUT", "agent/service/register", {"Name": "shop", "Check": TTL | {"CheckID": "c1"}}),
        ("PUT", "agent/check/register", TTL | {"ServiceID": "s1"}),
        ("PUT", "agent/check/register", TTL | {"ID": "c1", "ServiceID": "shop"}),
        ("PUT", f"agent-command/{client.name}", {"Action": "drain", "ServiceID": "s1"}),
        ("PUT", "catalog/register", on_client | {"Service": {"Service": "shop", "ID": "s1"}}),
        ("PUT", "catalog/register", on_client | {"Check": {"Name": "x", "ServiceID": "s1"}}),
        ("PUT", "catalog/register", on_client | {"Check": {"Name": "c1", "ServiceID": "shop"}}),
        ("PUT", "catalog/register", {"Node": "mine", "ID": node_id, "Address": "192.0.2.3"}),
        ("PUT", "catalog/deregister", {"Node": "HIDDEN-NODE"}),
        ("PUT", "txn", [{"Service": {"Verb": "delete", "Node": client.name, "Service": {"Service": "shop", "ID": "s1"}}}]),
        ("PUT", "txn", [{"Check": {"Verb": "delete", "Check": {"Node": client.name, "CheckID": "c1", "ServiceID": "shop"}}}]),
        ("PUT", "kv/_dismissed/HIDDEN-NODE/a", MARKER),
        *(("PUT", f"session/{verb}/{session}", None) for verb in ("renew", "destroy")),
        *((method, f"query/{query}", None) for method in ("GET", "DELETE")),
        ("GET", f"query/{query}/explain", None),
        ("PUT", f"query/{query}", {"Name": "mine", "Service": {"Service": "a"}}),
        *((method, f"connect/intentions/{intention}", None) for method in ("GET", "DELETE")),
        ("PUT", f"connect/intentions/{intention}", {"SourceName": "a", "DestinationName": "shop", "Action": "deny"}),
    ]
    replies = [(path, send(client, method, path, token, body)[2]) for token in ("", narrow) for method, path, body in requests]
    assert [reply for reply in replies if b"hidden" in reply[1] or b"Permission denied" not in reply[1]] == []
    assert "hidden-query" in json.dumps(manage(client, "GET", "internal/acl/decisions"))


def test_error_of_config_entry_names_no_hidden_service(cluster: Cluster) -> None:
    client, token = cluster.clients[0], grant(cluster, "service:up:write", "service:middle:read")
    for name in ("up", "middle", "hidden-step", "hidden-caller"):
        manage(client, "PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    manage(
        client,
        "PUT",
        "config",
        {"Kind": "service-router", "Name": "hidden-caller", "Routes": [{"Destination": {"Service": "up"}}]},
    )
    for name, target in (("middle", "hidden-step"), ("hidden-step", "up")):
        manage(client, "PUT", "config", {"Kind": "service-resolver", "Name": name, "Redirect": {"Service": target}})
    requests: list[tuple[str, str, object]] = [
        ("PUT", "config", {"Kind": "service-defaults", "Name": "up", "Protocol": "tcp"}),
        ("DELETE", "config/service-defaults/up", None),
        ("PUT", "config", {"Kind": "service-resolver", "Name": "up", "Redirect": {"Service": "middle"}}),
    ]
    for method, path, body in requests:
        assert b"hidden-" in send(client, method, path, MANAGEMENT, body)[2]
        text = send(client, method, path, token, body)[2]
        assert (b"<hidden>" in text, b"hidden-" in text) == (True, False), text


def test_header_for_filtered_results_confirms_no_guess(cluster: Cluster) -> None:
    client, node_id = cluster.clients[0], "abcdef00-0000-4000-8000-000000000000"
    service, check = {"Service": "right", "Tags": ["right"]}, {"Name": "c", "ServiceID": "right", "Status": "passing"}
    node = {"Node": "right", "ID": node_id, "Address": "192.0.2.4", "NodeMeta": {"a": "right"}}
    manage(client, "PUT", "catalog/register", node | {"Service": service, "Check": check})
    manage(client, "PUT", "session/create", {"Node": "right", "Checks": []})
    manage(client, "PUT", "kv/right/a", b"")
    paths = [
        "kv/{}?keys", "kv/{}?recurse", "kv/{}?keys&separator=/", "catalog/nodes?node-meta=a:{}",
        "catalog/services?node-meta=a:{}", "catalog/service/right?tag={}", "health/service/right?tag={}",
        "health/service/right?tag={}&cached", "health/service/right?node-meta=a:{}", "health/checks/right?node-meta=a:{}",
        "health/state/any?node-meta=a:{}", "catalog/node/{}", "catalog/node-services/{}", "health/node/{}", "session/node/{}",
    ]  # fmt: skip
    by_name = ["catalog/service/{}", "health/service/{}", "health/checks/{}"]

    def is_filtered(path: str, token: str, body: object = None) -> bool:
        headers = send(client, "PUT" if body else "GET", path, token, body)[1]
        return "x-consul-results-filtered-by-acls" in map(str.lower, headers)

    no_rules, reader = grant(cluster), grant(cluster, "service:right:read")
    for token, templates in ((no_rules, paths + by_name), (reader, paths)):
        assert [
            path for path in templates if len({is_filtered(path.format(word), token) for word in ("right", "wrong")}) > 1
        ] == []
    assert is_filtered("catalog/node/abcdef", no_rules) == is_filtered("catalog/node/abcdee", no_rules)
    trees = [[{"KV": {"Verb": "get-tree", "Key": word}}] for word in ("right", "wrong")]
    assert len({is_filtered("txn", no_rules, tree) for tree in trees}) == 1
    assert is_filtered("catalog/nodes", no_rules)
    assert [path for path in paths + by_name if is_filtered(path.format("right"), MANAGEMENT)] == []
    assert not is_filtered("kv/right/?keys", grant(cluster, "key_prefix:right/:read"))
    assert not is_filtered("health/service/right", grant(cluster, "service:right:read", "node:right:read"))
