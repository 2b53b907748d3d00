"""Fields that are not implemented: a write gets a warning for one without effect, and an error if it adds a protection."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cli import programs
from tests.cluster.agents import HTTP_PORT, Agent, Cluster, run_agent, running

WARNING = "X-Discovery-Warning"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("fields"), 1, clients=1)) as started:
        yield started


@pytest.fixture
def client(cluster: Cluster) -> Agent:
    return cluster.agents[-1]


def run(agent: Agent, *words: str, stdin: str = "") -> programs.Result:
    return programs.run(*words, address=f"{agent.address}:{HTTP_PORT}", stdin=stdin)


def list_registrations(name: str, **fields: Any) -> list[tuple[str, Any]]:
    """Return path and body of each way to register a sidecar whose `Proxy` has `fields`."""
    proxy = {"Kind": "connect-proxy", "ID": name, "Port": 1, "Proxy": {"DestinationServiceName": "web", **fields}}
    service, node = {**proxy, "Service": name}, {"Node": "external", "Address": "10.0.0.1"}
    return [
        ("/v1/agent/service/register", {**proxy, "Name": name}),
        ("/v1/agent/service/register", {"Name": f"{name}-app", "Port": 2, "Connect": {"SidecarService": {"Proxy": fields}}}),
        ("/v1/catalog/register", {**node, "Service": service}),
        ("/v1/catalog/register/bulk", [{**node, "Service": service}]),
        ("/v1/txn", [{"Service": {"Verb": "set", "Node": "external", "Service": service}}]),
    ]


# --- Warnings ---


def test_each_way_to_register_warns_about_a_key_that_nothing_reads(client: Agent) -> None:
    for path, body in list_registrations("unread", Config={"xds_fetch_timeout_ms": 5, "Protocol": "http"}):
        warning = client.exchange("PUT", path, body)[1][WARNING]
        assert warning == "Proxy.Config.xds_fetch_timeout_ms has no effect: no sidecar reads this key"
    for path, body in list_registrations("unread", Config={"protocol": "http"}):
        assert WARNING not in client.exchange("PUT", path, body)[1]


def test_command_prints_each_warning_of_an_entry(client: Agent) -> None:
    entry = 'Kind = "proxy-defaults" Name = "global" FailoverPolicy { Mode = "order-by-locality" } Config { envoy_new = "x" }'
    result = run(client, "config", "write", "-", stdin=entry)
    assert result.out == "Config entry written: proxy-defaults/global\n"
    assert [line.partition(" has no effect: ")[0] for line in result.err.splitlines()] == [
        "Warning: Config.envoy_new",
        "Warning: FailoverPolicy",
    ]
    client.http("DELETE", "/v1/config/proxy-defaults/global")


def test_warnings_are_limited_and_cannot_add_headers(client: Agent, tmp_path: Path) -> None:
    keys = ["a\r\nSet-Cookie: b", "é\x1b" * 5000, *(f"envoy_{number}" for number in range(500))]
    path, body = list_registrations("many", Config=dict.fromkeys(keys, 1))[0]
    assert "Set-Cookie" not in client.exchange("PUT", path, body)[1]
    proxy = {"destination_service_name": "web", "config": dict.fromkeys(keys, 1)}
    (tmp_path / "many.json").write_text(
        json.dumps({"service": {"kind": "connect-proxy", "name": "a", "port": 1, "proxy": proxy}})
    )
    lines = run(client, "services", "register", str(tmp_path / "many.json")).err.splitlines()
    assert lines[-1] == "Warning: 487 more warnings are not shown"
    assert all(line.isascii() and line.isprintable() and len(line) < 320 for line in lines)


def test_definitions_in_files_cause_the_same_warnings(tmp_path: Path) -> None:
    (tmp_path / "web.hcl").write_text("""
        service {
          name = "web"
          port = 1
          connect { sidecar_service { proxy { config { envoy_new = 1 } envoy_extensions = [{ name = "builtin/lua" }] } } }
        }
        config_entries { bootstrap { kind = "proxy-defaults" name = "global" config { envoy_other = 1 } } }
    """)
    with run_agent(tmp_path, "s1", "-dev", f"-config-file={tmp_path / 'web.hcl'}") as agent:
        assert "service web: Connect.SidecarService.Proxy.Config.envoy_new has no effect" in agent.log()
        assert "EnvoyExtensions[builtin/lua] is not supported, so the proxy refuses all traffic" in agent.log()
        assert "config_entries.bootstrap[0]: Config.envoy_other has no effect" in agent.log()
