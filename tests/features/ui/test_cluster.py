"""Actions across agents, and the loss of the leader."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from playwright.sync_api import expect

from discovery import __version__
from tests.framework.agents import HTTP_PORT, Cluster, running

from .browser import Tab


def run_cluster(directory: Path, size: int, clients: int) -> AbstractContextManager[Cluster]:
    flags = ["-ui", "-log-level=info", f"-encrypt={'A' * 43}="]
    flags.append('-hcl=gossip_lan { probe_interval = "500ms"  probe_timeout = "400ms" }')
    return running(Cluster(directory, size, clients=clients, flags=flags))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yield a server and a client, which tests must leave running."""
    with run_cluster(tmp_path_factory.mktemp("cluster"), 1, 1) as started:
        yield started


# Tests request these two before `tab`, so that the page is closed before its agents stop.
@pytest.fixture
def own_pair(tmp_path: Path) -> Iterator[Cluster]:
    with run_cluster(tmp_path, 1, 1) as started:
        yield started


@pytest.fixture
def own_servers(tmp_path: Path) -> Iterator[Cluster]:
    with run_cluster(tmp_path, 3, 0) as started:
        yield started


def test_actions_reach_agent_of_different_node(tab: Tab, cluster: Cluster) -> None:
    owner = cluster.servers[0]
    check = {"TCP": f"{owner.address}:{HTTP_PORT}", "Interval": "1000h"}
    owner.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": check})
    tab.open(cluster.clients[0], "dc1/services/web/instances/s1/web")
    tab.expect_text("web on s1 is")
    for key, verb, result in (
        ("r", "Run now", "is passing"),
        ("m", "Start maintenance", "is in maintenance"),
        ("m", "End maintenance", "is passing"),
        ("d", "Drain 1 instance", "is not registered"),
    ):
        tab.press(key)
        if key == "d":
            tab.fill("Wait time", "10ms")
        if result != "is passing":
            tab.fill("Type 1 to confirm", "1")
        tab.confirm(verb)
        expect(tab.sentence).to_contain_text(result)


def test_members_show_their_release(tab: Tab, cluster: Cluster) -> None:
    tab.open(cluster.servers[0], "dc1/overview/members")
    tab.expect_text(f"{cluster.clients[0].address}:8301, discovery {__version__}")


def test_gossip_keys_are_listed_without_their_secret(tab: Tab, cluster: Cluster) -> None:
    tab.open(cluster.servers[0], "dc1/overview/gossip-keys")
    tab.expect_text("AAAA…dc1: on 2 of 2 members")
    assert "AAAAA" not in tab.page.content()


def test_node_enters_maintenance_and_is_removed_after_failure(own_pair: Cluster, tab: Tab) -> None:
    tab.open(own_pair.servers[0], "dc1/nodes/c1")
    expect(tab.sentence).to_have_text("c1 is reachable.")
    tab.press("m")
    tab.confirm("Start maintenance")
    expect(tab.sentence).to_have_text("c1 is in maintenance.")
    own_pair.clients[0].kill()
    expect(tab.sentence).to_contain_text("c1 became unreachable")
    tab.press("Delete")
    tab.confirm("Remove 1 node")
    expect(tab.names).to_have_text(["s1"])


@pytest.mark.long
def test_leadership_is_transferred_and_its_loss_explained(own_servers: Cluster, tab: Tab) -> None:
    tab.expected_failures = ["500"]
    old, (survivor, new) = own_servers.leader(), own_servers.followers()
    tab.open(survivor, "dc1/overview/server-status")
    expect(tab.sentence).to_have_text(f"{old.name} leads. One more server can fail without losing quorum.")
    tab.activate("Make leader")
    tab.confirm("Transfer leadership")
    expect(tab.sentence).to_contain_text(f"{new.name} leads.")
    old.kill()
    new.kill()
    tab.expect_text("has no leader since", "1 of 3 servers is reachable, and quorum requires 2.", "discovery operator recover")
    expect(tab.page.get_by_text("Unreachable", exact=True)).to_have_count(2)
    expect(tab.page.get_by_text("No failure seen", exact=True)).to_have_count(1)
    tab.check_accessibility()
    tab.open(survivor, "dc1/services")
    tab.expect_text("The cluster has no leader.")
    expect(tab.names).to_contain_text(["consul"])


@pytest.mark.long
def test_new_output_of_a_critical_check_is_shown(tab: Tab, cluster: Cluster) -> None:
    owner = cluster.clients[0]
    owner.http("PUT", "/v1/agent/service/register", {"Name": "chatty", "Check": {"TTL": "1h"}})
    for note in ("ONE", "TWO"):
        owner.http("PUT", f"/v1/agent/check/fail/service:chatty?note={note}")
    tab.open(owner, "dc1/services/chatty/instances/c1/chatty")
    tab.expect_text("TWO")
    tab.open(cluster.servers[0], "dc1/services/chatty/instances/c1/chatty")
    tab.expect_text("c1 reports new output only every few minutes.")
    check = {"HTTP": f"http://{owner.address}:{HTTP_PORT}/v1/kv/answer?raw", "Interval": "1000h"}
    owner.http("PUT", "/v1/agent/service/register", {"Name": "asked", "Check": check})
    tab.open(cluster.servers[0], "dc1/services/asked/instances/c1/asked")
    for answer in ("ONE", "TWO"):
        owner.put("answer", answer.encode())
        tab.button("Run checks now").click()
        tab.confirm("Run now")
        tab.expect_text(f"Output: {answer}")
