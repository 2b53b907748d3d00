"""Sidecars as parts of their instances, and the topology of a service."""

import re
from pathlib import Path
from urllib.parse import quote

from playwright.sync_api import expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.ui.example import instance, register
from tests.framework.features.ui.example_mesh import PROXY_OUTPUT, sidecar

from .browser import Tab


def test_sidecars_are_parts_of_their_instances_on_all_pages(tab: Tab, mesh: Agent) -> None:
    tab.open(mesh, "dc1/services?status=critical")
    expect(tab.sentence).to_have_text("fraud-check is down. 3 services are degraded.")
    expect(tab.names).to_have_text(["fraud-check", "cart", "ledger", "payments"])
    expect(tab.rows.nth(1)).to_contain_text("1 of 3 criticalSidecar: connection refused on port 21000")
    tab.press("j", "j", "Enter")
    tab.expect_text("cart: 1 of 3 instances is critical.", "DNS returns 3 of 3 instances. Callers in the mesh reach 2.")
    tab.press("j", "Enter")
    tab.expect_text("cart-2-sidecar-proxy is critical.", PROXY_OUTPUT, '"DestinationServiceID": "cart-2"')
    tab.open(mesh, "dc1/nodes/web-02/service-instances")
    tab.expect_text("It has 9 instances, 3 critical.")
    tab.press("/", *"cart")
    expect(tab.dialog.get_by_role("option").filter(has_text="Service")).to_have_text(["cart 1 of 3 criticalService"])
    tab.open(mesh, "dc1/services/checkout/instances/web-01/checkout-1/upstreams")
    expect(tab.page.locator(".sidecar li")).to_have_text(["payments127.0.0.1:9001", "cart127.0.0.1:9002"])
    tab.check_accessibility()


def test_deregistration_includes_the_sidecar(tab: Tab, agent: Agent) -> None:
    failed = instance("meshed", 1, "critical")
    register(agent, failed, sidecar(failed))
    tab.open(agent, "dc1/services/meshed")
    tab.press("j", "x", "Delete")
    tab.confirm("Deregister 1 instance")
    assert [name for name in agent.http("GET", "/v1/catalog/services") if name.startswith("meshed")] == []


def test_topology_shows_failures_first_and_links_to_intentions(tab: Tab, mesh: Agent) -> None:
    tab.open(mesh, "dc1/services/payments/topology")
    expect(tab.page.get_by_label("Views")).to_contain_text("Routing")
    expect(tab.page.locator(".callers li")).to_contain_text(
        ["couponsDenied by * → payments", "checkoutAllowed", "edge2 HTTP rules", "refundsAllowed", "All other servicesDenied"]
    )
    expect(tab.page.locator(".upstreams li")).to_contain_text(
        ["audit-logDenied", "3 of 3 critical: Model file is missing", "1 of 3 critical", "through the gateway egress"]
    )
    tab.expect_text("coupons may not call payments.", "The upstreams fraud-check and ledger are critical.")
    tab.check_accessibility()
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.page.evaluate("document.documentElement.scrollWidth") == 320
    tab.press("j", "Tab")
    expect(tab.page.locator(":focus")).to_have_attribute("href", "/ui/dc1/intentions?source=*&destination=payments")
    tab.press("j", "Enter")
    expect(tab.page.locator(".upstreams li").filter(has_text="payments-legacy")).to_contain_text("routed from payments")


def test_topology_with_many_neighbours_folds_the_calm_ones(tab: Tab, tmp_path: Path) -> None:
    tab.expected_failures = ["net::ERR_"]  # The agent stops before the tab is closed.
    name = "<b>/__proto__ 'ü\"" + "x" * 230
    hub, backends = instance(name), [instance(f"far-{number:03}") for number in range(199)]
    upstreams = [f"far-{number:03}" for number in range(200)]
    with run_agent(tmp_path, "s1", "-dev", "-log-level=info") as agent:
        register(agent, hub, sidecar(hub, *upstreams), *backends, *map(sidecar, backends))
        tab.open(agent, f"dc1/services/{quote(name, safe='')}/topology")
        rows = tab.page.locator(".upstreams li")
        expect(rows.first).to_have_text(re.compile("far-199.*no instance in the mesh"))
        expect(rows).to_have_count(12)
        tab.activate("Show 188 more")
        expect(rows).to_have_count(200)
        tab.press("f", *"far-15")
        expect(rows).to_have_count(10)
        tab.page.set_viewport_size({"width": 320, "height": 640})
        assert tab.page.evaluate("document.documentElement.scrollWidth") == 320


def test_topology_shows_gateways_and_destinations(tab: Tab, agent: Agent) -> None:
    till, gateways = instance("till"), {"till-out": "terminating-gateway", "till-mesh": "mesh-gateway"}
    remote = {"DestinationName": "stock", "Datacenter": "far", "LocalBindPort": 9001, "MeshGateway": {"Mode": "local"}}
    register(agent, till, sidecar(till, Upstreams=[remote, {"DestinationName": "till-bank", "LocalBindPort": 9002}]))
    route = {"Parents": [{"Name": "till-api"}], "Services": [{"Name": "till"}]}
    for entry in (
        {"Kind": "service-defaults", "Name": "till-bank", "Destination": {"Addresses": ["bank.example"], "Port": 443}},
        {"Kind": "terminating-gateway", "Name": "till-out", "Services": [{"Name": "till-bank"}]},
        {"Kind": "api-gateway", "Name": "till-api", "Listeners": [{"Name": "tcp", "Port": 8000, "Protocol": "tcp"}]},
        {"Kind": "tcp-route", "Name": "till", **route},
    ):
        agent.http("PUT", "/v1/config", entry)
    tab.open(agent, "dc1/services/till/topology")
    tab.expect_text("No healthy mesh gateway leads to stock.", "none healthy in dc1", "till-out, which has no instance")
    for name, kind in (gateways | {"till-api": "api-gateway"}).items():
        gateway = instance(name)
        gateway["Service"]["Kind"] = kind
        register(agent, gateway)
    # Other tests leave intentions for all sources.
    used = tab.page.locator(".upstreams li", has_not_text="intention only")
    expect(used.locator(".remarks")).to_have_text(
        ["in far, through mesh gateways (mode local), 1 healthy in dc1", "external destination, through the gateway till-out"]
    )
    expect(tab.page.locator(".callers li").first).to_have_text(re.compile("till-api.*Allowed.*API gateway"))
    tab.check_accessibility()
    tab.page.get_by_role("link", name="till-bank", exact=True).click()
    expect(tab.page.locator(".centre")).to_contain_text("external destination behind the gateway till-out")
    tab.open(agent, "dc1/services/till-api/topology")
    expect(tab.page.locator(".centre")).to_contain_text("API gateway")
    expect(used).to_have_text([re.compile("till.*Allowed.*1 instance")])
