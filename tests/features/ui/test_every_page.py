"""Every page with a narrow token, with a token that is deleted, and with hung servers. The pages are found by their links."""

import json
import re
import signal
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import BrowserContext, expect

from discovery.features.ui.serving import FEATURES_DIRECTORY
from tests.framework.plugins.tiers import split_cases
from tests.framework.waiting import until

from .browser import Tab
from .guarded import Guarded

_SHARES = 3
_NARROW = 'service "cart" { policy = "read" } node "web-01" { policy = "read" } key "app/payments/pool" { policy = "read" }'
_HIDDEN = re.compile(r"10\.4\.1\.13|Model file is missing|max_connections|nightly export|new format is approved|Initial Man")
_LACK = re.compile(r"is filtered|Permission denied|This page needs")
_LIST_LINKS = "links => links.map((link) => link.href)"


def wait_until_loaded(tab: Tab) -> None:
    expect(tab.page.locator(".loading")).to_have_count(0)


@pytest.fixture(scope="module")
def all_pages(browser: BrowserContext, guarded: Guarded) -> list[str]:
    """Return the pages that the tabs lead to, and the first row of each list."""
    found = {("services", 1, ""): "services"}
    with browser.new_page() as page:
        # The first service of the list may be outside the mesh, and then has fewer tabs.
        tab, queue = Tab(page), ["services/payments", "services"]
        while queue:
            guarded.open(tab, queue.pop(0))
            wait_until_loaded(tab)
            tabs = page.locator(".tabs a").evaluate_all(_LIST_LINKS)
            rows = page.locator(".row a.name:not(.quiet)").evaluate_all(_LIST_LINKS)
            for address in (*tabs, *rows[:1]):
                path = urlsplit(address).path.removeprefix("/ui/dc1/")
                segments = path.split("/")
                kind = (segments[0], len(segments), segments[-1] if address in tabs else "")
                if kind not in found:
                    found[kind] = path
                    queue.append(path)
    return sorted(set(found.values()))


@pytest.fixture(params=split_cases(short=["sample"], long=range(_SHARES)))
def pages(request: pytest.FixtureRequest) -> list[str]:
    return ["nodes"] if request.param == "sample" else request.getfixturevalue("all_pages")[request.param :: _SHARES]


@pytest.mark.long
def test_links_lead_to_the_pages_of_all_features(all_pages: list[str]) -> None:
    manifests = [json.loads(path.read_text()) for path in FEATURES_DIRECTORY.glob("*/static/manifest.json")]
    names = {name for each in manifests for section in each.get("sections", ()) for name in section["pages"]}
    parts = [part for each in manifests for slot in each.get("parts", {}).values() for part in slot]
    # A tab with a gossip tag appears only once its feature is in use.
    names |= {part["id"] for part in parts if "id" in part and "gossipTag" not in part}
    assert names | {"health-checks", "edit", "charts", "roles"} <= {name for path in all_pages for name in path.split("/")}


def test_narrow_token_is_told_what_the_page_lacks(guarded: Guarded, pages: list[str], tab: Tab) -> None:
    tab.expected_failures = ["403", "404"]
    secret = guarded.create_token(f"narrow-{pages[0].replace('/', '-')}-{len(pages)}", _NARROW)["SecretID"]
    for path in pages:
        guarded.open(tab, path, secret)
        expect(tab.page.locator("main"), path).to_contain_text(_LACK)
        wait_until_loaded(tab)
        expect(tab.page.locator("main"), path).not_to_contain_text(_HIDDEN)
        expect(tab.page.locator(".headline"), path).not_to_contain_text([re.compile(r"No node has|All \d+ serv|decide which")])


def test_deleted_token_leaves_nothing_on_the_page(guarded: Guarded, pages: list[str], tab: Tab) -> None:
    tab.expected_failures = ["403", "404"]
    for path in pages:
        token = guarded.server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        with tab.page.expect_response(lambda response: "permissions" in response.url and response.ok):
            guarded.open(tab, path, token["SecretID"])
        wait_until_loaded(tab)
        tab.press("?")
        expect(tab.dialog).to_be_visible()
        guarded.server.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        expect(tab.page.locator("main"), path).to_contain_text(re.compile("ACL not found|This page needs"))
        expect(tab.page.locator("dialog, .row, .lines, .check, dl, .chart, .changes"), path).to_have_count(0)


@pytest.mark.long
def test_hung_servers_are_reported_on_the_open_page(guarded: Guarded, pages: list[str], tab: Tab) -> None:
    tab.expected_failures = ["404", "500", "503"]
    notice = tab.page.get_by_text("The servers are not responding.")
    for path in pages:
        guarded.open(tab, path)
        wait_until_loaded(tab)
        guarded.server.signal(signal.SIGSTOP)
        try:
            expect(notice, path).to_be_visible()
            expect(tab.page.locator("main"), path).not_to_contain_text("servers healthy")
        finally:
            guarded.server.signal(signal.SIGCONT)
        until(lambda: guarded.client.http("GET", "/v1/health/service/consul?passing"), "the server to be back")
        expect(notice, path).to_have_count(0)


def test_leader_that_does_not_respond_ends_the_all_clear(guarded: Guarded, tab: Tab) -> None:
    guarded.open(tab, "overview/server-status")
    tab.expect_text("1 of 1 servers healthy")
    tab.page.route("**/autopilot/state*", lambda _: None)
    expect(tab.sentence).to_have_text("The leader is not responding.")
    expect(tab.page.locator("main")).not_to_contain_text("servers healthy")
