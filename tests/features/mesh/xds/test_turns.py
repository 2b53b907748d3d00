"""Work that xDS streams cause in one iteration of the event loop, and at the leader, in virtual time."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from discovery.features.mesh.xds import server
from discovery.features.mesh.xds.collector import Collector
from discovery.features.mesh.xds.queries import QuerySet
from discovery.features.mesh.xds.reads import Caller
from discovery.server.execution.dispatch import Dispatcher
from tests.framework.agents import SEEDS, run_agent
from tests.framework.features.mesh.envoy import ACL, Mesh
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .dataplanes import Dataplane, register_sidecar

STREAMS = 24
RESUMED = 16
"""Largest number of tasks that the scheduler resumes in one iteration."""
LIMITS = {"passes": RESUMED, "reads": RESUMED, "closings": RESUMED, "builds": 1}


class Work:
    """Numbers of calls by their kind: in total, and the most in one iteration."""

    def __init__(self) -> None:
        self.total, self.most, self._current = Counter[str](), Counter[str](), Counter[str]()

    def count(self, kind: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*arguments: Any, **keywords: Any) -> Any:
            if not self._current:
                asyncio.get_running_loop().call_soon(self._current.clear)
            self._current[kind] += 1
            self.total[kind] += 1
            self.most |= self._current
            return function(*arguments, **keywords)

        return counted


@pytest.mark.parametrize("seed", SEEDS)
def test_streams_do_limited_work_in_each_iteration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    work = Work()
    monkeypatch.setattr(Collector, "collect", work.count("passes", Collector.collect))
    monkeypatch.setattr(Caller, "build_options", work.count("reads", Caller.build_options))
    monkeypatch.setattr(QuerySet, "close", work.count("closings", QuerySet.close))
    monkeypatch.setattr(server, "_encode", work.count("builds", server._encode))
    with run_virtual_agents(seed), run_agent(tmp_path, "dev", "-dev", ACL) as agent:
        mesh, tokens = Mesh(agent), {}
        for name in (f"web-{number}" for number in range(STREAMS)):
            register_sidecar(mesh, name, "web")
            tokens[name] = mesh.create_token("web")
        with ExitStack() as stack:
            proxies = [stack.enter_context(closing(Dataplane(agent, name, token))) for name, token in tokens.items()]
            for proxy in proxies:
                proxy.expect()
            mesh.write("service-defaults", "web", Protocol="http")
            for proxy in proxies:
                proxy.expect("http_connection_manager")
        until(lambda: work.total["closings"] == STREAMS, "the end of all streams")
    assert min(work.total[kind] for kind in LIMITS) >= STREAMS
    assert {kind: most for kind, most in work.most.items() if most > LIMITS[kind]} == {}


@pytest.mark.parametrize("seed", SEEDS)
def test_proxy_from_the_catalog_needs_no_reads_of_the_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    reads, call = Counter[bool](), Dispatcher.call_watched

    def count(dispatcher: Dispatcher, method: Any, request: Any) -> Any:
        if getattr(request, "token", "") == token and hasattr(request, "allow_stale"):
            reads[request.allow_stale] += 1
        return call(dispatcher, method, request)

    with run_virtual_agents(seed), run_agent(tmp_path, "dev", "-dev", ACL) as agent:
        register_sidecar(mesh := Mesh(agent), "web-1", "web", Upstreams=[{"DestinationName": "db", "LocalBindPort": 1234}])
        mesh.write("service-intentions", "web", Sources=[{"Name": "shop", "Action": "allow"}])
        token = mesh.create_token("web")
        monkeypatch.setattr(Dispatcher, "call_watched", count)
        with closing(Dataplane(agent, "web-1", token)) as proxy:
            proxy.expect("/svc/shop").expect("port_value=1234")
    assert reads[True] > 0
    assert reads[False] == 0
