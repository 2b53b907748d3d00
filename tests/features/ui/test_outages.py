"""Pages and writes while servers hang, are cut off, or lose their leader."""

import re
import shlex
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import BrowserContext, Route, expect

from tests.framework.agents import Agent, Cluster, running
from tests.framework.network import can_create_namespaces, network
from tests.framework.waiting import until

from .browser import Tab

pytestmark = pytest.mark.long
_FAILURES = ["404", "500", "503", "net::ERR_"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, clients=1, flags=["-ui", "-log-level=info"])) as started:
        yield started


def test_hung_servers_end_the_all_clear_on_follower_and_client(cluster: Cluster, tab: Tab) -> None:
    tab.expected_failures = _FAILURES
    survivor = cluster.followers()[0]
    tab.open(survivor, "dc1/overview/server-status")
    tab.expect_text("One more server can fail", "3 of 3 servers healthy")
    # The read of the leader's state would last 30 s. It must be given up, and not answered.
    with tab.page.expect_event("requestfailed", lambda request: "autopilot" in request.url):
        for server in cluster.servers:
            if server is not survivor:
                server.signal(signal.SIGSTOP)
    expect(tab.sentence).to_contain_text("The cluster has no leader")
    expect(tab.page.locator("main")).not_to_contain_text("servers healthy")
    tab.open(survivor, "dc1/services")
    for server in cluster.servers:
        server.kill()
    tab.expect_text("The page shows data as of")
    tab.open(cluster.clients[0], "dc1/overview/server-status")
    tab.expect_text("No server is responding.", "Check that the servers are running")
    tab.page.get_by_role("link", name="Members").click()
    expect(tab.names).to_have_count(4)


def test_save_during_a_change_of_the_leader_ends_with_the_true_result(cluster: Cluster, tab: Tab) -> None:
    tab.expected_failures = _FAILURES
    leader, follower = cluster.leader(), cluster.followers()[0]
    leader.put("moving", b"old")
    follower.wait_for_value("moving", b"old")
    tab.open(follower, "dc1/kv/moving/edit")
    tab.button("Edit").click()
    tab.page.get_by_label("Value", exact=True).fill("new")
    tab.button("Review").click()

    def stop_leader(route: Route) -> None:
        leader.signal(signal.SIGSTOP)
        route.continue_()

    tab.page.route(re.compile(r"kv/moving\?cas"), stop_leader, times=1)
    tab.button("Save").click()
    until(lambda: tab.page.title() and follower.leader() not in ("", leader.address), "a new leader")
    leader.kill()
    uncertain = tab.page.get_by_text("The change may have been made.")
    expect(uncertain.or_(tab.button("Edit"))).to_be_visible()
    if uncertain.count():
        tab.button("Save").click()
    expect(tab.button("Edit")).to_be_visible()
    assert follower.get("moving") == b"new"


def test_leader_in_a_partition_stops_claiming_health(browser: BrowserContext, tmp_path: Path) -> None:
    if not can_create_namespaces():
        pytest.skip("needs the permission to create network namespaces")
    assert browser.browser is not None
    with network(4) as hosts:
        cluster = Cluster(tmp_path, 3, flags=["-ui", "-log-level=info"], addresses=hosts.addresses[:3])
        for host, server in enumerate(cluster.servers):
            server.prefix = hosts.prefix(host)
        chromium = shutil.which("chromium-headless-shell") or "chromium"
        launcher = tmp_path / "chromium"
        launcher.write_text(f'#!/bin/sh\nexec {shlex.join([*hosts.prefix(3), chromium])} "$@"\n')
        launcher.chmod(0o755)
        with running(cluster), browser.browser.browser_type.launch(executable_path=launcher, args=["--disable-gpu"]) as process:
            tab, leader = Tab(process.new_page()), cluster.leader()
            tab.open(leader, "dc1/overview/server-status")
            tab.expect_text("3 of 3 servers healthy")
            cut = cluster.servers.index(leader)
            hosts.partition([cut], [host for host in range(3) if host != cut])
            expect(tab.sentence).to_contain_text("The cluster has no leader since")
            tab.page.get_by_role("link", name="Services", exact=True).click()
            tab.expect_text("this page may be out of date")
            hosts.heal()
            expect(tab.page.locator(".notice")).to_have_count(0)


def test_age_of_the_data_is_that_of_the_last_contact_with_a_leader(agent: Agent, tab: Tab) -> None:
    tab.expected_failures = _FAILURES
    headers = {"X-Consul-KnownLeader": "false", "X-Consul-LastContact": str(3 * 86_400_000)}
    tab.page.route("**/node-health*", lambda route: route.abort())
    tab.page.route("**/node-health*", lambda route: route.fulfill(response=route.fetch(), headers=headers), times=1)
    tab.open(agent, "dc1/nodes")
    tab.expect_text(re.compile(r"The page shows data as of \d+ [A-Z][a-z]+\."))
