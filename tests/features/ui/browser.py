"""Browser tab that tests operate with the keyboard."""

import re

from playwright.sync_api import ConsoleMessage, Locator, Page, expect

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.paths import ROOT

_AXE = ROOT / "scripts/support/ui-packages/node_modules/axe-core/axe.min.js"
_FIND_VIOLATIONS = """async (options) => {
    const { violations } = await axe.run({ resultTypes: ["violations"], ...options });
    return violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
}"""
_AXE_OPTIONS = {
    "dark": {"runOnly": ["color-contrast", "link-in-text-block"]},
    "light": {"rules": {"target-size": {"enabled": True}}},
}
"""The themes differ only in their colours, so the rules about anything else run once."""
_MAX_TAB_STOPS = 80


class Tab:
    """Page with a record of its requests and console messages."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.sentence = page.locator("h1")
        self.dialog = page.locator("dialog")
        self.rows = page.locator(".row")
        self.names = page.locator(".row .name")
        self.origins: list[str] = []
        self.requests: list[tuple[str, str]] = []
        self.messages: list[str] = []
        self.expected_failures: list[str] = []
        """Statuses or network errors that the test causes. Chromium itself logs each failed request."""
        page.on("request", lambda request: self.requests.append((request.method, request.url)))
        page.on("pageerror", lambda error: self.messages.append(str(error.stack)))
        page.on("console", self._record_message)

    def _record_message(self, message: ConsoleMessage) -> None:
        text = message.text
        if not (text.startswith("Failed to load resource") and any(failure in text for failure in self.expected_failures)):
            self.messages.append(f"{text} {message.location['url']}")

    def open(self, agent: Agent, path: str) -> None:
        """Open a path below `/ui/`, and wait until the page has its data."""
        self.origins.append(f"http://{agent.address}:{HTTP_PORT}/")
        self.page.goto(f"{self.origins[-1]}ui/{path}")
        self.page.wait_for_selector("main:has(h1):not(:has(.loading))")

    def press(self, *keys: str) -> None:
        for key in keys:
            self.page.keyboard.press(key)

    def write(self, text: str) -> None:
        """Replace the text of the focused field."""
        self.press("Control+a")
        self.page.keyboard.insert_text(text)

    def tab_to(self, element: Locator) -> None:
        """Press the tab key until the element has the focus."""
        handle = element.element_handle()
        for _ in range(_MAX_TAB_STOPS):
            if handle.evaluate("element => element === document.activeElement"):
                return
            self.press("Tab")
        raise AssertionError(f"the tab key does not reach {element}")

    def button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name, exact=True).last

    def activate(self, button: str) -> None:
        self.tab_to(self.button(button))
        self.press("Enter")

    def fill(self, label: str, text: str) -> None:
        self.tab_to(self.dialog.get_by_label(label, exact=True))
        self.write(text)

    def confirm(self, button: str) -> None:
        """Activate a button of the dialog, and wait until its action has succeeded."""
        expect(self.dialog).to_be_visible()
        self.activate(button)
        expect(self.dialog).to_have_text([])

    def expect_text(self, *texts: str | re.Pattern[str]) -> None:
        for text in texts:
            expect(self.page.locator("#app")).to_contain_text(text)

    def check_accessibility(self) -> None:
        """Require that axe finds nothing, in both themes."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(_AXE.read_text())
        for scheme in ("dark", "light"):
            self.page.emulate_media(color_scheme=scheme)
            violations = self.page.evaluate(_FIND_VIOLATIONS, _AXE_OPTIONS[scheme])
            assert not violations, "\n".join([scheme, *violations])
