"""Podman in an enclosure, and its containers."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from .enclosure import Enclosure, run_enclosure
from .kubelets import REPOSITORY, TAG, wait_for

PROGRAMS = ("podman", "conmon", "crun", "iptables", "/usr/lib/podman/netavark", "/usr/lib/podman/aardvark-dns")
_SOCKET = "unix:///run/podman.sock"
_STORAGE = """
[storage]
driver = "overlay"
graphroot = "{directory}/storage"
runroot = "/run/containers/storage"
"""
_SETTINGS = """
[containers]
cgroups = "disabled"
# Root may be missing the permission to raise limits.
default_ulimits = ["nofile=4096:4096", "nproc=32768:32768"]
log_driver = "k8s-file"
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""


class Podman:
    def __init__(self, enclosure: Enclosure) -> None:
        self.enclosure = enclosure

    def run(self, *words: str | Path, check: bool = True) -> str:
        return self.enclosure.run("podman", *words, check=check)

    def inspect(self, container: str) -> Any:
        return json.loads(self.run("container", "inspect", container))[0]

    def is_healthy(self, container: str) -> bool:
        """Run the health check. Without systemd, Podman never does that itself."""
        return not self.run("healthcheck", "run", container, check=False)


@contextmanager
def run_podman(directory: Path, image: Path) -> Iterator[Podman]:
    """Yield a Podman with Docker's API, which has the image of this archive as `discovery`."""
    (directory / "storage.conf").write_text(_STORAGE.format(directory=directory))
    (directory / "containers.conf").write_text(_SETTINGS)
    with run_enclosure(directory) as enclosure:
        enclosure.environment |= {
            "CONTAINERS_STORAGE_CONF": f"{directory}/storage.conf",
            "CONTAINERS_CONF": f"{directory}/containers.conf",
            "DOCKER_HOST": _SOCKET,
        }
        podman = Podman(enclosure)
        podman.run("load", "--input", image)
        podman.run("tag", f"{REPOSITORY}:{TAG}", "docker.io/library/discovery")
        with enclosure.running("podman", "system", "service", "--time=0", _SOCKET, log=directory / "service.log"):
            wait_for(lambda: "Server:" in podman.run(f"--url={_SOCKET}", "version", check=False), "the API of Podman")
            yield podman
    shutil.rmtree(directory / "storage")


class Result(NamedTuple):
    status: int
    output: str


class Container:
    """Container of the image. Change `environment` and `options` before it starts."""

    NAME = "tested"

    def __init__(self, podman: Podman, directory: Path) -> None:
        self.podman, self._directory = podman, directory
        self.environment: dict[str, str] = {}
        self.options: list[str] = []

    def mount(self, target: str, mode: str = "rw") -> Path:
        """Return a new directory of root that appears at `target`, as Docker creates it for a bind mount."""
        source = self._directory / target.replace("/", "_")
        source.mkdir(mode=0o755)
        self.options.append(f"--volume={source}:{target}:{mode}")
        return source

    def start(self, *command: str) -> None:
        variables = [f"--env={name}={value}" for name, value in self.environment.items()]
        self.podman.run("run", "--detach", "--replace", f"--name={self.NAME}", *variables, *self.options, "discovery", *command)

    def wait(self) -> Result:
        return Result(int(self.podman.run("wait", self.NAME)), self.read_log())

    def run(self, *command: str) -> Result:
        self.start(*command)
        return self.wait()

    def execute(self, *command: str) -> str:
        """Run a program that must succeed in the running container, without the entry point, and return its output."""
        return self.podman.run("exec", self.NAME, *command)

    def read_log(self) -> str:
        return self.podman.run("logs", self.NAME, check=False)

    def read_address(self) -> str:
        return str(self.podman.inspect(self.NAME)["NetworkSettings"]["IPAddress"])

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            assert self.podman.inspect(self.NAME)["State"]["Running"], self.read_log()
            return self.podman.is_healthy(self.NAME)

        wait_for(is_healthy, "the health check to pass")

    def signal(self, name: str) -> None:
        self.podman.run("kill", f"--signal={name}", self.NAME)

    def remove(self) -> None:
        self.podman.run("rm", "--force", "--time=0", "--volumes", "--ignore", self.NAME)
