"""The commands of docs/peering.md. The variable CONSUL_PEERING_PROGRAM has the path of a program `consul` of 1.14 or later."""

import os
import shlex
from pathlib import Path

import pytest

from tests.framework.network import network

from .pages import PEERING_PAGE, add_programs_to_path, needs_namespaces, read_sections, run_commands

pytestmark = [pytest.mark.long, needs_namespaces]

CONSUL = os.environ.get("CONSUL_PEERING_PROGRAM", "")
CONNECT, MOVE = "Connect two clusters", "Move from Consul one service at a time"
SECTIONS = read_sections(PEERING_PAGE)


def test_two_clusters_are_connected_as_the_page_says(tmp_path: Path) -> None:
    assert [heading for heading, commands in SECTIONS.items() if commands] == [CONNECT, MOVE]
    with network(0):
        run_commands(add_programs_to_path(SECTIONS[CONNECT]), tmp_path)


# Peering needs Consul 1.13 or later, and the package registries offer only 1.8.7.
@pytest.mark.skipif(not CONSUL, reason="the Consul of CI has no peering; set CONSUL_PEERING_PROGRAM")
def test_service_moves_from_consul_as_the_page_says(tmp_path: Path) -> None:
    with network(0):
        run_commands(f"PATH={shlex.quote(str(Path(CONSUL).parent))}:$PATH\n{add_programs_to_path(SECTIONS[MOVE])}", tmp_path)
