"""Access logs of real Envoy processes. The sidecar of the HTTP service `api` calls that service, and the TCP service `db`."""

import json
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from envoy.config.listener.v3.listener_pb2 import Listener
from google.protobuf.json_format import MessageToDict

from discovery.features.mesh.xds.messages import LISTENERS
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh, new_port, subscribe
from tests.framework.installed_programs import find, needs
from tests.framework.waiting import until

pytestmark = needs("envoy")

API, DB, GATEWAY = (new_port() for _ in range(3))
TOKEN = f"-token={MANAGEMENT_TOKEN}"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with Mesh(Agent(tmp_path_factory.mktemp("logs"), "dev", "-dev", ACL)) as mesh:
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready()
        mesh.write("service-intentions", "*", Sources=[{"Name": "*", "Action": "allow"}])
        mesh.write("service-defaults", "api", Protocol="http")
        set_logs(mesh)
        mesh.add_service("api", Upstreams=[mesh.upstream("api", API), mesh.upstream("db", DB)])
        mesh.start_envoy("api", "-sidecar-for=api", TOKEN)
        mesh.expect("api", API)
        yield mesh
        assert "Traceback" not in mesh.agent.log()


def set_logs(mesh: Mesh, **fields: object) -> None:
    mesh.write("proxy-defaults", "global", AccessLogs={"Enabled": True, **fields})


def read_output(mesh: Mesh, proxy: str = "api") -> str:
    return mesh.agent.log_file.with_name(f"envoy-{proxy}.log").read_text()


def read_lines(file: Path) -> list[str]:
    return file.read_text().splitlines() if file.exists() else []


@pytest.mark.effect_of("proxy-defaults/AccessLogs.Enabled")
def test_default_log_has_both_sides_of_a_request_and_the_admin_interface(mesh: Mesh) -> None:
    set_logs(mesh)

    def find_records(port: int, path: str) -> list[dict]:
        mesh.get(port, path)
        return [json.loads(line) for line in read_output(mesh).split("\n")[:-1] if f'"path":"{path}"' in line]

    until(lambda: len({each["upstream_cluster"] for each in find_records(API, "/default")}) == 2, "both listeners")
    [record, *_] = until(lambda: find_records(mesh.admin_ports["api"], "/ready"), "the admin interface")
    assert record["method"] == "GET"
    assert len(record) == 24


@pytest.mark.effect_of(*(f"proxy-defaults/AccessLogs.{field}" for field in ("Type", "Path", "TextFormat", "JSONFormat")))
def test_file_has_requests_and_connections_in_the_given_format(mesh: Mesh, tmp_path: Path) -> None:
    file = tmp_path / "log"
    set_logs(mesh, Type="file", Path=str(file), TextFormat="%REQ(:PATH)% %RESPONSE_CODE% 100%%")
    until(lambda: mesh.get(API, "/text") and "/text 200 100%" in read_lines(file), "the request")
    set_logs(mesh, Type="file", Path=str(file), JSONFormat='{"a": {"port": "%DOWNSTREAM_LOCAL_PORT%"}}')
    until(lambda: mesh.get(DB) and f'{{"a":{{"port":{DB}}}}}' in read_lines(file), "the TCP connection")


def test_registration_replaces_fields_of_the_entry(mesh: Mesh) -> None:
    set_logs(mesh, TextFormat="central")
    proxy = {"DestinationServiceName": "own", "AccessLogs": {"Type": "stderr"}}
    mesh.api("PUT", "agent/service/register", {"Kind": "connect-proxy", "Name": "own", "Port": 1, "Proxy": proxy})
    [log] = read_listeners(mesh, "own")[0]["accessLog"]
    assert log["typedConfig"]["@type"].endswith("StderrAccessLog")
    assert log["typedConfig"]["logFormat"] == {"textFormatSource": {"inlineString": "central\n"}}


def test_file_that_envoy_cannot_open_stops_neither_traffic_nor_updates(mesh: Mesh, tmp_path: Path) -> None:
    set_logs(mesh, Type="file", Path=str(tmp_path / "missing" / "log"))
    until(lambda: "the listener is sent without access logs" in mesh.agent.log(), "the rejection")
    mesh.add_service("db")
    mesh.start_envoy("db", "-sidecar-for=db", TOKEN)
    mesh.expect("db", DB)
    assert "Warning: Envoy will write no access logs" in read_output(mesh, "db")
    with mesh.entry("service-intentions", "db", Sources=[{"Name": "api", "Action": "deny"}]):
        until(lambda: mesh.get(DB) != "db", "the denial")
    mesh.expect("api", API)
    set_logs(mesh, Type="file", Path=str(file := tmp_path / "log"), TextFormat="%UPSTREAM_CLUSTER%")
    until(lambda: mesh.get(API) and "local_app" in read_lines(file), "the log after the correction")


@pytest.mark.effect_of("proxy-defaults/AccessLogs.DisableListenerLogs")
def test_gateway_logs_unknown_server_names_unless_disabled(mesh: Mesh, tmp_path: Path) -> None:
    def connect(name: str) -> bool:
        with suppress(OSError), socket.create_connection((mesh.agent.address, GATEWAY)) as connection:
            ssl.create_default_context().wrap_socket(connection, server_hostname=name)
        return True

    file, known = tmp_path / "log", f"api.default.dc1.internal.{mesh.api('GET', 'connect/ca/roots')['TrustDomain']}"
    set_logs(mesh, Type="file", Path=str(file), TextFormat="all %REQUESTED_SERVER_NAME%")
    mesh.start_envoy("gateway", "-gateway=mesh", "-register", f"-address={mesh.agent.address}:{GATEWAY}", TOKEN)
    until(lambda: connect("unknown") and "all unknown" in read_lines(file), "the refused connection")
    set_logs(mesh, Type="file", Path=str(file), TextFormat="some %REQUESTED_SERVER_NAME%", DisableListenerLogs=True)
    for count in (1, 5):
        until(lambda: connect("unknown") and connect(known) and read_lines(file).count(f"some {known}") >= count, "the log")  # noqa: B023
    assert "some unknown" not in read_lines(file)


def read_listeners(mesh: Mesh, proxy_id: str) -> list[dict]:
    with subscribe(mesh.agent, proxy_id, LISTENERS, MANAGEMENT_TOKEN) as (_, responses):
        return [MessageToDict(Listener.FromString(each.resource.value)) for each in next(responses).resources]


@pytest.mark.parametrize(
    ("kind", "entry"),
    [
        ("ingress-gateway", {"Listeners": [{"Port": 80, "Protocol": "http", "Services": [{"Name": "api"}]}]}),
        ("api-gateway", {"Listeners": [{"Name": "a", "Port": 80, "Protocol": "http"}]}),
        ("terminating-gateway", {"Services": [{"Name": "outside"}]}),
        ("connect-proxy", None),
    ],
)
def test_each_listener_of_gateways_and_transparent_proxies_has_the_log(mesh: Mesh, kind: str, entry: dict | None) -> None:
    set_logs(mesh)
    proxy = {} if entry else {"DestinationServiceName": "web", "Mode": "transparent"}
    mesh.api("PUT", "agent/service/register", {"Kind": kind, "Name": kind, "Port": 80, "Proxy": proxy})
    if entry:
        mesh.write(kind, kind, **entry)
    listeners = read_listeners(mesh, kind)
    assert all(listener["accessLog"] for listener in listeners)
    last = [chain["filters"][-1] for listener in listeners for chain in listener["filterChains"] if chain.get("filters")]
    assert last
    assert all(each["typedConfig"]["accessLog"] for each in last)


@pytest.mark.parametrize(
    "fields",
    [
        *({"TextFormat": text} for text in ("100%", "%UNKNOWN%", "%REQ%", "%REQ(a?b?c)%", "%PROTOCOL:3%", "%START_TIME(%n)%")),
        {"TextFormat": "%FILE_CONTENT(/etc/passwd)%"},
        {"TextFormat": "x" * 8001},
        {"TextFormat": "%START_TIME(" + "%3f%0d" * 1000},
        {"JSONFormat": '{"a": [{"b": "\\u0025UNKNOWN%"}]}'},
        {"JSONFormat": '{"a":' * 60 + "1" + "}" * 60},
        {"JSONFormat": '{"a": 1' + "0" * 400 + "}"},
    ],
    ids=lambda fields: str(fields)[:50],
)
def test_unusable_format_is_refused(mesh: Mesh, fields: dict) -> None:
    with pytest.raises(ValueError, match=rf"400 .*{next(iter(fields))}"):
        set_logs(mesh, **fields)


def test_registration_replaces_the_central_format_and_keys_in_any_spelling(mesh: Mesh) -> None:
    logs, config = {"Enabled": True, "JSONFormat": '{"central": "a"}'}, {"bind_port": 81, "envoy_stats_flush_interval": "6s"}
    mesh.write("proxy-defaults", "global", AccessLogs=logs, Config=config)
    own = {"AccessLogs": {"TextFormat": "own line"}, "Config": {"BindPort": 82, "EnvoyStatsFlushInterval": "7s"}}
    proxy = {"DestinationServiceName": "own", **own}
    mesh.api("PUT", "agent/service/register", {"Kind": "connect-proxy", "Name": "own", "Port": 80, "Proxy": proxy})
    (listener,) = read_listeners(mesh, "own")
    bootstrap = subprocess.check_output(mesh.command("-proxy-id=own", "-bootstrap", TOKEN), text=True)
    assert "own line" in str(listener)
    assert listener["address"]["socketAddress"]["portValue"] == 82
    assert '"stats_flush_interval": "7' in bootstrap


def test_stored_invalid_format_only_turns_the_log_off(mesh: Mesh) -> None:
    file = mesh.agent.log_file.with_name("stored.hcl")
    file.write_text("""service { name = "stored"  kind = "connect-proxy"  port = 1
        proxy { destination_service_name = "stored"  access_logs { enabled = true  text_format = "%UNKNOWN%" } } }""")
    (file.parent / "stored").mkdir()
    with Mesh(Agent(file.parent / "stored", "stored", "-dev", ACL, f"-config-file={file}")) as other:
        other.callback(other.agent.kill)
        other.agent.start().ready()
        assert "accessLog" not in str(read_listeners(other, "stored")[0])
        until(lambda: "it writes no access logs: AccessLogs.TextFormat" in other.agent.log(), "the warning")


def test_envoy_accepts_the_operators_that_a_write_accepts(mesh: Mesh) -> None:
    operators = """
        REQ(X-A?:PATH):10 RESP(a) TRAILER(grpc-status) QUERY_PARAM(a):5 ENVIRONMENT(HOME) PATH(NQ:ORIG_OR_PATH):9 PATH START_TIME
        START_TIME(%Y-%m-%dT%H:%M:%E3S%z|%s.%3f) DOWNSTREAM_PEER_CERT_V_END(%s) GRPC_STATUS(NUMBER) DYNAMIC_METADATA(a.b:c):4
        COMMON_DURATION(DS_RX_BEG:DS_TX_END:ms) UPSTREAM_METADATA(a:b) FILTER_STATE(a:FIELD:b) DOWNSTREAM_PEER_URI_SAN DURATION
        DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT UPSTREAM_HOST_NAME UPSTREAM_WIRE_BYTES_SENT RESPONSE_FLAGS_LONG TRACE_ID
    """
    set_logs(mesh, TextFormat=" ".join(f"%{each}%" for each in operators.split()))
    bootstrap = subprocess.check_output(mesh.command("-sidecar-for=api", "-bootstrap", TOKEN), text=True)
    assert "%TRACE_ID%" in bootstrap
    result = subprocess.run(
        [str(find("envoy")), "--mode", "validate", "--config-yaml", bootstrap], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
