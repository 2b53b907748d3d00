"""Routing of a service, and config entries."""

import json
import re
from typing import Any

from playwright.sync_api import expect

from discovery.features.mesh.entries.kinds import KINDS
from tests.framework.agents import Agent
from tests.framework.features.ui.example import instance, register
from tests.framework.features.ui.example_mesh import sidecar

from .browser import Tab

_HOSTILE = "a/b <i>\"'ü?#%"
_READ_EXAMPLES = """async () => {
    const url = performance.getEntriesByType("resource").find(({ name }) => name.includes("/kinds.js")).name;
    const { KINDS, writeExample } = await import(url);
    return [...KINDS.keys()].map((kind) => JSON.parse(writeExample(kind, "example")));
}"""


def write(agent: Agent, kind: str, name: str, **fields: Any) -> None:
    assert agent.http("PUT", "/v1/config", {"Kind": kind, "Name": name, **fields}) is True


def review(tab: Tab, text: str) -> None:
    tab.page.get_by_label("Entry as JSON").fill(text)
    tab.press("Control+Enter")


def check_layout(tab: Tab) -> None:
    tab.check_accessibility()
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.page.evaluate("document.documentElement.scrollWidth") == 320


def test_routing_shows_routes_weights_and_health_of_targets(tab: Tab, agent: Agent) -> None:
    own = instance("routed")
    register(agent, own, sidecar(own))
    for name in ("routed", "routed-old"):
        write(agent, "service-defaults", name, Protocol="http")
    subsets = {"new": {"Filter": "Service.Meta.version == 2"}, "all": {}}
    write(agent, "service-resolver", "routed", Subsets=subsets, Failover={"new": {"Datacenters": ["far"]}})
    write(agent, "service-resolver", "routed-old", Redirect={"Service": "routed", "ServiceSubset": "all"})
    splits = [{"Weight": 90, "ServiceSubset": "all"}, {"Weight": 10, "ServiceSubset": "new"}]
    write(agent, "service-splitter", "routed", Splits=splits)
    match = {"PathPrefix": "/v1/", "Header": [{"Name": "x-beta", "Present": True, "Invert": True}]}
    route = {"Match": {"HTTP": match}, "Destination": {"Service": "routed-old", "NumRetries": 2}}
    write(agent, "service-router", "routed", Routes=[route])
    tab.open(agent, "dc1/services/routed/routing")
    first, other = (tab.page.locator(".routing li").nth(position) for position in (0, 1))
    expect(first).to_contain_text(re.compile("starts with /v1/and header x-beta is absent2 retries.*routed-old redirects to"))
    expect(other).to_contain_text(re.compile("90 %.*1 of 1 instance healthy.*10 %.*No instance.*fails over to.*in far"))
    tab.expect_text("2 targets have no healthy instance.")
    check_layout(tab)
    tab.page.get_by_role("link", name="service-router").click()
    tab.expect_text('"PathPrefix": "/v1/"')
    tab.open(agent, "dc1/services/unrouted/routing")
    tab.expect_text("unrouted has default routing")


def test_entry_is_validated_reviewed_and_never_overwritten_unseen(tab: Tab, agent: Agent) -> None:
    tab.expected_failures = ["400"]
    tab.open(agent, "dc1/config/create?kind=service-splitter&name=edited")
    tab.press("Control+Enter")
    tab.expect_text('uses a protocol "tcp" that does not permit')
    entry = {"Kind": "service-defaults", "Name": _HOSTILE, "Protocol": "http"}
    review(tab, json.dumps(entry))
    tab.expect_text("The entry is valid. This creates", "config write -cas -modify-index 0")
    assert {"Kind": "service-defaults", "Name": _HOSTILE} not in agent.http("GET", "/v1/config-entries")
    tab.activate("Save")
    expect(tab.sentence).to_have_text(f"{_HOSTILE}: service-defaults")

    tab.activate("Edit")
    review(tab, tab.page.get_by_label("Entry as JSON").input_value().replace('"http"', '"grpc"'))
    tab.expect_text("1 line changes.")
    tab.page.once("dialog", lambda question: question.dismiss())
    tab.page.get_by_role("link", name="Configuration").click()
    write(agent, "service-defaults", _HOSTILE, Protocol="http2")
    tab.activate("Save")
    tab.expect_text("another client has changed this entry")
    expect(tab.page.locator(".lines .deleted")).to_contain_text("http2")
    check_layout(tab)
    tab.activate("Overwrite")
    expect(tab.button("Edit")).to_be_visible()
    tab.expect_text('"Protocol": "grpc"')

    tab.expected_failures = ["404"]  # The deletion may come between the two requests of a poll.
    tab.activate("Delete")
    tab.confirm("Delete entry")
    assert {"Kind": "service-defaults", "Name": _HOSTILE} not in agent.http("GET", "/v1/config-entries")


def test_list_filters_entries_and_each_kind_has_a_valid_example(tab: Tab, mesh: Agent) -> None:
    tab.open(mesh, "dc1/config?filter=payments+service-r")
    expect(tab.page.locator(".row .kind")).to_have_text(["service-resolver", "service-router"])
    check_layout(tab)
    examples = tab.page.evaluate(_READ_EXAMPLES)
    assert {example["Kind"] for example in examples} == set(KINDS)
    refused = [each["Kind"] for each in examples if mesh.status_of("PUT", "/v1/config-entries/validate", each)[0] != 200]
    assert refused == ["inline-certificate"]  # It needs a key of the user.
    assert mesh.http("GET", "/v1/config-entries?name=example") == []
    status, _, text = mesh.status_of("PUT", "/v1/config-entries/validate?delete", {"Kind": "proxy-defaults", "Name": "global"})
    assert (status, b"protocol" in text) == (400, True)


def test_status_of_a_route_is_explained_and_is_not_a_change(tab: Tab, agent: Agent) -> None:
    write(agent, "tcp-route", "unbound", Parents=[{"Name": "late"}], Services=[{"Name": "unbound"}])
    tab.open(agent, "dc1/config/tcp-route/unbound")
    tab.expect_text("Not bound, gateway late: gateway was not found")
    tab.check_accessibility()
    tab.press("e")
    text = tab.page.get_by_label("Entry as JSON").input_value()
    assert "Status" not in json.loads(text)
    write(agent, "api-gateway", "late", Listeners=[{"Name": "tcp", "Port": 8000, "Protocol": "tcp"}])
    expect(tab.page.locator(".notice")).to_have_count(0)
    review(tab, text)
    tab.expect_text("The entry is valid. 0 lines change.")
