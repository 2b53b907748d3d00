"""The README, the charts and the benchmarks page show the recorded results."""

import json
import re

import pytest
from benchmarks.results.charts import IMAGES, RESULTS, Figure, draw_charts, read_figures

from tests.framework.paths import ROOT

from .pages import DOCS

FIGURES = [figure for run in json.loads(RESULTS.read_text())["runs"] for figure in read_figures(run)]
README = (ROOT / "README.md").read_text()


@pytest.mark.parametrize("name", draw_charts())
def test_chart_matches_the_results(name: str) -> None:
    assert (IMAGES / name).read_text(encoding="utf-8") == draw_charts()[name], "run python -m benchmarks.results.charts"


def format_values(figure: Figure) -> tuple[str, str]:
    return figure.format(figure.discovery), figure.format(figure.consul)


def test_readme_gives_only_recorded_figures() -> None:
    rows = re.findall(r"^\| \*\*.*? \| (.*?) \| (.*?) \|", README, re.MULTILINE)
    assert rows
    assert set(rows) <= set(map(format_values, FIGURES))


def test_readme_gives_a_figure_in_which_consul_is_ahead() -> None:
    behind = [figure for figure in FIGURES if (figure.discovery < figure.consul) == (figure.unit == "1/s")]
    assert any("| {} | {} |".format(*format_values(figure)) in README for figure in behind)


def test_benchmarks_page_has_only_generated_tables() -> None:
    page = re.sub(r"(?s)<!-- generated.*?<!-- end -->", "", (DOCS / "reference/benchmarks.md").read_text())
    assert "|" not in page


def test_readme_is_short_and_links_to_existing_files() -> None:
    assert len(README.splitlines()) <= 120
    assert [path for path in re.findall(r"\]\(([^)#]+)", README) if not (ROOT / path).exists()] == []
