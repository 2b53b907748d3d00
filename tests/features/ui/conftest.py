"""One browser and the agents for the tests of this directory."""

import shutil
import subprocess
from collections.abc import Iterator

import pytest
from playwright.sync_api import BrowserContext, expect, sync_playwright

from tests.framework.agents import Agent, run_agent
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.features.ui.example import fail_database, fill_shop
from tests.framework.features.ui.example_mesh import fill_mesh
from tests.framework.features.ui.past import Past, run_shop_with_past
from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT

from .browser import Tab
from .guarded import Guarded, run_guarded

_TIMEOUT_MS = 60_000
_FLAGS = ["--disable-gpu", "--disable-software-rasterizer"]
"""Emulating a graphics CPU is slower than drawing without one."""
_DASHBOARD = 'ui_config { dashboard_url_templates { service = "https://example.com/{{Datacenter}}?s={{Service.Name}}" } }'


@pytest.fixture(scope="package")
def npm_packages() -> None:
    if not shutil.which("npm"):
        pytest.skip("needs npm")
    with package_registries():
        subprocess.run([ROOT / "scripts/support/install-ui-packages"], check=True)


# Playwright occupies the event loop of the thread, so it must stop before asynchronous tests of other directories run.
@pytest.fixture(scope="package")
def browser(npm_packages: None) -> Iterator[BrowserContext]:
    # The shell has the same engine, but builds no window with toolbars for each tab.
    # pip cannot install a browser, so a developer may lack one. `.ci/run` installs it.
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium") or pytest.skip("needs chromium")
    expect.set_options(timeout=_TIMEOUT_MS)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium, args=_FLAGS) as process:
        context = process.new_context(viewport={"width": 1440, "height": 900}, reduced_motion="reduce")
        context.set_default_timeout(_TIMEOUT_MS)
        yield context


@pytest.fixture
def tab(browser: BrowserContext) -> Iterator[Tab]:
    """Return a new tab. Fail after a console message, or a request to another host."""
    with browser.new_page() as page:
        opened = Tab(page)
        yield opened
        page.evaluate("localStorage.clear()")
    assert not opened.messages, "\n".join(opened.messages)
    assert [url for _, url in opened.requests if not url.startswith(tuple(opened.origins))] == []


@pytest.fixture(scope="package")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Return an agent with the example data, which tests must not change."""
    directory = tmp_path_factory.mktemp("shop")
    with run_agent(directory, "server-1", "-dev", "-log-level=info", f"-hcl={_DASHBOARD}") as server:
        fill_shop(server)
        with run_agent(directory, "db-03", f"-retry-join={server.address}") as database:
            fail_database(server, database)
        yield server


@pytest.fixture(scope="package")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Return an agent with the example of a service mesh, which tests must not change."""
    with run_agent(tmp_path_factory.mktemp("mesh"), "server-1", "-dev", "-log-level=info") as server:
        fill_mesh(server)
        yield server


@pytest.fixture(scope="package")
def past(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Past]:
    """Return an agent with the example data and five days of history. Tests change only names of their own."""
    with run_shop_with_past(tmp_path_factory.mktemp("past")) as shop_with_past:
        yield shop_with_past


@pytest.fixture(scope="package")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Return an agent on which each test uses names of its own."""
    with storing_protections(), run_agent(tmp_path_factory.mktemp("agent"), "s1", "-server", "-bootstrap", "-ui") as server:
        yield server


@pytest.fixture(scope="package")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    """Return a server and a client with ACLs and the example data. Tests change only names of their own."""
    with run_guarded(tmp_path_factory.mktemp("guarded")) as agents:
        yield agents
