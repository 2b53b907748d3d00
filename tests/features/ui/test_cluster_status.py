"""The page Cluster: zones, ranges, backups, certificates and charts."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import Locator, expect

from discovery import __version__
from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.waiting import until

from .browser import Tab

_REPORTS = "**/v1/internal/ui/servers*"
_START = 1_700_000_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Return three servers in three zones, and a client agent. Only that serves the interface."""
    directory = tmp_path_factory.mktemp("zones")
    settings = "-hcl=autopilot { cleanup_dead_servers = false }"
    cluster = Cluster(directory, 3, clients=1, flags=[settings])
    ca = Ca(directory)
    for server, zone, days in zip(cluster.servers, ("a", "<b>", "__proto__"), (300.5, 300.5, 0.2), strict=True):
        certificate, key = ca.issue(server.name, days=days)
        server.flags += (f"-node-meta=zone:{zone}", f'-hcl=cert_file = "{certificate}"  key_file = "{key}"')
    cluster.servers[0].flags += (f'-hcl=backup {{ directory = "{directory}/good" }}',)
    cluster.servers[1].flags += (f'-hcl=backup {{ directory = "{directory}/bad"  args = ["false"] }}',)
    cluster.clients[0].flags += ("-ui",)
    with running(cluster):
        until(lambda: cluster.clients[0].http("GET", "/v1/operator/autopilot/state")["FailureTolerance"], "three voters", 120)
        # The client agent causes this without any request of a page.
        until(lambda: all("recording metrics" in server.log() for server in cluster.servers), "the servers to record", 180)
        yield cluster


def find_section(tab: Tab, title: str) -> Locator:
    return tab.page.get_by_role("region", name=title, exact=True)


def build_sample(step: int, term: int, **fields: Any) -> dict[str, Any]:
    rates = {"HTTPRate": 1, "RpcRate": 2, "DNSRate": 0}
    return {"Time": _START + 10 * step, "Term": term, "MemoryBytes": 2**26, **rates, **fields}


def test_client_shows_zones_ranges_backups_and_certificates(tab: Tab, cluster: Cluster) -> None:
    # An election, which a busy machine can cause, fails the reads of the leader.
    tab.expected_failures = ["500"]
    client = cluster.clients[0]
    tab.open(client, "dc1/overview/server-status")
    tab.expect_text(f"discovery {__version__}", "Any one zone can fail without losing quorum.", "All keys are in the main group.")
    expect(tab.page.get_by_role("link", name="Ranges", exact=True)).to_have_count(0)
    backups, certificates = find_section(tab, "Last backup"), find_section(tab, "Certificates")
    expect(backups.locator("p:not(.critical)")).to_have_text(re.compile(r"s1 saved [\d.]+ (Ki)?B"))
    expect(backups.locator("p.critical")).to_have_text(re.compile(r"s2 saved .* failed"))
    expect(certificates.locator("p.warning")).to_contain_text(["s3 expires within a day. Renew it"])
    expect(certificates.locator("p:not(.warning)")).to_contain_text(["s1 has 300 days left", "s2 has 300 days left"])

    def create_range() -> Any:
        client.status_of("POST", "/v1/operator/range/prefix/big/", {})
        status = client.http("GET", "/v1/operator/range/list")
        return [each["State"] for each in status["Ranges"]] == ["healthy"] and status

    status = until(create_range, "the range", timeout=120)
    tab.expect_text("1 range with 0 keys", "Any one zone can fail without losing quorum.")
    # The last of 500 ranges has lost its replica in the zone a.
    (real,) = status["Ranges"]
    ranges = [real | {"ID": number, "Start": f"big/{number}/", "End": f"big/{number + 1}/"} for number in range(100, 600)]
    replicas = [each | {"Healthy": each["Server"] != "s1"} for each in real["Replicas"]]
    ranges[-1] |= {"Replicas": replicas, "Leader": "s2", "Healthy": False, "State": "waiting for s1"}
    tab.page.route("**/v1/operator/range/list*", lambda route: route.fulfill(json=status | {"Ranges": ranges}))
    expect(tab.page.locator(".zone", has_text="s1")).to_contain_text("May fail")
    expect(tab.page.locator(".zone", has_text="Its failure stops range 599")).to_have_count(2)
    tab.check_accessibility()
    tab.page.get_by_role("link", name="Ranges", exact=True).click()
    expect(tab.rows.first).to_have_text(re.compile("big/ 599/ to 600/.*s2 leads.*Waiting for s1"))
    assert tab.rows.count() < 50
    tab.check_accessibility()
    ranges[:] = [real | {"Replicas": real["Replicas"][:1], "State": "1 of 3 replicas"}]
    tab.open(client, "dc1/overview/ranges")
    expect(tab.rows.locator(".replicas .warning")).to_have_text("1 of 3 replicas")
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.page.evaluate("document.documentElement.scrollWidth") == 320


def test_missing_facts_are_not_shown_as_healthy(tab: Tab, cluster: Cluster) -> None:
    tab.expected_failures = ["500"]
    client = cluster.clients[0]
    reports = until(lambda: client.http("GET", "/v1/internal/ui/servers"), "the reports")["Servers"]
    for report in reports:
        report |= {"Zone": "a" if report["Name"] == "s3" else "", "HasReplied": report["Name"] != "s1", "Backup": None}
    tab.page.route(_REPORTS, lambda route: route.fulfill(json={"Servers": reports}))
    tab.open(client, "dc1/overview/server-status")
    tab.expect_text("Without a zone for s1 and s2, it is unknown which zones may fail.")
    expect(find_section(tab, "Zones")).not_to_contain_text("May fail")
    expect(tab.page.locator("p.warning")).to_contain_text(["No server that replies makes backups", "s1 did not respond"])


def test_load_names_the_client_and_endpoint_that_saturate_a_server(tab: Tab, cluster: Cluster) -> None:
    tab.expected_failures = ["500"]
    client = cluster.clients[0]
    reports = sorted(client.http("GET", "/v1/internal/ui/servers")["Servers"], key=lambda report: report["Name"])
    assert all(0 <= report["Load"]["Saturation"] <= 1 for report in reports if report["HasReplied"])
    clients = [
        {"Address": client.address, "Endpoint": "KVS.List", "Share": 0.71},
        {"Address": "10.0.0.9", "Endpoint": "GET /v1/health/state/", "Share": 0.2},
    ]
    reports[0]["Load"], reports[1]["Load"] = {"Saturation": 0.97, "Clients": clients}, {"Saturation": 0.1, "Clients": []}
    # An older server reports no load.
    reports[2].pop("Load", None)
    tab.page.route(_REPORTS, lambda route: route.fulfill(json={"Servers": reports}))
    tab.open(client, "dc1/overview/server-status")
    expect(find_section(tab, "Load").locator("p")).to_have_text(
        [
            "s1 is saturated: work waited during 97% of the last 10 s.",
            f"c1 ({client.address}) used 71% of the time of s1 for KVS.List",
            "10.0.0.9 used 20% of the time of s1 for GET /v1/health/state/",
            "s2 is not saturated.",
        ]
    )
    tab.check_accessibility()


def test_comparison_of_the_states_names_a_server_that_differs(tab: Tab, cluster: Cluster) -> None:
    tab.expected_failures = ["500"]
    client = cluster.clients[0]

    def read_agreeing_reports() -> Any:
        client.http("PUT", "/v1/operator/state/comparison")
        reports = client.http("GET", "/v1/internal/ui/servers")["Servers"]
        statuses = [each["Status"] for report in reports for each in report.get("Comparison", {"Servers": []})["Servers"]]
        return statuses == ["agrees"] * 3 and reports

    reports = until(read_agreeing_reports, "a comparison of all servers")
    tab.page.route(_REPORTS, lambda route: route.fulfill(json={"Servers": reports}))
    tab.open(client, "dc1/overview/server-status")
    expect(find_section(tab, "State").locator("p")).to_have_text([re.compile(r"s\d, s\d and s\d had the same state at \d")])
    (servers,) = (report["Comparison"]["Servers"] for report in reports if "Comparison" in report)
    for server in servers:
        server["Status"] = "differs" if server["Node"] == "s2" else "agrees"
    tab.page.reload()
    expect(find_section(tab, "State").locator("p.critical")).to_have_text(re.compile("s2 differed .* operator state repair s2"))
    tab.check_accessibility()


def test_replication_line_shows_lag_errors_and_a_replaced_primary(tab: Tab, cluster: Cluster) -> None:
    tab.expected_failures = ["500"]
    reports = cluster.clients[0].http("GET", "/v1/internal/ui/servers")["Servers"]
    rows = [("policies", 400, "ACL not found"), ("roles", 20, "ACL not found"), ("entries", 3, ""), ("roots", 41, "")]
    replications = [{"Kind": kind, "LagSeconds": lag, "Error": error} for kind, lag, error in rows]
    report = reports[0]["Replication"] = {"PrimaryDatacenter": "main", "IsPrimaryReplaced": False, "Replications": replications}
    tab.page.route(_REPORTS, lambda route: route.fulfill(json={"Servers": reports}))
    tab.open(cluster.clients[0], "dc1/overview/server-status")
    expect(find_section(tab, "Replication").locator("p")).to_contain_text(
        ["Policies and roles are up to 6 min behind main: ACL not found.", "Entries and roots matched main within the last 41 s."]
    )
    report["IsPrimaryReplaced"] = True
    tab.page.reload()
    expect(find_section(tab, "Replication").locator("p.critical")).to_contain_text("operator replication accept-primary")


def test_servers_without_interface_report_samples_and_failed_one_is_named(cluster: Cluster) -> None:
    def read_reports() -> dict[str, Any]:
        return {each["Name"]: each for each in cluster.clients[0].http("GET", "/v1/internal/ui/servers?samples")["Servers"]}

    def has_all_figures() -> bool:
        cluster.clients[0].put("key", b"value")
        samples = [each["Samples"] for each in read_reports().values()]
        leading = [each for own in samples for each in own if len(each.get("Followers", ())) == 2]
        return all(samples) and any(each.keys() >= {"CommitTime", "DiskTime", "WriteTime"} for each in leading)

    until(has_all_figures, "a sample with writes", timeout=120)
    until(lambda: read_reports()["s3"]["Zone"], "the zone in the catalog")
    cluster.servers[2].kill()
    try:
        report = until(read_reports, "the reports")["s3"]
        assert (report["HasReplied"], report["Zone"], report["Samples"]) == (False, "__proto__", [])
    finally:
        cluster.servers[2].start().ready()


def test_charts_combine_servers_show_gaps_and_follow_keyboard(tab: Tab, shop: Agent) -> None:
    slow = {"CommitTime": {"Mean": 12, "Max": 1500}, "Followers": {"b": 7}}
    samples = {
        "a": [build_sample(0, 4), build_sample(1, 5, **slow), build_sample(2, 5), build_sample(3, 5)],
        "b": [build_sample(0, 4), build_sample(1, 4), build_sample(3, 5)],
    }
    servers = [{"Name": name, "HasReplied": True, "Samples": each} for name, each in samples.items()]
    tab.page.route(_REPORTS, lambda route: route.fulfill(json={"Servers": servers}))
    tab.open(shop, "dc1/overview/charts")
    requests = find_section(tab, "Requests per second")
    expect(requests).to_contain_text("From agents 4")
    expect(find_section(tab, "Elections").get_by_role("img")).to_have_accessible_name(re.compile("^1 recorded"))
    tab.tab_to(tab.page.get_by_label("Chart time"))
    for text in ("From agents 2", "Slowest 1.5 s on a"):
        tab.press("ArrowLeft")
        tab.expect_text(text)
    tab.expect_text("Entries behind 7 on b")
    tab.check_accessibility()
    tab.open(shop, f"dc1/overview/charts?server=b&at={_START + 20}")
    expect(requests).to_contain_text("From agents none")
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.page.evaluate("document.documentElement.scrollWidth") == 320


def test_features_that_are_off_have_one_line(tab: Tab, shop: Agent) -> None:
    tab.open(shop, "dc1/overview/server-status")
    tab.expect_text("The servers have no zones.", "No server makes backups.", "Mesh root CA has", "The servers use no TLS.")


def test_peers_show_their_last_contact_and_their_services(tab: Tab, cluster: Cluster) -> None:
    tab.expected_failures = ["500"]
    names = {"ImportedServices": ["<b>api", "db"], "ExportedServices": None}
    silent = {"Name": "west", "State": "FAILING", "LastContact": "2020-01-31T08:00:00Z", "Error": "no response"}
    peerings = [{"Name": "north", "State": "ACTIVE", "StreamStatus": names}, silent | {"StreamStatus": names}]
    tab.page.route("**/v1/peerings*", lambda route: route.fulfill(json=peerings))
    tab.open(cluster.clients[0], "dc1/overview/server-status")
    peers = find_section(tab, "Peers")
    expect(peers.locator("p:not(.critical)")).to_have_text("north is connected. Imported: <b>api and db. Exported: none.")
    expect(peers.locator("p.critical")).to_have_text(re.compile(r"west is not connected.* Last contact on .* ago. No response."))
