"""Login at the npm package `oidc-provider`, through a client agent."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import BrowserContext, expect

from tests.features.login.sso import ACL, RealProvider, build_method, call, create_method, read_query, run_real_provider
from tests.framework.agents import HTTP_PORT, Agent, Cluster, running

from .browser import Tab

pytestmark = pytest.mark.long
Site = tuple[Agent, RealProvider, str]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("sso")
    cluster = Cluster(directory, 1, clients=1, flags=[ACL, "-ui"])
    (client,) = cluster.clients
    redirect = f"http://{client.address}:{HTTP_PORT}/ui/oidc/callback"
    with run_real_provider(directory, redirect) as provider, running(cluster):
        create_method(client, build_method(*provider, AllowedRedirectURIs=[redirect]))
        yield client, provider, redirect


@pytest.fixture
def tab(browser: BrowserContext) -> Iterator[Tab]:
    """Return a tab without the provider's cookies, which accepts its certificate."""
    assert browser.browser is not None
    with browser.browser.new_context(ignore_https_errors=True) as context:
        opened = Tab(context.new_page())
        opened.expected_failures = ["403"]
        yield opened
    assert not opened.messages, "\n".join(opened.messages)


def log_in(tab: Tab, person: str) -> None:
    tab.activate("Log in with Example")
    tab.page.get_by_label("Person").fill(person)
    tab.press("Enter")


@pytest.mark.parametrize("remembers", [False, True])
def test_button_logs_in_and_returns_to_the_page(tab: Tab, site: Site, remembers: bool) -> None:
    tab.open(site[0], "dc1/nodes")
    address = tab.page.url
    tab.activate("Log in")
    expect(tab.button("Log in with Example")).to_be_visible()
    tab.check_accessibility()
    tab.dialog.get_by_role("checkbox").set_checked(remembers)
    log_in(tab, "ann")
    tab.activate("Token")
    tab.expect_text("token created via OIDC login of ann@example.com")
    assert tab.page.url == address
    assert tab.page.evaluate("Object.keys(sessionStorage)") == ["discovery.token"] * remembers
    (code,) = {read_query(url).get("code") for _, url in tab.requests} - {None}
    assert str(code) not in site[0].log()


@pytest.mark.parametrize(("person", "reason"), [("bob", "no binding rule"), ("unknown", "access_denied")])
def test_refused_login_shows_the_reason(tab: Tab, site: Site, person: str, reason: str) -> None:
    tab.open(site[0], "dc1/nodes")
    tab.activate("Log in")
    log_in(tab, person)
    tab.expect_text("The login failed.", reason)
    assert "?" not in tab.page.url


def test_link_with_the_code_of_another_person_logs_no_one_in(tab: Tab, site: Site) -> None:
    agent, provider, redirect = site
    url = call(agent, "POST", "acl/oidc/auth-url", {"AuthMethod": "sso", "RedirectURI": redirect})[1]["AuthURL"]
    tab.page.goto(provider.log_in(url, "ann"))
    tab.expect_text("This tab did not start this login.")
    assert ("?" in tab.page.url, "POST" in dict(tab.requests)) == (False, False)
