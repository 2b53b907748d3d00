"""Timelines of services and instances: their sentences, the selection of a moment, and the times that are not recorded."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

import pytest
from msgspec.structs import replace
from playwright.sync_api import Route, expect

from discovery.features.history import tables
from discovery.features.history.records import CATALOG, CHECKS, SECOND, CatalogRow, CheckRow
from tests.framework.agents import Agent, run_agent
from tests.framework.features.ui.example import TIMEOUT_OUTPUT, instance, register
from tests.framework.features.ui.example_mesh import PROXY_OUTPUT, sidecar
from tests.framework.features.ui.past import DAY, HISTORY, HOUR, MINUTE, Past, write_short_failures
from tests.framework.waiting import until

from .browser import Tab

_DAY = r"(\d+ \w+ )?"
"""Times before midnight have their day."""


def encode(time: int) -> str:
    return quote(datetime.fromtimestamp(time // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))


def clock(time: int) -> str:
    return _DAY + datetime.fromtimestamp(time // SECOND, UTC).astimezone().strftime("%H:%M")


def test_pointer_and_keyboard_select_the_moments_of_an_outage(tab: Tab, past: Past) -> None:
    end = past.blip + 10 * MINUTE
    tab.open(past.agent, f"dc1/services/payments?until={encode(end)}")
    timeline, moment, chart = tab.page.locator(".timeline"), tab.page.locator(".timeline-moment"), tab.page.get_by_role("slider")
    facts = rf"Critical twice, the longest for 14 minutes from {clock(past.outage + 2 * MINUTE)}, on up to 4 of 13 instances\."
    expect(timeline).to_contain_text(re.compile(facts + r" Not recorded for 40 minutes\."))

    # Two seconds of a day are a fortieth of a pixel.
    box = chart.bounding_box()
    assert box is not None
    chart.click(position={"x": box["width"] * (1 - 10 * MINUTE / DAY) - 3, "y": 10})
    expect(moment.locator("article").first).to_contain_text(re.compile("critical *payments-5.*connection refused"))
    assert f"at={encode(past.blip)}" in tab.page.url

    tab.press("PageUp", "PageUp")
    expect(moment).to_contain_text("Not recorded. The recording agent was stopped.")
    expect(moment.locator("article")).to_have_count(0)
    tab.press("PageUp", "PageUp", "PageUp")
    expect(moment).to_contain_text("13 instances: 4 critical, 9 passing.")
    expect(moment.get_by_text(TIMEOUT_OUTPUT)).to_have_count(1)
    tab.check_accessibility()

    moment.get_by_role("link", name="payments-13").click()
    expect(tab.sentence).to_have_text("payments-13 is not registered on web-13.")
    expect(moment).to_contain_text("payments-13 was critical.")
    expect(timeline).to_contain_text(re.compile(f"Registered until {clock(past.outage + HOUR)}"))
    tab.activate("Hour")
    expect(chart).to_have_attribute("aria-valuemax", "3600")
    expect(chart).to_have_attribute("aria-valuenow", "1800")
    tab.page.set_viewport_size({"width": 320, "height": 640})
    assert tab.page.evaluate("document.documentElement.scrollWidth") == 320
    tab.press("Escape")
    expect(moment).to_have_count(0)
    expect(timeline).to_contain_text("No instance was recorded.")


def test_failed_node_counts_and_time_before_the_history_is_unknown(tab: Tab, past: Past) -> None:
    tab.open(past.agent, f"dc1/services/ledger-db/instances/db-02/ledger-db-2?period=week&at={encode(past.outage)}")
    tab.expect_text("Critical for 12 minutes from", "Nothing is recorded before", "Agent not live or unreachable")
    tab.page.get_by_role("slider").press("Home")
    tab.expect_text("Not recorded. The history begins later.")
    expect(tab.page.get_by_role("slider")).to_be_focused()


def test_timeline_shows_new_maintenance_of_an_unusual_name(tab: Tab, past: Past) -> None:
    name = '__proto__/<b> "ä"&x'
    row = instance(name)
    register(past.agent, row)
    tab.open(past.agent, f"dc1/services/{quote(name, safe='')}?period=hour")
    tab.expect_text("No problem was recorded.")
    expect(tab.page.locator(".timeline-chart .absent")).to_be_visible()
    row["Checks"][0] |= {"CheckID": f"_service_maintenance:{name}-1", "Status": "critical", "Notes": "New disk"}
    register(past.agent, row)
    expect(tab.page.locator(".timeline")).to_contain_text(re.compile(r"In maintenance for .* since "))
    tab.page.get_by_role("slider").press("PageUp")
    expect(tab.page.locator(".timeline-moment")).to_contain_text(re.compile("was in maintenance.*New disk"))
    past.agent.http("PUT", "/v1/catalog/deregister", {"Node": row["Node"], "ServiceID": row["Service"]["ID"]})


def test_failed_sidecar_counts_for_its_instance(tab: Tab, past: Past) -> None:
    rows = [instance("meshed", number) for number in (1, 2, 3, 4)]
    rows += [sidecar(row, status="critical" if row is rows[1] else "passing") for row in rows]
    for row, name in zip(rows[4:], "azbc", strict=True):
        row["Service"]["Service"] = f"{name}-proxy"
    register(past.agent, *rows)
    tab.open(past.agent, "dc1/services/meshed?period=hour")
    expect(tab.page.locator(".timeline")).to_contain_text(
        re.compile("Critical for .* 1 of 4 instances.* Some sidecars are left out")
    )
    tab.page.get_by_role("slider").press("PageUp")
    expect(tab.page.locator(".timeline-moment")).to_contain_text(PROXY_OUTPUT)
    tab.page.get_by_role("link", name="sidecar of meshed-2").first.click()
    expect(tab.page.locator(".timeline-moment")).to_contain_text("meshed-2 was critical.")
    for row in rows:
        past.agent.http("PUT", "/v1/catalog/deregister", {"Node": row["Node"], "ServiceID": row["Service"]["ID"]})


def test_new_history_opens_on_hour_and_does_not_move_the_tabs(tab: Tab, mesh: Agent) -> None:
    delayed: list[Route] = []
    tab.page.route("**/timeline.js", lambda route: delayed.append(route))
    tab.open(mesh, "dc1/services/payments")
    tabs = tab.page.get_by_label("Views")
    while not delayed:
        expect(tabs).to_be_visible()
    tab.page.evaluate("document.fonts.ready")
    before = tabs.evaluate("element => element.offsetTop")
    delayed[0].continue_()
    expect(tab.page.get_by_role("slider")).to_be_visible()
    expect(tab.button("Hour")).to_have_attribute("aria-pressed", "true")
    assert tabs.evaluate("element => element.offsetTop") == before
    tab.activate("Day")
    expect(tab.button("Day")).to_have_attribute("aria-pressed", "true")


def test_separate_short_failures_are_no_outage(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", "-ui", HISTORY) as server:
        write_short_failures(server)
        tab.open(server, "dc1/services/api")
        summary = tab.page.locator(".timeline-header")
        expect(summary).to_contain_text(re.compile(r"Critical 3 times, the longest for 15 seconds .* on up to 1 of 2 instances"))
        expect(tab.page.locator(".timeline-chart .critical")).to_have_attribute("d", re.compile(r"^(M[^M]+){3}$"))
        for period in ("Day", "Week"):
            tab.open(server, f"dc1/services/api?period={period.lower()}")
            expect(summary).to_contain_text(re.compile(r"3 times.* 1 of 2 instances"))
        # The page would report the loss of its agent.
        tab.open(agent, "settings")


def test_agent_without_history_says_how_to_enable_it(tab: Tab, agent: Agent) -> None:
    tab.open(agent, "dc1/services/consul")
    tab.expect_text('history { retention = "30d" }')
    expect(tab.page.get_by_role("slider")).to_have_count(0)


def test_wait_for_the_first_check_is_no_problem(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", "-ui", HISTORY) as server:
        until(lambda: server.http("GET", "/v1/history/catalog?service=consul")["Rows"], "the start of the history")
        server.http("PUT", "/v1/agent/service/register", {"Name": "api", "Check": {"TTL": "1h"}})
        until(lambda: server.http("GET", "/v1/history/checks?service=api")["Rows"], "the row of the new check")
        server.http("PUT", "/v1/agent/check/pass/service:api")
        until(lambda: len(server.http("GET", "/v1/history/checks?service=api")["Rows"]) > 1, "the row of the first result")
        tab.open(server, "dc1/services/api")
        expect(tab.page.locator(".timeline-header")).to_contain_text("No problem was recorded.")
        expect(tab.page.locator(".timeline-chart .starting")).to_have_count(1)
        expect(tab.page.locator(".timeline-chart .critical")).to_have_count(0)
        expect(tab.page.locator("dt:text('Instance weight') + dd")).to_have_text("1")
        # The page would report the loss of its agent.
        tab.open(agent, "settings")


def parse(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * SECOND


@pytest.fixture(scope="module")
def last_year(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Return an agent whose service `clock` failed at midnight and at both clock changes of 2025 in Berlin."""
    check = CheckRow(state_index=1, action="modified", node="n", service="clock", service_id="c", check_id="c")
    checks = []
    for start in map(parse, ("2025-03-30T00:50Z", "2025-06-01T21:50Z", "2025-10-26T00:50Z")):
        for minutes, old_status, status, output in (
            (0, "passing", "critical", "ONE"),
            (5, "critical", "critical", "TWO"),
            (20, "critical", "passing", "ok"),
        ):
            checks.append(replace(check, time=start + minutes * MINUTE, old_status=old_status, status=status, output=output))
    row = CatalogRow(state_index=1, action="created", kind="service", node="n", service="clock", service_id="c")
    changes = {"2025-01-01T00:00Z": "created", "2025-11-05T11:00Z": "deleted", "2025-11-05T11:00:13Z": "created"}
    flag = '-hcl=history { retention = "36500d" }'
    with run_agent(tmp_path_factory.mktemp("clock"), "s1", "-server", "-bootstrap", "-ui", flag) as server:
        register(server, instance("clock"))
        until(lambda: server.http("GET", "/v1/history/catalog?service=clock")["Rows"], "the start of the history")
        with closing(sqlite3.connect(server.data_dir / "history.db", timeout=60)) as connection, connection:
            tables.insert(connection, CHECKS, checks)
            tables.insert(connection, CATALOG, [replace(row, time=parse(time), action=each) for time, each in changes.items()])
        yield server


@pytest.mark.parametrize(
    ("end", "summary", "ticks", "later"),
    [
        ("2025-03-30T01:30Z", "Critical for 20 minutes from 30 Mar 01:50.", "01:55 03:00 03:05", "30 Mar 03:10:00 c"),
        ("2025-06-01T22:30Z", "Critical for 20 minutes from 1 Jun 23:50.", "23:55 2 Jun 00:05", "2 Jun 00:10:00 c"),
        ("2025-10-26T01:30Z", "20 minutes from 26 Oct 02:50 GMT+0200.", "02:55 02:00 02:05", "26 Oct 02:10:00 GMT+0100 c"),
    ],
)
def test_timeline_crosses_midnight_and_clock_changes(tab: Tab, last_year: Agent, end, summary, ticks, later) -> None:
    tab.page.context.new_cdp_session(tab.page).send("Emulation.setTimezoneOverride", {"timezoneId": "Europe/Berlin"})
    tab.open(last_year, f"dc1/services/clock?period=hour&until={encode(parse(end))}&at={encode(parse(end) - 30 * MINUTE)}")
    moment, labels = tab.page.locator(".timeline-moment"), tab.page.locator(".ticks text")
    tab.expect_text(summary)
    expect(labels).to_have_count(11)
    assert ticks in " ".join(labels.all_text_contents())
    expect(moment).to_contain_text(re.compile("critical.*output as of .*:55:00.*TWO"))
    tab.activate("Next change")
    expect(moment).to_contain_text(f"{later} was passing.")


def test_time_between_two_registrations_is_a_problem(tab: Tab, last_year: Agent) -> None:
    tab.open(last_year, "dc1/services/clock?period=hour&until=2025-11-05T11:30:00Z")
    tab.expect_text("Not registered for 13 seconds from")
    tab.open(last_year, "dc1/services/clock?period=hour&until=2025-01-01T00:30:00Z")
    tab.expect_text("No problem was recorded.")
