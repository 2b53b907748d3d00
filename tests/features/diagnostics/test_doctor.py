"""Tests of `doctor` with agents and machines that really have the problem."""

import base64
import os
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from discovery.api_client.members import Member
from discovery.base.error_texts import NO_INCOMING_CONNECTIONS
from discovery.features.diagnostics.doctor.cluster import _check_health
from discovery.features.diagnostics.doctor.target import Target
from discovery.gossip.keys import INSTALL, REMOVE, USE
from discovery.gossip.serf_messages import UserEventMessage
from tests.framework.agents import DNS_PORT, HTTP_PORT, SERVER_PORT, SHORT_TIMEOUTS, Agent, Cluster, fresh_address, running
from tests.framework.certificates import Ca
from tests.framework.command_line import FakeAgent, run_in_process
from tests.framework.faults.forged_packets import create_key_queries, send_packet
from tests.framework.features.kubernetes.pod_registrations import build_pod
from tests.framework.operations.doctor import KEY, OTHER_KEY, doctor, examine, list_errors
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("real clock", "signals")  # `doctor` runs its checks in threads.

Start = Callable[[Agent], Agent]


@pytest.fixture
def start() -> Iterator[Start]:
    agents = []

    def start_agent(agent: Agent) -> Agent:
        agents.append(agent.start())
        until(lambda: agent.status_of("GET", "/v1/agent/self"), "the HTTP API")
        return agent

    yield start_agent
    for agent in agents:
        agent.kill()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(Cluster(tmp_path_factory.mktemp("server"), 1, flags=[f"-encrypt={KEY}"])) as cluster:
        yield cluster.servers[0]


def test_healthy_server_has_no_errors(server: Agent) -> None:
    for report in (examine(server), doctor(f"-http-addr={server.address}:{HTTP_PORT}")):
        assert list_errors(report) == []
        assert report.keys() >= {"ok agent", "ok ports", "ok clocks", "ok gossip", "ok members", "ok raft", "ok memory"}
        assert report.keys() >= {"ok tokens", "ok node", "ok dns"}
        assert "skipped disk" not in report


def test_stopped_agent_is_examined_without_changes(tmp_path: Path, server: Agent) -> None:
    report = examine(Agent(tmp_path, "new", f"-encrypt={KEY}", f"-retry-join={server.address}"))
    assert list_errors(report) == ["agent"]
    assert "Start the agent" in report["error agent"]
    assert server.address in report["ok gossip"]
    assert list(tmp_path.iterdir()) == []


def test_invalid_configuration_is_reported_with_its_line(tmp_path: Path, fake_agent: FakeAgent) -> None:
    (tmp_path / "a.hcl").write_text("\nservr = true")
    result = run_in_process("doctor", f"-config-dir={tmp_path}", address=fake_agent.address, variables={})
    assert result.out.startswith("error    configuration  ")
    assert "a.hcl:2" in result.out


def test_summary_names_the_topics_that_were_not_checked(server: Agent) -> None:
    result = run_in_process("doctor", address=f"{server.address}:{HTTP_PORT}", variables={})
    assert re.search(r"\nNot fully checked: .*configuration, gossip", result.out)


def test_three_expected_servers_get_no_warning(tmp_path: Path) -> None:
    assert "warning configuration" not in examine(Agent(tmp_path, "new", "-server", "-bootstrap-expect=3"))


def test_taken_ports_and_foreign_addresses_are_named(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "new", "-server", "-serf-wan-bind=192.0.2.1")
    with socket.create_server((agent.address, SERVER_PORT)), socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((agent.address, DNS_PORT))
        text = examine(agent)["error ports"]
    for expected in ("8300 (TCP)", "ports.server", "8600 (UDP)", "ports.dns", "Replace 192.0.2.1"):
        assert expected in text


def test_different_agent_on_the_same_ports_is_named(tmp_path: Path, server: Agent) -> None:
    assert "is s1, expected new" in examine(Agent(tmp_path, "new", address=server.address))["error agent"]


def test_unusable_data_directory_is_an_error(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "new", "-data-dir=/proc/discovery")
    assert "Cannot write to /proc/discovery" in examine(agent)["error disk"]


def test_slow_disk_gets_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _descriptor: time.sleep(0.015))
    assert "SSD" in examine(Agent(tmp_path, "new", "-server"))["warning disk"]


def test_wrong_clock_gets_a_warning(server: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9 + 600)
    assert "s behind this machine" in examine(server)["warning clocks"]


def test_wrong_gossip_key_is_found_despite_corrected_option(tmp_path: Path, server: Agent, start: Start) -> None:
    client = start(Agent(tmp_path, "client", f"-encrypt={OTHER_KEY}", f"-retry-join={server.address}"))
    report = examine(client, f"-encrypt={KEY}")
    assert list_errors(report) == ["gossip"]
    assert 'error in "gossip" first' in report["skipped members"]
    assert "gossip keys differ" in report["error gossip"]
    assert "ignores encrypt" in report["warning gossip"]
    assert "encrypt will replace that key" in report["warning gossip"]


@pytest.mark.long
@pytest.mark.parametrize("operations", [(INSTALL, USE), (INSTALL, USE, REMOVE)], ids=len)
def test_forged_change_of_keys_is_named_and_can_be_repaired(tmp_path: Path, start: Start, operations: tuple[str, ...]) -> None:
    server = start(Agent(tmp_path, "s1", "-server", "-bootstrap", f"-encrypt={KEY}"))
    client = start(Agent(tmp_path, "client", f"-encrypt={KEY}", f"-retry-join={server.address}"))

    def count_live(agent: Agent) -> int:
        return sum(member["Status"] == 1 for member in agent.http("GET", "/v1/agent/members"))

    until(lambda: count_live(server) == 2, "the client to join")
    key, other = base64.b64decode(KEY), base64.b64decode(OTHER_KEY)
    send_packet(server.address, key, create_key_queries(operations, 100, key, other))
    until(lambda: count_live(server) == 1, "the client to fail")
    report = examine(server)
    assert "this agent's stored primary key does not" in report["error gossip"]
    assert "All members" not in report.get("ok gossip", "")
    assert ("UDP is blocked" if REMOVE in operations else "does not have the primary key") in examine(client)["error gossip"]
    server.kill()
    for file in server.data_dir.glob("serf/*.keyring"):
        file.unlink()
    start(server)
    until(lambda: count_live(server) == count_live(client) == 2, "the client to return")


def test_lamport_time_above_the_limit_gets_a_warning(tmp_path: Path, start: Start) -> None:
    agent = start(Agent(tmp_path, "client", f"-encrypt={KEY}"))
    send_packet(agent.address, base64.b64decode(KEY), [UserEventMessage((1 << 64) - 1, "forged")])
    until(lambda: "refused_time" in agent.http("GET", "/v1/agent/self")["Stats"]["serf_lan"], "the packet")
    assert "Forged Lamport time" in examine(agent)["warning gossip"]


def test_unfinished_key_rotation_gets_a_warning(server: Agent) -> None:
    server.http("POST", "/v1/operator/keyring", {"Key": OTHER_KEY})
    report = examine(server)
    server.http("DELETE", "/v1/operator/keyring", {"Key": OTHER_KEY})
    assert "2 gossip keys" in report["warning gossip"]


def test_expired_certificate_is_found_in_file_metrics_and_handshake(tmp_path: Path, start: Start) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("old", "localhost", days=-1)
    files = f'-hcl=ca_file="{ca.file}" cert_file="{certificate}" key_file="{key}"'
    agent = start(Agent(tmp_path, "tls", "-dev", "-https-port=8501", files))
    report = examine(agent, "-http-port=-1", "-tls-server-name=localhost")
    assert "old.pem (CN=old) expired 1." in report["error certificates"]
    assert "tls cert renew" in report["error agent"]
    until(lambda: "error certificates" in doctor(f"-http-addr={agent.address}:{HTTP_PORT}"), "the metric of the certificate")


@pytest.mark.parametrize(("days", "level"), [(31, "ok"), (29, "warning"), (-1, "error")])
def test_client_certificate_of_the_command_is_rated(tmp_path: Path, days: int, level: str) -> None:
    certificate, key = Ca(tmp_path).issue("operator", days=days)
    report = doctor(f"-http-addr=https://{fresh_address()}:8501", f"-client-cert={certificate}", f"-client-key={key}")
    assert report[f"{level} certificates"].startswith(f"The client certificate {certificate} (CN=operator) expire")


def test_root_of_the_mesh_is_announced_30_days_before_its_end(tmp_path: Path, start: Start) -> None:
    settings = '-hcl=connect { ca_config { root_cert_ttl="700h" intermediate_cert_ttl="300h" } }'
    agent = start(Agent(tmp_path, "mesh", "-dev", settings))
    until(lambda: agent.status_of("GET", "/v1/agent/connect/ca/leaf/web")[0] == 200, "the root")
    report = doctor(f"-http-addr={agent.address}:{HTTP_PORT}")
    assert report["warning certificates"].startswith("The mesh root certificate expires in 29.2 days. Rotate it")


@pytest.mark.parametrize("trusts_server", [False, True])
def test_client_of_other_ca_is_found_on_both_sides(tmp_path: Path, start: Start, trusts_server: bool) -> None:
    def configure(trusted: Ca, pair: tuple[str, str]) -> str:
        files = f'ca_file="{trusted.file}" cert_file="{pair[0]}" key_file="{pair[1]}"'
        acl = 'acl { enabled=true default_policy="deny" tokens { master="management-secret" } }'
        return f'-hcl={files} verify_incoming_rpc=true verify_outgoing=true {acl} performance {{ rpc_hold_timeout="10ms" }}'

    right, wrong = Ca(tmp_path), Ca(tmp_path, "wrong")
    server = start(Agent(tmp_path, "s1", "-server", "-bootstrap", configure(right, right.issue("s1", "server.dc1.consul"))))
    settings = configure(right if trusts_server else wrong, wrong.issue("c1", "client.dc1.consul"))
    client = start(Agent(tmp_path, "c1", f"-retry-join={server.address}", settings))

    def find_first_error(agent: Agent) -> str:
        report = examine(agent, "-token=management-secret")
        return report["error certificates"] if list_errors(report)[:1] == ["certificates"] else ""

    assert f"TLS handshake with {server.address}:{SERVER_PORT}" in until(lambda: find_first_error(client), "the client's error")
    assert "cannot use this server" in until(lambda: find_first_error(server), "the server's error")
    for agent, peer in ((server, r"[\d.]+"), (client, server.address)):
        assert re.search(rf"\[WARN\].* peer={peer}:\d+ reason=.*(unknown authority|whose CA).* setting=.", agent.log())


def test_refused_token_leaves_the_other_checks(tmp_path: Path, start: Start) -> None:
    acl = '-hcl=acl { enabled=true default_policy="deny" tokens { master="management-secret" } }'
    own = '-hcl=acl { tokens { agent="management-secret" dns="management-secret" } }'
    agent = start(Agent(tmp_path, "acl", "-dev", acl, own))
    until(lambda: agent.http("GET", "/v1/agent/self?token=management-secret"), "the management token")
    for token in ("", "unknown"):
        report = examine(agent, f"-token={token}")
        assert list_errors(report) == ["agent"]
        assert "agent:read" in report["error agent"]
        assert ("Pass a token" in "".join(report.values())) == (not token)
        assert "ok raft" in report
        assert "servers' clocks were not compared" in report["skipped clocks"]
    assert list_errors(examine(agent, "-token=management-secret")) == []


def test_low_descriptor_limit_of_the_agent_gets_a_warning(tmp_path: Path, start: Start) -> None:
    agent = Agent(tmp_path, "low", "-dev")
    agent.prefix = ["sh", "-c", 'ulimit -n 512 && exec "$@"', "sh"]
    assert "The agent can open 512 files" in examine(start(agent))["warning descriptors"]


def test_suspended_agent_does_not_block_the_report(tmp_path: Path, start: Start) -> None:
    agent = start(Agent(tmp_path, "suspended", "-dev"))
    agent.signal(signal.SIGSTOP)
    assert "suspended or overloaded" in examine(agent, "-timeout=200ms")["error agent"]


def test_lost_quorum_names_the_missing_servers(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS, '-hcl=performance { rpc_hold_timeout = "100ms" }'])) as cluster:
        survivor = cluster.leader()
        lost = [server for server in cluster.servers if server is not survivor]
        until(lambda: len(survivor.http("GET", "/v1/status/peers")) == 3, "three voters")
        for server in lost:
            server.kill()
        until(lambda: not survivor.leader(), "the loss of the leader")
        text = examine(survivor)["error raft"]
    assert "can reach 1 of 3 servers" in text
    assert all(server.address in text for server in lost)


def test_closed_server_port_is_the_first_error_without_a_token(tmp_path: Path, start: Start) -> None:
    acl = '-hcl=acl { enabled=true default_policy="deny" tokens { agent_recovery="recovery-secret" } }'
    flags = ("-server", "-bootstrap-expect=3", acl, '-hcl=performance { rpc_hold_timeout="10ms" }')
    # Only its gossip listens on the address that this server advertises.
    address = fresh_address()
    addresses = (f"-bind={fresh_address()}", f"-serf-lan-bind={address}", f"-advertise={address}")
    start(Agent(tmp_path, "s2", *flags, *addresses, address=address))
    server = Agent(tmp_path, "s1", *flags, f"-retry-join={address}")
    assert f"Port 8300 of {address} is unreachable" in examine(server)["warning ports"]
    start(server)
    until(lambda: len(server.http("GET", "/v1/agent/members?token=recovery-secret")) == 2, "the join")
    report = examine(server)
    assert list_errors(report) == ["ports"]
    assert re.search(r"Port 8300 of s2 .* Open TCP port 8300 in the firewall", report["error ports"])
    assert 'error in "ports" first' in report["skipped raft"]
    assert "recovery-secret" not in "".join(report.values())


def test_recovery_token_is_not_sent_to_another_agent(tmp_path: Path, fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/agent/self", b"Permission denied", 403)
    examine(Agent(tmp_path, "new", '-hcl=acl { tokens { agent_recovery="secret" } }'), f"-http-addr={fake_agent.address}")
    tokens = {
        request.line: request.headers["X-Consul-Token"] for request in fake_agent.requests if "X-Consul-Token" in request.headers
    }
    # With a random token, the command learns whether the ACLs were bootstrapped.
    assert tokens.keys() <= {"GET /v1/acl/policies"}
    assert "secret" not in repr(tokens)


def test_server_without_incoming_connections_is_told_to_open_its_port(server: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Target, "read_leader_error", lambda _target: f"No cluster leader ({NO_INCOMING_CONNECTIONS})")
    assert "Open TCP port 8300 in this machine's firewall" in examine(server)["error ports"]


def test_service_that_acls_keep_out_of_the_catalog_is_an_error(tmp_path: Path, start: Start) -> None:
    acl = '-hcl=acl { enabled=true default_policy="deny" tokens { master="root" agent="root" dns="root" } }'
    services = '-hcl=services = [{ name="web" }, { name="db" token="root" }]'
    agent = start(Agent(tmp_path, "acl", "-dev", acl, services)).ready()
    until(lambda: agent.http("GET", "/v1/catalog/service/db?token=root"), "the service with a token")
    report = examine(agent, "-token=root")
    assert list_errors(report) == ["tokens", "services"]
    assert "missing from the catalog: web. Give each service a token" in report["error services"]
    rules = 'agent_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    agent.http("PUT", "/v1/acl/policy?token=root", {"Name": "no-nodes", "Rules": rules})
    token = agent.http("PUT", "/v1/acl/token?token=root", {"Policies": [{"Name": "no-nodes"}]})["SecretID"]
    report = examine(agent, f"-token={token}")
    assert list_errors(report) == ["tokens"]
    assert "node:read" in report["skipped services"]
    assert "node:read" in report["skipped node"]


def test_failed_server_has_no_negative_time() -> None:
    failed = {"Name": "s3", "Healthy": False, "Voter": True, "SerfStatus": "failed", "LastContact": "-1ns", "LastIndex": 0}
    finding = next(_check_health({"Servers": [failed], "FailureTolerance": 0}))
    assert finding.text == "Server s3 is unhealthy: failed in gossip, no contact with the leader."
    assert finding.action.startswith("Start it")


def test_equal_findings_become_one(tmp_path: Path) -> None:
    first, second = fresh_address(), fresh_address()
    text = examine(Agent(tmp_path, "new", f"-retry-join={first}", f"-retry-join={second}"))["warning gossip"]
    assert (text.count("Cannot reach"), first in text, second in text) == (1, True, True)


def test_page_of_another_web_server_is_not_printed() -> None:
    with HTTPServer((fresh_address(), 0), BaseHTTPRequestHandler) as web:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        report = doctor(f"-http-addr={web.socket.getsockname()[0]}:{web.server_port}")
        web.shutdown()
    assert list_errors(report) == ["agent"]
    assert "not from an agent" in report["error agent"]
    assert "<" not in "".join(report.values())


def test_different_releases_get_a_warning(server: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    read_agent = Target._read_agent

    def add_member(target: Target) -> None:
        read_agent(target)
        target.members.append(target.members[0]._replace(name="old", tags={"role": "node", "build": "1.16.4:abc"}))

    monkeypatch.setattr(Target, "_read_agent", add_member)
    assert "different versions: 1.16.4 on old; discovery-" in examine(server)["warning members"]


def test_files_that_the_agent_has_not_loaded_are_named(tmp_path: Path, start: Start) -> None:
    (directory := tmp_path / "config").mkdir()
    for name in ("changed", "removed", "rewritten"):
        (directory / f"{name}.hcl").write_text(f"# {name}")
    agent = start(Agent(tmp_path, "s1", "-server", "-bootstrap", SHORT_TIMEOUTS, f"-config-dir={directory}")).ready()
    (directory / "shop.hcl").write_text('service { name = "shop" }')
    (directory / "changed.hcl").write_text("ports { dns = 8653 }")
    (directory / "removed.hcl").unlink()
    (directory / "rewritten.hcl").write_text("# rewritten")
    files = f"{directory}/changed.hcl (changed), {directory}/removed.hcl (removed), {directory}/shop.hcl (new)"
    assert f"The files differ from what the agent has loaded: {files}." in examine(agent)["warning configuration"]
    agent.http("PUT", "/v1/agent/reload")
    warnings = examine(agent)["warning configuration"]
    assert "differ" not in warnings
    assert "A reload could not apply these changes: ports.dns. Restart the agent." in warnings


def test_server_with_many_streams_gets_a_warning(tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    server = start(Agent(tmp_path, "s1", "-dev")).ready()
    read_gauges = Target.read_gauges

    def add_streams(target: Target, name: str) -> list[dict[str, object]]:
        return [{"Value": 100_000}] if name == "xds.server.streams" else read_gauges(target, name)

    monkeypatch.setattr(Target, "read_gauges", add_streams)
    assert "This server has 100000 proxy streams" in examine(server)["warning services"]


@pytest.mark.parametrize(("multiplier", "safe", "risky"), [(1, 160, 170), (5, 700, 900)])
def test_streams_that_risk_an_election_get_a_warning(
    tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch, multiplier: int, safe: int, risky: int
) -> None:
    settings = f"-hcl=performance {{ raft_multiplier = {multiplier} }} ports {{ grpc = 8502 }}"
    server = start(Agent(tmp_path, "s1", "-server", "-bootstrap", settings)).ready()
    read_gauges = Target.read_gauges

    def warn(streams: int) -> str:
        def add_streams(target: Target, name: str) -> list[dict[str, object]]:
            return [{"Value": streams}] if name == "xds.server.streams" else read_gauges(target, name)

        monkeypatch.setattr(Target, "read_gauges", add_streams)
        return examine(server).get("warning services", "")

    assert "garbage collection" not in warn(safe)
    assert f"because the election timeout is {multiplier} s" in warn(risky)


@pytest.mark.long
def test_grpc_ports_are_checked_once_a_proxy_has_no_agent(tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = start(Agent(tmp_path, "s1", "-dev")).ready()

    def check(*tags: dict[str, str]) -> dict[str, str]:
        """Return the findings about gRPC by their level, as if servers had these tags."""
        servers = [Member(f"s{number}", agent.address, 8301, {"port": "8300", **each}) for number, each in enumerate(tags, 1)]
        with monkeypatch.context() as patch:
            patch.setattr(Target, "list_servers", lambda _target: servers)
            report = doctor(f"-http-addr={agent.address}:{HTTP_PORT}")
        return {name.split()[0]: text for name, text in report.items() if "gRPC" in text}

    service, sidecar = build_pod("web")
    agent.http("PUT", "/v1/catalog/register", service)
    agent.http("PUT", "/v1/catalog/register", {**sidecar, "Node": "other", "NodeMeta": {}})
    assert check({}) == {}
    agent.http("PUT", "/v1/catalog/register", sidecar)
    assert "accepts connections on the gRPC port" in examine(agent)["ok services"]
    plain, closed = {"grpc_port": "8502"}, {"grpc_tls_port": "8503"}
    for tags, level, text in (
        (({}, {}), "error", "get no configuration: web-sidecar-proxy."),
        ((plain, {}), "warning", "no gRPC port: s2."),
        ((plain, {"grpc_tls_port": "8502"}), "warning", "s1 has grpc_port=8502, s2 has grpc_tls_port=8502"),
        ((closed,), "warning", "cannot reach the gRPC port"),
        ((plain | closed, plain | closed), "ok", "accepts connections"),
    ):
        assert [(found, text in sentence) for found, sentence in check(*tags).items()] == [(level, True)]
