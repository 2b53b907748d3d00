"""`/v1/catalog/services?filter` gives the same result on a server and through a client agent."""

from pathlib import Path

from tests.framework.agents import Agent, Cluster, background, running
from tests.framework.waiting import until

TAGGED = "/v1/catalog/services?filter=v1+in+ServiceTags"


def register(server: Agent, node: str, service: str, *tags: str) -> None:
    instance = {"Service": service, "Tags": tags}
    server.http(
        "PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1", "NodeMeta": {"zone": node}, "Service": instance}
    )


def test_filter_selects_instances_and_follows_changes(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        [server] = cluster.servers
        register(server, "a", "web", "v1", "blue")
        register(server, "b", "web", "v2")
        register(server, "b", "db", "v1")
        for agent in cluster.agents:
            for path in (TAGGED, TAGGED, f"{TAGGED}&cached", f"{TAGGED}&stale"):
                assert agent.http("GET", path) == {"web": ["v1", "blue"], "db": ["v1"]}
            assert agent.http("GET", f"{TAGGED}&node-meta=zone:b") == {"db": ["v1"]}
            assert agent.http("GET", f"{TAGGED}&node-meta=zone:b&node-meta=rack:1") == {}
            assert agent.http("GET", "/v1/catalog/services?cached&filter=NodeMeta.zone==b") == {"web": ["v2"], "db": ["v1"]}
            status, _, text = agent.status_of("GET", "/v1/catalog/services?filter=Unknown==1")
            assert (status, b'Selector "Unknown" is not valid' in text) == (400, True)

        index = server.status_of("GET", TAGGED)[1]["X-Consul-Index"]
        with background() as pool:
            waiting = [pool.submit(agent.http, "GET", f"{TAGGED}&index={index}") for agent in cluster.agents]
            register(server, "b", "db", "v2")
            expected = {"web": ["v1", "blue"]}
            assert [each.result() for each in waiting] == [expected, expected]
        assert [agent.http("GET", TAGGED) for agent in cluster.agents] == [expected, expected]
        until(lambda: all(agent.http("GET", f"{TAGGED}&cached") == expected for agent in cluster.agents), "the cached replies")
