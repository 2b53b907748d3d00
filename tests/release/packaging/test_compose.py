"""The Compose file, with the commands of docs/start/install.md, in Podman."""

import json
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.framework.installed_programs import find, needs
from tests.release.docs.pages import DOCS

from .builds import PACKAGING
from .checks import ClientAgent
from .containers import Podman
from .debian_root import run
from .kubelets import wait_for

pytestmark = needs("docker-compose")

SERVERS = ("server-1", "server-2", "server-3")
USER = 1234


def test_compose_publishes_ports_only_on_loopback(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("DISCOVERY_UID=0\nDISCOVERY_GID=0\n")
    shutil.copy(PACKAGING / "compose.yaml", tmp_path)
    services = json.loads(run(str(find("docker-compose")), "config", "--format=json", directory=tmp_path))["services"]
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", ())} == {"127.0.0.1"}


class Project:
    def __init__(self, podman: Podman, directory: Path) -> None:
        self.podman, self.directory = podman, directory

    def compose(self, *words: str) -> str:
        return self.podman.enclosure.run("docker-compose", *words, directory=self.directory)

    def up(self) -> dict[str, str]:
        """Start the containers, wait until they are healthy, and return their addresses by their host names."""
        with ThreadPoolExecutor(1) as executor:
            starting = executor.submit(self.compose, "up", "--wait", "--wait-timeout=300")

            def check_health() -> bool:
                for container in self.podman.run("ps", "--quiet").split():
                    self.podman.is_healthy(container)
                return starting.done()

            wait_for(check_health, "Compose to end", 400)
            starting.result()
        containers = map(self.podman.inspect, self.podman.run("ps", "--quiet").split())
        return {
            container["Config"]["Hostname"]: container["NetworkSettings"]["Networks"]["discovery_default"]["IPAddress"]
            for container in containers
        }


@pytest.fixture
def project(podman: Podman) -> Iterator[Project]:
    project = Project(podman, podman.enclosure.directory / "project")
    project.directory.mkdir()
    shutil.copy(PACKAGING / "compose.yaml", project.directory)
    (commands,) = re.findall(
        r"(?s)### Docker Compose.*?```bash\n(.*?)docker compose up --wait\n```", (DOCS / "start/install.md").read_text()
    )
    # The operator is not root.
    script = f"id() {{ echo {USER}; }}\n{commands}chown -R {USER}:{USER} ."
    podman.enclosure.run("sh", "-ec", script, directory=project.directory)
    yield project
    print(project.compose("logs", "--tail=40"))
    project.compose("down", "--volumes", "--timeout=0")


@pytest.mark.long
@needs("dig")
def test_compose_cluster_keeps_its_data_at_new_addresses(podman: Podman, project: Project) -> None:
    client = ClientAgent(podman.enclosure, "127.0.0.1", project.directory)
    used: set[str] = set()

    def start() -> None:
        addresses = project.up()
        assert not used & set(addresses.values())
        used.update(addresses.values())
        client.wait_for_cluster({name: addresses[name] for name in SERVERS}, {"client": addresses["client"]})
        client.check_protection(SERVERS)

    def check_data() -> None:
        wait_for(lambda: client.read("/v1/kv/greeting?raw") == "hello", "the value")
        wait_for(lambda: client.resolve("web.service.consul", "-p8600") == ["192.0.2.1"], "DNS over UDP")
        wait_for(lambda: client.resolve("web.service.consul", "-p8600", "+tcp") == ["192.0.2.1"], "DNS over TCP")

    start()
    assert b"<title>" in client.request("GET", "/ui/")
    assert project.compose("exec", "-T", "server-1", "stat", "-c%u", "/proc/1", "/var/lib/discovery").split() == [str(USER)] * 2
    client.register("web", "192.0.2.1")
    wait_for(lambda: client.request("PUT", "/v1/kv/greeting", "hello"), "a write")
    check_data()
    for stops in (["down"], ["kill", "down"]):
        for stop in stops:
            project.compose(stop)
        start()
        check_data()
    project.compose("down", "--volumes")
    assert podman.run("volume", "ls", "--quiet").split() == []
