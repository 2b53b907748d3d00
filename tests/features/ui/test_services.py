"""Live updates and actions on services and sessions."""

from pathlib import Path

import pytest
from playwright.sync_api import Route, expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.kubernetes.pod_registrations import VIRTUAL_NODE, build_pod
from tests.framework.features.ui.example import instance, register
from tests.framework.waiting import until

from .browser import Tab


def test_rows_change_at_once_but_move_only_when_idle(tab: Tab, agent: Agent) -> None:
    register(agent, instance("live-a"), instance("live-b"), instance("live-c"))
    tab.open(agent, "dc1/services?filter=live-")
    # Events from the test process could be more than two seconds apart on a busy machine.
    timer = tab.page.evaluate("const move = () => dispatchEvent(new Event('pointermove')); move(); setInterval(move, 50)")
    agent.http("PUT", "/v1/catalog/deregister", {"Node": "web-01", "ServiceID": "live-a-1"})
    register(agent, instance("live-c", 1, "critical", "disk full"))
    expect(tab.rows.nth(2)).to_contain_text("disk full")
    tab.expect_text("live-c on web-01critical: disk full")
    expect(tab.names).to_have_text(["live-a", "live-b", "live-c"])
    tab.page.evaluate(f"clearInterval({timer})")
    expect(tab.names).to_have_text(["live-c", "live-b"])


def test_service_without_healthy_instance_and_failed_node_check_come_first(tab: Tab, tmp_path: Path) -> None:
    tab.expected_failures = ["net::ERR_"]  # The agent stops before the tab is closed.
    with run_agent(tmp_path, "s1", "-dev") as server:
        register(server, *(instance(name, number) for name in ("api", "cart") for number in (1, 2, 3)))
        register(server, *(instance("payments", number, "critical", "refused") for number in (1, 2)))
        register(server, instance("cart", 2, "critical", "slow"))
        register(server, instance("api", 3) | {"Checks": [{"CheckID": "disk", "Status": "critical", "Output": "98% used"}]})
        tab.open(server, "dc1/services")
        expect(tab.sentence).to_contain_text("payments is down. 2 services are degraded. Node web-03 failed a check at")
        tab.expect_text("web-03 reports “98% used”, which affects cart and api.")
        expect(tab.rows).to_contain_text(
            ["paymentsDown, 0 of 2 healthyrefused", "cart2 of 3 criticalslow", "Node web-03: 98% used"]
        )
        tab.check_accessibility()
        tab.press("g", "n")
        expect(tab.rows).to_contain_text(["web-032 of 2 critical98% used", "web-02", "web-011 of 3 criticalpayments: refused"])


def test_hidden_tab_resumes_from_its_index(tab: Tab, agent: Agent) -> None:
    # A headless browser never hides a tab.
    set_hidden = """value => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    tab.open(agent, "dc1/services?filter=late")
    tab.page.evaluate(set_hidden, True)
    register(agent, instance("late"))
    tab.page.evaluate(set_hidden, False)
    expect(tab.names).to_have_text(["late"])
    assert sum("service-health" in url and "since=" not in url for _, url in tab.requests) == 1


def test_cleanup_permanently_removes_only_critical_instances(tab: Tab, agent: Agent) -> None:
    register(agent, instance("zombie"))
    agent.http("PUT", "/v1/agent/service/register", {"Name": "zombie", "Check": {"TTL": "1h"}})
    tab.open(agent, "dc1/services?status=critical&filter=zombie")
    expect(tab.names).to_have_text(["zombie"])
    tab.press("j", "x", ".", "Enter")
    tab.expect_text("1 instance remains, 1 passing.", "discovery services deregister -id zombie -node s1")
    expect(tab.button("Cancel")).to_be_focused()
    tab.check_accessibility()
    tab.confirm("Deregister 1 instance")
    # A change makes the agent synchronize at once.
    agent.status_of("PUT", "/v1/agent/check/pass/service:zombie")
    until(lambda: "zombie" not in agent.http("GET", "/v1/agent/services"), "the agent to remove the service")
    assert [entry["ServiceID"] for entry in agent.http("GET", "/v1/catalog/service/zombie")] == ["zombie-1"]


@pytest.mark.parametrize(("status", "size"), [("passing", 2), ("critical", 21)])
def test_last_passing_or_many_instances_need_their_number(tab: Tab, agent: Agent, status: str, size: int) -> None:
    register(agent, *(instance(status, number, status) for number in range(size)))
    tab.open(agent, f"dc1/services/{status}")
    tab.press("a", "Delete")
    expect(tab.button(f"Deregister {size} instances")).to_be_disabled()
    tab.fill(f"Type {size} to confirm", str(size))
    tab.press("Enter")
    expect(tab.sentence).to_have_text(f"{status} has no instances.")


@pytest.mark.parametrize("suffix", ["", "\x07"])
def test_markup_and_control_characters_are_shown_as_text(tab: Tab, agent: Agent, suffix: str) -> None:
    name = f"<img src=x{len(suffix)}>a/b?c#%'\""
    register(agent, instance(name + suffix, 1, "warning", "<script>alert(1)</script>\x1b[31m\u202e"))
    tab.open(agent, f"dc1/services?filter=src=x{len(suffix)}")
    for sentence in ("the only instance has a warning", "on web-01 has a warning"):
        tab.press("j", "Enter")
        expect(tab.sentence).to_contain_text(sentence)
        tab.expect_text(name, r"<script>alert(1)</script>\u001b[31m\u202e")
    expect(tab.page.locator("#app img, #app script")).to_have_count(0)


def test_node_with_control_characters_has_its_page(tab: Tab, agent: Agent) -> None:
    register(agent, instance("bell", 1, "critical", group="a\x07\n"))
    tab.open(agent, "dc1/nodes/a%07%0A-01/lock-sessions")
    tab.expect_text(r"a\u0007", "It has 1 instance, 1 critical.", "There are no sessions")


def test_session_can_be_destroyed(tab: Tab, agent: Agent) -> None:
    session = agent.http("PUT", "/v1/session/create", {"Name": "worker"})
    agent.put(f"lock?acquire={session['ID']}", b"")
    tab.open(agent, "dc1/overview/sessions")
    tab.activate("Destroy")
    tab.expect_text("This releases 1 locked key.")
    tab.confirm("Destroy session")
    assert agent.http("GET", "/v1/session/list") == []


def test_empty_read_only_page_survives_restart_of_agent(tab: Tab, tmp_path: Path) -> None:
    tab.expected_failures = ["net::ERR_"]
    with run_agent(tmp_path, "s1", "-dev", '-hcl=http_config { allow_write_http_from = ["192.0.2.0/24"] }') as server:
        tab.open(server, "dc1/services?selected=consul")
        tab.expect_text("To register a service:curl -X PUT", "Read only. Your address is not in allow_write_http_from.")
        expect(tab.page.locator(".selection button")).to_have_text(["ClearEsc"])
        expect(tab.page.get_by_label("Loading")).to_have_count(0)
        server.kill()
        tab.expect_text("Not live, last update", "GET /v1/internal/ui/service-health", "data as of")
        expect(tab.names).to_have_text(["consul"])
        tab.check_accessibility()
        tab.activate("Try again")
        server.flags = ("-dev",)
        register(server.start().ready(), instance("web"))
        expect(tab.sentence).to_have_text("All 2 services are healthy.")
        expect(tab.page.locator(".not-live, .notice")).to_have_count(0)


def test_long_list_shows_problems_and_totals_before_all_rows_arrive(tab: Tab, tmp_path: Path) -> None:
    tab.expected_failures = ["net::ERR_"]  # The agent stops before the tab is closed.
    with run_agent(tmp_path, "s1", "-dev") as server:
        register(server, *(instance(f"web-{number:03}") for number in range(150)), instance("zoo", 1, "warning"))
        delayed: list[Route] = []
        tab.page.route(lambda url: "service-health" in url and url.endswith("stale="), lambda route: delayed.append(route))
        tab.open(server, "dc1/services")
        expect(tab.names.first).to_have_text("zoo")
        tab.expect_text("152 instances are registered", "All 152")
        tab.press("f", *"web-149")
        expect(tab.page.get_by_label("Loading")).to_be_attached()
        while not delayed:
            expect(tab.names).to_have_count(0)
        delayed[0].continue_()
        expect(tab.names).to_have_text(["web-149"])


def test_old_preloaded_rows_are_not_shown_as_current(tab: Tab, agent: Agent) -> None:
    # The agent does not receive the fragment, so it preloads the rows of Services.
    tab.open(agent, "#/dc1/nodes")
    expect(tab.names.first).to_be_visible()
    tab.page.evaluate("() => { const now = performance.now.bind(performance); performance.now = () => now() + 3_600_000; }")
    with tab.page.expect_request(lambda request: "service-health" in request.url) as first:
        tab.page.get_by_role("link", name="Services", exact=True).click()
    assert "limit=" in first.value.url


def test_instance_without_an_agent_offers_no_commands_for_one(tab: Tab, agent: Agent) -> None:
    register(agent, *build_pod("in-pod"))
    tab.open(agent, f"dc1/services/in-pod/instances/{VIRTUAL_NODE}/in-pod-0")
    tab.expect_text("Its node has no agent: consul-k8s copies the readiness of its pod.")
    expect(tab.page.locator(".actions button")).to_contain_text(["Deregister"])
    expect(tab.page.locator(".actions button")).to_have_count(1)
    tab.press("Delete")
    tab.expect_text("leave the catalog and DNS now. They have no agent, and return if a tool such as consul-k8s registers")


@pytest.mark.long
def test_maintenance_for_different_reasons_names_none_of_them(tab: Tab, agent: Agent) -> None:
    for number in (1, 2, 3):
        row = instance("paused", number, "critical")
        register(agent, instance("paused", number))
        row["Checks"][0] |= {"CheckID": f"_service_maintenance:paused-{number}", "Notes": f"reason {number}"}
        register(agent, row)
    tab.open(agent, "dc1/services?filter=paused")
    expect(tab.rows).to_contain_text(["3 different reasons"])
    tab.expect_text("3 instances of paused in maintenance, for different reasons")


@pytest.mark.long
def test_end_of_maintenance_says_that_it_cancels_a_drain(tab: Tab, agent: Agent) -> None:
    agent.http("PUT", "/v1/agent/service/register", {"Name": "kept"})
    agent.http("PUT", "/v1/agent/service/maintenance/kept?enable=true&reason=old+kernel")
    tab.open(agent, "dc1/services/kept/instances/s1/kept")
    tab.button("Drain").click()
    tab.dialog.get_by_label("Wait time").fill("1h")
    tab.confirm("Drain 1 instance")
    tab.expect_text("Draining: deregistered at", "UTC. old kernel")
    tab.button("End maintenance").click()
    expect(tab.dialog).to_contain_text("cancels a drain")
    tab.confirm("End maintenance")
    expect(tab.page.locator(".check")).not_to_contain_text(["Draining"])
    agent.http("PUT", "/v1/agent/service/deregister/kept")
