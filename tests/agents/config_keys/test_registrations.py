"""Each field of a service, a check and a node has its effect, or its writer gets a warning."""

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, SEEDS, Agent, BackEnd, run_agent
from tests.framework.certificates import Ca
from tests.framework.operations.tls import files
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

Json = dict[str, Any]
SERVICE, CHECK, CATALOG = "/v1/agent/service/register", "/v1/agent/check/register", "/v1/catalog/register"
NODE = {"Node": "ext", "Address": "10.0.0.1", "NodeMeta": {"external-node": "true"}}
TLS_NAME = "agent.example"
ON_DEMAND = {"Interval": "1h", "InitialDelay": "1000h"}
_names = (f"n{number}" for number in itertools.count())


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests measure times."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture(scope="module")
def shared_agent(tmp_path_factory: pytest.TempPathFactory, back_end: BackEnd) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("registrations")
    ca = Ca(directory)
    settings = f"""tls {{ defaults {{ {files(ca, ca.issue("agent", TLS_NAME))} }} }}
        ports {{ https = 8501 grpc = 8502 grpc_tls = 8503 }} enable_agent_tls_for_checks = true enable_script_checks = true
        enable_external_checks = true external_checks_allow_local = ["127.0.0.0/8"]"""
    with run_agent(directory, "node", "-dev", f"-hcl={settings}") as agent:
        yield agent


@pytest.fixture
def agent(shared_agent: Agent) -> Iterator[Agent]:
    yield shared_agent
    shared_agent.http("PUT", "/v1/catalog/deregister", {"Node": "ext"})
    for kind in ("service", "check"):
        for key in reversed(shared_agent.http("GET", f"/v1/agent/{kind}s")):
            shared_agent.status_of("PUT", f"/v1/agent/{kind}/deregister/{key}")


def effect_of(owners: str, fields: str) -> pytest.MarkDecorator:
    """Return the mark for each field of each owner. `definition` is the `Definition` of a check in the catalog."""
    prefixes = ["catalog-check/Definition." if owner == "definition" else f"{owner}/" for owner in owners.split()]
    return pytest.mark.effect_of(*(prefix + field for prefix in prefixes for field in fields.split()))


def write(agent: Agent, path: str, body: object) -> str:
    """Send a write, and return its last warning."""
    return agent.exchange("PUT", path, body)[1].get("X-Discovery-Warning", "")


def locate(agent: Agent, fields: Json) -> Json:
    """Replace `AGENT` by the address of the agent."""
    return json.loads(json.dumps(fields).replace("AGENT", agent.address))


def read_check(agent: Agent, check_id: str, node: str = "node") -> Json:
    return next(check for check in agent.http("GET", f"/v1/health/node/{node}") if check["CheckID"] == check_id)


def run_at_agent(agent: Agent, fields: Json) -> Json:
    assert not write(agent, CHECK, {"Name": "c", **ON_DEMAND, **locate(agent, fields)})
    return agent.http("PUT", "/v1/agent/check/run/c")


def run_as_external(agent: Agent, fields: Json) -> Json:
    name = next(_names)
    assert not write(agent, CATALOG, NODE | {"Check": {"Name": name, "Definition": {"Interval": "1s", **locate(agent, fields)}}})
    return until(lambda: (check := read_check(agent, name, "ext"))["Output"] and check, "the first result")


# --- What a check sends ---

API, TLS_API = "http://AGENT:8500/v1", "https://AGENT:8501/v1/status/leader"
OPEN_METRICS = {"Accept": ["application/openmetrics-text"]}
PROBES = [
    ("HTTP", {"HTTP": f"{API}/status/leader"}, "200 OK"),
    ("Header", {"HTTP": f"{API}/agent/metrics", "Header": OPEN_METRICS}, "These metrics are disabled"),
    ("Method Body", {"HTTP": f"{API}/event/fire/e", "Method": "PUT", "Body": "abc"}, "YWJj"),
    ("DisableRedirects", {"HTTP": f"{API}//status/leader", "DisableRedirects": True}, "301 Moved"),
    ("Timeout", {"HTTP": f"{API}/kv/none?index=999999&wait=5s", "Timeout": "1s"}, "deadline exceeded"),
    ("OutputMaxSize", {"HTTP": f"{API}/status/leader", "OutputMaxSize": 6}, 'Output: 8300"'),
    ("HTTP", {"HTTP": TLS_API}, "x509"),
    ("TLSSkipVerify", {"HTTP": TLS_API, "TLSSkipVerify": True}, "200 OK"),
    ("TLSServerName", {"HTTP": TLS_API, "TLSServerName": TLS_NAME}, "200 OK"),
    ("TCP", {"TCP": "AGENT:8501"}, "Success"),
    ("TCPUseTLS", {"TCP": "AGENT:8501", "TCPUseTLS": True}, "CERTIFICATE_VERIFY_FAILED"),
    ("TLSServerName", {"TCP": "AGENT:8501", "TCPUseTLS": True, "TLSServerName": TLS_NAME}, "Success"),
    ("UDP", {"UDP": "AGENT:1"}, "read udp"),
    ("GRPC", {"GRPC": "AGENT:8502"}, "success"),
    ("GRPCUseTLS", {"GRPC": "AGENT:8503", "GRPCUseTLS": True, "TLSServerName": TLS_NAME}, "success"),
    ("H2PING H2PingUseTLS", {"H2PING": "AGENT:8502", "H2PingUseTLS": False}, "successful"),
    ("H2PingUseTLS", {"H2PING": "AGENT:8503", "H2PingUseTLS": True, "TLSSkipVerify": True}, "successful"),
]


@pytest.mark.parametrize(
    ("fields", "output"), [pytest.param(*case, id=names, marks=effect_of("check definition", names)) for names, *case in PROBES]
)
def test_field_changes_the_probe_of_an_own_and_of_an_external_check(agent: Agent, fields: Json, output: str) -> None:
    assert output in run_at_agent(agent, fields)["Output"]
    assert output in run_as_external(agent, fields)["Output"]


@effect_of("check", "Args ScriptArgs DockerContainerID OSService")
def test_check_starts_its_program(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere")
    for fields, output in (
        ({"Args": ["first"]}, '"first": executable file not found'),
        ({"ScriptArgs": ["second"]}, '"second": executable file not found'),
        ({"Args": ["ls"], "DockerContainerID": "box"}, "/containers/box/exec"),
        ({"OSService": "cron"}, "need systemd"),
    ):
        assert output in run_at_agent(agent, fields)["Output"]


# --- When a check runs, and which results count ---


def count_runs(agent: Agent, name: str) -> int:
    return len(agent.http("GET", f"/v1/event/list?name={name}"))


def create_counted(agent: Agent, name: str, **fields: str) -> Json:
    return locate(agent, {"HTTP": f"{API}/event/fire/{name}", "Method": "PUT", **fields})


@effect_of("check", "Interval InitialDelay")
@effect_of("definition", "Interval")
def test_check_runs_on_its_schedule(agent: Agent, back_end: BackEnd) -> None:
    write(agent, CHECK, {"Name": "own", **create_counted(agent, "own", Interval="4s", InitialDelay="8s")})
    write(agent, CATALOG, NODE | {"Check": {"Name": "c", "Definition": create_counted(agent, "external", Interval="4s")}})
    back_end.sleep(20)
    assert count_runs(agent, "own") == 3
    assert 4 <= count_runs(agent, "external") <= 5


def publish(agent: Agent, results: str) -> str:
    """Run the check `c` with the results `p` and `c`, and return the first letter of its status after each."""
    shown = ""
    for result in results:
        agent.http("PUT" if result == "p" else "DELETE", "/v1/kv/up")
        shown += agent.http("PUT", "/v1/agent/check/run/c")["Published"][0]
    return shown


@pytest.mark.parametrize(
    ("fields", "results", "shown"),
    [
        pytest.param(fields, *case, id=next(iter(fields)), marks=effect_of("check", next(iter(fields))))
        for fields, *case in (
            ({"SuccessBeforePassing": 2}, "cpp", "ccp"),
            ({"FailuresBeforeCritical": 2}, "pcc", "ppc"),
            ({"FailuresBeforeWarning": 2, "FailuresBeforeCritical": 3}, "pccc", "ppwc"),
            ({"StartupGrace": "1h", "Status": "warning"}, "cpc", "wpc"),
            ({"HoldDown": "1h"}, "pcp", "pcc"),
        )
    ],
)
def test_field_decides_which_results_count(agent: Agent, fields: Json, results: str, shown: str) -> None:
    assert not write(agent, CHECK, locate(agent, {"Name": "c", "HTTP": f"{API}/kv/up", **ON_DEMAND, **fields}))
    assert publish(agent, results) == shown


@effect_of("check", "ID Name Notes ServiceID Status TTL AliasService AliasNode")
def test_ttl_check_expires_and_aliases_follow_their_targets(agent: Agent, back_end: BackEnd) -> None:
    write(agent, SERVICE, {"Name": "web"})
    write(agent, CATALOG, NODE | {"Check": {"Name": "c", "Status": "warning"}})
    shown = {"Name": "Beat", "Notes": "text", "ServiceID": "web", "Status": "passing"}
    for check in ({"ID": "ttl", "TTL": "5s", **shown}, {"Name": "a", "AliasService": "web"}, {"Name": "b", "AliasNode": "ext"}):
        assert not write(agent, CHECK, check)
    assert shown.items() <= read_check(agent, "ttl").items()
    back_end.sleep(6)
    assert [read_check(agent, key)["Status"] for key in ("ttl", "b")] == ["critical", "warning"]
    assert "Beat" in read_check(agent, "a")["Output"]


@effect_of("check definition", "DeregisterCriticalServiceAfter")
def test_service_that_stays_critical_is_removed(agent: Agent, back_end: BackEnd) -> None:
    failing = {"TCP": "127.0.0.1:1", "Interval": "10s", "DeregisterCriticalServiceAfter": "1m"}
    assert not write(agent, SERVICE, {"Name": "gone", "Check": failing})
    check = {"Name": "c", "ServiceID": "gone", "Definition": failing}
    assert not write(agent, CATALOG, NODE | {"Service": {"Service": "gone"}, "Check": check})
    back_end.sleep(50)
    assert len(agent.http("GET", "/v1/catalog/service/gone")) == 2
    until(lambda: not agent.http("GET", "/v1/catalog/service/gone"), "the removal", 40)


@effect_of("service check", "Token")
def test_token_of_a_definition_syncs_it(tmp_path: Path) -> None:
    acl = 'acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }'
    definitions = """service { name = "with" token = "root" } service { name = "without" }
        check { name = "with" ttl = "1h" status = "passing" token = "root" }
        check { name = "without" ttl = "1h" status = "passing" }"""
    with run_agent(tmp_path, "acl", "-dev", f"-hcl={acl} {definitions}") as agent:

        def list_synced() -> list[str]:
            checks = [check["CheckID"] for check in agent.http("GET", "/v1/health/node/acl?token=root")]
            return sorted([*agent.http("GET", "/v1/catalog/services?token=root"), *checks])

        until(lambda: list_synced() == ["consul", "serfHealth", "with", "with"], "only the definitions with a token")


# --- Services and nodes ---

PLACE = {"Region": "eu", "Zone": "eu-1"}
SHOWN: list[Json] = [
    {"ID": "web-1", "Tags": ["v1"], "Address": "10.1.1.1", "Port": 80, "Meta": {"a": "b"}, "Locality": PLACE},
    {"ID": "web-2", "Ports": [{"Name": "http", "Port": 81, "Default": True}], "Weights": {"Passing": 7, "Warning": 3}},
    {"ID": "web-3", "SocketPath": "/run/web", "AI": {"Role": "mcp-server"}, "EnableTagOverride": True},
    {"ID": "web-4", "Kind": "mesh-gateway", "Port": 82, "TaggedAddresses": {"wan": {"Address": "10.2.2.2", "Port": 83}}},
]


def list_service_writes(service: Json) -> list[tuple[str, Any]]:
    stored = service | {"Service": "web"}
    return [
        (CATALOG, NODE | {"Service": stored}),
        (f"{CATALOG}/bulk", [NODE | {"Service": stored}]),
        ("/v1/txn", [{"Service": {"Verb": "set", "Node": "ext", "Service": stored}}]),
    ]


@effect_of("service catalog-service", "Kind ID Tags Address Port Meta SocketPath AI Locality.Region Locality.Zone")
@effect_of("service catalog-service", "Ports.Name Ports.Port Ports.Default Weights.Passing Weights.Warning")
@effect_of("service catalog-service", "TaggedAddresses.Address TaggedAddresses.Port")
@effect_of("service", "Name")
@effect_of("catalog-service", "Service EnableTagOverride")
@effect_of("registration", "Service")
@pytest.mark.parametrize("way", range(4), ids=["agent", "catalog", "bulk", "txn"])
def test_fields_of_a_service_reach_lookups(agent: Agent, way: int) -> None:
    write(agent, CATALOG, NODE)
    for service in SHOWN:
        assert not write(agent, *[(SERVICE, service | {"Name": "web"}), *list_service_writes(service)][way])
    until(lambda: len(agent.http("GET", "/v1/health/service/web")) == len(SHOWN), "the instances")
    instances = agent.http("GET", "/v1/health/service/web")
    for service, instance in zip(SHOWN, instances, strict=True):
        assert service.items() <= instance["Service"].items()
    assert [str(record.rdata) for record in agent.dns("v1.web.service.consul").rr] == ["10.1.1.1"]
    assert [(each.rdata.port, each.rdata.weight) for each in agent.dns("http.port.web.service.consul", "SRV").rr] == [(81, 7)]


@effect_of("service", "Check Checks")
@effect_of("check", "CheckID")
def test_checks_of_a_service_are_registered(agent: Agent) -> None:
    checks = [{"CheckID": name, "TTL": "1h"} for name in "ab"]
    assert not write(agent, SERVICE, {"Name": "web", "Check": checks[0], "Checks": checks[1:]})
    assert agent.http("GET", "/v1/agent/checks").keys() == {"a", "b"}


@effect_of("registration node", "ID Node Address TaggedAddresses Datacenter Locality.Region Locality.Zone")
@effect_of("registration", "NodeMeta SkipNodeUpdate")
@effect_of("node", "Meta")
def test_fields_of_a_node_reach_lookups(agent: Agent) -> None:
    node: Json = {"ID": "40e4a748-2192-161a-0510-9bf59fe950b5", "Node": "ext", "Address": "10.0.0.2", "Datacenter": "dc1"}
    node |= {"TaggedAddresses": {"wan": "10.9.9.9"}, "Locality": PLACE}
    stored = node | {"Meta": {"a": "b"}}
    for path, body in ((CATALOG, node | {"NodeMeta": {"a": "b"}}), ("/v1/txn", [{"Node": {"Verb": "set", "Node": stored}}])):
        agent.http("PUT", "/v1/catalog/deregister", {"Node": "ext"})
        assert not write(agent, path, body)
        write(agent, CATALOG, NODE | {"SkipNodeUpdate": True})
        assert stored.items() <= agent.http("GET", "/v1/catalog/node/ext")["Node"].items()
    assert b"No path to datacenter" in agent.status_of("PUT", CATALOG, NODE | {"Datacenter": "dc9"})[2]


def list_check_writes(check: Json) -> list[tuple[str, Any]]:
    return [
        (CATALOG, NODE | {"Check": check}),
        (f"{CATALOG}/bulk", [NODE | {"Checks": [check]}]),
        ("/v1/txn", [{"Check": {"Verb": "set", "Check": check | {"Node": "ext"}}}]),
    ]


@effect_of("catalog-check", "Node CheckID Name Status Notes Output ServiceID Type ExposedPort")
@effect_of("registration", "Check Checks")
def test_fields_of_a_check_reach_lookups(agent: Agent) -> None:
    write(agent, CATALOG, NODE | {"Service": {"Service": "web"}})
    check = {"CheckID": "c", "Name": "n", "Status": "warning", "Notes": "a", "Output": "b", "ServiceID": "web", "Type": "own"}
    for port, way in enumerate(range(3), 1):
        assert not write(agent, *list_check_writes(check | {"ExposedPort": port})[way])
        assert (check | {"Node": "ext", "ExposedPort": port}).items() <= read_check(agent, "c", "ext").items()


def test_durations_have_the_names_of_the_go_client_too(agent: Agent) -> None:
    write(agent, CATALOG, NODE | {"Service": {"Service": "web"}})
    durations = {"IntervalDuration": "7s", "Interval": "0s", "TimeoutDuration": 2 * 10**9}
    durations |= {"DeregisterCriticalServiceAfter": "1h", "DeregisterCriticalServiceAfterDuration": "2h"}
    for way in range(3):
        name = next(_names)
        check = {"CheckID": name, "ServiceID": "web", "Definition": {"TCP": "127.0.0.1:1", **durations}}
        assert not write(agent, *list_check_writes(check)[way])
        expected = {"Interval": "7s", "Timeout": "2s", "DeregisterCriticalServiceAfter": "1h0m0s"}
        assert expected.items() <= read_check(agent, name, "ext")["Definition"].items()


# --- Warnings ---

TCP, PLAIN, TTL = {"TCP": ":1", "Interval": "1h"}, {"HTTP": "http://a", "Interval": "1h"}, {"TTL": "1h"}
IGNORED_BY_ALL: list[tuple[Json, Json]] = [
    (TCP, {"Header": {"A": ["b"]}, "Method": "POST", "Body": "x", "DisableRedirects": True, "GRPCUseTLS": True, "UDP": ":1"}),
    (TCP, {"TLSServerName": "a", "TLSSkipVerify": True, "OutputMaxSize": 9, "Shell": "sh", "OSService": "a", "Interval": "1ms"}),
    (PLAIN, {"TCP": ":1", "GRPC": ":1", "H2PING": ":1", "TCPUseTLS": True, "TLSServerName": "a", "ScriptArgs": ["a"]}),
    (PLAIN, {"DockerContainerID": "a"}),
]
IGNORED_BY_AGENTS: list[tuple[Json, Json]] = [
    (TTL, {"Timeout": "1s", "SuccessBeforePassing": 2, "FailuresBeforeCritical": 2, "HoldDown": "1s", "StartupGrace": "1s"}),
    (TTL, {"InitialDelay": "1s", "OutputMaxSize": 5000, "DeregisterCriticalServiceAfter": "1s"}),
    ({"AliasService": "a"}, {"Interval": "1s"}),
    ({"Args": ["/nowhere"], **ON_DEMAND}, {"ScriptArgs": ["b"]}),
]
IGNORED_BY_CATALOG: list[tuple[Json, Json]] = [
    ({}, {"TTL": "1s", "AliasNode": "a", "AliasService": "a", "ScriptArgs": ["a"], "Interval": "1s", "SessionName": "a"}),
    (TCP, {"H2PingUseTLS": True, "DeregisterCriticalServiceAfter": "1h", "FailuresBeforeCritical": 3}),
]


def list_cases(*tables: list[tuple[Json, Json]]) -> Iterator[tuple[str, Json]]:
    """Yield each field, and a check in which it has no effect."""
    return ((name, base | {name: value}) for table in tables for base, fields in table for name, value in fields.items())


@effect_of("check", "Shell")
def test_agent_warns_about_each_field_that_a_check_does_not_use(agent: Agent) -> None:
    for name, check in list_cases(IGNORED_BY_ALL, IGNORED_BY_AGENTS):
        for path, body in (
            (CHECK, check | {"Name": "c"}),
            (SERVICE, {"Name": "web", "Checks": [check]}),
            (SERVICE, {"Name": "web", "Port": 1, "Connect": {"SidecarService": {"Check": check}}}),
        ):
            assert write(agent, path, body).startswith(f"{name} has no effect: ")
    assert write(agent, SERVICE, {"Name": "web", "Check": TTL | {"ServiceID": "db"}}).startswith("ServiceID has no effect")


@effect_of("definition", "Shell ScriptArgs DockerContainerID OSService TTL AliasNode AliasService")
@effect_of("catalog-check", "Interval Timeout ServiceName")
@effect_of("registration", "Token SwitchedBy ReceivedBy IsReturning")
def test_catalog_warns_about_each_field_that_it_does_not_use(agent: Agent) -> None:
    cases: list[tuple[str, Json]] = [(name, {name: "1s"}) for name in ("Interval", "Timeout", "ServiceName")]
    cases += [(f"Definition.{name}", {"Definition": each}) for name, each in list_cases(IGNORED_BY_ALL, IGNORED_BY_CATALOG)]
    for name, check in cases:
        for path, body in list_check_writes(check | {"CheckID": "c"}):
            assert write(agent, path, body).startswith(f"{name} has no effect: ")
    for path, body in list_service_writes({"Weights": {"Passing": 0, "Warning": 1}}):
        assert write(agent, path, body).startswith("Weights has no effect")
    for name in ("Token", "SwitchedBy", "ReceivedBy"):
        assert write(agent, CATALOG, NODE | {name: "a"}).startswith(f"{name} has no effect")
    assert write(agent, CATALOG, NODE | {"IsReturning": True}).startswith("IsReturning has no effect")
    assert "external-node" in write(agent, CATALOG, NODE | {"NodeMeta": {}, "Check": {"Name": "c", "Definition": TCP}})


def test_usual_requests_of_clients_get_no_warning(agent: Agent) -> None:
    go_definition = {"Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s", "Header": None, "HTTP": ""}
    terraform = go_definition | TCP | {"Method": "GET", "Header": {}, "DeregisterCriticalServiceAfter": "30s"}
    for path, body in (
        (SERVICE, {"Name": "web", "Port": 1, "Check": None, "Checks": None, "Connect": {"SidecarService": {}}}),
        (CHECK, {"ID": "_nomad-check-1", "Name": "script", "ServiceID": "web", "TTL": "41s", "Timeout": "2s"}),
        (CHECK, {"Name": "Kubernetes", "TTL": "100000h", "SuccessBeforePassing": 1, "FailuresBeforeCritical": 1}),
        (CHECK, {"Name": "Vault Sealed Status", "ServiceID": "web", "TTL": "5s", "Status": "critical", "Notes": "a"}),
        *list_service_writes({"Weights": {"Passing": 0, "Warning": 0}}),
        *list_check_writes({"CheckID": "c", "ServiceID": "web", "ServiceName": "web", "Definition": go_definition}),
        *list_check_writes({"CheckID": "c", "ServiceID": "web", "Definition": terraform}),
    ):
        assert not write(agent, path, body)


def test_definitions_in_files_get_the_warnings(agent: Agent, tmp_path: Path) -> None:
    (file := tmp_path / "web.hcl").write_text("""
        data_dir = "data"
        bind_addr = "127.0.0.1"
        service {
          name = "web"
          port = 1
          namespace = "shop"
          check { ttl = "1h" body = "a" }
          connect { sidecar_service { check { ttl = "1h" method = "PUT" } } }
        }
        check { name = "separate" service_id = "web" ttl = "1h" timeout = "1s" }""")
    validated = command_line.run("validate", str(file))
    registered = command_line.run("services", "register", str(file), address=f"{agent.address}:{HTTP_PORT}")
    for text in ("Body has no effect", "Method has no effect", "namespace has no effect", "Timeout has no effect"):
        assert text in validated.out + validated.err
        assert text in registered.err
