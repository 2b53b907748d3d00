"""The documentation site. Its build fails for a broken link, and for a page outside the navigation."""

import html
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.__main__ import load_schema
from discovery.config import schema
from discovery.http.openapi.document import build_document
from discovery.http.router import list_routes
from discovery.validation.unsupported_fields import GAPS
from tests.framework.installed_programs import needs
from tests.framework.paths import ROOT

from .pages import DOCS

SEARCHES = dict(re.findall(r"(?m)^([^#\n].*) -> (.+)$", Path(__file__).with_name("searches.txt").read_text()))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", f"--site-dir={directory}"]
    build = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stderr
    return directory


def read_rows(page: Path) -> dict[str, list[str]]:
    """Return the text of the cells in each table row, by its first cell."""
    rows = [re.findall(r"<td>(.*?)</td>", row) for row in page.read_text().split("<tr>")]
    texts = [[html.unescape(re.sub(r"<.*?>", "", cell)) for cell in row] for row in rows if row]
    return {first: others for first, *others in texts}


def test_navigation_lists_every_page() -> None:
    listed = set(re.findall(r"[\w/-]+\.md", (ROOT / "mkdocs.yml").read_text()))
    assert {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")} - listed == set()


def test_generated_references_are_current_and_describe_every_item() -> None:
    command = [sys.executable, "-m", "scripts.support.references", "--check"]
    check = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert check.returncode == 0, check.stderr


def test_configuration_reference_lists_every_key(site: Path) -> None:
    keys = {*schema.known_keys(), *schema.KEY_ALIASES, *schema.REMOVED_KEYS}
    assert keys - read_rows(site / "reference/configuration.html").keys() == set()


def test_configuration_reference_shows_type_default_and_reload(site: Path) -> None:
    rows = read_rows(site / "reference/configuration.html")
    assert rows["dns_config.max_stale"][:3] == ["duration", '"87600h"', "yes"]
    assert rows["client_addr"][:3] == ["addresses", '"127.0.0.1"', "no"]
    assert rows["server"][:3] == ["boolean", "false", "no"]
    assert rows["node_name"][:3] == ["string", "the hostname", "no"]


def test_reference_of_entries_lists_every_unsupported_field(site: Path) -> None:
    rows = read_rows(site / "mesh/config-entries.html")
    assert {gap.path for gap in GAPS} - {field.partition(" (")[0] for field in rows} == set()
    assert rows["RateLimits"] == ["service-defaults", "the proxy rejects all traffic"]


def test_http_reference_lists_every_operation(site: Path) -> None:
    pages = "".join(page.read_text() for page in site.glob("reference/http/*.html"))
    headings = set(re.findall(r"<h3[^>]*><code>(.*?)</code>", pages))
    paths = build_document(list_routes(load_schema()))["paths"]
    assert {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods} - headings == set()


def test_site_loads_nothing_from_other_hosts(site: Path) -> None:
    for page in site.rglob("*.html"):
        assert not re.findall(r'<(?:script|link|img)[^>]*"(?:https?:)?//.*', page.read_text()), page


def test_warnings_are_set_apart(site: Path) -> None:
    assert 'class="admonition warning"' in (site / "operations/disaster-recovery.html").read_text()
    for page in site.rglob("*.html"):
        assert "[!" not in re.sub(r"(?s)<(code|script).*?</\1>", "", page.read_text()), page


def test_code_is_highlighted_and_has_a_copy_button(site: Path) -> None:
    page = (site / "guides/python.html").read_text()
    assert '<span class="k">def</span>' in page
    assert "content.code.copy" in page


@needs("node")  # The search of the site is JavaScript.
def test_search_finds_the_guide_of_each_everyday_task(site: Path) -> None:
    output = subprocess.check_output(["node", Path(__file__).with_name("search.js"), site, *SEARCHES], text=True)
    misses = []
    for query, pages in json.loads(output).items():
        expected = SEARCHES[query].replace(".md", ".html")
        # A result shows the page's title, followed by its matching sections.
        best_sections = [next((each for each in locations if "#" in each), locations[0]) for locations in pages[:3]]
        if not any(expected in (section, section.partition("#")[0]) for section in best_sections):
            misses.append(f"{query!r} finds {best_sections}, but not {expected}")
    assert not misses, "\n".join(misses)
