"""The container image, and containers that run in a copy of its root folder with their own processes and network."""

import json
import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.cluster.agents import until
from tests.namespaces import package_registries

from .debian_root import DebianRoot, run


class Image(NamedTuple):
    root: Path
    entry_point: list[str]
    command: list[str]
    health_check: list[str]


def build_image(base_root: Path, context: Path, folder: Path) -> Image:
    """Run the steps of the container file in `context`, with a base image made of `base_root`."""
    buildah = ["env", "BUILDAH_ISOLATION=chroot", "BUILDAH_FORMAT=docker", "buildah", "--storage-driver=vfs"]
    buildah += [f"--root={folder}/images", f"--runroot={folder}/containers"]
    base = run(*buildah, "from", "scratch").strip()
    run("cp", "--archive", "--link", "--no-target-directory", base_root, run(*buildah, "mount", base).strip())
    run(*buildah, "commit", "--rm", base, "base")
    with package_registries():
        run(*buildah, "build", "--pull-never", "--build-arg=BASE=localhost/base", "--tag=discovery", context)
    config = json.loads(run(*buildah, "inspect", "--type=image", "discovery"))["Docker"]["config"]
    assert not config["User"]
    root = run(*buildah, "mount", run(*buildah, "from", "--pull-never", "discovery").strip()).strip()
    return Image(Path(root), config["Entrypoint"], config["Cmd"], config["Healthcheck"]["Test"][1:])


class Container:
    """Container whose interface `eth0` has the address 192.0.2.1."""

    def __init__(self, image: Image, folder: Path) -> None:
        self.image = image
        self.root = DebianRoot(image.root, folder / "root").path
        self.root.chmod(0o755)
        self.environment = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin"}
        self.user = "0:0"
        self._folder = folder
        self._log = folder / "container.log"
        self._process: subprocess.Popen[bytes] | None = None
        (self.root / "etc/hosts").unlink(missing_ok=True)
        (self.root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        self._setup = [
            "ip link add eth0 type veth peer name outside",
            "ip address add 192.0.2.1/24 dev eth0",
            *(f"ip link set {name} up" for name in ("lo", "eth0", "outside")),
            f"mount -t proc proc {self.root}/proc",
            f"mount --rbind /dev {self.root}/dev",
        ]

    def mount(self, target: str, mode: str = "rw") -> Path:
        """Return a new folder of root that appears at `target`, as Docker creates it for a bind mount."""
        source = self._folder / target.replace("/", "_")
        source.mkdir(mode=0o755)
        (self.root / target.lstrip("/")).mkdir(exist_ok=True)
        self._setup.append(f"mount --bind -o {mode} {source} {self.root}{target}")
        return source

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run the container to its end. `stdout` of the result has both streams."""
        return subprocess.run(self._wrap(command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)

    def start(self, *command: str) -> None:
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(self._wrap(command), stdout=log, stderr=log)

    def execute(self, *command: str) -> str:
        """Run a program that must succeed in the running container, without the entry point, and return its output."""
        return run(*self._enter(), *command)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            assert self._process is not None
            assert self._process.poll() is None, self._log.read_text()
            # Before the first output, the process may not be in its root folder yet.
            if not self._log.read_text():
                return False
            return subprocess.run([*self._enter(), *self.image.health_check], capture_output=True, check=False).returncode == 0

        until(is_healthy, "the health check to pass", 120)

    def signal(self, number: signal.Signals) -> None:
        os.kill(self._find_first_process(), number)

    def wait(self) -> None:
        assert self._process is not None
        self._process.wait(120)

    def remove(self) -> None:
        if self._process is not None and self._process.poll() is None:
            # The end of the first process ends all others. The kernel forgets `unshare --kill-child` when the user changes.
            self.signal(signal.SIGKILL)
            self._process.wait()
        shutil.rmtree(self.root)

    def _find_first_process(self) -> int:
        assert self._process is not None
        return int(Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text())

    def _enter(self) -> list[str]:
        return ["nsenter", f"--target={self._find_first_process()}", "--mount", "--net", "--pid", "--root", "--wd", *self._env()]

    def _env(self) -> list[str]:
        return ["env", "-i", *(f"{name}={value}" for name, value in self.environment.items())]

    def _wrap(self, command: tuple[str, ...]) -> list[str]:
        inside = [
            "chroot",
            f"--userspec={self.user}",
            str(self.root),
            *self._env(),
            *self.image.entry_point,
            *(command or self.image.command),
        ]
        script = "; ".join([*self._setup, f"exec {shlex.join(inside)}"])
        return ["unshare", "--mount", "--net", "--pid", "--fork", "sh", "-ec", script]
