"""The commands of docs/operations/federation.md, with those of the procedures that it links to."""

from pathlib import Path

import pytest

from .machines import run_on_machines
from .pages import CLUSTER_PAGE, DATACENTERS_PAGE, RECOVERY_PAGE, needs_namespaces, read_scenario, read_sections
from .steps import build_sections, read_setup

pytestmark = [pytest.mark.long, needs_namespaces]

WHILE_EMPTY = """
#: before $ discovery snapshot restore
retry 'call_api 10.0.0.7 "catalog/nodes?dc=dc1"'
expect_copies empty
"""
"""The replicated data must outlast the time in which the primary datacenter is empty."""


@pytest.mark.timeout(900)
def test_page_adds_restores_and_promotes_a_datacenter(tmp_path: Path) -> None:
    functions = {
        "install_and_start_servers": read_sections(CLUSTER_PAGE)["Install and start the servers"],
        "restore_after_total_loss": build_sections(RECOVERY_PAGE.read_text(), WHILE_EMPTY)["Restore after a total loss"],
    }
    steps = [f"{name}() {{\n{body}}}\n" for name, body in functions.items()]
    steps += ["retry_seconds=120\n", read_setup(read_scenario(DATACENTERS_PAGE)), *read_sections(DATACENTERS_PAGE).values()]
    run_on_machines("".join(steps), tmp_path, host=None, timeout_seconds=800)
