"""Examples of docs/operations/peering.md. CONSUL_PEERING_PROGRAM is the path of a Consul binary, version 1.14 or later."""

import os
import shlex
from pathlib import Path

import pytest

from tests.framework.installed_programs import needs

from .machines import run_on_machines
from .pages import PEERING_PAGE, needs_namespaces, read_scenario, read_sections
from .steps import read_setup

pytestmark = [pytest.mark.long, needs_namespaces]

CONSUL = os.environ.get("CONSUL_PEERING_PROGRAM", "")
CONNECT, EXPORT, CALL = "Connect two clusters", "Export a service", "Call a peer's service through the mesh"
DELETE, MIGRATE = "Delete a peering", "Migrate from Consul one service at a time"
SETUP = read_setup(read_scenario(PEERING_PAGE))
SECTIONS = read_sections(PEERING_PAGE)
MESH_CALL = """
mkdir site && echo hello >site/index.html
start_in_background 'python -m http.server -b 127.0.0.1 -d site 8080'
echo 'service { name = "api" port = 8080 connect { sidecar_service { address = "10.0.0.5" port = 22000 } } }' >api.hcl
echo 'service { name = "web" connect { sidecar_service { proxy {
  upstreams = [{ destination_name = "api", destination_peer = "west", local_bind_port = 9191 }] } } } }' >web.hcl
in_west discovery services register api.hcl
in_west discovery config write api-intentions.hcl
discovery services register web.hcl
# The proxies of both clusters run on app1, because the other machines may not have Envoy in their PATH.
west_envoy="in_west discovery connect envoy -grpc-addr=https://10.0.0.2:8503"
start_in_background "$west_envoy -gateway=mesh -register -address 10.0.0.5:8443 -admin-bind 127.0.0.1:19001"
start_in_background "$west_envoy -sidecar-for api -admin-bind 127.0.0.1:19002"
start_in_background 'discovery connect envoy -sidecar-for web -admin-bind 127.0.0.1:19003'
retry 'curl -sS --max-time 5 127.0.0.1:9191 | grep hello'
"""


def test_two_clusters_are_connected_as_the_page_says(tmp_path: Path) -> None:
    assert [heading for heading, commands in SECTIONS.items() if commands] == [CONNECT, EXPORT, CALL, DELETE, MIGRATE]
    run_on_machines(SETUP + SECTIONS[CONNECT] + SECTIONS[EXPORT] + SECTIONS[DELETE], tmp_path)


@needs("envoy")
def test_clusters_of_the_page_carry_a_call_through_the_mesh(tmp_path: Path) -> None:
    run_on_machines(SETUP + SECTIONS[CONNECT] + SECTIONS[EXPORT] + SECTIONS[CALL] + MESH_CALL + SECTIONS[DELETE], tmp_path)


# Peering needs Consul 1.13 or later, and the package registries offer only 1.8.7.
@pytest.mark.skipif(not CONSUL, reason="the Consul of CI has no peering; set CONSUL_PEERING_PROGRAM")
def test_service_moves_from_consul_as_the_page_says(tmp_path: Path) -> None:
    run_on_machines(f"PATH={shlex.quote(str(Path(CONSUL).parent))}:$PATH\n{SETUP}{SECTIONS[MIGRATE]}", tmp_path)
