"""The tab Callers of a service, and the tab Uses of a node."""

from pathlib import Path

from playwright.sync_api import expect

from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until

from .browser import Tab


def test_tabs_show_callers_and_uses_with_what_is_missing(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with (
        run_agent(tmp_path, "app1", "-dev", "-log-level=info", "-hcl=callers { enabled = true }") as server,
        run_agent(tmp_path, "uncounted", f"-retry-join={server.address}"),
    ):
        for name in ("db", "idle"):
            server.http("PUT", "/v1/agent/service/register", {"Name": name, "Tags": ["primary"]})
        server.dns("primary.db.service.consul")
        server.http("GET", "/v1/health/service/db")
        until(lambda: len(server.http("GET", "/v1/callers")["Callers"]) == 2, "the report")
        until(lambda: server.http("GET", "/v1/callers")["Lacking"], "the agent without the feature")

        tab.open(server, "dc1/services/idle")
        tab.page.get_by_role("link", name="Callers").click()
        tab.expect_text("No lookup was recorded in this period.", "No data from uncounted for", "forwarding resolver")
        tab.open(server, "dc1/services/db/callers?filter=tag:primary")
        expect(tab.rows).to_contain_text(["DNS, tag primary"])
        expect(tab.names).to_have_text(["app1"])
        tab.check_accessibility()
        tab.names.click()
        expect(tab.sentence).to_contain_text("app1 is reachable")
        expect(tab.names).to_have_text(["db", "db"])
        tab.expect_text("uncounted")

        tab.expected_failures.append("404")
        tab.open(agent, "dc1/nodes/s1/uses")
        tab.expect_text("callers { enabled = true }")
