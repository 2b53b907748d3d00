"""The form for intentions."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.mesh.builtin_proxy import Host, fresh_port
from tests.framework.features.ui.example import instance, register

from .browser import Tab


def write_entry(agent: Agent, name: str, *sources: dict[str, Any]) -> None:
    agent.http("PUT", "/v1/config", {"Kind": "service-intentions", "Name": name, "Sources": sources})


def read_entry(agent: Agent, name: str) -> dict[str, Any]:
    return agent.http("GET", f"/v1/config/service-intentions/{name}")


def test_intention_can_be_created_changed_and_deleted(tab: Tab, agent: Agent) -> None:
    register(agent, instance("invoices"))
    tab.open(agent, "dc1/intentions?source=*&destination=invoices")
    tab.press("n")
    expect(tab.dialog.get_by_label("Source service, or *")).to_have_value("*")
    tab.fill("Destination service, or *", "invioces")
    tab.expect_text("invioces: no such service. Did you mean invoices?")
    tab.write("invoi")
    expect(tab.dialog.get_by_role("listbox").get_by_role("option")).to_have_text(["invoices"])
    tab.press("ArrowDown")
    tab.check_accessibility()
    tab.press("Enter", "Enter")
    expect(tab.rows).to_have_text(["All servicesAllowinvoicesEditDelete"])
    tab.expect_text("Without a match, the default policy allows the connection.")
    expect(tab.dialog).to_have_count(0)
    tab.activate("Edit")
    expect(tab.dialog.get_by_label("Connections")).to_be_focused()
    tab.press("End")
    tab.expect_text("The protocol of invoices is tcp")
    tab.press("ArrowUp")
    tab.activate("Review")
    tab.confirm("Save")
    tab.expect_text("All servicesDenyinvoices")
    expect(tab.rows.locator(".critical")).to_have_text(["Deny"])
    tab.activate("Delete")
    tab.confirm("Delete intention")
    assert agent.status_of("GET", "/v1/config/service-intentions/invoices")[0] == 404


def test_http_rules_are_edited_and_shown_before_their_replacement(tab: Tab, agent: Agent) -> None:
    agent.http("PUT", "/v1/config", {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": {"Local": {"JWKS": "e30="}}})
    agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "receipts", "Protocol": "http"})
    headers = [{"Name": "x-debug", "Present": True, "Invert": True}, {"Name": "host", "Suffix": ".eu", "IgnoreCase": True}]
    public = {"Action": "allow", "HTTP": {"PathPrefix": "/public", "Header": headers}, "JWT": {"Providers": [{"Name": "login"}]}}
    write_entry(agent, "receipts", {"Name": "till", "Permissions": [public]})
    tab.open(agent, "dc1/intentions?source=till&destination=receipts")
    tab.activate("Edit")
    tab.button("Add rule").click()
    added = tab.dialog.get_by_role("group", name="rule 2", exact=True)
    added.get_by_label("Action").select_option("deny")
    added.get_by_label("Kind of path").select_option("PathRegex")
    added.get_by_label("Path", exact=True).fill(".*/admin")
    added.get_by_label("POST").check()
    tab.button("Move rule 2 up").click()
    expect(tab.button("Move rule 1 up")).to_be_focused()
    tab.check_accessibility()
    tab.button("Review").click()
    tab.confirm("Save")
    admin = {"Action": "deny", "HTTP": {"PathRegex": ".*/admin", "Methods": ["POST"]}}
    assert read_entry(agent, "receipts")["Sources"][0]["Permissions"] == [admin, public]
    tab.button("New intention").click()
    tab.expect_text("till: no such service.", "receipts: no such service.")
    tab.press("Enter")
    tab.expect_text("This intention already exists.")
    expect(tab.dialog.locator(".deleted")).to_contain_text(["deny if path matches .*/admin", "allow if path starts with /public"])
    assert read_entry(agent, "receipts")["Sources"][0]["Permissions"] == [admin, public]
    tab.confirm("Replace")
    assert read_entry(agent, "receipts")["Sources"][0]["Action"] == "allow"


def test_edit_of_remote_source_and_metadata_leaves_local_source(tab: Tab, agent: Agent) -> None:
    write_entry(agent, "stock", {"Name": "till", "Action": "deny"}, {"Name": "till", "Peer": "east", "Action": "deny"})
    tab.open(agent, "dc1/intentions?destination=stock")
    tab.rows.filter(has_text="till of peer east").get_by_role("button", name="Edit").click()
    tab.dialog.get_by_label("Connections").select_option("allow")
    tab.button("Add metadata").click()
    tab.fill("Key", "flags")  # Only the flags of keys are numbers.
    tab.fill("Value", "123")
    with tab.page.expect_event("dialog") as question:
        tab.page.once("dialog", lambda asked: asked.dismiss())
        tab.press("Escape")
    assert question.value.message == "Discard your unsaved changes?"
    tab.button("Review").click()
    tab.expect_text("This also becomes the metadata of 1 other intention for stock")
    tab.confirm("Save")
    entry = read_entry(agent, "stock")
    assert {source.get("Peer"): source["Action"] for source in entry["Sources"]} == {None: "deny", "east": "allow"}
    assert entry["Meta"] == {"flags": "123"}


def test_actions_select_the_intention_of_their_namespace(tab: Tab, agent: Agent) -> None:
    def read_actions() -> dict[str, str]:
        listed = agent.http("GET", "/v1/connect/intentions")
        return {each["SourceNS"]: each["Description"] for each in listed if each["DestinationName"] == "vault"}

    for namespace in ("default", "*"):
        intention = {"SourceNS": namespace, "SourceName": "*", "DestinationName": "vault", "Action": "allow"}
        agent.http("POST", "/v1/connect/intentions", intention | {"Description": "old"})
    tab.open(agent, "dc1/intentions?destination=vault")
    row = tab.rows.filter(has_text="*/*")
    row.get_by_role("button", name="Edit").click()
    tab.fill("Description", "new")
    tab.button("Review").click()
    tab.confirm("Save")
    assert read_actions() == {"default": "old", "*": "new"}
    row.get_by_role("button", name="Delete").click()
    tab.confirm("Delete intention")
    assert read_actions() == {"default": "old"}


def test_writes_of_an_entry_warn_of_lost_ids(tab: Tab, agent: Agent) -> None:
    write_entry(agent, "queue", {"Name": "till", "Peer": "east", "Action": "deny"})
    agent.http("POST", "/v1/connect/intentions", {"SourceName": "shop", "DestinationName": "queue", "Action": "allow"})
    tab.open(agent, "dc1/intentions?destination=queue")
    tab.rows.filter(has_text="till of peer east").get_by_role("button", name="Delete").click()
    tab.expect_text("The intentions for queue lose their IDs.")
    tab.open(agent, "dc1/config/service-intentions/queue")
    tab.button("Edit").click()
    tab.button("Review").click()
    tab.expect_text("The intentions for queue lose their IDs.")


@pytest.mark.long
@pytest.mark.parametrize("is_new", [True, False])
def test_metadata_is_saved_next_to_intentions_with_their_own(tab: Tab, agent: Agent, is_new: bool) -> None:
    name = f"labelled-{int(is_new)}"
    if not is_new:
        write_entry(agent, name, {"Name": "till", "Action": "deny"})
    sibling = {"SourceName": "shop", "DestinationName": name, "Action": "allow", "Meta": {"team": "a"}}
    agent.http("POST", "/v1/connect/intentions", sibling)
    tab.open(agent, f"dc1/intentions?source=till&destination={name}")
    tab.button("New intention" if is_new else "Edit").click()
    tab.button("Add metadata").click()
    tab.fill("Key", "team")
    tab.fill("Value", "b")
    if not is_new:
        tab.button("Review").click()
        tab.expect_text("These also lose their own metadata: shop (team = a).")
    tab.confirm("Save")
    listed = [each for each in agent.http("GET", "/v1/connect/intentions") if each["DestinationName"] == name]
    assert {each["SourceName"]: each["Meta"]["team"] for each in listed} == {"till": "b", "shop": "a" if is_new else "b"}


@pytest.mark.long
def test_proxy_enforces_an_intention_from_the_form(tab: Tab, tmp_path: Path) -> None:
    tab.expected_failures = ["net::ERR_"]  # The agent stops before the tab is closed.
    with run_agent(tmp_path, "s1", "-dev") as server, ExitStack() as stack:
        host, port = Host(server, stack), fresh_port()
        host.register("api")
        host.register("web", {"api": port})
        for name in ("web", "api"):
            host.start_proxy(f"-sidecar-for={name}")
        host.wait_until_allowed(port)
        tab.open(server, "dc1/intentions?source=web%20&destination=api")
        tab.button("New intention").click()
        tab.dialog.get_by_label("Connections").select_option("deny")
        tab.confirm("Save")
        host.wait_until_denied(port)
