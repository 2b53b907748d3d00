"""What the pages show about the example data, their addresses, and their accessibility."""

import re
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import Route, expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.ui.example import TIMEOUT_OUTPUT, instance, register
from tests.framework.paths import ROOT

from .browser import Tab

_PAGES = {
    "services": "3 services are degraded.",
    "services/payments?selected=web-03%2Fpayments-3": "1 selected",
    "services/payments/instances/web-03/payments-3": TIMEOUT_OUTPUT,
    "nodes": "Node db-03 became unreachable",
    "nodes/web-01/lock-sessions": "jobs/export/lock",
    "kv/jobs/export/lock/edit": "Locked by nightly export on web-01",
    "overview/server-status": "server-1 leads. No server can fail without losing quorum.",
    "intentions": "checkoutAllowpayments",
    "settings": "Theme",
}


@pytest.mark.usefixtures("npm_packages")
def test_code_is_formatted_typed_and_vendored_unchanged() -> None:
    result = subprocess.run([ROOT / "scripts/support/check-ui"], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("path", _PAGES)
def test_page_is_accessible_narrow_and_only_reads(tab: Tab, shop: Agent, path: str) -> None:
    tab.open(shop, f"dc1/{path}")
    tab.expect_text(_PAGES[path])
    tab.check_accessibility()
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.page.evaluate("document.documentElement.scrollWidth") == 320
    assert {method for method, _ in tab.requests} == {"GET"}


def test_phone_shows_what_is_down_since_when_and_why(tab: Tab, shop: Agent) -> None:
    tab.page.set_viewport_size({"width": 390, "height": 844})
    tab.page.add_init_script("const now = Date.now; Date.now = () => now() + 5 * 86400e3;")
    tab.open(shop, "")
    expect(tab.sentence).to_have_text(re.compile(r"3 services are degraded\. Node db-03 became unreachable at \d\d:\d\d\."))
    reasons = ["/health: 503, no connection", "db-03 is unreachable", "/health: timed out", "Heap 91 %", "Rolling out"]
    expect(tab.rows).to_contain_text(reasons)
    expect(tab.rows.nth(2)).to_be_in_viewport()
    expect(tab.rows.nth(2)).to_have_text(re.compile(r"payments.*3 of 12 critical.*\d (s|min)$"))
    tab.check_accessibility()
    tab.activate("What changed")
    expect(tab.page.get_by_text("Key app/ledger/pool")).to_be_visible()


@pytest.mark.effect_of("ui_config.dashboard_url_templates")
def test_service_shows_versions_and_their_use(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "dc1/services")
    tab.press("j", "j", "j", "o")
    expect(tab.dialog).to_contain_text(TIMEOUT_OUTPUT)
    tab.press("Escape", "Enter")
    expect(tab.sentence).to_have_text("payments: 3 of 12 instances are critical.")
    tab.expect_text("DNS returns 9 of 12 instances.", "4.18.0on 11 instances, 8 healthy", "4.17.3on payments-12, 1 healthy")
    expect(tab.page.get_by_text(TIMEOUT_OUTPUT)).to_have_count(1)
    expect(tab.page.get_by_text("Open dashboard")).to_have_attribute("href", "https://example.com/dc1?s=payments")
    tab.press("Escape")
    expect(tab.sentence).to_contain_text("3 services")


def test_pages_show_a_failed_check_of_a_node_a_long_id_and_a_restore(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    row = instance("payments-api-of-host5-8000")
    row["Checks"].append({"CheckID": "disk", "Name": "disk", "Status": "critical"})
    with run_agent(tmp_path, "s1", "-dev", "-log-level=info") as server:
        register(server, row)
        tab.open(server, f"dc1/services/{row['Service']['Service']}")
        expect(tab.page.get_by_label("Views").get_by_role("link")).to_have_text(["Instances 1", "Tags and metadata", "Changes"])
        assert tab.names.evaluate("element => element.scrollWidth <= element.clientWidth")
        tab.open(server, "dc1/nodes")
        expect(tab.sentence).to_contain_text("Node web-01 failed the check “disk”")
        url = f"{tab.origins[-1]}v1/snapshot"
        assert tab.page.request.put(url, data=tab.page.request.get(url).body()).ok
        tab.expect_text("Snapshot restored")
        # The page would report the loss of its agent.
        tab.open(agent, "settings")


def test_filter_matches_tags_metadata_and_status(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "dc1/services")
    tab.press("f")
    for text, names in {"tag:SHARD": ["clickhouse"], "version=4.17": ["payments"], "api status:warning": ["search-api"]}.items():
        tab.write(text)
        expect(tab.names).to_have_text(names)
    tab.page.reload()
    expect(tab.names).to_have_text(["search-api"])
    tab.press("g", "n")
    expect(tab.names.first).to_have_text("db-03")
    tab.press("f")
    tab.write("db- -status:critical")
    expect(tab.names).to_have_text(["db-01", "db-02"])


def test_addresses_of_consul_open_their_pages(tab: Tab, shop: Agent) -> None:
    for path, text in {
        "#/dc1/services/cart": "cart: all 10 instances are passing.",
        "_default/~default/dc1/services/cart/topology": "There is no proxy of cart to show.",
        "dc1/services/cart/web-02/cart-2": "cart-2 on web-02 is passing.",
        "dc1/services/payments/intentions": "checkoutAllowpayments",
        "dc1/services/payments/tags": "publicTag",
        "dc1/nodes/db-03/round-trip-time": "Agent not live or unreachable",
        "dc1/nodes/db-03/service-instances": "ledger-db-3",
        "dc1/overview/gossip-keys": "Gossip is not encrypted.",
        "dc1/kv/app/": "contains 2 folders.",
        "dc1/constructor": "This page does not exist.",
    }.items():
        tab.open(shop, path)
        tab.expect_text(text)
    assert {method for method, _ in tab.requests} == {"GET"}


def test_search_finds_services_keys_and_actions(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "dc1/settings")
    tab.press("/", *"ledger")
    options = tab.dialog.get_by_role("option")
    services = ["ledger 2 of 6 criticalService", "ledger-db 1 of 3 criticalService"]
    expect(options).to_contain_text([*services, "app/ledger/poolKey", "deregister ledger-1"])
    tab.check_accessibility()
    tab.press("ArrowDown", "Enter")
    expect(tab.sentence).to_contain_text("ledger-db: 1 of 3")
    tab.press("f", "Control+k", *"chekout")
    expect(options).to_have_text(["checkoutService"])
    tab.write("deregister payments-3")
    expect(options).to_have_text(["deregister payments-3 on web-03Action"])
    tab.press("Enter")
    tab.expect_text("11 instances remain, 9 passing.")


def test_key_search_covers_names_and_values_of_all_directories(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "dc1/kv")
    tab.press("f", *"pool")
    expect(tab.names).to_have_text(["app/ledger/pool", "app/payments/pool", "infra/traefik/optionskeepalive-pool: 32"])
    tab.press("ArrowDown", "Enter")
    tab.expect_text('"max_connections": 200', "In values, 1")


def test_settings_select_theme_and_disable_letters(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "settings")
    tab.press("?")
    tab.confirm("Close")
    tab.tab_to(tab.page.get_by_label("Theme"))
    tab.press("End", "Tab", "End")
    tab.open(shop, "dc1")
    expect(tab.page.locator("html")).to_have_css("background-color", "rgb(12, 19, 23)")
    tab.press("j", "j", "ArrowDown")
    expect(tab.names.first).to_be_focused()


def test_slow_read_shows_frame_of_page(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "settings")
    delayed: list[Route] = []
    tab.page.route("**/node-health*", lambda route: delayed.append(route))
    tab.press("g", "n")
    while not delayed:
        expect(tab.page.get_by_label("Loading")).to_have_css("opacity", "1")
    delayed[0].continue_()
    tab.expect_text("db-03")
