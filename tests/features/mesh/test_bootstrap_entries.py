"""An entry in `config_entries.bootstrap` that the leader rejects either prevents the start, or is reported."""

import itertools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.config.load import Sources, load
from discovery.daemon.errors import StartFailed
from discovery.features import FEATURES
from discovery.features.diagnostics.doctor.config_entries import check_bootstrap_entries
from discovery.features.mesh import agent as mesh_agent
from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until

DENIAL = """{ kind = "service-intentions", name = "db", sources = [
  { name = "*", action = "deny" }, { name = "web", permissions = [{ action = "allow", http { path_prefix = "/" } }] }
] }"""
PROTOCOL = '{ kind = "service-defaults", name = "db", protocol = "http" }'
ROUTER = '{ kind = "service-router", name = "db" }'


def list_entries(*entries: str) -> str:
    return f"config_entries {{ bootstrap = [{', '.join(entries)}] }}"


def prepare(directory: Path, settings: str, *entries: str) -> None:
    common = f'server = true data_dir = "{directory}" bind_addr = "127.0.0.1"'
    agent: Any = SimpleNamespace(options=load(FEATURES, Sources(fragments=(common, settings, list_entries(*entries)))).options)
    mesh_agent.prepare(agent)


def list_errors(server: Agent) -> list[str]:
    gauges = server.http("GET", "/v1/agent/metrics")["Gauges"]
    target: Any = SimpleNamespace(read_gauges=lambda name: [gauge for gauge in gauges if gauge["Name"].endswith(name)])
    return [each.text for each in check_bootstrap_entries(target) if each.level == "error"]


@pytest.mark.parametrize("count", [1, 2, 3])
def test_entries_of_a_new_cluster_are_checked_together_in_any_order(tmp_path: Path, count: int) -> None:
    for entries in itertools.permutations((DENIAL, PROTOCOL, ROUTER), count):
        if PROTOCOL in entries:
            prepare(tmp_path, "bootstrap_expect = 3", *entries)
        else:
            with pytest.raises(StartFailed, match="a new cluster would reject"):
                prepare(tmp_path, "bootstrap_expect = 3", *entries)


@pytest.mark.parametrize("settings", ["", 'bootstrap_expect = 3 primary_datacenter = "other"'], ids=["joins", "secondary"])
def test_server_that_creates_no_entries_in_an_empty_cluster_starts(tmp_path: Path, settings: str) -> None:
    prepare(tmp_path, settings, DENIAL)
    with pytest.raises(StartFailed):
        prepare(tmp_path, "bootstrap = true", DENIAL)


def test_new_server_never_starts_without_its_denial(tmp_path: Path) -> None:
    server = Agent(tmp_path, "s1", "-server", "-bootstrap", f"-hcl={list_entries(DENIAL)}")
    try:
        # A supervisor tries again.
        for attempt in (1, 2):
            server.start()
            until(lambda count=attempt: server.log().count('reject (service-intentions "db"') == count, "the error")
            assert "agent running" not in server.log()
            server.kill()
    finally:
        server.kill()


def test_existing_server_starts_and_reports_a_rejected_entry(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap") as server:
        server.kill()
        server.flags += (f"-hcl={list_entries(DENIAL)}",)
        server.start().ready()
        until(lambda: "config entry not created" in server.log(), "the rejection")
        assert ["config_entries.bootstrap" in text for text in list_errors(server)] == [True]

        server.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        server.http("PUT", "/v1/agent/reload")
        until(lambda: not list_errors(server), "the creation of the entry")
        assert not server.http("GET", "/v1/connect/intentions/check?source=job&destination=db")["Allowed"]
