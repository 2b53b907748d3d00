"""Limit for the targets of all upstreams of a proxy."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest

from discovery.features.mesh.chains.records import Chain
from discovery.features.mesh.entries.replies import convert_chain
from discovery.features.mesh.xds import budget, reads
from discovery.features.mesh.xds.messages import CLUSTERS
from discovery.features.mesh.xds.queries import QuerySet
from tests.framework.agents import run_agent
from tests.framework.features.mesh.envoy import Mesh, subscribe
from tests.framework.waiting import until
from tests.unit.local.helpers import simulate

CHAIN = Chain(service_name="", namespace="", datacenter="", protocol="", start_node="", nodes={}, targets={})


def load(upstreams: Sequence[tuple[str, int]], monkeypatch: pytest.MonkeyPatch) -> tuple[list[int], int]:
    """Return the positions of the open upstreams, and the number of reads. Each upstream has a service and its chain's size."""
    started = []

    async def read_chain(index: int, _caller: object, _service: str, overrides: reads.Overrides) -> tuple[int, reads.SizedChain]:
        if index:
            await asyncio.Event().wait()
        started.append(overrides)
        return 1, reads.SizedChain(convert_chain(CHAIN), upstreams[int(overrides.datacenter)][1])

    async def read_entries(index: int, _caller: object, kind: str) -> tuple[int, dict[str, object]]:
        if index:
            await asyncio.Event().wait()
        return 1, {service: {} for service, size in upstreams if size > 1 and kind == "service-splitter"}

    async def scenario() -> list[int]:
        queries, caller = QuerySet({}), Mock()
        for _ in range(20):
            queries.mark_unused()
            targets, opened = budget.TargetBudget(queries, caller), []
            for position, (service, _) in enumerate(upstreams):
                with suppress(budget.TooManyTargets):
                    if (query := targets.watch_chain(service, reads.Overrides(str(position)))) and query.value:
                        opened.append(position)
            queries.release_unused()
            await asyncio.sleep(1)
        queries.close()
        return opened

    monkeypatch.setattr(reads, "read_chain", read_chain)
    monkeypatch.setattr(reads, "read_entries", read_entries)
    return simulate(scenario()), len(started)


def test_repeated_chain_is_read_only_while_it_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    assert load([*[("large", 1920)] * 150, ("small", 1)], monkeypatch) == ([*range(5), 150], 6)


def test_reads_of_different_large_chains_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    assert load([(f"s{number}", 2500) for number in range(300)], monkeypatch) == (list(range(4)), 64)


def test_large_chains_do_not_close_services_without_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    upstreams = [(f"s{number}", 2500 if number < 100 else 1) for number in range(300)]
    assert load(upstreams, monkeypatch) == ([*range(4), *range(100, 300)], 264)


def test_small_chains_all_load(monkeypatch: pytest.MonkeyPatch) -> None:
    assert load([(f"s{number % 200}", 3) for number in range(400)], monkeypatch) == (list(range(400)), 400)


@pytest.mark.long
def test_sidecar_gets_the_upstreams_that_fit_and_agent_names_the_others(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent, Mesh(agent) as mesh:
        mesh.write("service-defaults", "large", Protocol="http")
        routes = [{"Match": {"HTTP": {"PathPrefix": f"/{number}/" + "a" * 4000}}} for number in range(100)]
        mesh.write("service-router", "large", Routes=routes)
        upstreams = [mesh.upstream("large", 10_000 + number) | {"Datacenter": f"other{number}"} for number in range(150)]
        mesh.add_service("web", Upstreams=[*upstreams, mesh.upstream("small", 9999)])
        names, expected = set[str](), {"small", *(f"other{number}" for number in range(20))}
        with subscribe(agent, "web-sidecar-proxy", CLUSTERS) as (requests, responses):
            while not expected <= (labels := {label for name in names for label in name.split(".")}):
                response = next(responses)
                names |= {each.name for each in response.resources}
                requests.put(DeltaDiscoveryRequest(type_url=CLUSTERS, response_nonce=response.nonce))
            until(lambda: "the upstream large is closed: all upstreams together" in agent.log(), "the warning")
        assert "other30" not in labels
