"""Every form with a double click, a slow reply, a lost reply and a concurrent change."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Locator, Request, Route, expect

from discovery.features.ui.serving import FEATURES_DIRECTORY
from tests.framework.waiting import until

from .browser import Tab
from .forms import FORMS, Filled, Form, edit_key
from .guarded import Guarded

_FORM_START = re.compile(r"\b(?:confirmAction|openForm)\(\{|<\$\{ReviewButtons\}")
_FUNCTION = re.compile(r"^(?:export )?(?:async )?function (\w+)", re.MULTILINE)
_ELSEWHERE = {"ui/static/components/servers.js transferLeadership", "ui/static/actions/nodes.js remove"}
"""These need a cluster of their own, and are in `test_cluster.py`."""
_PROGRESS = re.compile("Saving…|Working…")


def is_write(request: Request) -> bool:
    return request.method != "GET" and not re.search("/authorize|/validate", request.url)


def find_button(tab: Tab, name: str | re.Pattern[str]) -> Locator:
    return tab.page.get_by_role("button", name=name, exact=True).and_(tab.page.locator(".main, .danger"))


def intercept_first_write(tab: Tab, handle: Callable[[Route], None]) -> None:
    handlers = [handle]
    tab.page.route("**/v1/**", lambda route: handlers.pop()(route) if handlers and is_write(route.request) else route.continue_())


def expect_done(tab: Tab, form: Filled) -> None:
    expect(find_button(tab, re.compile(f"^({form.verb}|Overwrite|Replace)$|{_PROGRESS.pattern}"))).to_have_count(0)
    until(form.is_done, "the change")


def double_click(tab: Tab, form: Filled, writes: list[str]) -> None:
    find_button(tab, form.verb).dblclick()
    expect_done(tab, form)
    assert len(writes) == len(set(writes))


def slow_reply(tab: Tab, form: Filled, writes: list[str]) -> None:
    delayed: list[Route] = []
    intercept_first_write(tab, lambda route: delayed.append(route))
    find_button(tab, form.verb).click()
    until(lambda: tab.page.title() and delayed, "the write")  # Playwright runs handlers only during its calls.
    find_button(tab, _PROGRESS).click(force=True)
    delayed[0].continue_()
    expect_done(tab, form)
    assert len(writes) == len(set(writes))


def lost_reply(tab: Tab, form: Filled, _writes: list[str]) -> None:
    def lose_reply(route: Route) -> None:
        assert route.fetch().ok
        route.abort()

    intercept_first_write(tab, lose_reply)
    find_button(tab, form.verb).click()
    tab.expect_text("The change may have been made.")
    find_button(tab, form.verb).click()
    expect_done(tab, form)


def concurrent_change(tab: Tab, form: Filled, writes: list[str]) -> None:
    if form.interfere is None:
        return double_click(tab, form, writes)
    box = find_button(tab, form.verb).bounding_box()
    assert box is not None
    form.interfere()
    find_button(tab, form.verb).click()
    tab.expect_text(re.compile("another client|in the meantime|already exists|exists again", re.IGNORECASE))
    # The second half of a double click, on whatever the conflict has put there.
    tab.page.mouse.move(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    sent = len(writes)
    tab.page.mouse.down(click_count=2)
    tab.page.mouse.up(click_count=2)
    expect(find_button(tab, _PROGRESS)).to_have_count(0)
    assert (len(writes), bool(form.is_done())) == (sent, False)
    return None


_SAMPLE = {(edit_key, concurrent_change), (edit_key, lost_reply)}
_CASES = [
    pytest.param(fill, fault, marks=() if (fill, fault) in _SAMPLE else pytest.mark.long)
    for fill in FORMS
    for fault in (double_click, slow_reply, lost_reply, concurrent_change)
]


def test_every_form_in_the_source_has_its_steps() -> None:
    found = set()
    for path in FEATURES_DIRECTORY.glob("*/static/**/*.js"):
        code = path.read_text()
        for start in _FORM_START.finditer(code):
            found.add(f"{path.relative_to(FEATURES_DIRECTORY)} {_FUNCTION.findall(code, 0, start.start())[-1]}")
    assert found - _ELSEWHERE == set(FORMS.values()), "add the steps of a new form to forms.py"


@pytest.mark.parametrize(("fill", "fault"), _CASES)
def test_form_writes_once_and_only_what_it_showed(guarded: Guarded, tab: Tab, fill: Form, fault: Callable[..., None]) -> None:
    tab.expected_failures = ["400", "404", "409", "500", "net::ERR_FAILED"]
    writes: list[str] = []
    tab.page.on("request", lambda sent: is_write(sent) and writes.append(f"{sent.method} {sent.url} {sent.post_data}"))
    fault(tab, fill(tab, guarded, f"{fill.__name__}-{fault.__name__}".replace("_", "-")), writes)
