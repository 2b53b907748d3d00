"""One test for each documentation page, which runs its examples in order on a client agent's machine."""

from pathlib import Path

import pytest

from tests.framework.plugins.tiers import split_cases

from .machines import run_on_machines
from .pages import DOCS, needs_namespaces, read_commands, read_scenario, read_sections, run_commands
from .steps import build_sections, read_setup

pytestmark = needs_namespaces

OWN_TEST = "# Run by "
"""Beginning of the scenario of a page that needs more than this test provides. The path of its test follows."""
PAGES = [
    page
    for page in sorted(DOCS.rglob("*.md"))
    if read_commands(page.read_text()) and not read_scenario(page).startswith(OWN_TEST)
]
SLOW_PAGES = [
    *(page for page in PAGES if page.parent.name in ("mesh", "advanced", "etcd", "operations")),
    DOCS / "guides/rolling-restart.md",
]
"""Pages that start proxies, range processes or many agents, whose behavior other tests cover in CI."""


@pytest.mark.parametrize(
    "page",
    split_cases(short=[page for page in PAGES if page not in SLOW_PAGES], long=SLOW_PAGES),
    ids=lambda page: page.relative_to(DOCS).with_suffix("").as_posix(),
)
def test_examples_of_page_work(page: Path, tmp_path: Path) -> None:
    setup = read_setup(read_scenario(page)) or "start_cluster\n"
    run_on_machines(setup + "".join(read_sections(page).values()), tmp_path)


@pytest.mark.parametrize("command", ["false", "false | cat", "echo $UNDEFINED"])
@pytest.mark.parametrize("block", ["sh\n    {}", "console\n    $ {}"])
def test_failing_command_fails_its_page(block: str, command: str, tmp_path: Path) -> None:
    page = f"```text\nexit 0\n```\n\n1. Step\n\n    ```{block.format(command)}\n    ```\n\n```sh\ntrue\n```\n"
    with pytest.raises(AssertionError, match="exit status 1"):
        run_commands(read_commands(page), tmp_path)


def run_example(shown: str, printed: str, directory: Path) -> None:
    (directory / "printed").write_text(printed)
    run_commands("retry_seconds=0\n" + read_commands(f"```console\n$ cat ../printed\n{shown}\n```\n"), directory)


@pytest.mark.parametrize(
    ("shown", "printed"),
    [
        ("web  3 s ago", "web 1m2.5s ago\n"),
        ("Index: 12\n...\nEnd", "Index: 7\na\nb\nEnd"),
        ("ID 5094b152-81cc-4fbc-83f4-a5c30b7fb089 ...", "ID 82b8bb5c-8a3d-4404-ad8f-d2b7cac50606 (new)\n"),
        ("discovery-1.0.0", "discovery-1.1.0.dev0\n"),
    ],
)
def test_output_may_have_other_ids_and_times(shown: str, printed: str, tmp_path: Path) -> None:
    run_example(shown, printed, tmp_path)


@pytest.mark.parametrize(
    ("shown", "printed"),
    [
        ("10.0.0.5", ""),
        ("10.0.0.5", "10.0.0.6\n"),
        ("10.0.0.5", "10.0.0.5\n10.0.0.6\n"),
        ("0 of 1", "1 of 1\n"),
        ("a\nb", "b\na\n"),
    ],
)
def test_different_output_fails_its_page(shown: str, printed: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="the page shows"):
        run_example(shown, printed, tmp_path)


def test_scenario_adds_commands_around_steps() -> None:
    page = "## One\n```console\n$ a\n$ a\n$ b\n```\n## Two\n"
    scenario = "setup\n#: after ## One\nlast\n#: before $ a (2)\nfault\n#: instead $ b\nc\n"
    assert build_sections(page, scenario)["One"].split() == ["a", "fault", "a", "c", "last"]
    with pytest.raises(AssertionError, match="no step"):
        build_sections(page, "#: before $ missing\n")
