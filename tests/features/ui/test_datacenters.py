"""Pages of a different datacenter, operated with the pointer."""

from pathlib import Path

import pytest
from playwright.sync_api import Route, expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.ui.example import instance, register
from tests.framework.waiting import until

from .browser import Tab

_RECORD_MESSAGES = """
    window.shownMessages = new Set();
    const record = () => shownMessages.add(document.querySelector(".message")?.textContent);
    new MutationObserver(record).observe(document, { subtree: true, childList: true, characterData: true });
"""
"""A message disappears after some seconds, which a slow machine could miss."""


def wait_for_message(tab: Tab, text: str) -> None:
    until(lambda: text in tab.page.evaluate("[...shownMessages].join()"), f"the message {text}")


def switch_while_dialog_loads(tab: Tab) -> None:
    delayed: list[Route] = []
    tab.page.route("**/health/service/twin?*dc=dc1*", lambda route: delayed.append(route))
    tab.button("Deregister critical instances").click()
    until(lambda: tab.page.title() and delayed, "the read for the dialog")  # Playwright runs handlers only during its calls.
    tab.page.get_by_label("Datacenter").select_option("dc2")
    delayed[0].continue_()


def switch_while_module_loads(tab: Tab) -> None:
    delayed: list[Route] = []
    tab.page.route("**/actions/instances.js", lambda route: delayed.append(route), times=1)
    tab.button("Deregister critical instances").click()
    until(lambda: tab.page.title() and delayed, "the module for the dialog")
    tab.page.get_by_label("Datacenter").select_option("dc2")
    delayed[0].continue_()


def go_back_between_steps(tab: Tab) -> None:
    """Start a move, which is a write and then a deletion, and leave the datacenter while the write is under way."""
    delayed: list[Route] = []
    tab.button("Move").click()
    tab.dialog.get_by_label("New name").fill("twin-moved")
    tab.page.route(lambda url: "/kv/twin-moved?cas" in url, lambda route: delayed.append(route), times=1)
    tab.button("Move 1 key").click()
    until(lambda: tab.page.title() and delayed, "the first request of the move")
    tab.page.evaluate("history.go(-2)")
    wait_for_message(tab, "At least 0 of 1 were done.")
    tab.expect_text("dc1, served by")
    expect(tab.dialog).to_have_count(0)
    delayed[0].abort()


@pytest.mark.long
def test_reads_and_writes_go_to_selected_datacenter(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "a.dc2.b", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={agent.address}") as remote:
        for server in (agent, remote):
            register(server, instance("twin", 1, "critical"))
        until(lambda: agent.http("GET", "/v1/catalog/service/twin?dc=dc2"), "the datacenters to join")
        tab.page.add_init_script(_RECORD_MESSAGES)
        tab.open(agent, "dc1/services?selected=twin")
        switch_while_module_loads(tab)
        wait_for_message(tab, "You have left dc1")
        expect(tab.dialog).to_have_count(0)
        tab.page.go_back()
        tab.expect_text("dc1, served by")
        switch_while_dialog_loads(tab)
        expect(tab.dialog).to_contain_text("You have left dc1")
        tab.button("Close").click()
        tab.page.get_by_label("Select twin").click()
        tab.button("Deregister critical instances").click()
        tab.expect_text("services deregister -datacenter dc2")
        tab.button("Deregister 1 instance").click()
        expect(tab.names).to_have_text(["consul"])
        assert agent.http("GET", "/v1/catalog/service/twin")
        tab.expect_text("Register a service with an agent of dc2.")
        tab.page.get_by_role("link", name="Cluster").click()
        expect(tab.sentence).to_contain_text("a.dc2.b leads.")
        tab.expect_text("discovery range create -datacenter dc2 PREFIX")
        expect(tab.page.locator(".numbers")).to_have_text("1 of 1 servers healthy")
        tab.page.get_by_role("link", name="Members").click()
        tab.expect_text("this list has only servers")
        expect(tab.page.get_by_role("link", name="a.dc2.b.dc2")).to_have_attribute("href", "/ui/dc2/nodes/a.dc2.b")
        tab.expected_failures = ["404"]
        tab.open(agent, "dc2/kv/empty/")
        tab.expect_text("discovery kv put -datacenter dc2 empty/greeting hello")
        assert remote.put("twin-key", b"1")
        tab.open(agent, "dc1/kv")
        tab.page.get_by_label("Datacenter").select_option("dc2")
        tab.page.get_by_role("link", name="twin-key", exact=True).first.click()
        tab.requests.clear()
        go_back_between_steps(tab)
        assert [url.rpartition("&")[2] for method, url in tab.requests if method != "GET"] == ["dc=dc2"]
        # Queries of an open page would fail when the remote server stops.
        tab.open(agent, "settings")


def test_intention_in_secondary_datacenter_uses_index_of_primary(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    flags = ("-dev", "-log-level=info", '-hcl=primary_datacenter = "dc1"')
    target = "/v1/config/service-intentions/stock"
    with run_agent(tmp_path, "first", *flags) as primary:
        for number in range(100):  # The datacenters must not give the entry the same index.
            assert primary.put(f"key-{number}", b"")
        sources = [{"Name": "till", "Peer": "east", "Action": "deny"}]
        primary.http("PUT", "/v1/config", {"Kind": "service-intentions", "Name": "stock", "Sources": sources})
        with run_agent(tmp_path, "second", *flags, "-datacenter=dc2", f"-retry-join-wan={primary.address}") as secondary:
            until(lambda: secondary.http("GET", target), "the replication of the entry")
            tab.open(secondary, "dc2/intentions")
            tab.button("Edit").click()
            tab.dialog.get_by_label("Connections").select_option("allow")
            tab.button("Review").click()
            tab.confirm("Save")
            assert primary.http("GET", target)["Sources"][0]["Action"] == "allow"
            tab.open(agent, "settings")
