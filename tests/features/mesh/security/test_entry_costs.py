"""Config entries cause limited work, alone and together, and stored ones above a limit do not stop a server.

Each shape is a list of entries with two lengths. The tests grow both, and count the calls and the memory of all agents.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import Final
from unittest.mock import patch

import pytest

from tests.agents.security.cost.counting import count_work
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, background, run_agent, running
from tests.framework.virtual.agents import current_links, disk_of, run_virtual_agents
from tests.framework.waiting import until

from .expensive_entries import (
    HTTP,
    SHAPES,
    Entry,
    entry,
    failover,
    gateway,
    intentions,
    last_index,
    names,
    permissions,
    request,
    resolver,
    router,
    splitter,
    subsets,
    to_services,
    to_subsets,
    without_limits,
    write,
)

MAX_CALLS: Final = 5_000_000
WARNING: Final = "stored configuration is above a limit"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because the calls of a real process cannot be counted."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


READS: Final = (
    "discovery-chain/web",
    "internal/ui/topology?service=web",
    "internal/ui/topology?service=edge",
    "catalog/gateway-services/edge",
    "config/api-gateway",
    "config/bound-api-gateway",
    "config/http-route",
    "connect/intentions",
)


@contextmanager
def within_budget() -> Iterator[None]:
    with count_work(MAX_CALLS) as work:
        yield
    assert not work.interrupted_at


def grow(agent: Agent, entries: list[Entry]) -> None:
    write(agent, HTTP)
    for each in entries:
        with within_budget():
            status, text = request(agent, "PUT", "config", each)
        assert status in (200, 400, 413), text
    for path in READS:
        with within_budget():
            status, text = request(agent, "GET", path)
        assert status == 200, text


@pytest.mark.parametrize(
    ("shape", "lengths"),
    [
        pytest.param(shape, lengths, id=f"{shape}-{lengths[0]}-{lengths[1]}", marks=() if is_quick else pytest.mark.long)
        for number, shape in enumerate(SHAPES)
        for lengths in product((20, 600, 5000), (60, 2000))
        for is_quick in [lengths == (600, 60) and number in (0, 3)]
    ],
)
def test_entries_are_refused_or_cause_limited_work(tmp_path: Path, shape: str, lengths: tuple[int, int]) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        grow(agent, SHAPES[shape](*lengths))


@pytest.mark.long
@pytest.mark.parametrize("shape", [shape for shape in SHAPES if shape != "filters x services"])
def test_stored_entries_above_a_limit_cause_limited_work(tmp_path: Path, shape: str) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent, without_limits():
        write(agent, HTTP)
        # The API repeats `Meta` for each source. Its limit has always been 64 keys, so 100 is more than a real store can have.
        for each in SHAPES[shape](3000, 100 if shape == "sources x meta" else 3000):
            with within_budget():
                request(agent, "PUT", "config", each)
        for path in READS:
            with within_budget():
                status, text = request(agent, "GET", path)
            assert status == 200 or "expected at most" in text or "more than 10000 parts" in text


def test_large_real_chain_is_accepted(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, HTTP, resolver(Subsets=subsets(50), Failover=failover(30)), splitter(to_subsets(4)))
        write(agent, router([*to_subsets(50), *to_services(500, "service-with-a-usual-name-"), *[{}] * 500]))
        assert len(agent.http("GET", "/v1/discovery-chain/web")["Chain"]["Targets"]) == 2000


def test_refused_entry_names_the_limit_and_does_not_enter_the_log(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, HTTP, resolver(Subsets=subsets(100), Failover=failover(50)))
        before = last_index(agent)
        status, text = request(agent, "PUT", "config", router(to_subsets(100)))
        assert status == 400
        assert "has 5151 targets" in text
        assert "expected at most 2500" in text
        status, text = request(agent, "PUT", "config", resolver("other", Failover=failover(2000)))
        assert status == 400
        assert "2000 Datacenters or Targets in one Failover, expected at most 100" in text
        assert last_index(agent) == before


def test_deletion_that_enlarges_a_chain_is_refused(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, HTTP, splitter([{"Service": "small"}], "big"), resolver("big", Redirect={"Service": "x" * 10_000}))
        write(agent, router([{"Service": "big"}] * 1000))
        status, text = request(agent, "DELETE", "config/service-splitter/big")
        assert status == 400
        assert 'discovery chain "web"' in text


def test_check_of_many_chains_is_limited(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent, patch("discovery.features.mesh.entries.limits.MAX_STEPS", 100):
        write(agent, HTTP, *(router([{"Service": "web"}] * 60, name) for name in "ab"))
        assert "more than 100 Routes" in request(agent, "PUT", "config", resolver())[1]
        agent.http("DELETE", "/v1/config/service-router/a")
        write(agent, resolver())


def test_stored_routers_that_lead_to_each_other_can_be_deleted(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent, patch("discovery.features.mesh.entries.limits.MAX_STEPS", 100):
        with without_limits():
            write(agent, HTTP, *(router(to_services(4) * 15, name) for name in names(4)))
        for name in names(4):
            agent.http("DELETE", f"/v1/config/service-router/{name}")


def test_owner_blocks_changes_that_its_chains_use_but_no_denial(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        routes = [{"Service": "web"}, *to_services(2498)]
        write(agent, HTTP, router(routes, "evil"))
        assert 'discovery chain "evil" has 2501 targets' in request(agent, "PUT", "config", resolver(Failover=failover(1)))[1]
        write(agent, entry("service-defaults", Protocol="http", MutualTLSMode="strict"))
        with patch("discovery.features.mesh.entries.limits.MAX_STEPS", 100):
            assert 'such as the discovery chain "evil"' in request(agent, "PUT", "config", HTTP)[1]
            write(agent, entry("service-intentions", Sources=[{"Name": "evil", "Action": "deny"}]))
            agent.http("DELETE", "/v1/config/service-router/evil")
            write(agent, HTTP, resolver(Failover=failover(1)))


def test_patterns_of_all_subsets_share_one_limit(tmp_path: Path) -> None:
    def filtered(pattern: str, count: int) -> Entry:
        return resolver(Subsets={name: {"Filter": f"not Service.ID matches `{pattern}{name}`"} for name in names(count)})

    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, filtered(r"^v[0-9]+\.", 200), filtered(r"\pL{5}", 1))
        status, text = request(agent, "PUT", "config", filtered(r"\pL{5}", 20))
        assert status == 400
        assert "Filter in Subsets: the regular expressions are too large together" in text


def test_intentions_with_ids_count_as_sources(tmp_path: Path) -> None:
    def body(source: str, destination: str = "web") -> Entry:
        return {"SourceName": source, "DestinationName": destination, "Action": "deny"}

    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, intentions(4999))
        last, other = (agent.http("POST", "/v1/connect/intentions", body("a", name))["ID"] for name in ("web", "db"))
        refusals = (("POST", "", "has 5001 Sources, expected at most 5000"), ("PUT", f"/{other}", "cannot be changed"))
        for method, path, problem in refusals:
            status, text = request(agent, method, f"connect/intentions{path}", body("b"))
            assert status == 400
            assert problem in text
        agent.http("PUT", f"/v1/connect/intentions/{last}", body("b"))


def test_single_intentions_cannot_grow_an_entry_above_its_limit(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, HTTP)
        body = {"Permissions": permissions("deny", 220) + permissions("allow", 220)}
        assert request(agent, "PUT", "connect/intentions/exact?source=a&destination=web", body)[0] == 200
        status, text = request(agent, "PUT", "connect/intentions/exact?source=b&destination=web", body)
        assert status == 400
        assert "bytes of Permissions" in text


PAIR: Final = (resolver(Subsets=subsets(100), Failover=failover(50)), router(to_subsets(100)))
"""Entries that are within the limits alone."""


@pytest.mark.parametrize("changes_leader", [False, True])
def test_entries_that_are_written_together_do_not_pass_the_limit(tmp_path: Path, changes_leader: bool) -> None:
    with running(Cluster(tmp_path, 3)) as cluster, background() as pool:
        leader, followers = cluster.leader(), cluster.followers()
        write(leader, HTTP, resolver(Subsets=subsets(100)))
        for server in cluster.servers:
            disk_of(server).slow(0.2)
        before = last_index(leader)
        replies = [pool.submit(request, leader, "PUT", "config", PAIR[0])]
        until(lambda: last_index(followers[0]) != before, "the first entry to reach a follower")
        if changes_leader:
            current_links().cut(leader, followers)
        replies.append(pool.submit(request, followers[0], "PUT", "config", PAIR[1]))
        assert [reply.result()[0] for reply in replies] != [200, 200]
        until(lambda: request(followers[0], "GET", "discovery-chain/web?consistent")[0] == 200, "a chain within the limits")


def test_server_with_a_huge_chain_in_its_log_starts_and_lets_it_be_deleted(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster:
        [agent] = cluster.servers
        with without_limits():
            write(agent, HTTP, *SHAPES["routes x datacenters"](5000, 5000), router([{"Service": "other"}], "shop"))
        agent.kill()
        start = len(agent.log())
        with within_budget():
            agent.start().ready()
        until(lambda: 'kind="discovery chain" name=web' in agent.log()[start:], "the warning about the chain")
        status, text = request(agent, "GET", "discovery-chain/web")
        assert status == 400
        assert 'discovery chain "web" has 5000 Datacenters' in text
        assert request(agent, "GET", "discovery-chain/shop")[0] == 200
        assert request(agent, "PUT", "config", resolver(Subsets=subsets(5000), Failover=failover(5001)))[0] == 400
        write(agent, resolver(Subsets=subsets(5000), Failover=failover(1000)))
        agent.http("DELETE", "/v1/config/service-router/web")
        agent.http("DELETE", "/v1/config/service-resolver/web")
        assert request(agent, "GET", "discovery-chain/web")[0] == 200


def test_restored_entries_above_a_limit_are_named(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster:
        [agent] = cluster.servers
        with without_limits():
            write(agent, gateway(800))
        backup = agent.exchange("GET", "/v1/snapshot")[2]
    (tmp_path / "new").mkdir()
    with running(Cluster(tmp_path / "new", 1)) as cluster:
        [agent] = cluster.servers
        agent.http("PUT", "/v1/snapshot", backup)
        until(lambda: WARNING in agent.log(), "the warning about the gateway")
        [condition] = json.loads(request(agent, "GET", "config/api-gateway/edge")[1])["Status"]["Conditions"]
        assert condition["Reason"] == "LimitExceeded"
        agent.http("DELETE", "/v1/config/api-gateway/edge")


def test_secondary_datacenter_copies_a_chain_above_a_limit_and_does_not_expand_it(tmp_path: Path) -> None:
    flags = ("-dev", '-hcl=primary_datacenter = "dc1"')
    with run_agent(tmp_path, "s1", *flags) as primary:
        with without_limits():
            write(primary, HTTP, *PAIR, resolver("shop", Failover=failover(2)))
        with run_agent(tmp_path, "s2", *flags, "-datacenter=dc2", f"-retry-join-wan={primary.address}") as secondary:
            until(lambda: 'kind="discovery chain" name=web' in secondary.log(), "the warning about the chain")
            assert request(secondary, "GET", "config/service-router/web")[0] == 200
            assert request(secondary, "GET", "discovery-chain/shop")[0] == 200
            with within_budget():
                status, text = request(secondary, "GET", "discovery-chain/web")
            assert status == 400
            assert "expected at most 2500" in text
