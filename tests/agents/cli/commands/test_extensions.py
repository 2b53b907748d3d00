"""Tests of `check run`, `services drain` and `services zombies`, which Consul does not have."""

import json
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.cli.commands.services_zombies import CriticalCheck, find_critical_checks, find_zombies, update_first_seen
from discovery.model.records import CheckServiceNode
from tests.framework.agents import Agent, background
from tests.framework.command_line import FakeAgent, run
from tests.framework.waiting import until


def entry(service: str, service_id: str, node: str, address: str, port: int, *checks: tuple[str, str]) -> dict[str, Any]:
    return {
        "Node": {"Node": node, "Address": "10.0.0.1"},
        "Service": {"Service": service, "ID": service_id, "Address": address, "Port": port},
        "Checks": [
            {"Node": node, "CheckID": check_id, "Status": status, "ServiceID": "" if check_id == "serfHealth" else service_id}
            for check_id, status in checks
        ],
    }


def instance(*arguments: Any) -> CheckServiceNode:
    return msgspec.convert(entry(*arguments), CheckServiceNode)


ALIVE, FAILED = ("serfHealth", "passing"), ("serfHealth", "critical")


# --- Zombies --------------------------------------------------------------------------------------------------------


def test_find_zombies_reports_the_reason() -> None:
    entries = [
        instance("web", "web-1", "n1", "", 80, ALIVE, ("c", "passing")),
        instance("web", "web-2", "n2", "", 81, FAILED, ("c", "passing")),
        instance("old", "old-1", "n3", "10.9.9.9", 90, ALIVE),
        instance("new", "new-1", "n4", "10.9.9.9", 90, ALIVE),
        instance("ill", "ill-1", "n5", "10.9.9.8", 91, ALIVE, ("c", "critical")),
        instance("ill", "ill-2", "n5", "10.9.9.7", 91, ALIVE, ("d", "critical")),
        instance("none", "none-1", "n6", "2001:db8::1", 0, ALIVE),
        instance("none", "none-2", "n6", "2001:db8::1", 0, ALIVE),
    ]
    found = find_zombies(entries, long_critical={CriticalCheck("n5", "ill-1", "c")})
    assert [(zombie.id, zombie.node, zombie.address, zombie.reason) for zombie in found] == [
        ("ill-1", "n5", "10.9.9.8:91", "critical"),
        ("new-1", "n4", "10.9.9.9:90", "duplicate"),
        ("old-1", "n3", "10.9.9.9:90", "duplicate"),
        ("web-2", "n2", "10.0.0.1:81", "dead-node"),
    ]
    assert found[1].why == "same address and port as old-1 on n3"


def test_healthy_services_of_one_node_may_share_a_port() -> None:
    api = instance("api", "api-1", "n1", "", 80, ALIVE, ("c", "passing"))
    assert find_zombies([api, instance("admin", "admin-1", "n1", "", 80, ALIVE, ("d", "passing"))]) == []
    assert len(find_zombies([api, instance("admin", "admin-1", "n1", "", 80, ALIVE, ("d", "critical"))])) == 2
    assert len(find_zombies([api, instance("api", "api-2", "n1", "", 80, ALIVE, ("d", "passing"))])) == 2


def test_first_seen_time_resets_after_recovery() -> None:
    check = CriticalCheck("n5", "ill-1", "c")
    entries = [instance("ill", "ill-1", "n5", "", 91, FAILED, ("c", "critical"), ("w", "warning"))]
    assert find_critical_checks(entries) == {check}
    first = update_first_seen({check}, {}, 100.0)
    assert update_first_seen({check}, first, 200.0) == {check: 100.0}
    assert update_first_seen({check}, update_first_seen(set(), first, 150.0), 200.0) == {check: 200.0}, (
        "the check recovered in between"
    )


def test_zombies_command_lists_failed_nodes(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/catalog/services", {"web": [], "consul": []})
    fake_agent.set_response("GET /v1/health/service/consul", [])
    fake_agent.set_response("GET /v1/health/service/web", [entry("web", "w", "n1", "10.0.0.9", 80, FAILED)])
    result = fake_agent.run("services", "zombies")
    assert (result.code, result.err) == (0, "")
    assert result.out.splitlines() == [
        "Service  ID  Node  Address      Why",
        "web      w   n1    10.0.0.9:80  its node has failed",
    ]
    listed = json.loads(fake_agent.run("services", "zombies", "-format=json").out)
    expected = {"Service": "web", "ID": "w", "Node": "n1", "Address": "10.0.0.9:80", "Reason": "dead-node"}
    assert [{key: each[key] for key in expected} for each in listed] == [expected]


def test_standby_is_no_zombie_unless_its_node_fails(fake_agent: FakeAgent) -> None:
    role = ("role", "critical")
    standbys = [
        entry("primary", "p1", "n1", "10.0.0.1", 80, ALIVE, role) | {"Exclusive": "standby"},
        entry("primary", "p2", "n2", "10.0.0.2", 80, FAILED, role) | {"Exclusive": "standby"},
    ]
    fake_agent.set_response("GET /v1/health/services", {"primary": standbys, "db": [entry("db", "d", "n1", "10.0.0.1", 80)]})
    listed = json.loads(fake_agent.run("services", "zombies", "-critical-for=1ms", "-format=json").out)
    assert [(each["ID"], each["Reason"]) for each in listed] == [("p2", "dead-node")]


def test_zombies_state_file_persists_between_calls(fake_agent: FakeAgent, tmp_path: Path) -> None:
    state_file = tmp_path / "memory.json"
    fake_agent.set_response("GET /v1/catalog/services", {"web": []})
    fake_agent.set_response("GET /v1/health/service/web", [entry("web", "w", "n1", "", 80, ALIVE, ("c", "critical"))])
    arguments = ("services", "zombies", "-critical-for=1h", f"-memory={state_file}", "-format=json")
    assert json.loads(fake_agent.run(*arguments).out) == []
    first_seen = json.loads(state_file.read_text())
    state_file.write_text(json.dumps([{**each, "Since": each["Since"] - 3600} for each in first_seen]))
    assert [each["Reason"] for each in json.loads(fake_agent.run(*arguments).out)] == ["critical"]
    state_file.write_text("nonsense")
    broken = fake_agent.run(*arguments)
    assert broken.code == 1
    assert "is not a state file of this command" in broken.err


def test_zombies_without_state_file_watches_checks(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/catalog/services", {"web": []})
    fake_agent.set_response("GET /v1/health/service/web", [entry("web", "w", "n1", "", 80, ALIVE, ("c", "critical"))])
    result = fake_agent.run("services", "zombies", "-critical-for=300ms", "-format=json")
    assert [each["Reason"] for each in json.loads(result.out)] == ["critical"]
    assert fake_agent.request_lines.count("GET /v1/health/service/web") >= 2


def with_time(check: dict[str, Any], at: str) -> dict[str, Any]:
    return {**check, "StatusChangedAt": at}


def test_zombies_uses_the_times_of_the_catalog(fake_agent: FakeAgent, tmp_path: Path) -> None:
    long_ago, now = "2020-01-01T00:00:00Z", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    entries = [entry("web", f"w{number}", f"n{number}", "", number, ALIVE, ("c", "critical")) for number in (1, 2, 3)]
    entries[0]["Checks"] = [with_time(check, long_ago) for check in entries[0]["Checks"]]
    entries[1]["Checks"] = [with_time(check, now) for check in entries[1]["Checks"]]
    fake_agent.set_response("GET /v1/health/services", {"web": entries})
    result = fake_agent.run("services", "zombies", "-critical-for=1h", f"-memory={tmp_path / 'unused'}", "-format=json")
    assert [(each["ID"], each["Reason"]) for each in json.loads(result.out)] == [("w1", "critical"), ("w3", "critical")]
    assert not (tmp_path / "unused").exists()
    assert len(fake_agent.requests) == 1


# --- Commands with a real agent -------------------------------------------------------------------------------------


def list_passing(agent: Agent, service: str) -> list[str]:
    return [each["Service"]["ID"] for each in agent.http("GET", f"/v1/health/service/{service}?passing")]


@pytest.mark.parametrize("order", [("-wait=1s", "web"), ("web", "-wait", "1s")])
def test_drain_removes_instances_then_deregisters_them(agent: Agent, address: str, order: tuple[str, ...]) -> None:
    for service_id in ("w1", "w2"):
        agent.http("PUT", "/v1/agent/service/register", {"ID": service_id, "Name": "web", "Port": 80})
    until(lambda: list_passing(agent, "web") == ["w1", "w2"], "both instances")
    draining = background().submit(run, "services", "drain", *order, address=address)
    until(lambda: list_passing(agent, "web") == [], "both instances to be out of use")
    assert not agent.dns("web.service.consul").rr
    code, out, err = draining.result(30)
    assert (code, err) == (0, "")
    assert out.splitlines()[-2:] == ["Deregistered service: w1", "Deregistered service: w2"]
    assert agent.http("GET", "/v1/agent/services") == {}
    unknown = run("services", "drain", "web", address=address)
    assert (unknown.code, unknown.err.strip()) == (1, 'The agent has no service "web"')


def test_detached_drain_continues_in_the_agent(agent: Agent, address: str) -> None:
    for name, wait in (("slow", "10m"), ("api", "1s")):
        agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Port": 80})
        result = run("services", "drain", f"-wait={wait}", "-detach", "-format=json", name, address=address)
        assert json.loads(result.out) == [{"ID": name, "Deregistered": False}]
    until(lambda: "api" not in agent.http("GET", "/v1/agent/services"), "the service to go")
    assert "slow" in agent.http("GET", "/v1/agent/services")
    agent.http("PUT", "/v1/agent/service/deregister/slow")


def test_check_run_prints_result_and_sets_exit_code(agent: Agent, address: str) -> None:
    body = {"Name": "tcp", "TCP": f"{agent.address}:8500", "Interval": "1h"}
    agent.http("PUT", "/v1/agent/check/register", body)
    found = run("check", "run", "tcp", address=address)
    assert (found.code, found.out) == (0, f"tcp: passing\nTCP connect {agent.address}:8500: Success\n")
    assert agent.http("GET", "/v1/agent/checks")["tcp"]["Status"] == "passing"
    agent.http("PUT", "/v1/agent/check/register", {**body, "TCP": f"{agent.address}:1", "FailuresBeforeCritical": 5})
    bad = run("check", "run", "tcp", address=address)
    assert bad.code == 2
    assert bad.out.startswith("tcp: critical\n")
    again = run("check", "run", "tcp", address=address)
    assert again.code == 2
    unknown = run("check", "run", "nope", address=address)
    assert unknown.code == 1
    assert 'Unknown check ID "nope"' in unknown.err


def test_deregister_with_node_uses_the_catalog(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("PUT /v1/catalog/deregister-everywhere", True)
    result = fake_agent.run("services", "deregister", "-id=web-1", "-node=n7")
    assert (result.code, result.out) == (0, "Deregistered service: web-1\n")
    assert json.loads(fake_agent.requests[0].body) == {"Node": "n7", "ServiceID": "web-1"}
