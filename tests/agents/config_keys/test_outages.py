"""Keys and headers with which a client agent answers from a cache while no server runs."""

import json
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError

import pytest
from dnslib import RCODE

from tests.framework.agents import HTTP_PORT, Agent, Cluster, current_back_end, run_agent, running
from tests.framework.operations.acls import ACL, MANAGEMENT, SERVER_ACL, create_token, manage
from tests.framework.waiting import until

SERVICE, NODE, QUERY = NAMES = ("web.service.consul", "n.node.consul", "web.query.consul")
RULES = 'service "web" { policy = "read" } node "n" { policy = "read" }'


def register(server: Agent, address: str) -> None:
    manage(server, "PUT", "/v1/catalog/register", {"Node": "n", "Address": address, "Service": {"Service": "web"}})


def resolve(agent: Agent, name: str) -> list[str]:
    return [str(record.rdata) for record in agent.dns(name).rr]


@contextmanager
def run_client(directory: Path, dns_config: str) -> Iterator[tuple[Agent, Agent, str]]:
    """Yield a server, a client that has looked up each of `NAMES`, and the accessor of the client's default token."""
    cluster = Cluster(directory, 1, clients=1, flags=[f"-hcl={ACL}", f"-hcl=dns_config {{ {dns_config} }}"])
    server, client = cluster.agents
    server.flags += (f"-hcl={SERVER_ACL}",)
    with running(cluster):
        register(server, "10.0.0.1")
        manage(server, "POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
        accessor, secret = create_token(server, "dns", RULES)
        until(lambda: client.http("PUT", f"/v1/agent/token/default?token={MANAGEMENT}", {"Token": secret}) is None, "the token")
        until(lambda: all(resolve(client, name) == ["10.0.0.1"] for name in NAMES), "the first answers")
        yield server, client, accessor


@pytest.mark.effect_of("dns_config.use_cache", "dns_config.cache_max_age")
def test_use_cache_answers_with_the_data_from_the_start_of_the_outage(tmp_path: Path) -> None:
    with run_client(tmp_path, 'use_cache = true cache_max_age = "30s"') as (server, client, _):
        register(server, "10.0.0.2")
        # No lookup may show that the change has arrived, because it would store the new address itself.
        current_back_end().sleep(5)
        server.kill()
        assert resolve(client, QUERY) == ["10.0.0.1"]
        until(lambda: not resolve(client, QUERY), "the prepared query to exceed cache_max_age", 60)
        for name in (SERVICE, NODE):
            assert resolve(client, name) == ["10.0.0.2"]
            assert client.dns(name).a.ttl == 0
            assert client.dns(name, "AAAA").header.rcode == RCODE.NOERROR

        server.start().ready()
        register(server, "10.0.0.3")
        until(lambda: all(resolve(client, name) == ["10.0.0.3"] for name in NAMES), "the answers after the outage", 90)


@pytest.mark.effect_of("dns_config.serve_stale_for", "dns_config.serve_stale_ttl")
def test_serve_stale_for_answers_for_a_limited_time(tmp_path: Path) -> None:
    with run_client(tmp_path, 'serve_stale_for = "25s" serve_stale_ttl = "9s"') as (server, client, _):
        server.kill()
        until(lambda: [client.dns(name).a.ttl for name in NAMES] == [9] * 3, "the stale answers")
        until(lambda: not any(resolve(client, name) for name in NAMES), "the end of the stale answers", 60)


@pytest.mark.parametrize("deleted", ["token", "query"])
def test_outage_does_not_bring_back_what_was_deleted(tmp_path: Path, deleted: str) -> None:
    with run_client(tmp_path, 'use_cache = true serve_stale_for = "1h"') as (server, client, accessor):
        if deleted == "token":
            manage(server, "DELETE", f"/v1/acl/token/{accessor}")
            until(lambda: client.status_of("GET", "/v1/agent/services")[0] == 403, "the client to notice the deletion")
        else:
            manage(server, "DELETE", f"/v1/query/{manage(server, 'GET', '/v1/query')[0]['ID']}")
            assert client.dns(QUERY).header.rcode == RCODE.NXDOMAIN
        server.kill()
        assert [name for name in NAMES if resolve(client, name)] == ([] if deleted == "token" else [SERVICE, NODE])


def test_cached_http_reads_outlast_an_outage(tmp_path: Path) -> None:
    with run_client(tmp_path, "") as (server, client, _):

        def read(path: str, cache_control: str) -> object:
            url = f"http://{client.address}:{HTTP_PORT}/v1/{path}?cached"
            with urllib.request.urlopen(
                urllib.request.Request(url, headers={"Cache-Control": cache_control}), timeout=30
            ) as reply:
                return json.load(reply)

        paths = ("health/service/web", "catalog/service/web", "catalog/services", "catalog/datacenters", "query/web/execute")
        before = [read(path, "max-age=0") for path in paths]
        server.kill()
        assert [read(path, "max-age=0, stale-if-error=600") for path in paths] == before
        with pytest.raises(HTTPError, match="500"):
            read("query/web/execute", "max-age=0, stale-if-error=1")


def test_outage_of_another_datacenter_does_not_make_local_answers_stale(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s2", "-server", "-bootstrap", "-datacenter=dc2") as remote:
        flags = (f"-retry-join-wan={remote.address}", "-hcl=dns_config { use_cache = true }")
        with run_agent(tmp_path, "s1", "-server", "-bootstrap", *flags) as server:
            for agent in (server, remote):
                register(agent, "10.0.0.1")
            server.http("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
            until(lambda: resolve(server, "web.service.dc2.consul"), "a path to dc2")
            assert resolve(server, QUERY) == ["10.0.0.1"]
            register(server, "10.0.0.2")
            remote.kill()
            until(lambda: server.dns("web.service.dc2.consul", "SRV").rr and "stale data" in server.log(), "a stale answer", 60)
            assert resolve(server, QUERY) == ["10.0.0.2"]
