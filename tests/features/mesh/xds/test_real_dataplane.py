"""The real consul-dataplane with Envoy, against three servers with TLS and a default of deny.

`web` calls `api`. Each has a host of its own, and both are in the catalog as consul-k8s registers pods. No client agent runs.
The variable CONSUL_DATAPLANE_PROGRAM has the path of the program.
"""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from dnslib import RCODE, DNSRecord

from tests.features.login.providers import Signer
from tests.framework.agents import START_SECONDS, Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.kubernetes.pod_registrations import VIRTUAL_NODE, build_pod
from tests.framework.features.mesh.envoy import ACL, REFUSED
from tests.framework.installed_programs import find, needs
from tests.framework.network import Network, network
from tests.framework.waiting import until

from .hosts import INTENTIONS, HostedMesh, allow, repeating, wait_for

PROGRAM = os.environ.get("CONSUL_DATAPLANE_PROGRAM", "")
pytestmark = [
    pytest.mark.skipif(not PROGRAM, reason="consul-dataplane is not part of CI; set CONSUL_DATAPLANE_PROGRAM"),
    needs("envoy"),
    pytest.mark.long,
    pytest.mark.timeout(900),
]

HOSTS = {"web": 3, "api": 4}
GRPC_PORT, UPSTREAM_PORT, DNS_PORT = 8503, 9191, 8600
SERVER_NAME = "server.dc1.consul"
ALLOWED = "api /"
MOVE_SECONDS = 120


class Pods(HostedMesh):
    """Services whose sidecars consul-dataplane runs. `agent` is the server that gets the requests of the test."""

    def __init__(self, cluster: Cluster, hosts: Network, ca_file: str) -> None:
        super().__init__(cluster.servers[0], hosts)
        self.cluster = cluster
        self.dataplanes: dict[str, subprocess.Popen[bytes]] = {}
        self._ca_file = ca_file
        self._signer = Signer()
        config = {"JWTValidationPubKeys": [self._signer.pem], "ClaimMappings": {"sub": "service"}}
        self.api("PUT", "acl/auth-method", {"Name": "pods", "Type": "jwt", "Config": config})
        self.api("PUT", "acl/binding-rule", {"AuthMethod": "pods", "BindType": "service", "BindName": "${value.service}"})

    def start_pod(self, name: str, **proxy: object) -> None:
        host = HOSTS[name]
        self.serve(host, name, 8080)
        for body in build_pod(name, self.hosts.addresses[host], is_ready=True, **proxy):
            self.api("PUT", "catalog/register", body)
        flags = {
            "addresses": "exec=echo " + " ".join(server.address for server in self.cluster.servers),
            "grpc-port": GRPC_PORT,
            "ca-certs": self._ca_file,
            "tls-server-name": SERVER_NAME,
            "credential-type": "login",
            "login-auth-method": "pods",
            "login-bearer-token": self._signer.sign(sub=name),
            "service-node-name": VIRTUAL_NODE,
            "proxy-service-id": f"{name}-0-sidecar-proxy",
            "consul-dns-bind-port": DNS_PORT,
            "envoy-executable-path": find("envoy"),
            "envoy-concurrency": 1,
            "log-level": "debug",
        }
        command = [*self.hosts.prefix(host), PROGRAM, *(f"-{flag}={value}" for flag, value in flags.items())]
        # The last flags are for Envoy, whose debug lines would hide those of the dataplane.
        command += ["--", "--log-level", "info"]
        with self._get_log_file(name).open("wb") as log:
            self.dataplanes[name] = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        self.callback(self._stop, self.dataplanes[name])

    @staticmethod
    def _stop(process: subprocess.Popen[bytes]) -> None:
        """Stop a dataplane and its Envoy, which has a process group of its own."""
        children = [each for file in Path(f"/proc/{process.pid}/task").glob("*/children") for each in file.read_text().split()]
        process.kill()
        process.wait()
        for child in children:
            with suppress(ProcessLookupError):
                os.kill(int(child), signal.SIGKILL)

    def _get_log_file(self, name: str) -> Path:
        return self.agent.log_file.with_name(f"dataplane-{name}.log")

    def find_server(self, name: str) -> Agent:
        """Return the server to which a dataplane has connected last."""
        address = re.findall(r"connected to Consul server: address=([\d.]+)", self._get_log_file(name).read_text())[-1]
        return next(server for server in self.cluster.servers if server.address == address)

    def call_api(self) -> str:
        return self.call(HOSTS["web"], "127.0.0.1", UPSTREAM_PORT)

    def set_intention(self, *, is_allowed: bool) -> None:
        """Change the intention, and wait until it applies."""
        entry = {"Kind": INTENTIONS, "Name": "api", "Sources": allow("web" if is_allowed else "other")}
        until(lambda: self.api("PUT", "config", entry), "a leader", START_SECONDS)
        wait_for(ALLOWED if is_allowed else REFUSED, self.call_api, MOVE_SECONDS)

    def avoid(self, server: Agent) -> None:
        """Send the requests of the test to another server."""
        self.agent = next(each for each in self.cluster.servers if each is not server)

    def wait_until_left(self, server: Agent) -> None:
        until(lambda: server not in map(self.find_server, HOSTS), f"the dataplanes to leave {server.name}", MOVE_SECONDS)

    def wait_for_servers(self) -> None:
        until(lambda: self.api("GET", "operator/autopilot/health")["FailureTolerance"], "three healthy servers", MOVE_SECONDS)

    def list_logins(self) -> list[str]:
        tokens = self.api("GET", "acl/tokens?authmethod=pods")
        return sorted(token["ServiceIdentities"][0]["ServiceName"] for token in tokens)


@pytest.fixture(scope="module")
def shared_pods(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pods]:
    directory = tmp_path_factory.mktemp("dataplane")
    ca = Ca(directory)
    cert_file, key_file = ca.issue("server", SERVER_NAME)
    settings = {
        "connect": {"enabled": True},
        "ports": {"grpc_tls": GRPC_PORT},
        "tls": {
            "defaults": {"ca_file": ca.file, "cert_file": cert_file, "key_file": key_file},
            "internal_rpc": {"verify_incoming": True, "verify_outgoing": True, "verify_server_hostname": True},
        },
    }
    (file := directory / "server.json").write_text(json.dumps(settings))
    with network(5) as hosts:
        cluster = Cluster(directory, 3, flags=(ACL, f"-config-file={file}"), addresses=hosts.addresses[:3])
        for host, server in enumerate(cluster.servers):
            server.prefix = hosts.prefix(host)
        with running(cluster), Pods(cluster, hosts, ca.file) as pods:
            pods.start_pod("api")
            pods.start_pod("web", Upstreams=[{"DestinationName": "api", "LocalBindPort": UPSTREAM_PORT}])
            yield pods


@pytest.fixture
def pods(shared_pods: Pods) -> Iterator[Pods]:
    shared_pods.wait_for_servers()
    shared_pods.set_intention(is_allowed=True)
    yield shared_pods
    for server in shared_pods.cluster.servers:
        assert [text for text in ("proxy rejected", "Traceback", "PRIVATE KEY") if text in server.log()] == []


def test_intention_allows_and_denies_a_request(pods: Pods) -> None:
    assert pods.call_api() == ALLOWED
    pods.set_intention(is_allowed=False)
    with pods.unreached("api"):
        assert pods.call_api() == REFUSED


@pytest.mark.parametrize("tcp", [False, True])
def test_dns_answers_by_the_token_of_the_dataplane(pods: Pods, tcp: bool) -> None:
    with pods.on(HOSTS["web"]):
        reply = DNSRecord.question("api.service.consul").send("127.0.0.1", DNS_PORT, tcp=tcp, timeout=10)
    assert [str(record.rdata) for record in DNSRecord.parse(reply).rr] == [pods.hosts.addresses[HOSTS["api"]]]
    assert pods.find_server("web").dns("api.service.consul").header.rcode == RCODE.SERVFAIL


@pytest.mark.parametrize("victim", ["server of api", "leader"])
def test_no_request_fails_while_a_server_is_killed(pods: Pods, victim: str) -> None:
    server = pods.cluster.leader() if victim == "leader" else pods.find_server("api")
    pods.avoid(server)
    with repeating(pods.call_api) as results:
        server.kill()
        pods.cluster.leader()
        pods.wait_until_left(server)
        # Only a stream from another server can bring this change, and it replaces what the proxy had before.
        pods.write(INTENTIONS, "api", Sources=allow("web", f"after-{server.name}-{len(victim)}"))
        wait_for_source(pods, f"after-{server.name}-{len(victim)}")
    assert list(results) == [ALLOWED]
    pods.set_intention(is_allowed=False)
    server.start().ready()


def wait_for_source(pods: Pods, name: str) -> None:
    until(lambda: name in pods.call(HOSTS["api"], "127.0.0.1", 19000, "/config_dump"), "the new intention", MOVE_SECONDS)


def test_dataplane_leaves_a_server_that_is_cut_off_from_the_others(pods: Pods) -> None:
    server = pods.find_server("api")
    host = pods.cluster.servers.index(server)
    pods.avoid(server)
    pods.hosts.partition([host], [other for other in range(3) if other != host])
    try:
        with repeating(pods.call_api) as results:
            pods.wait_until_left(server)
        assert list(results) == [ALLOWED]
        pods.set_intention(is_allowed=False)
    finally:
        pods.hosts.heal()


def test_token_is_gone_after_the_dataplane_stops(pods: Pods) -> None:
    assert pods.list_logins() == ["api", "web"]
    pods.dataplanes["web"].terminate()
    pods.dataplanes["web"].wait(60)
    assert pods.list_logins() == ["api"]
