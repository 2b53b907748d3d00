"""An application with Spring Cloud Consul (`spring/Shop.java`) at a client agent.

It has Spring's default settings, apart from its name and the addresses. Spring watches four directories of keys with one thread,
one after the other, and waits 55 s for each. Three of them are empty here, as is usual.
"""

import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.framework.agents import Agent, Cluster, fresh_address, running
from tests.framework.namespaces import package_registries
from tests.framework.waiting import until

SOURCE: Final = Path(__file__).parent / "spring"
PORT: Final = 8080
COLOR_KEY: Final = "config/application/color"

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (shutil.which("javac") and shutil.which("mvn")), reason="javac or mvn is not in PATH"),
]


class Shop(NamedTuple):
    """Running application, with the client agent that it uses and the server of that agent."""

    address: str
    client: Agent
    server: Agent

    def read(self, path: str) -> str:
        with urllib.request.urlopen(f"http://{self.address}:{PORT}{path}", timeout=15) as response:
            return response.read().decode()

    def wait_for_color(self, color: str, timeout: float) -> None:
        until(lambda: self.read("/color") == color, f"the color {color}", timeout)


def build(directory: Path) -> str:
    """Download the libraries, compile the application, and return its class path."""
    shutil.copytree(SOURCE, directory)
    with package_registries():
        subprocess.run(
            ["mvn", "--quiet", "dependency:copy-dependencies", "-DoutputDirectory=libraries"], cwd=directory, check=True
        )
    class_path = f"{directory}/classes:{directory}/libraries/*"
    subprocess.run(["javac", "-cp", class_path, "-d", "classes", "Shop.java"], cwd=directory, check=True)
    return class_path


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    directory = tmp_path_factory.mktemp("spring")
    class_path = build(directory / "shop")
    with running(Cluster(directory, 1, clients=1)) as cluster:
        shop = Shop(fresh_address(), cluster.clients[0], cluster.servers[0])
        assert shop.server.put(COLOR_KEY, b"red")
        settings = [
            "--spring.application.name=shop",
            "--spring.config.import=consul:",
            f"--spring.cloud.consul.host={shop.client.address}",
            f"--spring.cloud.consul.discovery.hostname={shop.address}",
            f"--server.address={shop.address}",
            f"--server.port={PORT}",
        ]
        with subprocess.Popen(["java", "-XX:TieredStopAtLevel=1", "-cp", class_path, "shop.Shop", *settings]) as process:
            try:
                shop.wait_for_color("red", timeout=180)
                yield shop
            finally:
                process.kill()


def test_spring_application_registers_and_passes_its_check(shop: Shop) -> None:
    [instance] = until(lambda: shop.server.http("GET", "/v1/health/service/shop?passing"), "a healthy instance", timeout=60)
    assert (instance["Node"]["Node"], instance["Service"]["Address"]) == (shop.client.name, shop.address)
    assert [check["Type"] for check in instance["Checks"] if check["ServiceName"]] == ["http"]


def test_spring_application_finds_another_service(shop: Shop) -> None:
    assert shop.read("/stock") == ""
    shop.server.http("PUT", "/v1/agent/service/register", {"Name": "stock", "Address": "127.0.0.9", "Port": 9000})
    assert until(lambda: shop.read("/stock"), "an instance of stock") == "http://127.0.0.9:9000"


def test_spring_application_sees_changed_setting_within_five_seconds(shop: Shop) -> None:
    # The first change may arrive before Spring has begun to watch. The later ones do not.
    for color in ("blue", "green", "yellow"):
        assert shop.server.put(COLOR_KEY, color.encode())
        shop.wait_for_color(color, timeout=5)
