"""The Compose file: its syntax, and a cluster of processes that are started as its containers would be."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agents import until
from tests.cluster.network import network
from tests.docs.pages import needs_namespaces
from tests.transport.peers import find, needs

from .debian_root import run
from .simulated_containers import PACKAGING, PROGRAM, WAIT_SECONDS, SimulatedContainer, check_cluster, read_token, started

pytestmark = needs("docker-compose")


@pytest.fixture
def services(tmp_path: Path) -> dict[str, Any]:
    (tmp_path / ".env").write_text("DISCOVERY_UID=0\nDISCOVERY_GID=0\n")
    (tmp_path / "compose.yaml").write_text((PACKAGING / "compose.yaml").read_text())
    return dict(json.loads(run(str(find("docker-compose")), "config", "--format=json", folder=tmp_path))["services"])


def test_compose_publishes_ports_only_on_loopback(services: dict[str, Any]) -> None:
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", ())} == {"127.0.0.1"}


@needs_namespaces
def test_compose_services_form_a_protected_cluster(services: dict[str, Any], tmp_path: Path) -> None:
    run(PROGRAM, "init", "server-1", "server-2", "server-3", folder=tmp_path)
    with network(len(services)) as hosts:
        containers = {}
        for host, (name, service) in enumerate(services.items()):
            # The source of a bind mount is an absolute path, and that of a volume is its name.
            mounts = {volume["target"]: tmp_path / "volumes" / volume["source"] for volume in service["volumes"]}
            containers[name] = SimulatedContainer(
                tmp_path, service["hostname"], hosts, host, service["command"], service["environment"], mounts
            )
        (tmp_path / "hosts").write_text("".join(f"{container.address} {name}\n" for name, container in containers.items()))
        with started(list(containers.values())):
            client = containers.pop("client")
            check_cluster(client, list(containers.values()), read_token(tmp_path))
            assert client.status_of("GET", "/ui/")[0] == 200
            server, check = containers["server-1"], ("sh", str(PACKAGING / "docker-entrypoint.sh"), "healthcheck")
            until(lambda: server.execute(*check).returncode == 0, "the health check of the image to pass", WAIT_SECONDS)
