"""Simultaneous requests for something that the agent builds or imports on first use."""

import json
import re
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DiscoveryRequest

from discovery.features import FEATURES
from discovery.features.dataplane.messages import BootstrapRequest
from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.wire.consul_forms import SUBSCRIBE_PATH
from discovery.wire.consul_messages import SubscribeRequest
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.compatibility.differential.logins import JWT_SETTINGS, sign
from tests.framework.agents import SERVER_PORT, Agent, Cluster, run_agent, running
from tests.framework.features.etcd.helpers import ETCD_PORT, Client, etcd_flag
from tests.framework.paths import SOURCE
from tests.framework.waiting import until

# Agents in virtual time share the modules of the test process, and have no threads.
pytestmark = pytest.mark.processes("real clock")

COUNT: Final = 16
TIMEOUT_SECONDS: Final = 60
GRPC_PORT: Final = 8502
SETTINGS: Final = f"""
acl {{ enabled = true tokens {{ initial_management = "root" default = "root" }} }}
telemetry {{ prometheus_retention_time = "1m" }}
callers {{ enabled = true }}
connect {{ enabled = true }}
peering {{ enabled = true }}
ui_config {{ enabled = true }}
ports {{ grpc = {GRPC_PORT} }}
enable_debug = true
"""
SERVER_SETTINGS: Final = 'history { retention = "1h" } ports { grpc_tls = 8503 }'
# Python logs each import, and switches threads often enough for them to meet.
PROGRAM: Final = [
    *(sys.executable, "-v", "-c"),
    "import sys; from discovery.__main__ import main; sys.setswitchinterval(1e-4); sys.exit(main())",
]
_CLOSED_PORT: Final = "127.0.0.1:1"
_CHECK: Final = {"Name": "name-NUMBER", "Interval": "1s"}
_PROXY: Final = {"Name": "proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "web"}}
_OIDC: Final = {"OIDCDiscoveryURL": f"https://{_CLOSED_PORT}", "OIDCClientID": "a", "OIDCClientSecret": "b"}
_REDIRECT: Final = "http://localhost/callback"
_BOOTSTRAP_PATH: Final = "/hashicorp.consul.dataplane.DataplaneService/GetEnvoyBootstrapParams"
_CLUSTERS: Final = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
_LISTENERS: Final = "type.googleapis.com/envoy.config.listener.v3.Listener"

COMMON_REQUESTS: Final[list[tuple[str, object]]] = [
    ("GET /v1/catalog/nodes?filter=Node==a", None),
    ("GET /v1/agent/checks?filter=Name==a", None),
    ("PUT /v1/acl/policy", {"Name": "name-NUMBER", "Rules": 'key "a" { policy = "read" }'}),
    ("GET /v1/snapshot", None),
    ("GET /v1/agent/metrics?format=prometheus", None),
    ("PUT /v1/config", {"Kind": "service-resolver", "Name": "a-NUMBER", "Subsets": {"a": {"Filter": 'Service.ID matches "a+"'}}}),
    ("GET /v1/discovery-chain/a-NUMBER", None),
    ("GET /v1/peerings", None),
    ("GET /debug/pprof/goroutine", None),
]
"""Request and body. `NUMBER` differs between the simultaneous requests."""
REQUESTS: Final[list[tuple[str, object]]] = [
    *COMMON_REQUESTS,
    # This body is so long that aiohttp reads it, and a thread decodes it.
    ("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": "NUMBER", "Value": "A" * 300_000}}]),
    ("PUT /v1/agent/service/register", {"Name": "web", "ID": "web-NUMBER", "Port": 80}),
    ("PUT /v1/agent/check/register", _CHECK | {"ID": "http-NUMBER", "HTTP": f"https://{_CLOSED_PORT}"}),
    ("PUT /v1/agent/check/register", _CHECK | {"ID": "grpc-NUMBER", "GRPC": _CLOSED_PORT}),
    ("PUT /v1/agent/check/register", _CHECK | {"ID": "h2ping-NUMBER", "H2PING": _CLOSED_PORT}),
    ("GET /v1/config/service-resolver?filter=Name==a", None),
    ("PUT /v1/connect/intentions/exact?source=a&destination=a-NUMBER", {"Action": "allow"}),
    ("GET /v1/agent/connect/ca/leaf/a-NUMBER", None),
    ("PUT /v1/config", {"Kind": "proxy-defaults", "Name": "global", "AccessLogs": {"Enabled": True}}),
    ("PUT /v1/agent/service/register", _PROXY | {"ID": "proxy-NUMBER"}),
    ("PUT /v1/acl/auth-method", {"Name": "name-NUMBER", "Type": "jwt", "Config": JWT_SETTINGS}),
    ("PUT /v1/acl/binding-rule", {"AuthMethod": "name-NUMBER", "BindType": "service", "BindName": "web"}),
    ("POST /v1/acl/login", {"AuthMethod": "name-NUMBER", "BearerToken": sign({})}),
    (
        "PUT /v1/acl/auth-method",
        {"Name": "oidc-NUMBER", "Type": "oidc", "MaxTokenTTL": "1h", "Config": _OIDC | {"AllowedRedirectURIs": [_REDIRECT]}},
    ),
    ("POST /v1/acl/oidc/auth-url", {"AuthMethod": "oidc-NUMBER", "RedirectURI": _REDIRECT, "ClientNonce": "NUMBER"}),
    ("POST /v1/peering/token", {"PeerName": "name-NUMBER"}),
    ("PUT /v1/agent-command/c1", {"Action": "disable-maintenance", "ServiceID": "web-NUMBER"}),
    ("GET /v1/callers?service=web", None),
    ("GET /v1/history/checks", None),
    ("GET /v1/discovery/prometheus", None),
    ("GET /v1/operator/range/list", None),
    ("GET /v1/internal/etcd/leases", None),
    ("GET /v1/internal/ui/frozen-checks", None),
    ("GET /v1/internal/ui/service-health", None),
    ("GET /ui/", None),
]
_DESCRIPTION: Final = ("GET /v1/openapi.json", None)
"""Request that comes last, because it loads the routes of all features."""
_STATUSES: Final = {"POST /v1/acl/oidc/auth-url": 503}
"""Statuses other than 200. The test has no identity provider."""

NOT_REQUESTED: Final = {
    # One task of the agent or the leader loads these.
    "discovery.features.cloud_join.aws",
    "discovery.features.cloud_join.kubernetes",
    "discovery.features.mesh.entries.from_consul",
    "discovery.features.mesh.leader.vault",
    "discovery.features.peering.roots",
    "discovery.features.pods.rpc",
}
"""Modules that are loaded on first use, but not by these requests."""


def run_together(send: Callable[[int], object]) -> None:
    """Call `send` in several threads at once, each with its own number. Raises its exceptions."""
    barrier = threading.Barrier(COUNT)

    def run(number: int) -> None:
        barrier.wait()
        send(number)

    with ThreadPoolExecutor(COUNT) as pool:
        list(pool.map(run, range(COUNT)))


def send_http(agent: Agent, request: str, body: object, number: int) -> None:
    method, path = request.replace("NUMBER", str(number)).split()
    data = None if body is None else json.dumps(body).replace("NUMBER", str(number)).encode()
    status, _, content = agent.status_of(method, path, data, timeout=TIMEOUT_SECONDS)
    assert status == _STATUSES.get(request, 200), (request, content)


def send_grpc(agent: Agent, port: int, path: str, message: bytes, _number: int) -> None:
    """Start a call, and wait for its first response."""
    with closing(Connection(agent, port)) as connection:
        stream = connection.open(path, {"x-consul-token": "root"})
        connection.send(stream, pack(message))

        def has_response() -> bool:
            connection.wait(0)
            return bool(connection.received_bytes[stream] or connection.results or connection.is_closed)

        until(has_response, f"a response to {path}", TIMEOUT_SECONDS)
        assert connection.received_bytes[stream], (path, connection.results)


def send_etcd_grpc(server: Agent, number: int) -> None:
    with Client(server.address) as client:
        assert client.call("Put", key=b"%d" % number).header.revision


def send_etcd_http(server: Agent, path: str, body: bytes | None, _number: int) -> None:
    with urllib.request.urlopen(f"http://{server.address}:{ETCD_PORT}{path}", body, TIMEOUT_SECONDS) as response:
        assert response.read()


def send_dns(agent: Agent, _number: int) -> None:
    assert agent.dns("consul.service.consul", "SRV", tcp=True).rr


def list_senders(server: Agent, client: Agent) -> Iterator[Callable[[int], None]]:
    yield partial(send_dns, client)
    # Through a client agent, a request is the first one both for its route and for the server's RPC method.
    yield from (partial(send_http, client, request, body) for request, body in REQUESTS)
    yield partial(send_etcd_grpc, server)
    yield partial(send_etcd_http, server, "/v3/kv/range", b'{"key": "MA=="}')
    yield partial(send_etcd_http, server, "/metrics", None)
    for agent, port, path, message in (
        (server, SERVER_PORT, SUBSCRIBE_PATH, SubscribeRequest(topic=SubscribeRequest.SERVICE_HEALTH, key="web", token="root")),
        (server, GRPC_PORT, _BOOTSTRAP_PATH, BootstrapRequest(node_name=client.name, service_id="proxy-0")),
        (client, GRPC_PORT, XDS_PATH, DeltaDiscoveryRequest(node={"id": "proxy-0"}, type_url=_CLUSTERS)),
        (server, GRPC_PORT, PROXYLESS_PATH, DiscoveryRequest(type_url=_LISTENERS, resource_names=["web"])),
    ):
        yield partial(send_grpc, agent, port, path, message.SerializeToString())


def list_lazy_modules() -> set[str]:
    texts = (path.read_text() for path in SOURCE.rglob("*.py"))
    named = {name for text in texts for name in re.findall(r'load_module\("(discovery[\w.]+)"\)', text)}
    return named | {f"{feature.package}.http" for feature in FEATURES if feature.paths}


def test_simultaneous_first_requests_all_succeed(tmp_path: Path) -> None:
    with run_agent(tmp_path, "a", "-dev", f"-hcl={SETTINGS}") as agent:
        for request, body in (*COMMON_REQUESTS, _DESCRIPTION):
            run_together(partial(send_http, agent, request, body))


@pytest.mark.long
def test_simultaneous_first_requests_succeed_for_every_lazy_module(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=1, flags=[f"-hcl={SETTINGS}"])
    server, client = cluster.agents
    server.flags += (f"-hcl={SERVER_SETTINGS}", etcd_flag())
    server.program = client.program = PROGRAM
    modules = list_lazy_modules()
    with running(cluster):
        for send in list_senders(server, client):
            run_together(send)
        # Checks load their modules in the background.
        until(lambda: "import 'discovery.local.checks.grpc'" in client.log(), "the first gRPC check")
        loaded = set(re.findall(r"import '([\w.]+)'", server.log() + client.log()))
        run_together(partial(send_http, client, *_DESCRIPTION))
        assert "Traceback" not in server.log() + client.log()
    assert modules - loaded == NOT_REQUESTED, "add a request that loads the module, or list it"
