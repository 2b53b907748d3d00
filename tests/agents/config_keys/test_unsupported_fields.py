"""Fields that are not implemented: a write gets a warning for one without effect, and an error if it adds a protection."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.waiting import until

WARNING = "X-Discovery-Warning"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("fields"), 1, clients=1)) as started:
        yield started


@pytest.fixture
def client(cluster: Cluster) -> Agent:
    return cluster.agents[-1]


def run(agent: Agent, *words: str, stdin: str = "") -> command_line.Result:
    return command_line.run(*words, address=f"{agent.address}:{HTTP_PORT}", stdin=stdin)


def list_registrations(name: str, **fields: Any) -> list[tuple[str, Any]]:
    """Return path and body of each way to register a sidecar whose `Proxy` has `fields`."""
    proxy = {"Kind": "connect-proxy", "ID": name, "Port": 1, "Proxy": {"DestinationServiceName": "web", **fields}}
    service, node = {**proxy, "Service": name}, {"Node": "external", "Address": "10.0.0.1"}
    return [
        ("/v1/agent/service/register", {**proxy, "Name": name}),
        ("/v1/agent/service/register", {"Name": f"{name}-app", "Port": 2, "Connect": {"SidecarService": {"Proxy": fields}}}),
        ("/v1/catalog/register", {**node, "Service": service}),
        ("/v1/catalog/register/bulk", [{**node, "Service": service}]),
        ("/v1/txn", [{"Service": {"Verb": "set", "Node": "external", "Service": service}}]),
    ]


# --- Warnings ---


def test_each_way_to_register_warns_about_a_key_that_nothing_reads(client: Agent) -> None:
    for path, body in list_registrations("unread", Config={"xds_fetch_timeout_ms": 5, "Protocol": "http"}):
        warning = client.exchange("PUT", path, body)[1][WARNING]
        assert warning == "Proxy.Config.xds_fetch_timeout_ms has no effect: no sidecar reads this key"
    for path, body in list_registrations("unread", Config={"protocol": "http"}):
        assert WARNING not in client.exchange("PUT", path, body)[1]


@pytest.mark.parametrize("block", ["limits", "PassiveHealthCheck"])
def test_unread_key_inside_a_setting_of_an_upstream_causes_a_warning(client: Agent, block: str) -> None:
    config = {"limits": {"MaxConnections": 1}, "PassiveHealthCheck": {"max_failures": 1}}
    upstream = {"DestinationName": "db", "LocalBindPort": 9, "Config": config}
    assert WARNING not in client.exchange("PUT", *list_registrations("nested", Upstreams=[upstream])[0])[1]
    config[block]["max_errors"] = 1
    for path, body in list_registrations("nested", Upstreams=[upstream]):
        assert f"Config.{block}.max_errors has no effect" in client.exchange("PUT", path, body)[1][WARNING]


@pytest.mark.parametrize("kind", ["api", "ingress", "mesh", "terminating"])
def test_key_of_another_kind_of_gateway_causes_a_warning(client: Agent, kind: str) -> None:
    for key, readers in (("envoy_gateway_trusted_hops", ("api", "ingress")), ("connect_timeout_ms", ("mesh", "terminating"))):
        gateway = {"Kind": f"{kind}-gateway", "Name": kind, "Port": 1, "Proxy": {"Config": {key: 1}}}
        warning = client.exchange("PUT", "/v1/agent/service/register", gateway)[1].get(WARNING, "")
        assert (f"{key} has no effect" in warning) == (kind not in readers)


@pytest.mark.parametrize(
    "logs",
    [{"Type": "syslog"}, {"Type": "file"}, {"Path": "/log"}, {"JSONFormat": "{}", "TextFormat": "a"}, {"TextFormat": "%A%"}],
    ids=str,
)
def test_each_way_to_register_refuses_unusable_access_logs(client: Agent, logs: dict[str, str]) -> None:
    ways = list_registrations("logging", AccessLogs={"Enabled": True, **logs})
    like_agent = ways[2][1] | {"NodeMeta": {"consul-network-segment": ""}}
    client.http("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.1"})
    for path, body in (*ways, ("/v1/catalog/register", like_agent), ("/v1/catalog/register/bulk", [like_agent])):
        status, _, text = client.status_of("PUT", path, body)
        assert status in (400, 409), path
        assert b"AccessLogs" in text


def test_command_prints_each_warning_of_an_entry(client: Agent) -> None:
    entry = 'Kind = "proxy-defaults" Name = "global" FailoverPolicy { Mode = "order-by-locality" } Config { envoy_new = "x" }'
    result = run(client, "config", "write", "-", stdin=entry)
    assert result.out == "Config entry written: proxy-defaults/global\n"
    assert [line.partition(" has no effect: ")[0] for line in result.err.splitlines()] == [
        "Warning: Config.envoy_new",
        "Warning: FailoverPolicy",
    ]
    client.http("DELETE", "/v1/config/proxy-defaults/global")


def test_warnings_are_limited_and_cannot_add_headers(client: Agent, tmp_path: Path) -> None:
    keys = ["a\r\nSet-Cookie: b", "é\x1b" * 5000, *(f"envoy_{number}" for number in range(500))]
    path, body = list_registrations("many", Config=dict.fromkeys(keys, 1))[0]
    assert "Set-Cookie" not in client.exchange("PUT", path, body)[1]
    proxy = {"destination_service_name": "web", "config": dict.fromkeys(keys, 1)}
    (tmp_path / "many.json").write_text(
        json.dumps({"service": {"kind": "connect-proxy", "name": "a", "port": 1, "proxy": proxy}})
    )
    lines = run(client, "services", "register", str(tmp_path / "many.json")).err.splitlines()
    assert lines[-1] == "Warning: 487 more warnings are not shown"
    assert all(line.isascii() and line.isprintable() and len(line) < 320 for line in lines)


def test_definitions_in_files_cause_the_same_warnings(tmp_path: Path) -> None:
    (tmp_path / "web.hcl").write_text("""
        service {
          name = "web"
          port = 1
          connect { sidecar_service { proxy { config { envoy_new = 1 } envoy_extensions = [{ name = "builtin/lua" }] } } }
        }
        config_entries { bootstrap { kind = "proxy-defaults" name = "global" config { envoy_other = 1 } } }
    """)
    with run_agent(tmp_path, "s1", "-dev", f"-config-file={tmp_path / 'web.hcl'}") as agent:
        assert "service web: Connect.SidecarService.Proxy.Config.envoy_new has no effect" in agent.log()
        assert "EnvoyExtensions[builtin/lua] is not supported, so the proxy rejects all traffic" in agent.log()
        assert "config_entries.bootstrap[0]: Config.envoy_other has no effect" in agent.log()


# --- Protections ---

JWT = {"JWT": {"Providers": [{"Name": "login"}]}}
SDS = {"TLS": {"SDS": {"ClusterName": "sds", "CertResource": "shop"}}}
LUA = {"EnvoyExtensions": [{"Name": "builtin/lua"}]}
REQUIRED = {"EnvoyExtensions": [{"Name": "builtin/property-override", "Required": True}]}
LIMITS = {"RateLimits": {"InstanceLevel": {"RequestsPerSecond": 1000}}}
ALLOW = {"Name": "web", "Action": "allow"}
PERMISSION = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
LISTENER = {"Name": "a", "Port": 80, "Protocol": "http"}
INGRESS: dict[str, Any] = {"Port": 80, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["a.example"]}]}
ENTRIES: list[tuple[str, str, dict[str, Any], str]] = [
    ("proxy-defaults", "global", REQUIRED, "EnvoyExtensions[builtin/property-override]"),
    ("proxy-defaults", "global", {"Config": {"EnvoyPublicListenerJSON": "{}"}}, "Config.EnvoyPublicListenerJSON"),
    ("proxy-defaults", "global", {"Config": {"envoy_bootstrap_json_tpl": "{}"}}, "Config.envoy_bootstrap_json_tpl"),
    ("service-defaults", "a", LUA, "EnvoyExtensions[builtin/lua]"),
    ("service-defaults", "b", LIMITS, "RateLimits"),
    ("service-defaults", "c", {"UpstreamConfig": {"Defaults": {"EnvoyListenerJSON": "{}"}}}, "Defaults.EnvoyListenerJSON"),
    ("service-defaults", "d", {"UpstreamConfig": {"Overrides": [{"Name": "e", "EnvoyClusterJSON": "{}"}]}}, "[e].EnvoyCluster"),
    ("service-intentions", "a", {"Sources": [ALLOW], **JWT}, "JWT"),
    ("service-intentions", "api", {"Sources": [{"Name": "web", "Permissions": [PERMISSION | JWT]}]}, "[web].Permissions.JWT"),
    ("ingress-gateway", "a", {"Listeners": [INGRESS], **SDS}, "TLS.SDS"),
    ("ingress-gateway", "b", {"Listeners": [INGRESS | SDS]}, "Listeners[80].TLS.SDS"),
    ("ingress-gateway", "c", {"Listeners": [INGRESS | {"Services": [INGRESS["Services"][0] | SDS]}]}, "Services[api].TLS.SDS"),
    ("api-gateway", "a", {"Listeners": [LISTENER | {"Override": JWT}]}, "Listeners[a].Override.JWT"),
    ("api-gateway", "b", {"Listeners": [LISTENER | {"Default": JWT}]}, "Listeners[a].Default.JWT"),
    ("api-gateway", "c", {"Listeners": [LISTENER], "ExtAuthz": {"Enabled": True}}, "ExtAuthz"),
    ("http-route", "a", {"Rules": [{"Filters": JWT}]}, "Rules.Filters.JWT"),
    ("http-route", "b", {"Rules": [{"Services": [{"Name": "api", "Filters": {"ExtProc": [{"Mode": "a"}]}}]}]}, "ExtProc"),
    ("tcp-route", "a", {"Services": [{"Name": "db", **SDS}]}, "Services[db].TLS.SDS"),
    ("control-plane-request-limit", "a", {"Mode": "enforcing"}, "Mode"),
    ("rate-limit", "global", {"Config": {"WriteRate": 0}}, "Config.WriteRate"),
]
PROXIES: list[tuple[dict[str, Any], str]] = [
    (LUA, "Proxy.EnvoyExtensions[builtin/lua]"),
    ({"Config": {"envoy_local_cluster_json": "{}"}}, "Proxy.Config.envoy_local_cluster_json"),
    (
        {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 9, "Config": {"envoy_listener_json": "{}"}}]},
        "Proxy.Upstreams[db].Config.envoy_listener_json",
    ),
]


def write(agent: Agent, kind: str, name: str, **fields: Any) -> None:
    assert agent.http("PUT", "/v1/config", {"Kind": kind, "Name": name, **fields}) is True


def prepare_entries(agent: Agent) -> None:
    write(agent, "service-defaults", "api", Protocol="http")
    write(agent, "jwt-provider", "login", JSONWebKeySet={"Local": {"JWKS": "e30="}})


def assert_refused(agent: Agent, path: str, body: object, field: str) -> None:
    status, _, text = agent.status_of("PUT", path, body)
    assert status == 400, (path, body, text)
    assert field in text.decode().partition(" is not supported, and cannot be added")[0]
    assert b"cannot be added" in text


def test_entry_that_adds_a_protection_is_refused(client: Agent) -> None:
    prepare_entries(client)
    before = client.http("GET", "/v1/config-entries")
    for kind, name, fields, field in ENTRIES:
        for path in ("/v1/config", "/v1/config?cas=0", "/v1/config-entries/validate"):
            assert_refused(client, path, {"Kind": kind, "Name": name, **fields}, field)
    assert_refused(client, "/v1/connect/intentions/exact?source=web&destination=api", {"Permissions": [PERMISSION | JWT]}, "JWT")
    assert client.http("GET", "/v1/config-entries") == before


def test_registration_that_adds_a_protection_is_refused(client: Agent) -> None:
    for fields, field in PROXIES:
        for path, body in list_registrations("refused", **fields):
            assert_refused(client, path, body, field)
    path, body = list_registrations("refused", **LUA)[2]
    assert_refused(client, path, body | {"NodeMeta": {"consul-network-segment": ""}}, "builtin/lua")
    assert "refused" not in str(client.http("GET", "/v1/agent/services"))
    assert "refused" not in client.http("GET", "/v1/catalog/services")


def test_secondary_datacenter_refuses_what_its_primary_one_would_store(tmp_path: Path) -> None:
    flags = ("-server", "-bootstrap", '-hcl=primary_datacenter = "dc1"')
    with run_agent(tmp_path, "s2", *flags, "-datacenter=dc2") as secondary:
        assert_refused(secondary, "/v1/config", {"Kind": "service-defaults", "Name": "a", **LIMITS}, "RateLimits")


def test_bootstrap_entry_with_a_protection_is_an_invalid_configuration(tmp_path: Path) -> None:
    entry = 'kind = "proxy-defaults" name = "global" config { envoy_local_cluster_json = "{}" }'
    (file := tmp_path / "server.hcl").write_text(f"server = true config_entries {{ bootstrap {{ {entry} }} }}")
    result = command_line.run("validate", "-partial", str(file))
    assert result.code == 1
    assert "config_entries.bootstrap[0]: Config.envoy_local_cluster_json is not supported" in result.err


def test_restored_entries_can_be_rewritten_given_a_denial_and_deleted(tmp_path: Path) -> None:
    entries = {(kind, name): fields for kind, name, fields, _ in ENTRIES}
    with storing_protections(), run_agent(tmp_path, "earlier", "-server", "-bootstrap") as earlier:
        prepare_entries(earlier)
        for (kind, name), fields in entries.items():
            write(earlier, kind, name, **fields)
        snapshot = earlier.exchange("GET", "/v1/snapshot")[2]
    with run_agent(tmp_path, "s1", "-server", "-bootstrap") as server:
        server.http("PUT", "/v1/snapshot", snapshot)
        for kind, name in entries:
            stored = server.http("GET", f"/v1/config/{kind}/{name}")
            assert "is not supported, so" in server.exchange("PUT", "/v1/config", stored | {"Meta": {"a": "b"}})[1][WARNING]
        permissions = [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}, PERMISSION | JWT]
        server.http("PUT", "/v1/connect/intentions/exact?source=web&destination=api", {"Permissions": permissions})
        sources = [{"Name": "bad", "Action": "deny"}, {"Name": "web", "Permissions": permissions}]
        write(server, "service-intentions", "api", Sources=sources)
        assert run(server, "intention", "create", "-deny", "bad", "a").code == 0
        for source in ({"Name": "other", "Permissions": permissions}, {"Name": "web", "Permissions": permissions * 2}):
            assert_refused(server, "/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": [source]}, "JWT")
        assert_refused(server, "/v1/config", {"Kind": "service-defaults", "Name": "a", **LUA, **LIMITS}, "RateLimits")
        for kind, name in entries:
            server.http("DELETE", f"/v1/config/{kind}/{name}")


def test_stored_registrations_are_synced_and_can_be_repeated(tmp_path: Path) -> None:
    registrations = list_registrations("stored", **LUA)
    with storing_protections(), run_agent(tmp_path, "s1", "-server", "-bootstrap") as server:
        for path, body in registrations:
            server.http("PUT", path, body)
    with contextlib.ExitStack() as stack:
        stack.callback(server.kill)
        server.start().ready()
        for path, body in registrations:
            assert "the proxy rejects all traffic" in server.exchange("PUT", path, body)[1][WARNING]
        server.http("PUT", "/v1/catalog/deregister", {"Node": "s1", "ServiceID": "stored"})
        server.kill()
        server.start().ready()
        until(lambda: len(server.http("GET", "/v1/catalog/service/stored")) == 2, "the sync")


@pytest.mark.processes("child processes")
def test_status_and_doctor_name_the_proxies_that_refuse_all_traffic(tmp_path: Path) -> None:
    with storing_protections(), run_agent(tmp_path, "s1", "-server", "-bootstrap") as server:
        prepare_entries(server)
        for name, own in (("own", LUA), ("limited", {}), ("guarded", {}), ("sound", {})):
            server.http("PUT", *list_registrations(f"{name}-proxy", DestinationServiceName=name, **own)[2])
        write(server, "service-defaults", "limited", **LIMITS)
        write(server, "service-intentions", "guarded", Sources=[ALLOW], **JWT)
        status, doctor = run(server, "status"), run(server, "doctor")
    assert status.out.startswith("guarded-proxy, limited-proxy and own-proxy reject all traffic.\n")
    assert status.code == 2
    for text in (status.out, doctor.out):
        assert all(word in text for word in ("own-proxy", "builtin/lua", "limited-proxy", "RateLimits", "guarded-proxy", "JWT"))
        assert "sound" not in text
