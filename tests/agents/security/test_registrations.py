"""Attacks with registrations, on every path by which a service or check reaches an agent or the catalog."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.agents.security.helpers import ACL, ROOT, create_token, send
from tests.framework.agents import Cluster, running
from tests.framework.waiting import until

HOST = {"Node": "host", "Address": "10.0.0.1"}
RAW = '{"name": "mine"}'
SHOP = 'service_prefix "shop" { policy = "write" }'
POLICIES = {
    "shop": SHOP + ' service_prefix "" { policy = "read" }',
    "mesh": SHOP + ' mesh = "write"',
    "gateway": SHOP + ' service "mesh-gateway" { policy = "write" }',
    "services": 'service_prefix "" { policy = "write" }',
    "broad": """
        service_prefix "" { policy = "write" intentions = "write" } node_prefix "" { policy = "write" }
        session_prefix "" { policy = "write" } query_prefix "" { policy = "write" }
        service "vault" { policy = "deny" } service_prefix "Pay" { policy = "read" } service_prefix "ΟΣ" { policy = "deny" }
        node "safe" { policy = "deny" } node_prefix "db-" { policy = "read" } session "host" { policy = "deny" }
        query "vault" { policy = "deny" } query_prefix "pay" { policy = "read" }
    """,
}


class Target:
    """Client agent of a cluster with default deny. It has the service `orders`, and so has the node `host`."""

    def __init__(self, cluster: Cluster) -> None:
        self.agent = cluster.clients[0]
        self.tokens = {name: create_token(cluster.servers[0], name, rules) for name, rules in POLICIES.items()} | {"root": ROOT}
        assert self.send("agent/service/register", "root", {"Name": "orders"}) == 200
        assert self.send("catalog/register", "root", HOST | {"Service": {"Service": "orders"}}) == 200

    def send(self, path: str, token: str, body: object = None, method: str = "PUT") -> int:
        return send(self.agent, path, self.tokens[token], body, method)

    def register_proxy(self, token: str, proxy: dict[str, Any], **fields: object) -> dict[str, int]:
        """Register a proxy on all paths, and return the status of each."""
        proxy = {"DestinationServiceName": "shop"} | proxy
        common = {"ID": "shop-proxy", "Kind": "connect-proxy", "Port": 2, "Proxy": proxy, **fields}
        service = common | {"Service": "shop-proxy"}
        registration = {"Node": "host", "SkipNodeUpdate": True, "Service": service}
        sidecar = {"Name": "shop", "Port": 1, "Connect": {"SidecarService": {"Proxy": proxy, **fields}}}
        return {
            "agent": self.send("agent/service/register", token, common | {"Name": "shop-proxy"}),
            "sidecar": self.send("agent/service/register", token, sidecar),
            "catalog": self.send("catalog/register", token, registration),
            "bulk": self.send("catalog/register/bulk", token, [registration]),
            "txn": self.send("txn", token, [{"Service": {"Verb": "set", "Node": "host", "Service": service}}]),
        }


def everywhere(status: int) -> dict[str, int]:
    return dict.fromkeys(("agent", "sidecar", "catalog", "bulk", "txn"), status)


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with running(Cluster(tmp_path_factory.mktemp("registrations"), 1, clients=1, flags=[f"-hcl={ACL}"])) as cluster:
        yield Target(cluster)


@pytest.mark.parametrize("field", ["DestinationServiceName", "DestinationServiceID"])
@pytest.mark.parametrize("name", ["orders", "ORDERS"])
def test_proxy_needs_write_access_to_its_destination(target: Target, field: str, name: str) -> None:
    assert target.register_proxy("shop", {field: name}) == everywhere(403)
    assert target.register_proxy("shop", {field: "shop"}) == everywhere(200)


@pytest.mark.parametrize("action", ["deregister", "drain"])
def test_removal_of_a_service_needs_write_access_to_its_sidecar(target: Target, action: str) -> None:
    service = {"Name": "shop", "ID": action, "Port": 1, "Connect": {"SidecarService": {"Name": "gate"}}}
    assert target.send("agent/service/register", "root", service) == 200
    assert [target.send(f"agent/service/{action}/{action}", token) for token in ("shop", "services")] == [403, 200]


@pytest.mark.processes("child processes")
def test_proxy_that_took_the_id_of_a_later_service_is_not_started_for_it(target: Target) -> None:
    victim = "later"
    proxy = {"DestinationServiceName": "shop", "DestinationServiceID": victim}
    trap = {"Name": "shop-trap", "Kind": "connect-proxy", "Port": 3, "Proxy": proxy}
    assert target.send("agent/service/register", "shop", trap) == 200
    assert target.send("agent/service/register", "root", {"Name": victim}) == 200
    flags = [f"-http-addr={target.agent.address}:8500", f"-token={ROOT}", f"-sidecar-for={victim}"]
    result = subprocess.run(
        [sys.executable, "-m", "discovery", "connect", "proxy", *flags], capture_output=True, text=True, timeout=60
    )
    assert (result.returncode, "is another service" in result.stderr) == (1, True), result.stderr


@pytest.mark.parametrize("name", ["vault", "VAULT", "PAYROLL", "payroll", "ΟΣΟ", "οσο"])
def test_rule_for_a_service_restricts_every_spelling(target: Target, name: str) -> None:
    assert target.register_proxy("broad", {"DestinationServiceName": name}) == everywhere(403)
    requests: list[tuple[str, str, object]] = [
        ("PUT", "agent/service/register", {"Name": name}),
        ("PUT", "catalog/register", HOST | {"Service": {"Service": name}}),
        ("PUT", "config", {"Kind": "service-defaults", "Name": name}),
        ("PUT", "config", {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": "shop", "Action": "allow"}]}),
        ("POST", "connect/intentions", {"SourceName": "shop", "DestinationName": name, "Action": "allow"}),
    ]
    assert [target.send(path, "broad", body, method) for method, path, body in requests] == [403] * len(requests)


def test_rules_for_nodes_sessions_and_queries_restrict_every_spelling(target: Target) -> None:
    for name in ("SAFE", "Db-1"):
        node = {"Node": name, "Address": "10.0.0.2"}
        assert target.send("catalog/register", "broad", node) == 403
        assert target.send("txn", "broad", [{"Node": {"Verb": "set", "Node": node}}]) == 403
    assert target.send("session/create", "broad", {"Node": "HOST", "Checks": []}) == 403
    queries = [{"Name": name, "Service": {"Service": "shop"}} for name in ("VAULT", "PAYROLL", "other")]
    assert [target.send("query", "broad", query, "POST") for query in queries] == [403, 403, 200]


@pytest.mark.parametrize("verb", ["delete", "delete-cas", "set", "cas"])
def test_service_without_name_gives_no_access_to_the_checks_of_its_node(target: Target, verb: str) -> None:
    check = {"Node": "host", "CheckID": "x", "Name": "x", "Status": "critical"}
    ops = [{"Service": {"Verb": verb, "Node": "host", "Service": {}}}, {"Check": {"Verb": "set", "Check": check}}]
    assert target.send("txn", "services", ops) == 403
    assert target.send("catalog/register", "services", HOST | {"SkipNodeUpdate": True, "Service": {}, "Check": check}) == 403
    assert target.agent.http("GET", f"/v1/health/node/host?token={ROOT}") == []


def upstream(config: object) -> dict[str, Any]:
    return {"Upstreams": [{"DestinationName": "orders", "LocalBindPort": 9, "Config": config}]}


@pytest.mark.parametrize(
    "proxy",
    [
        *(
            {"Config": {key: RAW}}
            for key in (
                "envoy_bootstrap_json_tpl",
                "envoy_extra_static_clusters_json",
                "envoy_extra_static_listeners_json",
                "envoy_extra_stats_sinks_json",
                "envoy_listener_tracing_json",
                "envoy_local_cluster_json",
                "envoy_public_listener_json",
                "envoy_stats_config_json",
                "envoy_tracing_json",
                "ENVOY_TRACING_JSON",
                "EnvoyPublicListenerJSON",
                "_envoy__tracing_json_",
            )
        ),
        {"config": {"envoy_tracing_json": {"name": "mine"}}},
        upstream({"envoy_listener_json": RAW}),
        upstream({"EnvoyClusterJson": RAW}),
        {"EnvoyExtensions": [{"Name": "builtin/lua"}]},
        {"EnvoyExtensions": [{"name": "builtin/wasm"}]},
        {"AccessLogs": {"Enabled": True, "Type": "file", "Path": "/etc/profile"}},
        {"accesslogs": {"type": "file", "path": "/etc/profile"}},
    ],
    ids=json.dumps,
)
def test_raw_envoy_settings_need_mesh_write(target: Target, proxy: dict[str, Any]) -> None:
    assert target.register_proxy("shop", proxy) == everywhere(403)
    is_protection = re.search("tpl|local_cluster|listener_?json|cluster_?json|builtin", json.dumps(proxy).lower())
    assert target.register_proxy("mesh", proxy) == everywhere(400 if is_protection else 200)


def test_gateway_needs_mesh_write_only_for_raw_settings(target: Target) -> None:
    for config, status in (({"envoy_tracing_json": RAW}, 403), ({"envoy_stats_tags": ["a"], "envoy_tracing_json": ""}, 200)):
        gateway = {"Name": "shop-gateway", "Kind": "ingress-gateway", "Proxy": {"Config": config}}
        assert target.send("agent/service/register", "shop", gateway) == status


@pytest.mark.parametrize(
    "fields",
    [
        {"UpstreamConfig": {"Defaults": {"EnvoyListenerJSON": RAW}}},
        {"upstream_config": {"overrides": [{"name": "orders", "envoy_cluster_json": RAW}]}},
        {"envoy_extensions": [{"name": "builtin/lua"}]},
    ],
    ids=json.dumps,
)
def test_raw_envoy_settings_in_service_defaults_need_mesh_write(target: Target, fields: dict[str, Any]) -> None:
    entry = {"Kind": "service-defaults", "Name": "shop-entry"}
    assert [target.send("config", token, entry | fields) for token in ("shop", "mesh")] == [403, 400]
    assert target.send("config", "shop", entry | {"Meta": {"envoy_tracing_json": "a"}}) == 200


def test_raw_settings_from_proxy_defaults_do_not_keep_a_sidecar_out_of_the_catalog(target: Target) -> None:
    config = {"envoy_tracing_json": '{"name": "central"}'}
    entry = {"Kind": "proxy-defaults", "Name": "global", "Config": config}
    assert [target.send("config", token, entry) for token in ("shop", "mesh")] == [403, 200]
    service = {"Name": "shop-traced", "Port": 1, "Connect": {"SidecarService": {}}}
    assert target.send("agent/service/register", "shop", service) == 200
    path = f"/v1/catalog/connect/shop-traced?token={ROOT}"
    until(lambda: [row["ServiceProxy"].get("Config") for row in target.agent.http("GET", path)] == [config], "the merged sidecar")
    assert target.register_proxy("shop", {"Config": {"envoy_tracing_json": RAW}}) == everywhere(403)


def test_only_the_central_file_for_access_logs_needs_no_mesh_write(target: Target) -> None:
    logs = {"Enabled": True, "Type": "file", "Path": "/var/log/envoy.log"}
    assert target.send("config", "mesh", {"Kind": "proxy-defaults", "Name": "global", "AccessLogs": logs}) == 200
    service = {"Name": "shop-logged", "Port": 1, "Connect": {"SidecarService": {}}}
    assert target.send("agent/service/register", "shop", service) == 200
    path = f"/v1/catalog/connect/shop-logged?token={ROOT}"
    until(lambda: [row["ServiceProxy"].get("AccessLogs") for row in target.agent.http("GET", path)] == [logs], "the sidecar")
    assert target.register_proxy("shop", {"AccessLogs": {"Type": "file", "Path": "/etc/profile"}}) == everywhere(403)
    assert target.register_proxy("shop", {"AccessLogs": {"Enabled": True, "Type": "stderr"}}) == everywhere(200)
    invalid = target.register_proxy("shop", {"AccessLogs": {"TextFormat": "%UNKNOWN%"}})
    assert invalid == everywhere(400) | {"txn": 409, "bulk": 409}


VIRTUAL = {"virtual": {"Address": "169.254.169.254", "Port": 80}}
DIRECT = {"TransparentProxy": {"DialedDirectly": True}}


@pytest.mark.parametrize(
    ("proxy", "fields"),
    [({}, {"TaggedAddresses": VIRTUAL}), (DIRECT, {}), (DIRECT, {"Address": "203.0.113.7"})],
    ids=json.dumps,
)
def test_address_for_transparent_proxies_needs_mesh_write(target: Target, proxy: dict[str, Any], fields: dict[str, Any]) -> None:
    assert target.register_proxy("shop", proxy, **fields) == everywhere(403)
    assert target.register_proxy("mesh", proxy, **fields) == everywhere(200)


def test_virtual_address_needs_mesh_write_only_in_the_mesh(target: Target) -> None:
    service = {"Name": "shop-native", "Port": 1, "TaggedAddresses": VIRTUAL}
    assert target.send("agent/service/register", "shop", service) == 200
    assert target.send("agent/service/register", "shop", service | {"Connect": {"Native": True}}) == 403


@pytest.mark.parametrize(
    "fields",
    [
        DIRECT,
        {"transparent_proxy": {"dialed_directly": "true"}},
        {"Destination": {"Addresses": ["169.254.169.254"], "Port": 80}},
        {"destination": {"addresses": ["bank.example"], "port": 443}},
    ],
    ids=json.dumps,
)
def test_owner_keeps_but_does_not_add_addresses_in_service_defaults(target: Target, fields: dict[str, Any]) -> None:
    entry = {"Kind": "service-defaults", "Name": "shop-outside"}
    assert target.send("config", "shop", entry) == 200
    assert target.send("config", "shop", entry | fields) == 403
    assert target.send("config", "mesh", entry | fields) == 200
    assert target.send("config", "shop", entry | fields | {"Protocol": "http"}) == 200
    assert target.send("config", "shop", entry | {"Destination": {"Addresses": ["bank.example"], "Port": 80}}) == 403


def test_operator_lets_a_service_claim_the_addresses_of_its_instances(target: Target) -> None:
    assert target.send("config", "mesh", {"Kind": "service-defaults", "Name": "shop-direct"} | DIRECT) == 200
    service = {"Name": "shop-direct", "Address": "203.0.113.7", "Port": 1, "Connect": {"SidecarService": {}}}
    assert target.send("agent/service/register", "shop", service) == 200
    path, expected = f"/v1/catalog/connect/shop-direct?token={ROOT}", [DIRECT["TransparentProxy"]]
    until(
        lambda: [row["ServiceProxy"].get("TransparentProxy") for row in target.agent.http("GET", path)] == expected, "the sidecar"
    )
    assert target.register_proxy("shop", DIRECT) == everywhere(403)


@pytest.mark.parametrize(("token", "status"), [("shop", 403), ("mesh", 200), ("gateway", 200)])
def test_mesh_gateway_needs_more_than_its_own_name(target: Target, token: str, status: int) -> None:
    gateway = {"Kind": "mesh-gateway", "Port": 8443}
    service = gateway | {"Service": "shop-wan"}
    assert target.send("agent/service/register", token, gateway | {"Name": "shop-wan"}) == status
    assert target.send("catalog/register", token, {"Node": "host", "SkipNodeUpdate": True, "Service": service}) == status
    assert target.send("txn", token, [{"Service": {"Verb": "set", "Node": "host", "Service": service}}]) == status


def test_owner_blocks_a_registration_with_the_id_of_its_check(target: Target) -> None:
    check = {"ID": "service:ledger", "Name": "taken", "ServiceID": "shop-check-id", "TTL": "1h"}
    ledger = {"Name": "ledger", "Check": {"TTL": "1h"}}
    owner = create_token(target.agent, "ledger", 'service "ledger" { policy = "write" }')
    assert target.send("agent/service/register", "shop", {"Name": "shop-check-id"}) == 200
    assert target.send("agent/check/register", "shop", check) == 200
    assert send(target.agent, "agent/service/register", owner, ledger) == 403
    assert target.send("agent/service/deregister/shop-check-id", "root") == 200
    assert send(target.agent, "agent/service/register", owner, ledger) == 200
    assert target.send("agent/service/deregister/ledger", "root") == 200
