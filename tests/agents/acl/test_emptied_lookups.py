"""A lookup of one service counts as a denial if ACLs have hidden all of its instances."""

from collections.abc import Iterator

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" default = "root" } }'
NODES = 'node_prefix "" { policy = "read" }'
WEB = 'service "web" { policy = "read" }'
LOOKUPS = ("health/service/web", "health/service/web?stale", "catalog/service/web", "health/checks/web", "query/q/execute")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("denials"), 1, clients=1, flags=[ACL])) as cluster:
        for node in ("n1", "n2"):
            body = {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "web"}}
            cluster.servers[0].http("PUT", "/v1/catalog/register", body)
        cluster.servers[0].http("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
        yield cluster


def create_token(server: Agent, rules: str) -> dict[str, str]:
    name = f"p{len(server.http('GET', '/v1/acl/policies'))}"
    policy = server.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    return {"Policy": policy["ID"], "Name": name, **server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})}


def look_up(cluster: Cluster, path: str, token: dict[str, str]) -> object:
    return cluster.clients[0].http("GET", f"/v1/{path}{'&' if '?' in path else '?'}token={token['SecretID']}")


def list_denials(cluster: Cluster, token: dict[str, str]) -> set[str]:
    refused = cluster.clients[0].http("GET", "/v1/internal/acl/decisions")["Refused"]
    return {
        f"{each['Resource']}:{each['Access']} {each['Name']}" for each in refused if each["AccessorID"] == token["AccessorID"]
    }


@pytest.mark.parametrize("path", LOOKUPS)
@pytest.mark.parametrize(
    ("rules", "expected"),
    [(NODES, {"service:read web"}), (WEB, {"node:read n1"}), (WEB + '\nnode "n2" { policy = "read" }', set())],
    ids=["service hidden", "all nodes hidden", "one node hidden"],
)
def test_emptied_lookup_names_the_missing_permission(cluster: Cluster, path: str, rules: str, expected: set[str]) -> None:
    token = create_token(cluster.servers[0], rules)
    look_up(cluster, path, token)
    assert list_denials(cluster, token) == expected


def test_lists_and_unknown_services_are_not_denials(cluster: Cluster) -> None:
    token = create_token(cluster.servers[0], NODES)
    for path in ("catalog/services", "health/state/any", "catalog/node/n1", "health/service/unknown"):
        look_up(cluster, path, token)
    assert list_denials(cluster, token) == set()


def test_watch_that_loses_its_permission_is_a_denial(cluster: Cluster) -> None:
    (server,) = cluster.servers
    token = create_token(server, f"{NODES}\n{WEB}")
    path = "health/service/web?stale&index=1"
    assert all(look_up(cluster, path, token) for _ in range(5))
    server.http("PUT", f"/v1/acl/policy/{token['Policy']}", {"Name": token["Name"], "Rules": NODES})
    until(lambda: look_up(cluster, path, token) == [], "an empty list")
    assert list_denials(cluster, token) == {"service:read web"}
