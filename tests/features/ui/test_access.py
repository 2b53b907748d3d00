"""Login, missing permissions, and the page Access."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from tests.cluster.agents import Agent, run_agent, until

from .browser import Tab
from .example import instance

_ROOT = "root-secret"
_READ = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'


@pytest.fixture(scope="module")
def protected(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    acl = f'acl {{ enabled = true  default_policy = "deny"  tokens {{ initial_management = "{_ROOT}" }} }}'
    with run_agent(tmp_path_factory.mktemp("acl"), "s1", "-dev", "-log-level=info", f"-hcl={acl}") as server:
        until(lambda: server.http("PUT", f"/v1/catalog/register?token={_ROOT}", instance("payments")), "the first token")
        yield server


def create_token(server: Agent, name: str, rules: str) -> str:
    server.http("PUT", f"/v1/acl/policy?token={_ROOT}", {"Name": name, "Rules": rules})
    return server.http("PUT", f"/v1/acl/token?token={_ROOT}", {"Policies": [{"Name": name}]})["SecretID"]


def log_in(tab: Tab, secret: str, *keys: str) -> None:
    tab.activate("Log in")
    tab.fill("Secret of the token", secret)
    tab.press(*keys, "Enter")


def test_empty_list_without_token_claims_nothing(tab: Tab, protected: Agent) -> None:
    tab.open(protected, "dc1/services")
    expect(tab.page.locator(".empty")).to_have_text("Without a token, you see only what service:read allows. Log in")


def test_action_without_permission_names_missing_rule(tab: Tab, protected: Agent) -> None:
    secret = create_token(protected, "web", _READ + ' service "web" { policy = "write" }')
    tab.open(protected, "dc1/services/payments")
    log_in(tab, secret)
    expect(tab.names).to_have_text(["payments-1"])
    tab.press("j", "x")
    tab.expect_text("Needs service:write payments")
    expect(tab.button("Deregister")).to_be_disabled()
    assert secret not in str(tab.requests) + tab.page.evaluate("JSON.stringify([localStorage, sessionStorage, document.cookie])")


def test_remembered_read_only_token_has_no_buttons(tab: Tab, protected: Agent) -> None:
    tab.open(protected, "dc1/services?selected=payments")
    log_in(tab, create_token(protected, "reader", _READ), "Tab", "Space")
    tab.expect_text("1 selected")
    tab.page.reload()
    tab.expect_text("Read only. The token has no write permission.")
    expect(tab.page.locator(".selection button")).to_have_text(["ClearEsc"])
    tab.activate("Token")
    tab.confirm("Log out")
    tab.expect_text("There are no services to show.")
    assert tab.page.evaluate("sessionStorage.length") == 0


def test_refusals_show_text_of_api(tab: Tab, protected: Agent) -> None:
    tab.expected_failures = ["403"]
    tab.open(protected, "dc1/overview/server-status")
    tab.expect_text("Permission denied", "GET /v1/operator/raft/configuration", "Try again")
    log_in(tab, "wrong")
    expect(tab.dialog).to_contain_text("ACL not found")
    tab.check_accessibility()


def test_policy_and_token_are_created_edited_and_deleted(tab: Tab, protected: Agent) -> None:
    tab.open(protected, "dc1/acls/policies")
    expect(tab.sentence).to_have_text("This page needs acl:read.")
    log_in(tab, _ROOT)
    tab.activate("New policy")
    tab.fill("Name", "audit")
    tab.fill("Rules", 'operator = "read"')
    tab.confirm("Save")
    tab.press("g", "a")
    tab.activate("New token")
    tab.press(*"aaa", "Tab", *"audit", "Enter")
    target = f"/v1/operator/raft/configuration?token={tab.dialog.locator('pre').inner_text()}"
    tab.confirm("Close")
    expect(tab.names).to_contain_text(["aaa"])
    tab.press("f", *"audit", "ArrowDown", "Enter", "e")
    tab.fill("Description", "auditor")
    tab.confirm("Save")
    expect(tab.names).to_have_text(["auditor"])
    assert protected.status_of("GET", target)[0] == 200
    tab.check_accessibility()
    tab.press("Delete")
    tab.confirm("Delete token")
    assert protected.status_of("GET", target)[0] == 403
