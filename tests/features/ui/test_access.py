"""Login, missing permissions, and the page Access."""

import re
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest
from playwright.sync_api import Route, expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.ui.example import instance

from .browser import Tab

_ROOT = "root-secret"
_READ = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
_ANONYMOUS_ADVICE = "Without a token, you see only what is allowed by service:read and node:read. Log in"


@pytest.fixture(scope="module")
def protected(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    acl = f'acl {{ enabled = true  default_policy = "deny"  tokens {{ initial_management = "{_ROOT}" }} }}'
    with run_agent(tmp_path_factory.mktemp("acl"), "s1", "-dev", "-log-level=info", f"-hcl={acl}") as server:
        server.http("PUT", f"/v1/catalog/register?token={_ROOT}", instance("payments"))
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
    expect(tab.page.locator(".empty")).to_have_text(_ANONYMOUS_ADVICE)
    expect(tab.sentence).to_have_text("Log in to see the services.")
    for path, things in {"nodes": "the nodes", "nodes/web-01": "web-01", "config": "the entries"}.items():
        tab.open(protected, f"dc1/{path}")
        expect(tab.sentence).to_have_text(f"Log in to see {things}.")


def test_mesh_and_etcd_without_token_claim_nothing(tab: Tab, protected: Agent) -> None:
    tab.open(protected, "dc1/intentions")
    expect(tab.sentence).to_have_text("Log in to see the intentions.")
    tab.expect_text("Without a match, the default policy denies the connection.")
    tab.expected_failures = ["403"]
    tab.press("g", "e")
    tab.expect_text("This page needs acl:write.", "etcd { enabled = true }")


def test_action_without_permission_names_missing_rule(tab: Tab, protected: Agent) -> None:
    secret = create_token(protected, "web", _READ + ' service "web" { policy = "write" }')
    # Before the login, the read of the proxies of the service is rejected.
    tab.expected_failures = ["403"]
    tab.open(protected, "dc1/services/payments")
    log_in(tab, secret)
    expect(tab.names).to_have_text(["payments-1"])
    tab.press("j", "x")
    tab.expect_text("Needs service:write payments")
    expect(tab.button("Deregister")).to_be_disabled()
    assert secret not in str(tab.requests) + tab.page.evaluate("JSON.stringify([localStorage, sessionStorage, document.cookie])")


def test_remembered_read_only_token_names_the_missing_rule(tab: Tab, protected: Agent) -> None:
    tab.open(protected, "dc1/services?selected=payments")
    log_in(tab, create_token(protected, "reader", _READ), "Tab", "Space")
    tab.expect_text("1 selected")
    tab.page.reload()
    tab.expect_text("Read only. The token has no write permission.")
    expect(tab.page.locator(".selection")).to_contain_text("Needs service:write payments")
    expect(tab.button("Deregister critical instances")).to_be_disabled()
    tab.activate("Token")
    tab.confirm("Log out")
    tab.expect_text("Log in to see the services.")
    assert tab.page.evaluate("sessionStorage.length") == 0


def test_only_a_remembered_login_reaches_new_tabs_and_ends_in_all(tab: Tab, protected: Agent) -> None:
    secret = create_token(protected, "tabs", _READ)
    tab.open(protected, "dc1/services")
    log_in(tab, secret)
    tab.expect_text("payments")
    with tab.page.context.new_page() as second_page, tab.page.context.new_page() as third_page:
        second, third = Tab(second_page), Tab(third_page)
        second.open(protected, "dc1/services")
        second.expect_text("Log in to see the services.")
        log_in(second, secret, "Tab", "Space")
        second.expect_text("payments")
        third.open(protected, "dc1/services")
        third.expect_text("payments")
        assert secret not in third_page.evaluate("JSON.stringify([localStorage, document.cookie])")
        third.activate("Token")
        expect(third.dialog.get_by_role("checkbox")).to_be_checked()
        third.confirm("Log out")
        second.expect_text("Log in to see the services.")


def test_refusals_show_text_of_api(tab: Tab, protected: Agent) -> None:
    tab.expected_failures = ["403"]
    tab.open(protected, "dc1/overview/server-status")
    tab.expect_text("Permission denied", "GET /v1/operator/raft/configuration", "Try again")
    log_in(tab, "wrong")
    expect(tab.dialog).to_contain_text("ACL not found")
    tab.check_accessibility()


def test_policy_and_token_are_created_edited_and_deleted(tab: Tab, protected: Agent) -> None:
    tab.open(protected, "dc1/acls/policies")
    expect(tab.sentence).to_have_text("Log in to see the policies.")
    log_in(tab, _ROOT)
    tab.activate("New policy")
    tab.fill("Name", "audit")
    tab.fill("Rules", 'operator = "read"')
    tab.confirm("Save")
    tab.press("g", "a")
    tab.activate("New token")
    tab.fill("Description", "aaa")
    tab.activate("Add policy")
    tab.press(*"aud")
    expect(tab.dialog.get_by_role("option")).to_have_text(["audit"])
    tab.press("ArrowDown", "Enter", "Enter")
    target = f"/v1/operator/raft/configuration?token={tab.dialog.locator('pre').inner_text()}"
    tab.confirm("Close")
    expect(tab.names).to_contain_text(["aaa"])
    tab.press("f", *"audit", "ArrowDown", "Enter", "e")
    tab.fill("Description", "auditor")
    tab.activate("Review")
    tab.expect_text("Saving makes these changes")
    tab.confirm("Save")
    expect(tab.names).to_have_text(["auditor"])
    assert protected.status_of("GET", target)[0] == 200
    tab.check_accessibility()
    tab.press("Delete")
    tab.confirm("Delete token")
    assert protected.status_of("GET", target)[0] == 403


def add_name(tab: Tab, noun: str, name: str) -> None:
    tab.button(f"Add {noun}").click()
    expect(tab.dialog.locator("[role=combobox]:focus")).to_have_value("")
    tab.write(name)
    tab.page.locator(":focus").blur()


def test_token_gets_identities_and_expiry_with_hint_for_unknown_name(tab: Tab, protected: Agent) -> None:
    protected.http("PUT", f"/v1/acl/role?token={_ROOT}", {"Name": "deployers"})
    tab.open(protected, "dc1/acls/tokens")
    log_in(tab, _ROOT)
    tab.activate("New token")
    add_name(tab, "role", "deployers")
    add_name(tab, "service identity", "paymetns")
    tab.expect_text("paymetns: no such service. Did you mean payments?")
    tab.check_accessibility()
    tab.button("payments").click()
    add_name(tab, "datacenter", "dc1")
    add_name(tab, "node identity", "not-yet-there")
    tab.expect_text("not-yet-there: no such node.")
    tab.button("Add templated policy").click()
    tab.dialog.get_by_label("Template", exact=True).select_option("builtin/dns")
    tab.dialog.get_by_label("Expires after").fill("1h30m")
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.dialog.evaluate("dialog => dialog.scrollWidth <= dialog.clientWidth")
    tab.button("Save").click()
    token = protected.http("GET", f"/v1/acl/token/self?token={tab.dialog.locator('pre').inner_text()}")
    assert token["Roles"][0]["Name"] == "deployers"
    assert token["ServiceIdentities"] == [{"ServiceName": "payments", "Datacenters": ["dc1"]}]
    assert token["NodeIdentities"] == [{"NodeName": "not-yet-there", "Datacenter": "dc1"}]
    assert token["TemplatedPolicies"] == [{"TemplateName": "builtin/dns"}]
    assert datetime.fromisoformat(token["ExpirationTime"]) - datetime.fromisoformat(token["CreateTime"]) == timedelta(minutes=90)


def test_edit_shows_and_retains_concurrent_changes(tab: Tab, protected: Agent) -> None:
    fields = {"Name": "ports", "Rules": '# One\r\nacl = "read"\r\n'}
    policy = protected.http("PUT", f"/v1/acl/policy?token={_ROOT}", fields)
    target = f"/v1/acl/policy/{policy['ID']}?token={_ROOT}"
    tab.open(protected, f"dc1/acls/policies/{policy['ID']}")
    log_in(tab, _ROOT)
    tab.activate("Edit")
    tab.fill("Rules", '# Two\nacl = "read"\n')
    tab.activate("Review")
    expect(tab.dialog.locator(".added")).to_contain_text(["# Two"])
    protected.http("PUT", target, fields | {"Datacenters": ["dc2"]})
    tab.activate("Save")
    tab.expect_text("another client has changed this policy", "Valid in: dc2")
    expect(tab.button("Continue editing")).to_be_focused()
    assert protected.http("GET", target)["Rules"] == fields["Rules"]
    tab.check_accessibility()
    tab.confirm("Replace")
    stored = protected.http("GET", target)
    assert (stored["Rules"], stored["Datacenters"]) == ('# Two\r\nacl = "read"\r\n', ["dc2"])


def test_edit_does_not_undo_a_change_just_before_its_write(tab: Tab, protected: Agent) -> None:
    policy = protected.http("PUT", f"/v1/acl/policy?token={_ROOT}", {"Name": "raced", "Rules": 'acl = "read"'})
    target = f"/v1/acl/policy/{policy['ID']}?token={_ROOT}"

    def revoke_first(route: Route) -> None:
        if route.request.method == "PUT":
            protected.http("PUT", target, {"Name": "raced"})
        route.continue_()

    tab.open(protected, f"dc1/acls/policies/{policy['ID']}")
    log_in(tab, _ROOT)
    tab.activate("Edit")
    tab.fill("Description", "new")
    tab.activate("Review")
    tab.expected_failures = ["409"]
    tab.page.route(re.compile(f"/v1/acl/policy/{policy['ID']}"), revoke_first)
    tab.activate("Save")
    tab.expect_text("Nothing was written, because another client has changed the policy")
    assert protected.http("GET", target)["Rules"] == ""


def test_name_that_token_may_not_read_gets_no_hint(tab: Tab, protected: Agent) -> None:
    secret = create_token(protected, "narrow", 'acl = "write" service_prefix "shop" { policy = "read" }')
    tab.open(protected, "dc1/acls/roles")
    log_in(tab, secret)
    tab.activate("New role")
    with tab.page.expect_response(lambda response: "payments" in (response.request.post_data or "")):
        add_name(tab, "service identity", "payments")
    add_name(tab, "service identity", "shop")
    expect(tab.dialog.locator(".remark")).to_have_text(["", "shop: no such service."])


def test_long_policy_is_not_cut_on_phone(tab: Tab, protected: Agent) -> None:
    policy = protected.http("PUT", f"/v1/acl/policy?token={_ROOT}", {"Name": "long", "Rules": "# comment\n" * 100})
    tab.page.add_init_script(f"sessionStorage.setItem('discovery.token', '{_ROOT}')")
    tab.page.set_viewport_size({"width": 390, "height": 800})
    tab.open(protected, f"dc1/acls/policies/{policy['ID']}")
    tab.expect_text("# comment")
    assert tab.page.locator(".side > div").evaluate("element => element.scrollHeight <= element.clientHeight + 1")


def test_token_list_shows_expiry_and_each_id_once(tab: Tab, protected: Agent) -> None:
    token = protected.http("PUT", f"/v1/acl/token?token={_ROOT}", {"ExpirationTTL": "1h"})
    tab.open(protected, "dc1/acls/tokens")
    log_in(tab, _ROOT)
    row = tab.page.get_by_role("listitem").filter(has_text=token["AccessorID"])
    expect(row).to_contain_text(re.compile(r"expires \d+ \w+ \d{4}"))
    assert row.inner_text().count(token["AccessorID"]) == 1


@pytest.mark.parametrize("is_management", [True, False])
def test_empty_list_names_a_rule_only_if_the_token_is_missing_it(tab: Tab, protected: Agent, is_management: bool) -> None:
    tab.open(protected, "dc1/intentions")
    log_in(tab, _ROOT if is_management else create_token(protected, "nodes", 'node_prefix "" { policy = "read" }'))
    expect(tab.page.locator(".empty pre")).to_be_visible()
    expect(tab.page.get_by_text("The token shows only what")).to_have_count(0 if is_management else 1)


def test_error_and_warning_stay_at_the_rules(tab: Tab, protected: Agent) -> None:
    tab.expected_failures = ["400"]
    tab.open(protected, "dc1/acls/policies")
    log_in(tab, _ROOT)
    tab.button("New policy").click()
    tab.fill("Name", "misspelt")
    rules, remark = tab.dialog.get_by_label("Rules"), tab.dialog.locator(".field:has(textarea) [role=alert]")
    rules.fill("\n\nkey = =")
    tab.button("Save").click()
    expect(tab.dialog.locator(".numbered mark")).to_have_text("3")
    rules.fill('key_prefx "a" { policy = "read" }')
    expect(remark).to_contain_text("line 3")
    tab.button("Save").click()
    expect(remark).to_have_text('line 1, column 1: unknown resource "key_prefx"; did you mean "key_prefix"?')
    tab.expect_text("The policy is saved, but")
    tab.check_accessibility()
