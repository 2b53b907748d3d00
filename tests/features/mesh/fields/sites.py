"""Agents in virtual time on which tests observe the effect of a field."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import pytest

from tests.features.mesh.fields.cases import EMPTY, Situation
from tests.features.mesh.fields.observing import PROXY_ID
from tests.features.mesh.fields.paths import SERVICE
from tests.framework.agents import Agent, BackEnd, current_back_end, run_agent
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

_WARNING_HEADER: Final = "X-Discovery-Warning"


@pytest.fixture(scope="module", autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because only virtual time shows that an agent has nothing further to send."""
    with run_virtual_agents(0) as virtual:
        yield virtual


class Site:
    """Agent, and the documents that the tests have written to it."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self._situation = EMPTY
        self._written: dict[str, dict[str, Any]] = {}
        self.usual_lines: list[str] = []
        """What a user observes in the situation, before a row changes it."""

    def enter(self, situation: Situation) -> None:
        if situation.name != self._situation.name:
            self.clear()
            self.restore(situation.documents)
            self._situation, self.usual_lines = situation, self.observe(situation)

    def clear(self) -> None:
        self._situation = EMPTY
        while self._written:
            kind, document = self._written.popitem()
            if kind == SERVICE:
                self.agent.http("PUT", f"/v1/agent/service/deregister/{PROXY_ID}")
            else:
                self.agent.http("DELETE", f"/v1/config/{kind}/{document['Name']}")

    def restore(self, documents: Mapping[str, dict[str, Any]]) -> None:
        for kind, document in documents.items():
            if self._written.get(kind) != document:
                assert self.write(kind, document) == (200, "")

    def write(self, kind: str, document: dict[str, Any]) -> tuple[int, str]:
        """Return the status, and the error or the warnings."""
        path, body = ("agent/service/register", document) if kind == SERVICE else ("config", {"Kind": kind, **document})
        status, headers, text = self.agent.status_of("PUT", f"/v1/{path}", body)
        if status != 200:
            return status, text.decode()
        self._written[kind] = document
        return status, headers.get(_WARNING_HEADER, "")

    def observe(self, situation: Situation) -> list[str]:
        current_back_end().sleep(0.2)
        return situation.observe(self.agent)


def register(agent: Agent, name: str, address: str, status: str = "passing", **fields: object) -> None:
    service, check = {"Service": name, "Port": 20000, **fields}, {"CheckID": name, "ServiceID": name, "Status": status}
    agent.http("PUT", "/v1/catalog/register", {"Node": f"n-{address}", "Address": address, "Service": service, "Check": check})


def register_sidecar(agent: Agent, name: str, address: str, status: str = "passing", **fields: object) -> None:
    register(agent, f"{name}-proxy", address, status, Kind="connect-proxy", Proxy={"DestinationServiceName": name}, **fields)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("fields")
    with (
        run_agent(directory, "s1", "-dev", "-log-level=warn") as agent,
        run_agent(directory, "s2", "-dev", "-log-level=warn", "-datacenter=dc2") as remote,
    ):
        agent.http("PUT", f"/v1/agent/join/{remote.address}?wan=1")
        for name in ("api", "other"):
            agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
        register_sidecar(agent, "api", "10.0.1.1", "warning", Meta={"version": "1"})
        register_sidecar(agent, "api", "10.0.1.2", Meta={"version": "2"})
        register_sidecar(agent, "db", "10.0.2.1")
        register_sidecar(agent, "other", "10.0.3.1")
        register(agent, "bank", "10.0.4.1")
        register(agent, "post", "10.0.5.1")
        register(agent, "gateway", "10.0.9.1", Kind="mesh-gateway")
        register_sidecar(remote, "api", "10.2.1.1")
        register(remote, "gateway", "10.2.9.1", Kind="mesh-gateway")
        agent.http("POST", "/v1/query", {"Name": "api", "Service": {"Service": "api"}})
        until(lambda: agent.http("GET", "/v1/health/connect/api?dc=dc2"), "the other datacenter")
        yield Site(agent)
        assert "Traceback" not in agent.log()
