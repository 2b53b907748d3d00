"""xDS streams of proxies that are only in the catalog, in virtual time: kinds, permissions, limits and failures of servers."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from unittest import mock

import pytest

from discovery.features.mesh.xds.queries import Query
from discovery.features.mesh.xds.sources import CatalogSource, CatalogStreams
from discovery.wire.grpc import Status
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, background, run_agent, running
from tests.framework.faults.low_memory import add_limit_file, set_level
from tests.framework.faults.unapplied_entries import failing_to_apply
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh
from tests.framework.instruments import record_instances
from tests.framework.virtual.agents import current_links, disk_of, run_virtual_agents
from tests.framework.waiting import until

from .dataplanes import NODE, Dataplane, register, register_sidecar

Connect = Callable[..., Dataplane]
LONG = pytest.mark.long


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because the client of the streams needs virtual time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def connect() -> Iterator[Connect]:
    with ExitStack() as stack:
        yield lambda *arguments, **keywords: stack.enter_context(closing(Dataplane(*arguments, **keywords)))


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[Mesh]:
    """One server, whose catalog has the sidecar `web-1`."""
    (tmp_path / "reloaded.hcl").touch()
    with run_agent(tmp_path, "dev", "-dev", ACL, f"-config-file={tmp_path / 'reloaded.hcl'}") as agent:
        register_sidecar(mesh := Mesh(agent), "web-1", "web", Upstreams=[{"DestinationName": "db", "LocalBindPort": 1234}])
        yield mesh
        assert "Traceback" not in agent.log()


def allow(mesh: Mesh, source: str, destination: str = "web") -> None:
    mesh.write("service-intentions", destination, Sources=[{"Name": source, "Action": "allow"}])


def test_sidecar_follows_its_registration_the_defaults_and_the_intentions(mesh: Mesh, connect: Connect) -> None:
    proxy = connect(mesh.agent, "WEB-1", mesh.create_token("web"), NODE.upper()).expect("address=10.0.0.1")
    proxy.expect("port_value=1234").expect("leaf.tls_certificate.private_key")
    allow(mesh, "shop")
    proxy.expect("/svc/shop")
    mesh.write("service-defaults", "web", Protocol="http")
    proxy.expect("http_connection_manager")
    register_sidecar(mesh, "web-1", "web", Expose={"Paths": [{"Path": "/ready", "ListenerPort": 20300, "LocalPathPort": 80}]})
    proxy.expect("path=/ready")
    until(lambda: not proxy.has("port_value=1234"), "the removal of the upstream")


def create_token(mesh: Mesh, service: str = "web") -> tuple[str, str]:
    """Return the secret of a new token, and the path at which to change it."""
    token = mesh.api("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": service}]})
    return token["SecretID"], f"acl/token/{token['AccessorID']}"


def count_streams(agent: Agent) -> int:
    gauges = Mesh(agent).api("GET", "agent/metrics")["Gauges"]
    return next(int(each["Value"]) for each in gauges if each["Name"].endswith("xds.server.streams"))


def test_transparent_sidecar_gets_virtual_ips_and_no_checks_of_the_server(mesh: Mesh, connect: Connect) -> None:
    allow(mesh, "shop")
    mesh.write("proxy-defaults", "global", Mode="transparent", Expose={"Checks": True})
    check = {"HTTP": "http://127.0.0.1:1/of-the-server", "Interval": "1h"}
    mesh.api("PUT", "agent/service/register", {"Name": "shop", "Port": 1, "Check": check, "Connect": {"SidecarService": {}}})
    register_sidecar(mesh, "shop-sidecar-proxy", "shop", DestinationServiceID="shop")
    token = mesh.create_token("shop")
    proxy = connect(mesh.agent, "shop-sidecar-proxy", token).expect("port_value=15001").expect("240.0.0.")
    assert not proxy.has("/of-the-server")
    assert "Expose.Checks has no effect without an agent" in mesh.agent.log()
    assert connect(mesh.agent, "shop-sidecar-proxy", token, "DEV").expect("/of-the-server")


def test_each_kind_of_gateway_is_served(mesh: Mesh, connect: Connect) -> None:
    register(mesh, {"Service": "legacy", "Address": "10.0.0.7", "Port": 80}, "external")
    mesh.write("ingress-gateway", "ingress-gateway", Listeners=[{"Port": 7001, "Services": [{"Name": "web"}]}])
    mesh.write("terminating-gateway", "terminating-gateway", Services=[{"Name": "legacy"}])
    mesh.write("api-gateway", "api-gateway", Listeners=[{"Name": "tcp", "Port": 7002, "Protocol": "tcp"}])
    mesh.write("tcp-route", "web", Parents=[{"Name": "api-gateway"}], Services=[{"Name": "web"}])
    # The tokens have the permissions that consul-k8s gives them.
    reads = 'service_prefix "" { policy = "read" }'
    rules = {"ingress": reads, "api": f'mesh = "read" {reads}', "mesh": f'mesh = "write" {reads}'}
    rules["terminating"] = 'service "legacy" { policy = "write" }'
    for kind, port, instance in (("ingress", 7001, 1), ("api", 7002, 1), ("terminating", 8443, 7), ("mesh", 8443, 1)):
        name = f"{kind}-gateway"
        register(mesh, {"ID": f"{kind}-1", "Service": name, "Kind": name, "Address": "10.0.0.2", "Port": 8443})
        common = f'service "{name}" {{ policy = "write" }} node_prefix "" {{ policy = "read" }}'
        mesh.api("PUT", "acl/policy", {"Name": name, "Rules": f"{common} {rules[kind]}"})
        token = mesh.api("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"]
        proxy = connect(mesh.agent, f"{kind}-1", token).expect(f"port_value={port}")
        proxy.expect("address=10.0.0.2").expect(f"address=10.0.0.{instance}")


def test_changes_of_other_instances_and_of_checks_cause_no_read(mesh: Mesh, connect: Connect) -> None:
    proxy = connect(mesh.agent, "web-1", mesh.create_token("web")).expect("port_value=1234")
    proxy.poll(2)
    with mock.patch.object(CatalogSource, "find", autospec=True, side_effect=CatalogSource.find) as find:
        register_sidecar(mesh, "web-2", "web")
        register_sidecar(mesh, "web-1", "web", node="other")
        check = {"Name": "ready", "ServiceID": "web-1", "Status": "passing", "Output": "new"}
        mesh.api("PUT", "catalog/register", {"Node": NODE, "Address": "127.0.0.2", "Check": check})
        mesh.api("PUT", "catalog/deregister", {"Node": NODE, "ServiceID": "web-2"})
        proxy.poll(2)
        assert not find.called
        register_sidecar(mesh, "web-1", "web", port=20001)
        proxy.expect("port_value=20001")
        assert find.called


def test_stream_waits_for_its_registration_and_outlives_it(mesh: Mesh, connect: Connect) -> None:
    """Consul also keeps the stream of a pod that drains, but sends it no further intentions."""
    proxy = connect(mesh.agent, "web-2", mesh.create_token("web"), "new")
    assert proxy.poll(3) is None
    register_sidecar(mesh, "web-2", "web", node="new")
    proxy.expect()
    mesh.api("PUT", "catalog/deregister", {"Node": "new"})
    allow(mesh, "shop")
    assert not proxy.expect("/svc/shop").removed


@LONG
def test_stream_follows_a_restored_registration(mesh: Mesh, connect: Connect) -> None:
    snapshot = mesh.agent.status_of("GET", f"/v1/snapshot?token={MANAGEMENT_TOKEN}")[2]
    register_sidecar(mesh, "web-1", "web", port=20001)
    proxy = connect(mesh.agent, "web-1", MANAGEMENT_TOKEN).expect("port_value=20001")
    mesh.api("PUT", "snapshot", snapshot)
    proxy.expect("port_value=20000")


# --- Permissions ----------------------------------------------------------------------------------------------------------


def test_token_cannot_tell_a_forbidden_proxy_from_a_missing_one(mesh: Mesh, connect: Connect) -> None:
    register(mesh, {"Service": "plain"})
    token, names = mesh.create_token("db"), (("web-1", NODE), ("plain", NODE), ("missing", NODE), ("web-1", "missing"))
    proxies = [connect(mesh.agent, proxy_id, token, node) for proxy_id, node in names]
    assert not any(proxy.poll(2) for proxy in proxies)
    [(status, _)] = {proxy.wait_for_end(3) for proxy in proxies}
    assert status is Status.PERMISSION_DENIED
    assert not any(proxy.received for proxy in proxies)
    assert connect(mesh.agent, "missing", MANAGEMENT_TOKEN).wait_for_end()[0] is Status.NOT_FOUND


def test_caller_without_a_right_is_refused_before_any_read(mesh: Mesh, connect: Connect) -> None:
    mesh.api("PUT", "agent/token/default", {"Token": MANAGEMENT_TOKEN})
    reader = mesh.api("PUT", "acl/token", {"NodeIdentities": [{"NodeName": NODE, "Datacenter": "dc1"}]})["SecretID"]
    with mock.patch.object(CatalogSource, "find") as find:
        statuses = [connect(mesh.agent, "web-1", token).wait_for_end(1)[0] for token in ("", reader, "unknown")]
    assert statuses == [Status.PERMISSION_DENIED, Status.PERMISSION_DENIED, Status.UNAUTHENTICATED]
    assert not find.called


def test_report_mode_admits_a_caller_without_a_right(tmp_path: Path, connect: Connect) -> None:
    with run_agent(tmp_path, "dev", "-dev", ACL, '-hcl=acl { mode = "report" }') as agent:
        register_sidecar(Mesh(agent), "web-1", "web")
        for token in ("", "unknown"):
            connect(agent, "web-1", token).expect("leaf.tls_certificate.private_key")


@LONG
def test_token_cannot_register_a_proxy_for_another_service(mesh: Mesh) -> None:
    identities = {"ServiceIdentities": [{"ServiceName": "db"}], "NodeIdentities": [{"NodeName": NODE, "Datacenter": "dc1"}]}
    path = f"/v1/catalog/register?token={mesh.api('PUT', 'acl/token', identities)['SecretID']}"
    for proxy_id, destination, expected in (("db-1", "db", 200), ("db-1", "web", 403), ("web-1", "db", 403)):
        service = {"ID": proxy_id, "Service": "db", "Kind": "connect-proxy", "Port": 1}
        body = {"Node": NODE, "Address": "127.0.0.1", "Service": {**service, "Proxy": {"DestinationServiceName": destination}}}
        assert mesh.agent.status_of("PUT", path, body)[0] == expected


def test_stream_ends_when_its_token_or_its_right_ends(mesh: Mesh, connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    queries = record_instances(monkeypatch, Query)
    tokens = [create_token(mesh) for _ in range(3)]
    deleted, changed, replaced = [connect(mesh.agent, "web-1", secret).expect() for secret, _ in tokens]
    assert count_streams(mesh.agent) == 3
    mesh.api("DELETE", tokens[0][1])
    assert deleted.wait_for_end(2)[0] is Status.UNAUTHENTICATED
    mesh.api("PUT", tokens[1][1], {"ServiceIdentities": [{"ServiceName": "db"}]})
    assert changed.wait_for_end(2)[0] is Status.PERMISSION_DENIED
    secrets = {key: each.version for key, each in replaced.expect("port_value=1234").resources.items()}
    register_sidecar(mesh, "web-1", "bank")
    assert replaced.wait_for_end(2)[0] is Status.PERMISSION_DENIED
    assert {key: each.version for key, each in replaced.resources.items()} == secrets
    assert deleted.removed == changed.removed == [], "the proxy of a pod that drains must keep its configuration"
    assert count_streams(mesh.agent) == 0
    assert queries
    assert all(query._task.done() for query in queries)


@pytest.mark.effect_of("limits.xds_max_streams")
def test_streams_beyond_the_limit_or_a_share_are_sent_away(mesh: Mesh, connect: Connect, tmp_path: Path) -> None:
    def set_limit(limit: int) -> None:
        (tmp_path / "reloaded.hcl").write_text(f"limits {{ xds_max_streams = {limit} }}")
        mesh.api("PUT", "agent/reload")

    def assert_sent_away(proxy_id: str, token: str, reason: str) -> None:
        status, text = connect(mesh.agent, proxy_id, token).wait_for_end(1)
        assert (status, reason in text) == (Status.RESOURCE_EXHAUSTED, True), text

    set_limit(3)
    register_sidecar(mesh, "db-1", "db")
    mesh.api("PUT", "agent/service/register", {"Name": "local", "Port": 1, "Connect": {"SidecarService": {}}})
    assert not any(connect(mesh.agent, "missing", mesh.create_token(name)).poll() for name in ("a", "b", "c"))
    first, _ = [connect(mesh.agent, "web-1", MANAGEMENT_TOKEN).expect() for _ in range(2)]
    assert_sent_away("db-1", MANAGEMENT_TOKEN, "for tokens with these permissions")
    assert_sent_away("web-1", mesh.create_token("web"), "for this service")
    connect(mesh.agent, "db-1", token := mesh.create_token("db")).expect()
    assert_sent_away("db-1", token, "limit of 3 streams")
    connect(mesh.agent, "local-sidecar-proxy", MANAGEMENT_TOKEN, "").expect()
    first.close()
    until(lambda: count_streams(mesh.agent) == 3, "the end of the stream")
    connect(mesh.agent, "db-1", token).expect()
    set_limit(4)
    connect(mesh.agent, "db-1", token).expect()


def test_server_with_low_memory_rejects_new_streams_and_then_closes_old_ones(tmp_path: Path, connect: Connect) -> None:
    def assert_sent_away(proxy: Dataplane) -> None:
        status, text = proxy.wait_for_end(2)
        assert (status, "short of memory" in text) == (Status.RESOURCE_EXHAUSTED, True), text

    cluster = Cluster(tmp_path, 1, flags=(ACL, "-grpc-port=8502", "-hcl=connect { enabled = true }"))
    add_limit_file(server := cluster.servers[0])
    with running(cluster):
        register_sidecar(mesh := Mesh(server), "web-1", "web")
        token = mesh.create_token("web")
        working = connect(server, "web-1", token).expect()
        loading = connect(server, "missing", token)
        assert not loading.poll()
        set_level(70, server, token=MANAGEMENT_TOKEN)
        assert_sent_away(loading)
        assert_sent_away(connect(server, "web-1", token))
        set_level(80, server, token=MANAGEMENT_TOKEN)
        allow(mesh, "shop")
        working.expect("/svc/shop")
        set_level(86, server, token=MANAGEMENT_TOKEN)
        assert not working.poll(2)
        set_level(89, server, token=MANAGEMENT_TOKEN)
        assert_sent_away(working)
        set_level(50, server, token=MANAGEMENT_TOKEN)
        connect(server, "web-1", token).expect()


def test_second_login_gets_no_further_places(tmp_path: Path, connect: Connect) -> None:
    """The identity of a service may write two names, and so can register proxies for two services."""
    with run_agent(tmp_path, "dev", "-dev", ACL, "-hcl=limits { xds_max_streams = 2 }") as agent:
        mesh = Mesh(agent)
        for name in ("web", "web-sidecar-proxy", "db"):
            register_sidecar(mesh, name, name)
        connect(agent, "web", create_token(mesh)[0]).expect()
        for name in ("web-sidecar-proxy", "missing"):
            assert connect(agent, name, create_token(mesh)[0]).wait_for_end(1)[0] is Status.RESOURCE_EXHAUSTED
        connect(agent, "db", create_token(mesh, "db")[0]).expect()


# --- Failures --------------------------------------------------------------------------------------------------------


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three servers, whose catalog has the sidecar `web-1`. An intention allows `shop` to call it."""
    with running(Cluster(tmp_path, 3, flags=(ACL, "-grpc-port=8502", "-hcl=connect { enabled = true }"))) as cluster:
        mesh = Mesh(cluster.leader())
        register_sidecar(mesh, "web-1", "web", Upstreams=[{"DestinationName": "db", "LocalBindPort": 1234}])
        allow(mesh, "shop")
        yield cluster


@pytest.mark.parametrize(
    "fault",
    ["silent follower", *(pytest.param(each, marks=LONG) for each in ("cut follower", "silent leader", "disk", "entry"))],
)
def test_server_that_is_not_current_sends_proxies_away(cluster: Cluster, connect: Connect, fault: str) -> None:
    victim = cluster.leader() if fault == "silent leader" else cluster.followers()[0]
    others = [each for each in cluster.servers if each is not victim]
    mesh = Mesh(others[0])
    token = mesh.create_token("web")
    old = connect(victim, "web-1", token).expect("/svc/shop")
    with failing_to_apply(victim, "poison"):
        if fault == "disk":
            disk_of(victim).fill()
        elif fault != "entry":
            (current_links().cut if fault == "cut follower" else current_links().silence)(victim, others)
        until(lambda: mesh.api("PUT", "kv/poison" if fault == "entry" else "kv/a", "x" * 10_000), "a leader")
        allow(mesh, "mall")
        for secret in (token, mesh.create_token("web")):
            new = connect(victim, "web-1", secret)
            assert new.wait_for_end(6)[0] is Status.RESOURCE_EXHAUSTED
            assert not new.received
        assert old.wait_for_end(25)[0] is Status.RESOURCE_EXHAUSTED
    moved = connect(others[1], "web-1", token, previous=old).expect("/svc/mall")
    moved.poll(5)
    assert not (old.removed)
    assert not (moved.removed)


def test_streams_that_wait_for_a_leader_share_their_checks(cluster: Cluster, connect: Connect) -> None:
    """They need no token, and the server has to take part in an election meanwhile."""
    leader, (victim, other) = cluster.leader(), cluster.followers()
    current_links().cut(victim, [leader, other])
    with mock.patch.object(CatalogStreams, "_check_current", autospec=True, side_effect=CatalogStreams._check_current) as check:
        proxies = [connect(victim, "web-1", "") for _ in range(20)]
        proxies[0].poll(6)
        assert {proxy.wait_for_end(1)[0] for proxy in proxies} == {Status.RESOURCE_EXHAUSTED}
    assert check.call_count < 4 * len(proxies)


@LONG
def test_new_stream_shares_no_old_intentions_after_an_outage(cluster: Cluster, connect: Connect) -> None:
    mesh, (victim, other) = Mesh(cluster.leader()), cluster.followers()
    token = mesh.create_token("web")
    old = connect(victim, "web-1", token).expect("/svc/shop")
    # The query of the old stream stays behind, as it does while it waits to retry.
    with mock.patch("discovery.features.mesh.xds.queries._CHANGED_INDEX_SECONDS", 20):
        allow(mesh, "shop2")
        old.expect("/svc/shop2")
    current_links().cut(victim, [mesh.agent, other])
    allow(mesh, "mall")
    old.poll(4)
    current_links().heal_all()
    new = connect(victim, "web-1", token).expect()
    assert new.has("/svc/mall")
    assert not any("/svc/shop" in line for line in new.received)
    old.expect("/svc/mall")


@LONG
def test_election_ends_no_stream_and_a_stop_ends_them(cluster: Cluster, connect: Connect) -> None:
    mesh, (first, second) = Mesh(cluster.leader()), cluster.followers()
    mesh.write("proxy-defaults", "global", Mode="transparent")
    register_sidecar(mesh, "api-1", "api")
    allow(mesh, "web", "api")
    token = mesh.create_token("web")
    proxy = connect(first, "web-1", token).expect("240.0.0.").expect("port_value=1234")
    lost = connect(mesh.agent, "web-1", token).expect("240.0.0.").expect("port_value=1234")
    mesh.agent.kill()
    moved = connect(second, "web-1", token, previous=lost)
    assert not (proxy.poll(35))
    assert not (moved.poll())
    allow(Mesh(first), "mall")
    assert not (proxy.expect("/svc/mall").removed)
    assert not (moved.expect("/svc/mall").removed)
    first.signal(signal.SIGINT)
    until(lambda: proxy.poll() or proxy.is_disconnected, "the end of the stream", 3)


@LONG
def test_leaving_server_sends_proxies_away(cluster: Cluster, connect: Connect) -> None:
    victim = cluster.followers()[0]
    proxy = connect(victim, "web-1", MANAGEMENT_TOKEN).expect()
    with background() as pool:
        pool.submit(Mesh(victim).api, "PUT", "agent/leave")
        assert proxy.wait_for_end(2)[0] is Status.RESOURCE_EXHAUSTED
        assert connect(victim, "web-1", MANAGEMENT_TOKEN).wait_for_end(1)[0] is Status.RESOURCE_EXHAUSTED


@LONG
def test_client_agent_ignores_the_name_of_the_node(tmp_path: Path, connect: Connect) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=(ACL, "-grpc-port=8502", "-hcl=connect { enabled = true }"))) as cluster:
        register_sidecar(mesh := Mesh(cluster.clients[0]), "web-sidecar-proxy", "web")
        proxy = connect(mesh.agent, "web-sidecar-proxy", mesh.create_token("web"))
        assert not (proxy.poll(2))
        assert not (proxy.received)
        mesh.api("PUT", "agent/service/register", {"Name": "web", "Port": 1, "Connect": {"SidecarService": {"Port": 21009}}})
        proxy.expect("port_value=21009")
