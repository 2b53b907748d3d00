"""An exclusive name together with tags, filters, panic, zones, ACLs, other clusters, restarts and outages."""

import random
import shutil
import signal
from urllib.parse import quote

import pytest

from tests.features.peering.clusters import run_peered
from tests.framework.agents import SEEDS, Cluster, background, running
from tests.framework.operations.acls import MANAGEMENT, call, create_token, send
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

TOKENS = f'master = "{MANAGEMENT}" agent = "{MANAGEMENT}" default = "{MANAGEMENT}"'
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}'
STALE = '-hcl=dns_config { serve_stale_for = "1h" }'
META = {"exclusive": "true", "panic_threshold": "0.9", "prefer_zone": "true"}
NODES = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request):
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def describe(node, status="passing"):
    """Return a registration. The tag and the zone are the node's name, and `c` has forgotten the metadata."""
    service = {"Service": "db", "Tags": [node], "Port": 80, "Meta": None if node == "c" else META}
    check = {"Name": "role", "ServiceID": "db", "Status": status}
    return {"Node": node, "Address": NODES[node], "NodeMeta": {"zone": node}, "Service": service, "Check": check}


def register(agent, node, status="passing"):
    send(agent, "PUT", "catalog/register", describe(node, status))


def resolve(agent, name="db.service.consul"):
    response = agent.dns(name)
    assert response.header.rcode in (0, 3)
    return [str(record.rdata) for record in response.rr]


def read(agent, path, token=MANAGEMENT):
    status, body = call(agent, "GET", path, token=token)
    assert status == 200, body
    rows = body.get("Nodes", body.get("db")) if isinstance(body, dict) else body
    return [row["Node"]["Address"] for row in rows or ()]


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 10)))
def test_every_lookup_returns_the_holder_or_nothing(tmp_path, back_end, seed):
    rng = random.Random(seed)
    with running(Cluster(tmp_path, 1, clients=1, flags=[ACL, '-hcl=locality { zone = "b" }'])) as cluster:
        [server] = cluster.servers
        _, narrow = create_token(server, "narrow", 'service "db" { policy = "read" } node "b" { policy = "read" }')
        parts = [{"Tags": [node], "Weight": 1} for node in NODES]
        queries = {"all": {"IgnoreCheckIDs": ["role"]}, "tagged": {"Tags": ["b"]}, "split": {"Splits": parts}}
        for name, settings in queries.items():
            send(server, "POST", "query", {"Name": name, "Service": {"Service": "db", **settings}})
        statuses = dict.fromkeys(NODES, "passing")
        queue = list(NODES)
        for node in NODES:
            register(server, node)
        for _ in range(10):
            node = rng.choice([*NODES, *queue[:1]])
            statuses[node] = rng.choice(["passing", "passing", "warning", "critical", "maintenance"])
            if statuses[node] == "maintenance":
                check = {"Name": "_node_maintenance", "Status": "critical"}
                send(server, "PUT", "catalog/register", describe(node) | {"Check": check})
            else:
                register(server, node, statuses[node])
                send(server, "PUT", "catalog/deregister", {"Node": node, "CheckID": "_node_maintenance"})
            queue = [each for each in dict.fromkeys([*queue, node]) if statuses[each] in ("passing", "warning")]
            back_end.sleep(1)
            holder = [NODES[each] for each in queue[:1]]
            passing = holder if queue and statuses[queue[0]] == "passing" else []
            only_b = {NODES["b"]}.intersection
            for agent in cluster.agents:
                for name in ("db.service", "all.query", "split.query"):
                    assert resolve(agent, f"{name}.consul") == holder
                for name in ("b.db.service", "tagged.query"):
                    assert set(resolve(agent, f"{name}.consul")) == only_b(holder)
                assert read(agent, "query/all/execute") == holder
                assert set(read(agent, "query/all/execute", narrow)) == only_b(holder)
                assert read(agent, "health/services?passing&filter=" + quote('Service.Service == "db"')) == passing
                for option in ("", "&cached", "&index=1", "&status-times"):
                    path = f"health/service/db?passing{option}"
                    assert read(agent, path) == passing
                    assert set(read(agent, path, narrow)) == only_b(passing)
                    for selector in ("tag=b", "node-meta=zone:b", "filter=" + quote('Node.Node == "b"')):
                        assert set(read(agent, f"{path}&{selector}")) == only_b(passing)
                    assert read(agent, f"health/service/db?prefer-zone{option}") == holder
                    assert read(agent, f"health/service/db?stale{option}") == list(NODES.values())


@pytest.mark.parametrize("path", ["txn", "catalog/register/bulk"])
def test_first_lookup_after_the_first_registration_has_one_instance(tmp_path, path):
    with running(Cluster(tmp_path, 1)) as cluster:
        [server] = cluster.servers
        body = [describe(node) for node in "ab"]
        if path == "txn":
            nodes = [{"Node": {"Verb": "set", "Node": {"Node": node, "Address": NODES[node]}}} for node in "ab"]
            body = nodes + [{"Service": {"Verb": "set", "Node": each["Node"], "Service": each["Service"]}} for each in body]
        send(server, "PUT", path, body)
        assert resolve(server) == [NODES["a"]]


def test_watcher_of_a_standby_learns_that_it_has_the_name(tmp_path, back_end):
    with running(Cluster(tmp_path, 1, clients=1, flags=[ACL])) as cluster, background() as pool:
        server, client = cluster.agents
        _, narrow = create_token(server, "narrow", 'service "db" { policy = "read" } node "b" { policy = "read" }')
        for node in NODES:
            register(server, node)
        path = "health/service/db?passing&tag=b"
        index = client.exchange("GET", f"/v1/{path}&token={narrow}")[1]["X-Consul-Index"]
        watchers = [pool.submit(read, agent, f"{path}&index={index}", narrow) for agent in cluster.agents]
        back_end.sleep(1)
        register(server, "a", "critical")
        assert [each.result() for each in watchers] == [[NODES["b"]]] * 2


def test_holder_keeps_the_name_across_restarts_elections_and_restores(tmp_path, back_end):
    with running(Cluster(tmp_path, 3, clients=2)) as cluster:
        standby, holder = cluster.clients
        for agent in (holder, standby):
            agent.http("PUT", "/v1/agent/service/register", {"Name": "db", "Meta": META, "Check": {"TTL": "1h"}})
            agent.http("PUT", "/v1/agent/check/pass/service:db")
        backup = standby.exchange("GET", "/v1/snapshot")[2]

        def observe(seconds):
            for _ in range(seconds):
                back_end.sleep(1)
                assert resolve(standby) == [holder.address]

        holder.signal(signal.SIGUSR2)
        holder.wait()
        observe(10)
        holder.start().ready()
        holder.http("PUT", "/v1/agent/reload")
        holder.http("PUT", "/v1/agent/check/warn/service:db")
        observe(3)
        leader = cluster.leader()
        leader.kill()
        cluster.leader()
        leader.start().ready()
        observe(3)
        standby.http("PUT", "/v1/snapshot", backup)
        observe(5)

        holder.http("PUT", "/v1/agent/service/maintenance/db?enable=true")
        holder.http("PUT", "/v1/agent/service/maintenance/db?enable=false")
        holder = standby
        observe(2)


@pytest.mark.parametrize("event", ["agent", "leader"])
def test_alias_check_does_not_move_the_name_when_a_read_of_the_catalog_fails(tmp_path, back_end, event):
    with running(Cluster(tmp_path, 1, clients=2)) as cluster:
        server, standby, holder = cluster.agents
        register(server, "a")
        holder.http("PUT", "/v1/agent/service/register", {"Name": "web", "Meta": META, "Check": {"AliasNode": "a"}})
        until(lambda: resolve(standby, "web.service.consul") == [holder.address], "the first result")
        standby.http("PUT", "/v1/agent/service/register", {"Name": "web"})
        restarted = holder if event == "agent" else server
        restarted.signal(signal.SIGUSR2)
        restarted.wait()
        back_end.sleep(15)
        restarted.start().ready()
        back_end.sleep(40)
        assert resolve(standby, "web.service.consul") == [holder.address]

        send(server, "PUT", "catalog/deregister", {"Node": "a"})
        back_end.sleep(1)
        assert resolve(standby, "web.service.consul") == [standby.address]


def test_outage_keeps_the_holder_and_never_picks_another(tmp_path, back_end):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        register(server, "b")
        client.http("PUT", "/v1/agent/service/register", {"Name": "db", "Tags": ["own"]})
        for name in ("db", "own.db"):
            resolve(client, f"{name}.service.consul")
        register(server, "a")
        assert resolve(client) == [NODES["b"]]
        back_end.sleep(10)
        server.kill()
        for _ in range(2):
            back_end.sleep(10)
            assert resolve(client) == [NODES["b"]]
            assert client.dns("own.db.service.consul").rr == []
            client.signal(signal.SIGUSR2)
            client.wait()
            client.start()


def test_inherited_holder_yields_to_that_of_a_new_cluster(tmp_path, back_end):
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        server, client = cluster.agents
        register(server, "a")
        path = "health/service/db?cached&passing"
        assert resolve(client) == read(client, path) == [NODES["a"]]
        server.kill()
        shutil.rmtree(server.data_dir)
        server.start().ready()
        back_end.sleep(40)
        register(server, "b", "critical")
        back_end.sleep(5)
        assert resolve(client) == read(client, path) == [NODES["a"]]
        register(server, "b")
        back_end.sleep(5)
        assert resolve(client) == read(client, path) == [NODES["b"]]
        assert read(client, f"{path}&tag=a") == []


def test_other_datacenter_gets_only_the_holder(tmp_path, back_end):
    (tmp_path / "dc2").mkdir()
    with running(Cluster(tmp_path, 1)) as first:
        [home] = first.servers
        flags = ["-datacenter=dc2"]
        with running(Cluster(tmp_path / "dc2", 1, clients=1, flags=flags)) as second:
            second.servers[0].http("PUT", f"/v1/agent/join/{home.address}?wan=1")
            until(lambda: len(second.servers[0].http("GET", "/v1/catalog/datacenters")) == 2, "the other datacenter")
            query = {"Name": "far", "Service": {"Service": "db", "Failover": {"Datacenters": ["dc1"]}}}
            second.servers[0].http("POST", "/v1/query", query)
            for node in "ba":
                register(home, node)
            for holder in "ba":
                for agent in second.agents:
                    assert resolve(agent, "db.service.dc1.consul") == resolve(agent, "far.query.consul") == [NODES[holder]]
                    assert read(agent, "health/service/db?dc=dc1&passing&index=1") == [NODES[holder]]
                register(home, "b", "critical")
                register(home, "b")
                back_end.sleep(5)


def test_peer_gets_only_the_holder(tmp_path):
    with run_peered(tmp_path) as (west, east):
        for node in "bac":
            register(west.agent, node)
        west.export("east", "db")
        east.wait_for_health("west", "db", {"a": "critical", "b": "passing", "c": "critical"})
        assert resolve(east.agent, "db.service.west.peer.consul") == [NODES["b"]]
        register(west.agent, "b", "critical")
        east.wait_for_health("west", "db", {"a": "passing", "b": "critical", "c": "critical"})
        assert resolve(east.agent, "db.service.west.peer.consul") == [NODES["a"]]
