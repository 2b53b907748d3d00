"""The commands of docs/operations/peering.md.

The variable CONSUL_PEERING_PROGRAM has the path of a program `consul` of 1.14 or later.
"""

import os
import shlex
from pathlib import Path

import pytest

from tests.framework.installed_programs import needs
from tests.framework.network import network

from .pages import PEERING_PAGE, add_programs_to_path, needs_namespaces, read_sections, run_commands

pytestmark = [pytest.mark.long, needs_namespaces]

CONSUL = os.environ.get("CONSUL_PEERING_PROGRAM", "")
CONNECT, MOVE = "Connect two clusters", "Move from Consul one service at a time"
SECTIONS = read_sections(PEERING_PAGE)
DELETION = "east peering delete -name=west\n"
MESH_CALL = """
mkdir site && echo hello >site/index.html
python -m http.server -b 127.0.0.1 -d site 8080 >api.log 2>&1 &
echo 'service { name = "api" port = 8080 connect { sidecar_service {} } }' >api.hcl
echo 'service { name = "web" connect { sidecar_service { proxy {
  upstreams = [{ destination_name = "api", destination_peer = "west", local_bind_port = 9191 }] } } } }' >web.hcl
west services register api.hcl
east services register web.hcl
west connect envoy -gateway=mesh -register -address 127.0.0.2:8443 -admin-bind 127.0.0.1:19001 >gateway.log 2>&1 &
west connect envoy -sidecar-for api -admin-bind 127.0.0.1:19002 >api-proxy.log 2>&1 &
east connect envoy -sidecar-for web -admin-bind 127.0.0.1:19003 >web-proxy.log 2>&1 &
until curl -sS --max-time 5 127.0.0.1:9191 | grep hello; do sleep 1; done
"""


def test_two_clusters_are_connected_as_the_page_says(tmp_path: Path) -> None:
    assert [heading for heading, commands in SECTIONS.items() if commands] == [CONNECT, MOVE]
    with network(0):
        run_commands(add_programs_to_path(SECTIONS[CONNECT]), tmp_path)


@needs("envoy")
def test_clusters_of_the_page_carry_a_call_through_the_mesh(tmp_path: Path) -> None:
    before, deletion, after = SECTIONS[CONNECT].partition(DELETION)
    assert deletion
    with network(0):
        run_commands(add_programs_to_path(before + MESH_CALL + deletion + after), tmp_path)


# Peering needs Consul 1.13 or later, and the package registries offer only 1.8.7.
@pytest.mark.skipif(not CONSUL, reason="the Consul of CI has no peering; set CONSUL_PEERING_PROGRAM")
def test_service_moves_from_consul_as_the_page_says(tmp_path: Path) -> None:
    with network(0):
        run_commands(f"PATH={shlex.quote(str(Path(CONSUL).parent))}:$PATH\n{add_programs_to_path(SECTIONS[MOVE])}", tmp_path)
