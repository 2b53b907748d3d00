"""What leaves the screen when a token ends or loses a permission, and what stays."""

import pytest
from playwright.sync_api import expect

from .browser import Tab
from .guarded import ROOT_SECRET, Guarded

_NODES = 'node_prefix "" { policy = "read" }'
_ALL = _NODES + ' service_prefix "" { policy = "read" }'


def set_rules(guarded: Guarded, token: dict, rules: str) -> None:
    (link,) = token["Policies"]
    guarded.server.http("PUT", f"/v1/acl/policy/{link['ID']}", {"Name": link["Name"], "Rules": rules})


def wait_for_permissions(tab: Tab) -> None:
    tab.page.wait_for_event("requestfinished", lambda request: "permissions" in request.url)


@pytest.mark.long
def test_narrowed_policy_removes_rows_and_names_the_rule(guarded: Guarded, tab: Tab) -> None:
    token = guarded.create_token("narrowed", _ALL)
    guarded.open(tab, "services", token["SecretID"])
    tab.expect_text("Read only.", "payments")
    expect(tab.page.locator(".filtered")).to_have_count(0)
    set_rules(guarded, token, 'service_prefix "" { policy = "read" }')
    expect(tab.sentence).to_have_text("No service is visible without node:read.")
    expect(tab.rows).to_have_count(0)


@pytest.mark.long
def test_draft_survives_a_wider_policy_but_not_the_loss_of_its_key(guarded: Guarded, tab: Tab) -> None:
    tab.expected_failures = ["403", "404"]
    rules = 'key "app/payments/pool" { policy = "write" }'
    token = guarded.create_token("drafting", rules)
    guarded.open(tab, "kv/app/payments/pool/edit", token["SecretID"])
    tab.button("Edit").click()
    draft = tab.page.get_by_label("Value", exact=True)
    draft.fill("mine")
    wait_for_permissions(tab)
    set_rules(guarded, token, f"{rules} {_NODES}")
    for _ in range(3):
        wait_for_permissions(tab)
    expect(draft).to_have_value("mine")
    set_rules(guarded, token, _NODES)
    tab.expect_text("Permission denied")
    expect(draft).to_have_count(0)


def log_in(tab: Tab, guarded: Guarded) -> None:
    tab.open(guarded.client, "dc1/acls/tokens")
    tab.button("Log in").click()
    tab.dialog.get_by_label("Secret of the token").fill(ROOT_SECRET)
    tab.dialog.get_by_role("checkbox").check()
    tab.confirm("Log in")


def test_logout_reaches_a_tab_that_shows_another_site(guarded: Guarded, tab: Tab) -> None:
    log_in(tab, guarded)
    with tab.page.context.new_page() as page:
        other = Tab(page)
        other.open(guarded.client, "dc1/acls/tokens")
        expect(other.rows.first).to_be_visible()
        page.goto("about:blank")
        tab.button("Token").click()
        tab.confirm("Log out")
        page.go_back()
        expect(other.sentence).to_have_text("Log in to see the tokens.")
        tab.page.reload()
        expect(tab.sentence).to_have_text("Log in to see the tokens.")
        # A logout must not prevent the next login from being shared.
        log_in(tab, guarded)
        page.reload()
        expect(other.rows.first).to_be_visible()


@pytest.mark.long
def test_logout_in_another_tab_closes_the_secret_of_a_new_token(guarded: Guarded, tab: Tab) -> None:
    log_in(tab, guarded)
    tab.button("New token").click()
    tab.button("Save").click()
    tab.expect_text("Secret of the new token")
    with tab.page.context.new_page() as page:
        other = Tab(page)
        other.open(guarded.client, "dc1/acls/tokens")
        other.button("Token").click()
        other.confirm("Log out")
    expect(tab.dialog).to_have_count(0)
