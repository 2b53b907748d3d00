"""Usage: python -m tests.release.docs.browser HOME URL TOKEN_FILE SERVICE.

Log in with Chromium, and expect a service in the list.

Chromium verifies the agent, and takes its own certificate from the database in `HOME`.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from tests.features.ui.browser import Tab

_TIMEOUT_MS = 120_000
_SELECT_CERTIFICATE: dict[str, object] = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
"""Replaces the dialog in which the operator confirms the certificate."""


def log_in(home: str, url: str, token_file: str, service: str) -> None:
    expect.set_options(timeout=_TIMEOUT_MS)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile, sync_playwright() as playwright:
        preferences = Path(profile, "Default/Preferences")
        preferences.parent.mkdir()
        preferences.write_text(json.dumps({"profile": {"content_settings": {"exceptions": _SELECT_CERTIFICATE}}}))
        with playwright.chromium.launch_persistent_context(
            profile,
            executable_path=shutil.which("chromium"),
            args=["--disable-gpu", "--disable-software-rasterizer"],
            env={**os.environ, "HOME": home},
            viewport={"width": 1440, "height": 900},
        ) as browser:
            browser.set_default_timeout(_TIMEOUT_MS)
            tab = Tab(browser.pages[0])
            tab.page.goto(url)
            tab.page.wait_for_selector("main:has(h1):not(:has(.loading))")
            expect(tab.names).to_have_count(0)
            tab.button("Log in").click()
            tab.dialog.get_by_label("Secret of the token").fill(Path(token_file).read_text().strip())
            tab.press("Enter")
            expect(tab.names.get_by_text(service, exact=True)).to_be_visible()


if __name__ == "__main__":
    log_in(*sys.argv[1:])
