"""Real grpcio and grpc-go clients that resolve `xds:///NAME` at a client agent, with default deny. Go belongs to the long run."""

import queue
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import repeat
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from envoy.config.cluster.v3.cluster_pb2 import Cluster as ClusterMessage
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from discovery.acl.authorizer import ALLOW_ALL, Authorizer
from discovery.acl.identity import Identity, TokenUnknown
from discovery.base.errors import InvalidRequest
from discovery.dns.names import ServiceLookup
from discovery.features.mesh.agent import PROXYLESS_PATH
from discovery.features.mesh.envoy.proxyless import _limit_duration, get_timeout_margin
from discovery.features.mesh.envoy.values import format_duration
from discovery.features.mesh.xds import proxyless, reads
from discovery.features.mesh.xds.messages import CLUSTERS, LISTENERS, Request, decode_full_request
from discovery.features.mesh.xds.proxyless import MAX_LISTENERS, _Session, parse_lookup
from discovery.features.mesh.xds.reads import DnsRules
from discovery.transport.grpc.calls import Metadata
from discovery.wire.grpc import GrpcError
from tests.compatibility.consul_clients.go_suite import has_suitable_go
from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.mesh.envoy import ACL, Mesh
from tests.framework.features.mesh.grpc_clients import GRPCIO, PROGRAMS, GrpcClient, add_instance
from tests.framework.namespaces import package_registries
from tests.framework.operations.grpc_calls import NO_PROXY
from tests.framework.operations.tls import files
from tests.framework.waiting import TIMEOUT_SECONDS, until

READ_ALL = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
GRPC_GO = pytest.param("grpc-go", marks=[pytest.mark.long, pytest.mark.timeout(600)])


@pytest.fixture(scope="module", params=["grpcio", GRPC_GO])
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Sequence[str]:
    if request.param == "grpcio":
        return GRPCIO
    if not has_suitable_go(PROGRAMS):
        pytest.skip("go is not in PATH, or older than tests/framework/features/mesh/grpc_client/go.mod requires")
    path = tmp_path_factory.mktemp("go") / "client"
    with package_registries():
        subprocess.run(["go", "build", "-o", path], cwd=PROGRAMS, check=True)
    return [str(path)]


@pytest.fixture(scope="module")
def cluster(program: Sequence[str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("grpc"), 1, clients=1, flags=(ACL, "-grpc-port=8502"))) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def mesh(cluster: Cluster) -> Iterator[Mesh]:
    with Mesh(cluster.clients[0]) as mesh:
        yield mesh
        assert [text for text in ("client rejected an update", "Traceback") if text in mesh.agent.log()] == []


@pytest.fixture(scope="module")
def client(mesh: Mesh, program: Sequence[str]) -> GrpcClient:
    return GrpcClient(mesh, program, f"-token={create_token(mesh, 'reader', READ_ALL)['SecretID']}")


def create_token(mesh: Mesh, policy: str, rules: str) -> dict:
    mesh.api("PUT", "acl/policy", {"Name": policy, "Rules": rules})
    return mesh.api("PUT", "acl/token", {"Policies": [{"Name": policy}]})


def passing_check(service_id: str) -> dict:
    return {"CheckID": service_id, "TTL": "1h", "Status": "passing"}


@pytest.mark.parametrize(
    ("name", "lookup"),
    [
        ("web", ServiceLookup("web")),
        ("service", ServiceLookup("service")),
        ("v2.Web.service", ServiceLookup("Web", "v2")),
        ("web.service.dc2", ServiceLookup("web", "", "dc2")),
        ("web.service.dc2.consul.", ServiceLookup("web", "", "dc2")),
        ("web.service.second.test", ServiceLookup("web")),
        ("rpc.port.web.service", ServiceLookup("web", port_name="rpc")),
    ],
)
def test_names_are_those_of_dns(name: str, lookup: ServiceLookup) -> None:
    assert parse_lookup(name, "consul", "second.test") == lookup


@pytest.mark.parametrize("name", ["", "*", "web:80", "web.dc2", "a.node", "a.query", "a.connect", "a..service", "é", "a" * 999])
def test_other_names_are_refused(name: str) -> None:
    with pytest.raises(InvalidRequest, match="expected xds:///SERVICE"):
        parse_lookup(name, "consul")


def test_calls_follow_weights_checks_and_maintenance(mesh: Mesh, client: GrpcClient) -> None:
    for service_id, weight in (("web-a", 1), ("web-b", 1), ("web-c", 6)):
        port = add_instance(mesh, service_id, Weights={"Passing": weight, "Warning": 0}, Check=passing_check(service_id))
    # Either would make a client reject all endpoints.
    mesh.api("PUT", "agent/service/register", {"ID": "named", "Name": "web", "Address": "web.example", "Port": 80})
    mesh.api("PUT", "agent/service/register", {"ID": "twice", "Name": "web", "Port": port, "Weights": {"Passing": 6}})
    client.expect("web", "web-a", "web-b", "web-c")
    assert 520 < client.sample("web", 800)["web-c"] < 680
    client.expect("b.web.service", "web-b")
    with client.load_without_failures("web"):
        for service_id in ("web-c", "twice"):
            mesh.api("PUT", f"agent/service/maintenance/{service_id}?enable=true")
        client.expect("web", "web-a", "web-b")
        for status, instances in (("fail", ["web-a"]), ("pass", ["web-a", "web-b"]), ("warn", ["web-a"])):
            mesh.api("PUT", f"agent/check/{status}/web-b")
            client.expect("web", *instances)
    client.expect("b.web.service", "error")


def test_service_may_appear_later_and_has_a_panic_threshold(mesh: Mesh, client: GrpcClient) -> None:
    assert client.call("late").startswith("error")
    for service_id in ("late-a", "late-b"):
        add_instance(mesh, service_id, Meta={"panic_threshold": "0.5"}, Check=passing_check(service_id))
    mesh.api("PUT", "agent/check/fail/late-a")
    client.expect("late", "late-b")
    mesh.api("PUT", "agent/check/fail/late-b")
    client.expect("late", "late-a", "late-b")


def test_splitter_router_and_failover_apply_without_a_failed_call(mesh: Mesh, client: GrpcClient) -> None:
    for service_id in ("api-v1", "api-v2"):
        add_instance(mesh, service_id)
    client.expect("api", "api-v1", "api-v2")
    subsets = {tag: {"Filter": f"{tag} in Service.Tags"} for tag in ("v1", "v2")}
    failover = {"v2": {"Targets": [{"Datacenter": "unreachable"}, {"ServiceSubset": "v1"}]}}
    match = {"HTTP": {"PathPrefix": "/test.Instance/", "Methods": ["POST"], "Header": [{"Name": "Beta", "Exact": "yes"}]}}
    routes = [
        {"Match": {"HTTP": {"Methods": ["GET"]}}, "Destination": {"ServiceSubset": "v1"}},
        {"Match": {"HTTP": {"Header": [{"Name": "Host", "Exact": "other"}]}}, "Destination": {"NumRetries": 2}},
        {"Match": match, "Destination": {"ServiceSubset": "v2", "RetryOn": ["unavailable"], "IdleTimeout": "1h"}},
    ]
    with client.load_without_failures("api"):
        mesh.write("service-defaults", "api", Protocol="grpc")
        mesh.write("service-resolver", "api", DefaultSubset="v1", Subsets=subsets, Failover=failover)
        client.expect("api", "api-v1")
        splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]
        with mesh.entry("service-splitter", "api", Splits=splits):
            client.expect("api", "api-v1", "api-v2")
            assert 50 < client.sample("api", 1000)["api-v2"] < 160
        mesh.write("service-router", "api", Routes=routes)
        client.expect("api", "api-v2", header="beta yes")
        client.expect("api", "api-v1", header="beta no")
        mesh.api("PUT", "agent/service/maintenance/api-v2?enable=true")
        client.expect("api", "api-v1", header="beta yes")
        mesh.api("PUT", "agent/service/maintenance/api-v2?enable=false")
        client.expect("api", "api-v2", header="beta yes")
    for setting in ("IdleTimeout", "a match of the header Host", "NumRetries without a status of gRPC in RetryOn"):
        assert f"{setting} has no effect without a proxy" in mesh.agent.log()


def test_hash_policy_and_timeout_apply(mesh: Mesh, client: GrpcClient) -> None:
    for service_id in ("cache-a", "cache-b"):
        add_instance(mesh, service_id)
    mesh.write("service-defaults", "cache", Protocol="grpc")
    balancer = {"Policy": "maglev", "HashPolicies": [{"Field": "header", "FieldValue": "User"}]}
    mesh.write("service-resolver", "cache", LoadBalancer=balancer)
    client.expect("cache", "cache-a", "cache-b")
    assert list(client.sample("cache", 40, "user ann")) in (["cache-a"], ["cache-b"])
    mesh.write("service-resolver", "cache", RequestTimeout="900ms")
    client.expect("cache", "cache-a", "cache-b", header="user ann")
    until(lambda: "deadline" in client.call("cache", "delay 5").lower(), "the timeout")
    client.expect("cache", "cache-a", "cache-b", header="user ann")


def test_router_retries_only_the_listed_statuses(mesh: Mesh, program: Sequence[str], client: GrpcClient) -> None:
    add_instance(mesh, "retry-a")
    mesh.write("service-defaults", "retry", Protocol="grpc")
    client.expect("retry", "retry-a")
    for status in ("cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable"):
        header = f"fail {status.upper().replace('-', '_')}"
        assert "attempt 1 failed" in client.call("retry", f"{header}*1")
        mesh.write("service-router", "retry", Routes=[{"Destination": {"RetryOn": [status], "NumRetries": 2}}])
        until(lambda: client.call("retry", f"{header}*2") == "retry-a", f"two retries after {status}")  # noqa: B023
        assert "attempt 3 failed" in client.call("retry", f"{header}*3")
    mesh.write("service-router", "retry", Routes=[{"Destination": {"RetryOn": ["internal"], "NumRetries": 9}}])
    last = 5 if program == GRPCIO else 10
    until(lambda: f"attempt {last} failed" in client.call("retry", "fail INTERNAL*10"), "the last attempt")


def test_redirect_and_only_passing_apply(mesh: Mesh, client: GrpcClient) -> None:
    for service_id, status in (("new-a", "passing"), ("new-b", "warning")):
        add_instance(mesh, service_id, Check=passing_check(service_id) | {"Status": status})
    mesh.write("service-resolver", "old", Redirect={"Service": "new"})
    client.expect("old", "new-a", "new-b")
    mesh.write("service-resolver", "new", DefaultSubset="well", Subsets={"well": {"OnlyPassing": True}})
    client.expect("old", "new-a")


@pytest.mark.parametrize(
    ("user_agent", "timeout", "milliseconds"),
    [("gRPC Go", 900, 900), ("gRPC C-core linux", 900, 2900), ("gRPC C-core linux", 0, 0), ("gRPC C-core linux", -1, 0)],
)
def test_timeout_is_extended_only_for_clients_that_end_it_early(user_agent: str, timeout: int, milliseconds: int) -> None:
    request = DiscoveryRequest(type_url=LISTENERS, node={"user_agent_name": user_agent})
    margin = get_timeout_margin(decode_full_request(request.SerializeToString()).user_agent)
    route = _limit_duration({"route": {"timeout": format_duration(timeout * 10**6)}}, margin)
    assert route["route"]["max_stream_duration"] == {"max_stream_duration": format_duration(milliseconds * 10**6)}


def test_new_client_gets_the_reason_of_a_failure(mesh: Mesh, program: Sequence[str], client: GrpcClient) -> None:
    assert "anonymous token lacks permission" in GrpcClient(mesh, program).call("web")
    assert "ACL not found" in GrpcClient(mesh, program, "-token=unknown", f"-grpc-addr={mesh.agent.address}:8502").call("web")
    assert "expected xds:///SERVICE" in client.call("web.dc2")


@pytest.mark.long
def test_new_client_gets_the_reason_of_a_lasting_outage(client: GrpcClient) -> None:
    assert "No path to datacenter" in client.call("web.service.dc9")


def test_client_loses_the_instances_with_its_permission(mesh: Mesh, program: Sequence[str]) -> None:
    add_instance(mesh, "vault-a")
    token = create_token(mesh, "shrinks", READ_ALL)
    client = GrpcClient(mesh, program, f"-token={token['SecretID']}")
    client.expect("vault", "vault-a")
    for denial in ('service "vault"', f'node "{mesh.agent.name}"'):
        for rules, result in ((f'{READ_ALL} {denial} {{ policy = "deny" }}', "error"), (READ_ALL, "vault-a")):
            mesh.api("PUT", f"acl/policy/{token['Policies'][0]['ID']}", {"Name": "shrinks", "Rules": rules})
            client.expect("vault", result)
    mesh.api("DELETE", f"acl/token/{token['AccessorID']}")
    client.expect("vault", "error")
    assert token["SecretID"] not in mesh.agent.log()


@contextmanager
def open_stream(agent: Agent, token: str) -> Iterator[tuple[queue.Queue, Iterator]]:
    requests: queue.Queue = queue.Queue()
    with grpc.insecure_channel(f"{agent.address}:8502", [NO_PROXY]) as channel:
        call = channel.stream_stream(PROXYLESS_PATH, DiscoveryRequest.SerializeToString, DiscoveryResponse.FromString)
        try:
            yield requests, call(iter(requests.get, None), timeout=TIMEOUT_SECONDS, metadata=[("x-consul-token", token)])
        finally:
            requests.put(None)


def test_stream_with_several_names_omits_none(mesh: Mesh) -> None:
    token = create_token(mesh, "one", 'service "web" { policy = "read" }')["SecretID"]
    with open_stream(mesh.agent, token) as (requests, responses):
        requests.put(DiscoveryRequest(type_url=LISTENERS, resource_names=["web", "denied", "in:valid"]))
        response = next(responses)
        assert [Listener.FromString(each.value).name for each in response.resources] == ["web", "denied", "in:valid"]
        requests.put(DiscoveryRequest(type_url=LISTENERS, resource_names=["web"], response_nonce=response.nonce))
        requests.put(DiscoveryRequest(type_url=CLUSTERS, resource_names=["former"]))
        assert [ClusterMessage.FromString(each.value).name for each in next(responses).resources] == ["former"]
        requests.put(DiscoveryRequest(type_url=LISTENERS, resource_names=map(str, range(MAX_LISTENERS + 1))))
        with pytest.raises(grpc.RpcError, match="RESOURCE_EXHAUSTED"):
            next(responses)


def create_session(identity: Identity | TokenUnknown) -> tuple[_Session, Mock]:
    server = Mock(
        queries={}, query_counts=Counter(), dns=lambda: DnsRules("consul", only_passing=False, translate_wan_addrs=False)
    )
    server.identities.resolve = AsyncMock(side_effect=repeat(identity))
    return _Session(server, Mock(metadata=Metadata())), server


@pytest.mark.parametrize("identity", [Identity(Authorizer([], allow_by_default=False, key="")), TokenUnknown()])
async def test_refused_names_use_no_queries_and_are_forgotten(identity: Identity | TokenUnknown) -> None:
    """Otherwise a client without a token could use up the agent's memory, or the queries that all clients share."""
    session, server = create_session(identity)
    for name in ("first", "in:valid", "last"):
        session._apply(Request(LISTENERS, subscribe=(name,), has_resources=True))
        await session._update("")
        assert (server.queries, list(session._resolutions)) == ({}, [name])
    encoded = session._resolutions["last"]
    await session._update("")
    assert session._resolutions["last"] is encoded


async def test_names_of_a_stream_share_the_limit_for_targets(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_chain(*_: object) -> tuple[int, reads.SizedChain]:
        return 1, reads.SizedChain(Mock(), 2500)

    monkeypatch.setattr(reads, "read_chain", read_chain)
    monkeypatch.setattr(proxyless, "_resolve", AsyncMock(return_value=None))
    session, _ = create_session(Identity(ALLOW_ALL))
    names = tuple(f"web.service.dc{number}" for number in range(10))
    session._apply(Request(LISTENERS, subscribe=names, has_resources=True))
    await session._update("")
    session._queries.changed.clear()
    await session._queries.changed.wait()
    await session._update("")
    session._queries.close()
    assert tuple(session._errors) == names[4:]
    assert "more than 10000 further targets" in session._errors[names[4]].text


async def test_deleted_token_ends_its_queries() -> None:
    session, server = create_session(Identity(ALLOW_ALL))
    session._apply(Request(LISTENERS, subscribe=("web",), has_resources=True))
    await session._update("")
    assert server.queries
    server.identities.resolve.side_effect = TokenUnknown()
    await session._update("")
    assert not server.queries


@pytest.mark.parametrize("kind", [LISTENERS, CLUSTERS])
async def test_very_long_name_ends_the_stream(kind: str) -> None:
    with pytest.raises(GrpcError, match="characters"):
        create_session(Identity(ALLOW_ALL))[0]._apply(Request(kind, subscribe=("a" * 10_000,)))


def test_client_verifies_the_tls_port(tmp_path: Path, program: Sequence[str]) -> None:
    ca = Ca(tmp_path)
    agent = Agent(tmp_path, "tls", "-dev", "-grpc-tls-port=8503", "-grpc-port=-1")
    agent.flags += (f"-hcl={files(ca, ca.issue('agent', address=agent.address))}",)
    with Mesh(agent) as mesh:
        mesh.callback(agent.kill)
        agent.start().ready()
        add_instance(mesh, "web-a")
        GrpcClient(mesh, program, f"-grpc-ca-file={ca.file}").expect("web", "web-a")
        for flags in ([], [f"-grpc-ca-file={Ca(tmp_path, 'other').file}"]):
            assert GrpcClient(mesh, program, *flags).call("web").startswith("error")


@pytest.mark.parametrize("stop", [signal.SIGTERM, pytest.param(signal.SIGKILL, marks=pytest.mark.long)])
def test_no_call_fails_while_agent_and_server_restart(
    mesh: Mesh, client: GrpcClient, cluster: Cluster, stop: signal.Signals
) -> None:
    name = stop.name.lower()
    first, second = f"{name}-a", f"{name}-b"
    for service_id in (first, second):
        add_instance(mesh, service_id, Check={"TCP": f"{mesh.agent.address}:8502", "Interval": "3s"})
    client.expect(name, first, second)
    with client.load_without_failures(name):
        mesh.agent.signal(stop)
        mesh.agent.wait()
        mesh.agent.start().ready()
        mesh.api("PUT", f"agent/service/maintenance/{first}?enable=true")
        client.expect(name, second)
        for agent in cluster.agents:
            agent.kill()
        start = len(mesh.agent.log())
        mesh.agent.start()
        until(lambda: "gRPC client is not resolved" in mesh.agent.log()[start:], "a stream without servers")
        cluster.servers[0].start().ready()
        mesh.agent.ready()
        mesh.api("PUT", f"agent/service/maintenance/{first}?enable=false")
        client.expect(name, first, second)
