"""Command that renews the pictures of the interface in `docs/images`. Needs Chromium and pngquant."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import sync_playwright

from tests.framework.agents import Agent, run_agent
from tests.framework.features.ui.example import fail_database, fill_shop
from tests.framework.features.ui.example_mesh import fill_mesh
from tests.framework.features.ui.past import HISTORY, MINUTE, Past, write_past
from tests.framework.paths import ROOT
from tests.framework.waiting import until

from .browser import Tab

_SETTINGS = "-hcl=connect { enabled = true }"


@contextmanager
def run_example(directory: Path) -> Iterator[Past]:
    """Start three servers with the shop, its mesh and its past. The first one has the history."""
    with ExitStack() as agents:

        def start_server(number: int, zone: str, *own: str) -> Agent:
            flags = ("-server", "-ui", _SETTINGS, f"-node-meta=zone:eu-west-1{zone}", *own)
            return agents.enter_context(run_agent(directory, f"server-{number}", *flags))

        server = start_server(1, "a", "-bootstrap", HISTORY)
        start_server(2, "b", f"-retry-join={server.address}", f'-hcl=backup {{ directory = "{directory}/backups" }}')
        start_server(3, "c", f"-retry-join={server.address}")
        fill_shop(server)
        fill_mesh(server)
        with run_agent(directory, "db-03", f"-retry-join={server.address}") as database:
            fail_database(server, database)
        until(lambda: server.http("GET", "/v1/operator/autopilot/state")["FailureTolerance"], "three voters", 120)
        until(lambda: server.status_of("POST", "/v1/operator/range/prefix/tenants/", {})[0] == 200, "the range", 120)
        for number in range(48):
            server.put(f"tenants/{number}/settings", b"x" * 2000)
        yield write_past(server)


def save_pictures(tab: Tab, past: Past) -> None:
    """Write the pictures, reduced to a palette."""
    moment = datetime.fromtimestamp((past.outage + 5 * MINUTE) / 1e6, UTC)
    tab.page.set_viewport_size({"width": 1440, "height": 860})
    for name, path, last_element in (
        ("services", "services", ".changes li"),
        ("timeline", f"services/payments?at={moment:%Y-%m-%dT%H:%M:%SZ}", ".timeline-moment .code"),
        ("topology", "services/payments/topology", "main:has(.timeline-chart) .upstreams li"),
        ("cluster", "overview/server-status", "main:has(.zone):has-text('48 keys'):has-text('saved')"),
    ):
        tab.open(past.agent, f"dc1/{path}")
        tab.page.wait_for_selector(last_element)
        tab.page.evaluate("document.fonts.ready")
        command = ["pngquant", "--nofs", "--strip", "--force", "--output", f"{ROOT}/docs/images/{name}.png", "-"]
        subprocess.run(command, input=tab.page.screenshot(), check=True)


def main() -> None:
    with (
        TemporaryDirectory() as directory,
        run_example(Path(directory)) as past,
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
    ):
        save_pictures(Tab(browser.new_page(reduced_motion="reduce")), past)


if __name__ == "__main__":
    main()
