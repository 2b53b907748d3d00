"""The README, the charts and the benchmarks page show the recorded results."""

import json
import re

import pytest
from benchmarks.results.charts import IMAGES, RESULTS, Figure, draw_charts, read_figures

from tests.framework.paths import ROOT

from .pages import DOCS

FIGURES = [figure for run in json.loads(RESULTS.read_text())["runs"] for figure in read_figures(RESULTS, run)]
README = (ROOT / "README.md").read_text()
FULL_RESULTS = (ROOT / "benchmarks/results/results.md").read_text()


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


def test_full_results_have_each_recorded_figure() -> None:
    lines = FULL_RESULTS.splitlines()
    for figure in FIGURES:
        parts = (f"| {figure.label}", *(f"| {value} " for value in format_values(figure)))
        assert any(all(part in line for part in parts) for line in lines), figure


def find_figures(line: str) -> set[str]:
    """Return the first number of each table cell that begins with one."""
    return set(re.findall(r"\| (\d[\d,.]*)", line[1:]))


def test_benchmarks_page_is_a_short_excerpt_of_the_full_results() -> None:
    page = (DOCS / "reference/benchmarks.md").read_text()
    assert len(re.findall(r"\S*\w\S*", page)) <= 1100
    recorded = list(map(find_figures, FULL_RESULTS.splitlines()))
    for line in page.splitlines():
        assert any(find_figures(line) <= figures for figures in recorded), line


def test_readme_is_short_and_links_to_existing_files() -> None:
    assert len(README.splitlines()) <= 120
    assert [path for path in re.findall(r"\]\(([^)#]+)", README) if not (ROOT / path).exists()] == []
