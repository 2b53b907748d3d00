"""The timeline across midnight and across a change of daylight-saving time."""

import json
import re

import pytest
from playwright.sync_api import BrowserContext, Route, expect

from tests.framework.features.ui.past import Past

from .browser import Tab

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("start", "end", "sentence"),
    [
        # Each is 90 minutes long. In Berlin: from 23:30 to 01:00, from 01:30 to 04:00, and from 02:00 to the second 02:30.
        ("2026-06-10T21:30", "2026-06-10T23:00", "10 Jun 23:30"),
        ("2026-03-29T00:30", "2026-03-29T02:00", "29 Mar 01:30"),
        ("2026-10-25T00:00", "2026-10-25T01:30", "25 Oct 02:00"),
    ],
)
def test_outage_has_its_true_length_and_local_start(browser: BrowserContext, past: Past, start: str, end: str, sentence: str):
    def move_history(route: Route) -> None:
        """Return the real rows of one instance, with the times of this outage."""
        health = past.agent.http("GET", "/v1/history/health?service=payments&service-id=payments-5&since=2026-01-01T00:00:00Z")
        registered, critical = (
            next(row for row in health["Rows"] if row["State"] == each) for each in ("registered", "critical")
        )
        early = "2026-01-01T00:00:00.000000Z"
        times = {"StartTime": f"{start}:00.000000Z", "EndTime": f"{end}:00.000000Z"}
        route.fulfill(body=json.dumps(health | {"Start": early, "Rows": [registered | {"StartTime": early}, critical | times]}))

    assert browser.browser is not None
    with browser.browser.new_context(timezone_id="Europe/Berlin", viewport={"width": 1440, "height": 900}) as context:
        tab = Tab(context.new_page())
        tab.page.route("**/v1/history/health*", move_history)
        tab.page.route("**/v1/history/gaps*", lambda route: route.fulfill(json={"Rows": []}))
        tab.open(past.agent, f"dc1/services/payments?period=day&until={end[:11]}23:30:00Z")
        expect(tab.page.locator(".timeline")).to_contain_text(re.compile(f"Critical for 90 minutes from {sentence}"))
        labels = tab.page.locator(".ticks text").all_text_contents()
        assert len(labels) == len(set(labels)) > 6
    assert not tab.messages
