"""One test for each documentation page, which runs its commands in order."""

from pathlib import Path

import pytest

from tests.framework.network import network

from .pages import (
    CLUSTER_PAGE,
    CREDENTIALS_PAGE,
    DATACENTERS_PAGE,
    DOCS,
    PEERING_PAGE,
    add_programs_to_path,
    needs_namespaces,
    read_commands,
    read_own_commands,
    run_commands,
)

pytestmark = needs_namespaces

WITH_OWN_TEST = (CLUSTER_PAGE, CREDENTIALS_PAGE, DATACENTERS_PAGE, PEERING_PAGE)
PAGES = [page for page in sorted(DOCS.rglob("*.md")) if page not in WITH_OWN_TEST and read_own_commands(page)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_commands_of_page_succeed(page: Path, tmp_path: Path) -> None:
    with network(0):
        run_commands(add_programs_to_path(read_own_commands(page)), tmp_path)


@pytest.mark.parametrize("command", ["false", "false | cat", "echo $UNDEFINED"])
def test_failing_command_fails_its_page(command: str, tmp_path: Path) -> None:
    page = f"```text\nexit 0\n```\n\n1. Step\n\n    ```sh\n    {command}\n    ```\n\n```sh\ntrue\n```\n"
    with pytest.raises(AssertionError, match="exit status 1"):
        run_commands(read_commands(page), tmp_path)
