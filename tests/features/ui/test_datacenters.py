"""Pages of a different datacenter, operated with the pointer."""

from pathlib import Path

from playwright.sync_api import Route, expect

from tests.cluster.agents import Agent, run_agent, until

from .browser import Tab
from .example import instance, register


def switch_while_dialog_loads(tab: Tab) -> None:
    delayed: list[Route] = []
    tab.page.route("**/health/service/twin?*dc=dc1*", lambda route: delayed.append(route))
    tab.button("Deregister critical instances").click()
    until(lambda: tab.page.title() and delayed, "the read for the dialog")  # Playwright runs handlers only during its calls.
    tab.page.get_by_label("Datacenter").select_option("dc2")
    delayed[0].continue_()


def test_reads_and_writes_go_to_selected_datacenter(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "a.dc2.b", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={agent.address}") as remote:
        for server in (agent, remote):
            register(server, instance("twin", 1, "critical"))
        until(lambda: agent.http("GET", "/v1/catalog/service/twin?dc=dc2"), "the datacenters to join")
        tab.open(agent, "dc1/services?selected=twin")
        switch_while_dialog_loads(tab)
        expect(tab.dialog).to_contain_text("You have left dc1")
        tab.button("Close").click()
        tab.page.get_by_label("Select twin").click()
        tab.button("Deregister critical instances").click()
        tab.expect_text("services deregister -datacenter dc2")
        tab.button("Deregister 1 instance").click()
        expect(tab.names).to_have_text(["consul"])
        assert agent.http("GET", "/v1/catalog/service/twin")
        tab.page.get_by_role("link", name="Cluster").click()
        expect(tab.sentence).to_contain_text("a.dc2.b leads.")
        tab.page.get_by_role("link", name="Members").click()
        expect(tab.page.get_by_role("link", name="a.dc2.b.dc2")).to_have_attribute("href", "/ui/dc2/nodes/a.dc2.b")
        # Queries of an open page would fail when the remote server stops.
        tab.open(agent, "settings")
