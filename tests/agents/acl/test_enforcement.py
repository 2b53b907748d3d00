"""ACLs in a cluster with default deny: three servers, and a client agent that decides about its own endpoints."""

import contextlib
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from dnslib import RCODE

from tests.framework.agents import Agent, BackEnd, Cluster, background, running
from tests.framework.operations.acls import ACL, MANAGEMENT, RECOVERY, SERVER_ACL, create_token, manage
from tests.framework.waiting import until


@contextlib.contextmanager
def run_cluster(directory: Path) -> Iterator[Cluster]:
    cluster = Cluster(directory, 3, clients=1, flags=[f"-hcl={ACL}"])
    for server in cluster.servers:
        server.flags = (*server.flags, f"-hcl={SERVER_ACL}")
    with running(cluster):
        until(lambda: manage(cluster.servers[0], "GET", "/v1/acl/token/self"), "the management token")
        yield cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with run_cluster(tmp_path) as started:
        yield started


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with run_cluster(tmp_path_factory.mktemp("access")) as started:
        yield started


def status(agent: Agent, method: str, path: str, token: str = "", body: object = None) -> int:
    return agent.status_of(method, f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)[0]


def instances(agent: Agent, service: str) -> object:
    return manage(agent, "GET", f"/v1/catalog/service/{service}")


def test_client_agent_follows_revocations_and_removes_services(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    accessor, secret = create_token(server, "web", 'service "web" { policy = "write" }')
    statuses = [status(client, "PUT", "agent/service/register", token, {"Name": "web"}) for token in ("", "x", secret)]
    assert statuses == [403, 403, 200]
    until(lambda: instances(server, "web"), "the registration of the service")
    assert [status(client, "GET", "agent/service/web", token) for token in ("", secret)] == [403, 200]

    _, agent_secret = create_token(server, "agent", 'node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }')
    manage(client, "PUT", "/v1/agent/token/agent", {"Token": agent_secret})
    manage(server, "DELETE", f"/v1/acl/token/{accessor}")
    until(lambda: status(client, "GET", "agent/service/web", secret) == 403, "the revocation before the cache expires", 15)
    manage(client, "PUT", "/v1/agent/service/deregister/web")
    until(lambda: instances(server, "web") == [], "the removal of a service whose token was deleted")


def test_changed_policy_applies_to_client_agent(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    _, secret = create_token(server, "operators", 'agent_prefix "" { policy = "read" }')
    assert status(client, "GET", "agent/self", secret) == 200
    policy = manage(server, "GET", "/v1/acl/policy/name/operators")
    assert isinstance(policy, dict)
    manage(server, "PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": "operators", "Rules": ""})
    until(lambda: status(client, "GET", "agent/self", secret) == 403, "the change of the policy")


def test_dns_uses_default_token_and_reports_its_deletion(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    name = f"{server.name}.node.consul"
    accessor, secret = create_token(server, "dns", 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }')

    def rcode() -> int:
        return int(client.dns(name).header.rcode)

    assert rcode() == RCODE.SERVFAIL
    manage(client, "PUT", "/v1/agent/token/default", {"Token": secret})
    assert rcode() == RCODE.NOERROR
    assert rcode() == RCODE.NOERROR
    manage(server, "DELETE", f"/v1/acl/token/{accessor}")
    until(lambda: rcode() == RCODE.SERVFAIL, "SERVFAIL after the deletion of the token")
    manage(client, "PUT", "/v1/agent/token/default", {"Token": ""})
    assert rcode() == RCODE.SERVFAIL


def test_failing_instance_is_withdrawn_after_its_token_is_deleted(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    _, agent_secret = create_token(server, "own-node", f'node "{client.name}" {{ policy = "write" }}')
    manage(client, "PUT", "/v1/agent/token/agent", {"Token": agent_secret})
    accessor, secret = create_token(server, "shop", 'service "shop" { policy = "write" }')
    manage(client, "PUT", "/v1/agent/service/register", {"Name": "pay"})
    shop = {"Name": "shop", "Check": {"TTL": "1h", "Status": "passing"}}
    bodies = [shop, shop | {"ID": "PAY"}, shop | {"Check": {"CheckID": "SERFHEALTH", "TTL": "1h"}}]
    assert [status(client, "PUT", "agent/service/register", secret, body) for body in bodies] == [200, 403, 400]
    assert status(client, "PUT", "agent/service/deregister/PAY", secret) == 403
    until(lambda: instances(server, "shop") and instances(server, "pay"), "the registrations")
    manage(server, "DELETE", f"/v1/acl/token/{accessor}")
    manage(client, "PUT", "/v1/agent/check/fail/service:shop")
    until(lambda: instances(server, "shop") == [], "the withdrawal of the instance")
    assert instances(server, "pay")


def test_errors_get_400_through_every_agent(cluster: Cluster) -> None:
    problems: list[tuple[str, str, object]] = [
        ("GET", "catalog/nodes?filter=foo", None),
        ("GET", "acl/policy/x", None),
        ("GET", "health/service/a?passing=maybe", None),
        ("PUT", "session/create", {"Behavior": "Permission denied"}),
        ("PUT", "catalog/register", {"Node": "n"}),
        ("PUT", "session/create", {"Behavior": "No cluster leader"}),
        ("PUT", "acl/policy", {"Name": "p", "Rules": "{"}),
        ("PUT", "snapshot", b"x"),
    ]
    for agent in (*cluster.servers, *cluster.clients):
        assert [status(agent, method, path, MANAGEMENT, body) for method, path, body in problems] == [400] * len(problems)
        # Programs recognize an unknown session by status 500. Its name must not make the error a rejection.
        assert status(agent, "PUT", "kv/a?acquire=Permission+denied", MANAGEMENT, b"") == 500


def test_blocking_queries_return_when_permissions_change(cluster: Cluster, back_end: BackEnd) -> None:
    server = cluster.servers[0]
    manage(server, "PUT", "/v1/catalog/register", {"Node": "far", "Address": "10.0.0.1", "Service": {"Service": "shown"}})
    _, secret = create_token(server, "changing", "")
    policy = manage(server, "GET", "/v1/acl/policy/name/changing")
    assert isinstance(policy, dict)
    path = f"/v1/health/service/shown?token={secret}"
    queries = [(agent, path + mode) for agent in (*cluster.servers, *cluster.clients) for mode in ("", "&stale", "&cached")]

    def read_all(count: int) -> str:
        """Return the index if all agents return `count` instances, which they then have in their caches."""
        responses = [agent.status_of("GET", query) for agent, query in queries]
        is_current = all(code == 200 and len(json.loads(body)) == count for code, _, body in responses)
        return responses[0][1]["X-Consul-Index"] if is_current else ""

    wide = 'node "far" { policy = "read" } service "shown" { policy = "read" }'
    with background(len(queries)) as pool:
        for rules, count in ((wide, 1), ("", 0)):
            index = until(partial(read_all, 1 - count), "the same result at all agents")
            waiting = [pool.submit(agent.http, "GET", f"{query}&index={index}&wait=5m", timeout=60) for agent, query in queries]
            # Nothing shows from outside that a query waits. A change that concerns other tokens must not end any of them.
            create_token(server, f"other-{count}", "")
            back_end.sleep(2)
            assert not any(each.done() for each in waiting)
            manage(server, "PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": "changing", "Rules": rules})
            assert [len(each.result()) for each in waiting] == [count] * len(queries)


@pytest.mark.parametrize("mode", ["", "&stale", "&consistent"])
@pytest.mark.processes("real clock")  # In virtual time, the requests arrive one by one.
def test_concurrent_reads_of_keys_keep_their_tokens_and_outcomes(shared_cluster: Cluster, mode: str) -> None:
    """The client agent and the followers forward them together. The parameter `other` selects the normal path."""
    cluster = shared_cluster
    directory, leader = f"together{mode[1:]}", cluster.leader()
    secrets = [
        create_token(leader, f"{directory}-{name}", f'key_prefix "{directory}/{name}" {{ policy = "read" }}')[1] for name in "ab"
    ]
    values = {"a": b"1", "a-empty": b"", "a-long": bytes(500_000), "b": b"2"}
    for key, value in values.items():
        manage(leader, "PUT", f"/v1/kv/{directory}/{key}", value)
    for server in cluster.servers:
        until(partial(server.http, "GET", f"/v1/kv/{directory}/b?stale&token={MANAGEMENT}"), "replication")
    paths = [
        f"/v1/kv/{directory}/{key}?token={token}{mode}{raw}"
        for key in (*values, "a-missing")
        for token in (*secrets, "unknown")
        for raw in ("", "&raw")
    ]

    def read(agent: Agent, path: str) -> object:
        code, headers, body = agent.status_of("GET", path)
        names = ("X-Consul-Index", "X-Consul-Knownleader", "Content-Type", "X-Content-Type-Options")
        return code, [headers.get(name) for name in names], body

    for agent in (cluster.clients[0], cluster.followers()[0]):
        expected = [read(agent, f"{path}&other") for path in paths]
        with background(len(paths)) as executor:
            assert list(executor.map(partial(read, agent), paths * 3)) == expected * 3
    assert [agent.status_of("GET", path)[0] for path in paths[:6:2]] == [200, 403, 403]


@pytest.mark.effect_of("acl.enable_token_persistence", "acl.tokens.agent_master")
def test_tokens_survive_restart_and_known_tokens_an_outage(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    _, secret = create_token(server, "outage", 'service "api" { policy = "write" }')
    manage(client, "PUT", "/v1/agent/token/default", {"Token": secret})
    file = client.data_dir / "acl-tokens.json"
    assert (json.loads(file.read_text())["default"], file.stat().st_mode & 0o777) == (secret, 0o600)
    assert secret not in client.log()
    client.kill()
    client.start().ready()
    until(lambda: status(client, "PUT", "agent/service/register", "", {"Name": "api"}) == 200, "the use of the stored token")

    for each in cluster.servers:
        each.kill()
    assert status(client, "PUT", "agent/service/register", secret, {"Name": "api", "Port": 1}) == 200
    assert status(client, "PUT", "agent/service/register", "unknown", {"Name": "api", "Port": 2}) == 403
    assert status(client, "PUT", "agent/token/default", "unknown", {"Token": "x"}) == 403
    assert [status(client, "GET", "agent/self", token) for token in (RECOVERY, "unknown")] == [200, 403]
