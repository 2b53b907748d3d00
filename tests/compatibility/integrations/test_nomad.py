"""Nomad on three hosts of a virtual network, each beside one of our agents. No file tells Nomad where its servers are."""

import contextlib
import json
import os
import socket
import ssl
import sys
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.features.mesh.xds.hosts import Server, allow, create_root_settings, grant, repeating
from tests.framework.agents import Agent, Cluster, running
from tests.framework.features.etcd.programs import run, run_in_background
from tests.framework.installed_programs import find, needs
from tests.framework.network import can_create_namespaces, network
from tests.framework.operations.acl_api import SETTINGS
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

pytestmark = [needs("nomad"), needs("envoy"), needs("iptables"), needs("curl"), pytest.mark.timeout(900)]

TIMEOUT_SECONDS = 150
"""Enough for Nomad's slowest retry, the search of a server for others after about a minute."""
RULES = """
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
key_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }
acl = "write"
mesh = "write"
"""
"""Permissions that Nomad's documentation asks for."""
ISOLATED = (
    *("unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-ec"),
    *('mount -t tmpfs none /run; mount -t tmpfs none /var/lib; exec "$@"', "sh"),
)
"""First words of a command whose tasks, network namespaces and files end together with it."""


class Nomad:
    """Nomad agent on the host of one of our agents."""

    def __init__(self, agent: Agent, token: str) -> None:
        self.agent = agent
        self._token, self._program = token, Path(str(find("nomad")))
        self.url = f"http://{agent.address}:4646"

    def running(self, **role: object) -> contextlib.AbstractContextManager[object]:
        address, file = self.agent.address, self.agent.data_dir.with_name(f"nomad-{self.agent.name}.json")
        settings = {
            "name": self.agent.name,
            # The paths of the Unix sockets below it must be short.
            "data_dir": "/run/nomad",
            "bind_addr": address,
            "disable_update_check": True,
            "consul": {"token": self._token},
            **role,
        }
        file.write_text(json.dumps(settings))
        # Nomad calls `consul connect envoy -bootstrap`.
        consul = file.with_suffix("") / "consul"
        consul.parent.mkdir()
        consul.symlink_to(Path(sys.executable).with_name("discovery"))
        path = f"PATH={consul.parent}:{os.environ['PATH']}"
        command = (*self.agent.prefix, *ISOLATED, "env", path, str(self._program), "agent", f"-config={file}")
        return run_in_background(file.with_suffix(".log"), *command)

    def get(self, path: str) -> Any:
        return json.loads(download(f"{self.url}/v1/{path}"))

    def run_job(self, name: str) -> None:
        file = Path(__file__).with_name(f"{name}.nomad.hcl")
        run(self._program, "job", "run", "-detach", f"-var=python={sys.executable}", file, NOMAD_ADDR=self.url)

    def stop_job(self, name: str) -> None:
        run(self._program, "job", "stop", "-detach", name, NOMAD_ADDR=self.url)

    def wait(self, probe: Callable[[], Any], what: str) -> Any:
        """Wait like `until`. After a timeout, also report critical checks, and why tasks were not placed or have failed."""
        try:
            return until(probe, what, TIMEOUT_SECONDS)
        except AssertionError as error:
            with contextlib.suppress(OSError):
                for check in request(self.agent, "GET", "health/state/critical"):
                    error.add_note(f"{check['ServiceName']}: {check['Name']}: {check['Output']}")
                error.add_note(str([each.get("FailedTGAllocs") for each in self.get("evaluations")]))
                for allocation in self.get("allocations"):
                    for task, state in (allocation["TaskStates"] or {}).items():
                        error.add_note(f"{task}: {[event['DisplayMessage'] for event in state['Events']]}")
            raise


def create_context() -> ssl.SSLContext:
    # The certificate of a gateway has no address.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def download(url: str) -> str:
    with urllib.request.urlopen(url, timeout=30, context=create_context()) as response:
        return response.read().decode()


def read_certificate(address: str, port: int, name: str | None = None) -> bytes | None:
    with socket.create_connection((address, port), 30) as plain, create_context().wrap_socket(plain, server_hostname=name) as tls:
        return tls.getpeercert(True)


def request(agent: Agent, method: str, path: str, body: object = None) -> Any:
    """Send a request with the management token, and return the decoded body. Raises `urllib.error.HTTPError`."""
    return agent.http(method, f"/v1/{path}{'&' if '?' in path else '?'}token={MANAGEMENT}", body, timeout=60)


@pytest.fixture
def client_settings() -> dict[str, object]:
    plugins = Path(str(find("nomad"))).resolve().parent.parent / "lib/cni"
    if not (plugins / "bridge").exists():
        pytest.skip(f"the CNI plugins are not in {plugins}")
    return {
        "client": {
            "enabled": True,
            "network_interface": "eth0",
            "cni_path": str(plugins),
            "cpu_total_compute": 10_000,
            "options": {"driver.allowlist": "raw_exec", "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"},
        },
        "plugin": {"raw_exec": {"config": {"enabled": True, "no_cgroups": True}}},
    }


@contextlib.contextmanager
def run_agents(directory: Path, has_acl: bool) -> Iterator[list[Agent]]:
    """Run a server and two client agents, each on a host of its own."""
    if not can_create_namespaces():
        pytest.skip("needs the permission to create network namespaces")
    flags = ["-client=0.0.0.0", "-hcl=ports { grpc = 8502 }", *([f"-hcl={SETTINGS}"] if has_acl else [])]
    with network(3) as hosts:
        cluster = Cluster(directory, 1, clients=2, flags=flags, addresses=hosts.addresses[:1])
        for host, agent in enumerate(cluster.agents):
            agent.prefix, agent.address = hosts.prefix(host), hosts.addresses[host]
        with running(cluster):
            yield cluster.agents


def create_token(agent: Agent) -> str:
    until(lambda: request(agent, "GET", "acl/token/self"), "the management token")
    request(agent, "PUT", "acl/policy", {"Name": "nomad", "Rules": RULES})
    return request(agent, "PUT", "acl/token", {"Policies": [{"Name": "nomad"}]})["SecretID"]


def check_service_with_checks_and_template(nomad: Nomad, agent: Agent) -> None:
    request(agent, "PUT", "kv/greeting", b"hello")
    nomad.run_job("web")
    (instance,) = nomad.wait(
        lambda: [each for each in request(agent, "GET", "health/service/web?passing") if len(each["Checks"]) == 4],
        "the checks of the node and of the job to pass",
    )
    assert {check["Type"] for check in instance["Checks"] if check["ServiceID"]} == {"http", "tcp", "ttl"}
    service = instance["Service"]
    assert (service["Tags"], service["Meta"]["team"]) == (["blue"], "shop")
    address = f"{service['Address']}:{service['Port']}"
    nomad.wait(lambda: download(f"http://{address}/page") == f"hello from {address}", "the template to list the service")
    request(agent, "PUT", "kv/greeting", b"goodbye")
    nomad.wait(lambda: download(f"http://{address}/page") == f"goodbye from {address}", "the template to follow the key")


def check_gateway_and_sidecar(nomad: Nomad, agent: Agent) -> None:
    sources = [{"Name": name, "Action": "allow"} for name in ("gateway", "caller")]
    request(agent, "PUT", "config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
    nomad.run_job("mesh")
    nomad.wait(lambda: download(f"https://{agent.address}:8443/page") == "from the mesh", "a response through the gateway")
    caller = next(each["ID"] for each in nomad.get("allocations") if each["TaskGroup"] == "caller")
    copy = f"{nomad.url}/v1/client/fs/cat/{caller}?path=alloc/copy"
    nomad.wait(lambda: download(copy) == "from the mesh", "a response through the upstream")
    assert request(agent, "GET", "config/ingress-gateway/gateway")["TLS"]["TLSMinVersion"] == "TLSv1_2"


def list_identities(agent: Agent) -> set[str]:
    """Return the services for which Nomad has created tokens."""
    return {each["ServiceName"] for token in request(agent, "GET", "acl/tokens") for each in token.get("ServiceIdentities") or []}


@pytest.mark.long
@pytest.mark.parametrize("has_acl", [False, True], ids=["open", "acl"])
def test_nomad_finds_its_servers_and_runs_jobs(has_acl: bool, client_settings: dict[str, object], tmp_path: Path) -> None:
    with run_agents(tmp_path, has_acl) as agents, contextlib.ExitStack() as stack:
        token = create_token(agents[0]) if has_acl else ""
        server, client, second_server = (Nomad(agent, token) for agent in agents)
        agent = client.agent

        # A busy machine must not make the client count as lost.
        stack.enter_context(server.running(server={"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "10m"}))
        server.wait(lambda: server.get("status/leader"), "Nomad's leader")
        server.wait(lambda: len(request(agent, "GET", "health/service/nomad?passing")) == 3, "the HTTP, RPC and Serf ports")
        stack.enter_context(client.running(**client_settings))
        server.wait(lambda: [node["Status"] for node in server.get("nodes")] == ["ready"], "the client to find the server")

        check_service_with_checks_and_template(server, agent)
        check_gateway_and_sidecar(server, agent)
        if has_acl:
            assert list_identities(agent) == {"gateway", "api", "caller"}

        server.stop_job("web")
        server.stop_job("mesh")
        remaining = {"consul", "nomad", "nomad-client"}
        server.wait(lambda: request(agent, "GET", "catalog/services").keys() == remaining, "the services to be deregistered")
        if has_acl:
            server.wait(lambda: not list_identities(agent), "the tokens of the services to be deleted")

        # This comes last, because two servers can lose their leader on a busy machine.
        stack.enter_context(second_server.running(server={"enabled": True}))
        server.wait(lambda: len(server.get("agent/members")["Members"]) == 2, "the second server to find the first")


@pytest.mark.long
def test_terminating_gateway_of_a_job_survives_a_root_rotation(client_settings: dict[str, object], tmp_path: Path) -> None:
    with run_agents(tmp_path, True) as (_, agent, _), Server("ext", 8080) as external, contextlib.ExitStack() as stack:
        nomad = Nomad(agent, create_token(agent))
        stack.enter_context(
            nomad.running(server={"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "10m"}, **client_settings)
        )
        nomad.wait(lambda: [node["Status"] for node in nomad.get("nodes")] == ["ready"], "Nomad's client")
        service = {"Service": "ext", "Port": external.server_address[1]}
        request(agent, "PUT", "catalog/register", {"Node": "external", "Address": "10.77.0.254", "Service": service})
        request(agent, "PUT", "config", {"Kind": "service-intentions", "Name": "ext", "Sources": allow("gateway")})
        nomad.run_job("egress")

        # Nomad's token has only the identity of the gateway, which does not permit the certificates of the linked services.
        nomad.wait(lambda: "egress" in list_identities(agent), "the token of the gateway")
        token = next(each for each in request(agent, "GET", "acl/tokens") if "egress" in str(each.get("ServiceIdentities")))
        request(agent, "PUT", "acl/policy", {"Name": "linked", "Rules": grant("write", "ext")})
        request(agent, "PUT", f"acl/token/{token['AccessorID']}", {**token, "Policies": [{"Name": "linked"}]})
        url = f"https://{agent.address}:8443/page"
        nomad.wait(lambda: download(url) == "ext /page", "a response through both gateways")

        (instance,) = request(agent, "GET", "catalog/service/egress")
        name = f"ext.default.dc1.internal.{request(agent, 'GET', 'connect/ca/roots')['TrustDomain']}"

        def read_leaves() -> set[bytes | None]:
            return {read_certificate(agent.address, 8443), read_certificate(agent.address, instance["ServicePort"], name)}

        before = read_leaves()
        with repeating(lambda: download(url), lambda: download(url)) as results:
            request(agent, "PUT", "connect/ca/configuration", create_root_settings())
            nomad.wait(lambda: before.isdisjoint(read_leaves()), "leaves of the new root")
        assert results.keys() == {"ext /page"}
