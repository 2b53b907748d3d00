"""Pages of a different datacenter, operated with the pointer."""

from pathlib import Path

from playwright.sync_api import expect

from tests.cluster.agents import Agent, run_agent, until

from .browser import Tab
from .example import instance, register


def test_reads_and_writes_go_to_selected_datacenter(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "far", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={agent.address}") as remote:
        for server in (agent, remote):
            register(server, instance("twin", 1, "critical"))
        until(lambda: agent.http("GET", "/v1/catalog/service/twin?dc=dc2"), "the datacenters to join")
        tab.open(agent, "dc1/services")
        tab.page.get_by_label("Datacenter").select_option("dc2")
        tab.page.get_by_label("Select twin").click()
        tab.button("Deregister critical instances").click()
        tab.expect_text("services deregister -datacenter dc2")
        tab.button("Deregister 1 instance").click()
        expect(tab.names).to_have_text(["consul"])
        assert agent.http("GET", "/v1/catalog/service/twin")
        tab.page.get_by_role("link", name="Cluster").click()
        expect(tab.sentence).to_contain_text("far leads.")
