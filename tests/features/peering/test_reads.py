"""Reads of imported services through HTTP, DNS and prepared queries, at a server and at a client agent.

The service `web` has the same nodes and IDs in the local catalog and at the peers `east` and `west`. Only its addresses differ.
"""

import asyncio
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock
from urllib.parse import quote

import pytest
from dnslib import QTYPE, RCODE
from msgspec.structs import replace

from discovery.features.peering import schema as s
from discovery.model.commands import Command
from discovery.model.records import CheckServiceNode, Connect, HealthCheck, Node, NodeService, PeerMeta, Proxy
from discovery.server.context import ServerContext
from discovery.server.endpoints import catalog
from discovery.server.execution.shared_results import MIN_ROWS
from tests.features.mesh.xds.dataplanes import Dataplane
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

ROOT: Final = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
SETTINGS: Final = f"""
acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" default = "{ROOT}" agent = "{ROOT}" }} }}
dns_config {{ serve_stale_for = "1h" }}
ports {{ grpc = 8502 }}
"""
NETWORKS: Final = {"": "10.0", "east": "10.1", "west": "10.2"}
"""Start of the addresses of the local instances, and of those of each peer."""
LAST_CONTACT: Final = "X-Discovery-Peer-Last-Contact"


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests write commands to the log of a server in this process."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


class Rig(NamedTuple):
    server: Agent
    client: Agent
    context: ServerContext

    def propose(self, command: Command[object]) -> None:
        process: Any = self.server.process
        process.loop.due = 0
        task: asyncio.Task[object] = process.loop.create_task(self.context.propose(command))
        until(task.done, "the command to be applied")
        task.result()

    def add_peer(self, peer: str) -> None:
        self.propose(s.TokenCreation(f"id-{peer}", peer, None, "secret"))

    def store(self, peer: str, instances: list[CheckServiceNode]) -> None:
        """Write the instances of one service to a peer's catalog, or to the local one."""
        if peer:
            self.propose(s.ServiceImport(f"id-{peer}", instances[0].service.service, instances))
        for each in () if peer else instances:
            service = {"Service": each.service.service, "Port": 80, "Tags": each.service.tags}
            check = {"Name": "c", "ServiceID": each.service.id, "Status": each.checks[0].status}
            body = {"Node": each.node.node, "Address": each.node.address, "Service": service, "Check": check}
            self.server.http("PUT", "/v1/catalog/register", body)

    def create_token(self, name: str, rules: str) -> str:
        self.server.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        return str(self.server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})["SecretID"])


def build_instances(peer: str, name: str, statuses: Iterable[str], **fields: Any) -> list[CheckServiceNode]:
    return [
        CheckServiceNode(
            Node(node=f"n{number}", address=f"{NETWORKS.get(peer, '10.9')}.0.{number}", datacenter="far"),
            NodeService(id=name, service=name, port=80, tags=["v1"], **fields),
            [HealthCheck(node=f"n{number}", check_id=f"{name}:overall-check", status=status, service_id=name)],
        )
        for number, status in enumerate(statuses, 1)
    ]


def start_rig(directory: Path) -> Iterator[Rig]:
    with (
        mock.patch.object(catalog, "install", wraps=catalog.install) as install,
        running(Cluster(directory, 1, clients=1, flags=[f"-hcl={SETTINGS}"])) as cluster,
    ):
        rig = Rig(cluster.servers[0], cluster.clients[0], install.call_args.args[0])
        for peer in NETWORKS:
            if peer:
                rig.add_peer(peer)
            rig.store(peer, build_instances(peer, "web", ["passing"] * MIN_ROWS))
        yield rig


@pytest.fixture(scope="module")
def rig(back_end: BackEnd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    yield from start_rig(tmp_path_factory.mktemp("reads"))


@pytest.fixture
def own_rig(tmp_path: Path) -> Iterator[Rig]:
    yield from start_rig(tmp_path)


def find_networks(text: object) -> set[str]:
    return set(re.findall(r"\b(10\.\d)\.0\.\d", str(text)))


def resolve(agent: Agent, name: str) -> list[str]:
    return sorted(str(record.rdata) for record in agent.dns(name, tcp=True).rr)


def list_targets(agent: Agent, name: str) -> dict[str, str]:
    """Return the address of each target of an SRV lookup."""
    response = agent.dns(name, "SRV", tcp=True)
    addresses = {str(record.rname): str(record.rdata) for record in response.ar if record.rtype == QTYPE.A}
    return {str(record.rdata.target): addresses[str(record.rdata.target)] for record in response.rr}


def name_web(peer: str) -> str:
    return f"web.service.{peer}.peer.consul" if peer else "web.service.consul"


def add_sidecars_of_web(rig: Rig) -> None:
    for peer in filter(None, NETWORKS):
        meta = PeerMeta([f"web.default.default.us.external.{peer}.consul"], [f"spiffe://{peer}.consul/web"], "tcp")
        fields = {"kind": "connect-proxy", "proxy": Proxy(destination_service_name="web"), "connect": Connect(peer_meta=meta)}
        rig.propose(s.TrustBundleImport(f"id-{peer}", f"{peer}.consul", ["root"]))
        rig.propose(s.ListImport(f"id-{peer}", ["web"]))
        rig.store(peer, build_instances(peer, "web-sidecar-proxy", ["passing"], **fields))
    sidecar = {"Service": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 80, "Proxy": {"DestinationServiceName": "web"}}
    rig.server.http("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "10.0.0.1", "Service": sidecar})


def read_upstream_networks(agent: Agent, peer: str) -> set[str]:
    """Return the networks that xDS sends to a new sidecar for `web`. The agent retains the queries of the earlier sidecars."""
    upstream = {"DestinationName": "web", "DestinationPeer": peer, "LocalBindPort": 1234}
    proxy = {"DestinationServiceName": "caller", "Upstreams": [upstream]}
    service = {"ID": f"to-{peer}", "Name": "caller-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy}
    agent.http("PUT", "/v1/agent/service/register", service)
    with closing(Dataplane(agent, f"to-{peer}", ROOT, "")) as sidecar:
        return find_networks(sidecar.expect("address=10.").received)


def test_one_name_has_three_answers_through_every_cache_and_view(own_rig: Rig) -> None:
    rig, wait = own_rig, current_back_end().sleep
    paths = [
        f"health/service/web?{option}"
        for option in ("", "stale", "consistent", "passing", "cached", "cached&passing", "index=1", "index=1&passing&stale")
    ]
    paths += ["catalog/service/web?", "catalog/service/web?cached", "catalog/node/n1?", "health/services?cached"]
    # The later rounds are answered by the caches and views that the earlier ones have started.
    for _ in range(3):
        for agent in (rig.server, rig.client):
            for path in paths:
                found = {peer: find_networks(agent.http("GET", f"/v1/{path}&peer={peer}")) for peer in NETWORKS}
                assert found == {peer: {network} for peer, network in NETWORKS.items()}, (agent.name, path)
            for peer, network in [*NETWORKS.items()] * 3:
                assert find_networks(resolve(agent, name_web(peer))) == {network}, agent.name
                assert resolve(agent, name_web(peer).replace("web.service", "n1.node")) == [f"{network}.0.1"], agent.name
    assert rig.client.exchange("GET", "/v1/health/service/web?stale")[1]["X-Consul-Query-Backend"] == "streaming"
    assert rig.client.exchange("GET", "/v1/health/service/web?cached&peer=east")[1]["X-Cache"] == "HIT"

    # Queries that wait at the same time and for the same index share their calls and results.
    index = rig.server.exchange("GET", "/v1/health/service/web?peer=west")[1]["X-Consul-Index"]
    with background() as pool:
        waiting = [
            (peer, pool.submit(agent.http, "GET", f"/v1/health/service/web?index={index}&peer={peer}{option}", timeout=60))
            for agent in (rig.server, rig.client)
            for option in ("", "", "&cached", "&passing")
            for peer in NETWORKS
        ]
        wait(1)
        for changed, network in NETWORKS.items():
            assert not any(query.done() for peer, query in waiting if peer == changed)
            instances = build_instances(changed, "web", ["passing"] * (MIN_ROWS + 1))
            rig.store(changed, instances if changed else instances[-1:])
            for rows in (query.result() for peer, query in waiting if peer == changed):
                assert (len(rows), find_networks(rows)) == (MIN_ROWS + 1, {network})

    def has_all_instances(name: str) -> bool:
        return len(resolve(rig.client, name)) == MIN_ROWS + 1

    for peer in NETWORKS:
        name = name_web(peer)
        until(partial(has_all_instances, name), f"the new instance in {name}")

    add_sidecars_of_web(rig)
    for agent in (rig.server, rig.client) * 2:
        for peer, network in NETWORKS.items():
            assert read_upstream_networks(agent, peer) == {network}, agent.name
        names = [name_web(peer).replace("service", "virtual") for peer in NETWORKS]
        addresses = [until(partial(resolve, agent, name), f"the address of {name}")[0] for name in names * 2]
        assert addresses == [*dict.fromkeys(addresses)] * 2, agent.name

    rig.server.kill()
    wait(10)
    for peer, network in NETWORKS.items():
        assert find_networks(resolve(rig.client, name_web(peer))) == {network}
        assert find_networks(rig.client.http("GET", f"/v1/health/service/web?cached&peer={peer}")) == {network}


@pytest.mark.parametrize(
    ("path", "empty"),
    [
        *((f"catalog/{path}", []) for path in ("nodes?", "service/web?tag=v1", "service/web?merge-central-config")),
        ("catalog/node/n1?", None),
        ("catalog/node-services/n1?", {"Node": None, "Services": None}),
        *((f"health/{path}", []) for path in ("node/n1?status-times", "checks/web?", "state/passing?", "state/any?")),
        ("health/service/web?filter=" + quote('Node.PeerName == "east" and Service.PeerName != ""'), []),
        ("health/services?", {}),
        *((f"internal/ui/{path}", []) for path in ("services?", "nodes?")),
    ],
)
def test_endpoint_returns_only_rows_of_the_peer(rig: Rig, path: str, empty: object) -> None:
    for agent in (rig.server, rig.client):
        text = json.dumps(agent.http("GET", f"/v1/{path}&peer=east&dc=dc1"))
        assert set(re.findall(r'"PeerName": "(\w*)"', text)) == {"east"}
        assert find_networks(text) <= {"10.1"}
        assert agent.http("GET", f"/v1/{path}&peer=unknown") == empty


def test_lists_of_services_and_targets_are_those_of_the_peer(rig: Rig) -> None:
    for query in ("", "&cached", "&filter=ServicePort==80"):
        assert rig.client.http("GET", f"/v1/catalog/services?peer=west{query}") == {"web": ["v1"]}
    groups = rig.client.http("GET", "/v1/discovery/prometheus?peer=west")
    assert (find_networks(groups), groups[0]["labels"]["__meta_consul_dc"]) == ({"10.2"}, "far")
    assert rig.client.http("GET", "/v1/discovery/prometheus?peer=unknown") == []
    assert "no effect" in rig.client.exchange("GET", "/v1/health/service/web?peer=west&near=n1")[1]["X-Discovery-Warning"]


@pytest.mark.effect_of("node/PeerName", "catalog-service/PeerName", "catalog-check/PeerName")
def test_requests_that_cannot_name_a_peer_are_refused(rig: Rig) -> None:
    node, imported = {"Node": "n1", "Address": "10.9.0.9"}, {"PeerName": "east"}
    requests = [
        ("PUT", "catalog/register", node | imported),
        ("PUT", "catalog/register", node | {"Service": {"Service": "web", **imported}}),
        ("PUT", "catalog/register", node | {"Check": {"Name": "c", **imported}}),
        ("PUT", "catalog/register", node | {"Checks": [{"Name": "c", **imported}]}),
        ("PUT", "catalog/register?peer=east", node),
        ("PUT", "catalog/deregister", node | imported),
        ("PUT", "catalog/deregister?peer=east", node),
        ("PUT", "agent/service/register", {"Name": "web", **imported}),
        *(("PUT", "txn", [{"Node": {"Verb": verb, "Node": node | imported}}]) for verb in ("set", "get", "delete")),
        ("PUT", "txn", [{"Service": {"Verb": "delete", "Node": "n1", "Service": {"ID": "web", **imported}}}]),
        ("PUT", "txn", [{"Check": {"Verb": "delete", "Check": {"Node": "n1", "CheckID": "c", **imported}}}]),
        *(("GET", f"{path}?peer=east", None) for path in ("catalog/gateway-services/g", "internal/ui/service-health")),
    ]
    before = [rig.server.http("GET", f"/v1/health/service/web?peer={peer}") for peer in NETWORKS]
    for method, path, body in requests:
        status, _, text = rig.client.status_of(method, f"/v1/{path}", body)
        assert status >= 400, (path, body)
        assert b"peer" in text.lower(), (path, body)
    assert [rig.server.http("GET", f"/v1/health/service/web?peer={peer}") for peer in NETWORKS] == before


@pytest.mark.parametrize(
    ("name", "rules", "is_allowed"),
    [
        ("one", 'service "web" { policy = "read" } node_prefix "" { policy = "read" } peering = "write"', False),
        ("nodeless", 'service_prefix "" { policy = "read" } node_prefix "n" { policy = "read" }', False),
        ("all", 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }', True),
        ("writer", 'service "other" { policy = "write" } service "web" { policy = "deny" }', True),
    ],
)
def test_token_reads_all_imported_instances_or_none(rig: Rig, name: str, rules: str, is_allowed: bool) -> None:
    token = rig.create_token(name, rules)
    query = rig.server.http("POST", "/v1/query", {"Name": name, "Service": {"Service": "web", "Peer": "east"}})["ID"]
    for agent in (rig.server, rig.client):
        for path in ("health/service/web?", "health/service/web?index=1", "catalog/service/web?cached", "internal/ui/services?"):
            _, headers, body = agent.exchange("GET", f"/v1/{path}&peer=east&token={token}")
            assert (bool(json.loads(body)), "X-Consul-Results-Filtered-By-ACLs" in headers) == (is_allowed, not is_allowed), path
        assert bool(agent.http("GET", f"/v1/query/{query}/execute?token={token}")["Nodes"]) == is_allowed
    # The rule for imported data gives no access to local data.
    assert bool(rig.client.http("GET", f"/v1/health/service/web?token={token}")) == (name != "writer")


def test_dns_has_the_names_of_a_peer(rig: Rig) -> None:
    agent = rig.client
    rig.store("east", build_instances("east", "own", ["passing"], address="10.1.0.99"))
    for name in ("v1.web.service", "_web._tcp.service", "_web._v1.service"):
        assert list_targets(agent, f"{name}.east.peer.consul")["n1.node.east.peer.consul."] == "10.1.0.1"
    assert list_targets(agent, "own.service.east.peer.consul") == {"0a010063.addr.consul.": "10.1.0.99"}
    assert resolve(agent, "0a010063.addr.consul") == ["10.1.0.99"]
    absent = ("web.service.unknown.peer", "web.service.east", "own.service", "v2.web.service.east.peer", "s1.node.east.peer")
    for name in (*absent, "web.connect.east.peer", "web.service.east.peer.dc1.dc"):
        assert agent.dns(f"{name}.consul").header.rcode == RCODE.NXDOMAIN, name
    # A resolver that asks for one label at a time stops at NXDOMAIN.
    for name in ("peer", "east.peer", "service.east.peer"):
        assert agent.dns(f"{name}.consul").header.rcode == RCODE.NOERROR, name


def test_maintenance_counts_as_critical_and_is_left_out_in_panic(rig: Rig) -> None:
    rig.store("east", build_instances("east", "plain", ["passing", "maintenance", "critical"]))
    assert resolve(rig.client, "plain.service.east.peer.consul") == ["10.1.0.1"]
    rig.server.http("POST", "/v1/query", {"Name": "plain", "Service": {"Service": "plain", "Peer": "east"}})
    assert resolve(rig.client, "plain.query.consul") == ["10.1.0.1"]
    instances = build_instances("east", "panic", ["critical", "maintenance", "critical"], meta={"panic_threshold": "0.5"})
    # This is how our own clusters export an instance in maintenance.
    instances[2].checks[0] = replace(instances[2].checks[0], name="overall-check", notes="maintenance")
    rig.store("east", instances)
    assert resolve(rig.client, "panic.service.east.peer.consul") == ["10.1.0.1"]
    assert len(rig.client.http("GET", "/v1/health/service/panic?passing&peer=east")) == 1


def test_prepared_query_fails_over_to_peers_in_order(rig: Rig) -> None:
    rig.store("", build_instances("", "db", ["critical"]))
    rig.store("east", build_instances("east", "db", ["passing"]))
    targets = [{"Peer": "unknown"}, {"Datacenter": "absent"}, {"Peer": "west"}, {"Peer": "east"}]
    rig.client.http("POST", "/v1/query", {"Name": "db", "Service": {"Service": "db", "Failover": {"Targets": targets}}})
    reply = rig.client.http("GET", "/v1/query/db/execute")
    assert (reply["PeerName"], reply["Datacenter"], reply["Failovers"], find_networks(reply)) == ("east", "", 3, {"10.1"})
    assert list_targets(rig.client, "db.query.consul") == {"n1.node.east.peer.consul.": "10.1.0.1"}
    assert rig.client.http("GET", "/v1/internal/ui/dns-status/db.query.consul")["Returned"] == 1
    rig.store("", build_instances("", "db", ["passing"]))
    reply = rig.client.http("GET", "/v1/query/db/execute")
    assert (reply["PeerName"], reply["Datacenter"], reply["Failovers"], find_networks(reply)) == ("", "dc1", 0, {"10.0"})


@pytest.mark.parametrize(
    "service",
    [
        {"Failover": {"Targets": [{"Peer": "east"}, {"Peer": "west"}]}},
        {"Peer": "east", "Failover": {"Targets": [{"Peer": "west"}]}},
    ],
    ids=["failover target", "own peer"],
)
def test_prepared_query_uses_a_silent_peer_only_as_last_resort(own_rig: Rig, service: dict[str, Any]) -> None:
    rig = own_rig
    rig.client.http("POST", "/v1/query", {"Name": "db", "Service": {"Service": "db", **service}})
    for east, west in itertools.product(itertools.product((True, False), ("passing", "critical")), repeat=2):
        sites = {"east": east, "west": west}
        for peer, (is_connected, status) in sites.items():
            rig.store(peer, build_instances(peer, "db", [status]))
            rig.propose(s.ContactChange(f"id-{peer}", is_connected, last_contact=10**18))
        choices = [peer for wanted in (True, False) for peer in sites if sites[peer] == (wanted, "passing")]
        _, headers, body = rig.client.exchange("GET", "/v1/query/db/execute")
        assert find_networks(body) == {NETWORKS[peer] for peer in choices[:1]}, sites
        assert not choices or (LAST_CONTACT not in headers) == sites[choices[0]][0]


def test_template_chooses_the_peer(rig: Rig) -> None:
    service = {"Service": "web", "Peer": "${name.suffix}"}
    rig.client.http("POST", "/v1/query", {"Name": "at-", "Template": {"Type": "name_prefix_match"}, "Service": service})
    assert [find_networks(resolve(rig.client, f"at-{peer}.query.consul")) for peer in ("east", "west")] == [{"10.1"}, {"10.2"}]


def test_blocking_query_follows_a_peering_from_before_its_creation_to_its_deletion(rig: Rig) -> None:
    path = "/v1/health/service/web?peer=late"

    def observe(*commands: Command[object]) -> tuple[int, str | None]:
        """Return the number of instances and the last contact, which must be equal for all queries that `commands` wake."""
        index = rig.server.exchange("GET", path)[1]["X-Consul-Index"]
        with background() as pool:
            queries = [
                pool.submit(agent.exchange, "GET", f"{path}&index={index}{option}")
                for agent in (rig.server, rig.client)
                for option in ("", "&cached")
            ]
            current_back_end().sleep(1)
            assert not any(query.done() for query in queries)
            for command in commands:
                rig.propose(command)
            replies = [*(query.result() for query in queries), rig.server.exchange("GET", path)]
        (outcome,) = {(len(json.loads(body)), headers.get(LAST_CONTACT)) for _, headers, body in replies}
        return outcome

    first = s.ServiceImport("id-late", "web", build_instances("late", "web", ["passing"]))
    assert observe(s.TokenCreation("id-late", "late", None, "secret"), first) == (1, None)
    assert observe(s.ContactChange("id-late", False, last_contact=10**18)) == (1, "2001-09-09T01:46:40Z")
    rig.server.http("POST", "/v1/query", {"Name": "late", "Service": {"Service": "web", "Peer": "late"}})
    assert rig.client.exchange("GET", "/v1/query/late/execute")[1][LAST_CONTACT] == "2001-09-09T01:46:40Z"
    assert observe(s.ContactChange("id-late", True)) == (1, None)
    assert observe(s.PeeringEnd("id-late", is_deletion=True)) == (0, None)
