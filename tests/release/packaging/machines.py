"""A Debian machine with its own kernel and systemd, in QEMU with software emulation.

QEMU runs in a network namespace of its own, and forwards two ports of that namespace to the machine: the agent's HTTP port, and a
port at which a shell of root reads commands. Nothing else reaches the machine, and the machine reaches nothing.
"""

import http.client
import json
import platform
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.compatibility.upgrade.releases import export_commit
from tests.framework.namespaces import moved_into, package_registries
from tests.framework.paths import ROOT
from tests.release import PREVIOUS_COMMIT

from .builds import require, require_debian
from .debian_root import bootstrap, run
from .kubelets import wait_for

ADDRESS: Final = "10.0.2.15"
"""Address that QEMU's network expects the machine to have."""
WAIT_SECONDS: Final = 600
"""Longest time for one step. Emulation is more than ten times slower than the host."""
_QEMU: Final = "qemu-system-x86_64"
_PACKAGES: Final = ("linux-image-cloud-amd64", "tiny-initramfs", "systemd-sysv", "systemd-resolved", "udev", "dbus", "kmod")
_TOOLS: Final = ("sudo", "curl", "iputils-ping")
_SHELL_PORT: Final = 2222
_HTTP_PORT: Final = 8500
_BOOTED: Final = "the test machine has booted"
_FILES: Final = {
    "etc/hostname": "machine",
    "etc/hosts": "127.0.0.1 localhost machine",
    "etc/systemd/network/qemu.network": f"[Match]\nType=ether\n[Network]\nAddress={ADDRESS}/24\nLinkLocalAddressing=no",
    "etc/systemd/system/shell.socket": f"[Socket]\nListenStream={_SHELL_PORT}\nAccept=yes\n[Install]\nWantedBy=sockets.target",
    "etc/systemd/system/shell@.service": "[Service]\nExecStart=-/bin/bash\nStandardInput=socket\nWorkingDirectory=/root",
    "etc/systemd/system/booted.service": (
        "[Unit]\nWants=network-online.target\nAfter=network-online.target\n"
        f"[Service]\nExecStart=/bin/echo {_BOOTED}\nStandardOutput=file:/dev/ttyS0\n[Install]\nWantedBy=multi-user.target"
    ),
}
_UNUSED_UNITS: Final = ("getty.target", "timers.target", "e2scrub_reap.service", "systemd-logind.service")


def prepare_system(directory: Path) -> None:
    """Create a Debian system in `root`, and packages of this tree and the previous release in `current` and `previous`."""
    require(_QEMU, "git", "mkfs.ext4", "objdump")
    if platform.machine() != "x86_64":
        pytest.skip("the emulated machine is x86-64, and packages can be built only for the host's architecture")
    suite, mirror = require_debian()
    source = directory / "previous-source"
    source.mkdir()
    export_commit(PREVIOUS_COMMIT, source)
    with package_registries(), ThreadPoolExecutor() as threads:
        system = threads.submit(bootstrap, directory / "root", suite, mirror, *_PACKAGES, *_TOOLS)
        for name, project in (("current", ROOT), ("previous", source)):
            run("env", f"PYTHON={sys.executable}", project / "scripts/release", "--deb", directory / name)
        system.result()


def create_disk(directory: Path, disk: Path) -> None:
    """Write a disk with the results of `prepare_system` in `directory`. The two directories with packages are in `/root`."""
    root = directory / "root"
    for name, text in _FILES.items():
        (root / name).write_text(f"{text}\n")
    run("systemctl", f"--root={root}", "enable", "systemd-networkd", "shell.socket", "booted")
    run("systemctl", f"--root={root}", "mask", *_UNUSED_UNITS)
    run("cp", "--recursive", directory / "current", directory / "previous", root / "root")
    run("mkfs.ext4", "-q", "-d", root, disk, "3G")


class Machine:
    """Machine that uses the file `disk`. `root` is the directory with its kernel."""

    def __init__(self, root: Path, disk: Path) -> None:
        self.root, self.disk, self.console = root, disk, disk.with_suffix(".log")
        self.token = ""
        """Token for `request`."""
        self._qemu: subprocess.Popen[bytes] | None = None

    def boot(self) -> None:
        """Switch the machine on, and wait until it accepts commands."""
        [kernel] = self.root.glob("boot/vmlinuz-*")
        forwards = ",".join(f"hostfwd=tcp:127.0.0.1:{port}-{ADDRESS}:{port}" for port in (_SHELL_PORT, _HTTP_PORT))
        command = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", _QEMU]
        command += ["-accel", "tcg", "-m", "1536", "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"]
        # This kernel contains the driver for NVMe, so it needs no initial RAM disk.
        command += ["-kernel", str(kernel), "-device", "nvme,drive=disk,serial=1", "-device", "virtio-rng-pci"]
        command += ["-append", "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off cryptomgr.notests panic=-1"]
        # No cache mode can preserve the machine's page cache, which is in QEMU's memory. This one spares the host's disk.
        command += ["-drive", f"file={self.disk},format=raw,if=none,id=disk,cache=unsafe"]
        command += ["-nic", f"user,model=virtio-net-pci,restrict=on,ipv6=off,{forwards}"]
        with self.console.open("wb") as output:
            self._qemu = qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        wait_for(lambda: _BOOTED in self._read_console() or qemu.poll() is not None, "the boot", WAIT_SECONDS)
        assert qemu.poll() is None, self._read_console()

    def _read_console(self) -> str:
        return self.console.read_text(errors="replace")

    def cut_power(self) -> None:
        """Kill QEMU, so that the machine loses all data that it has not written to its disk."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()

    def shut_down(self) -> None:
        """Let systemd stop the machine, and wait until it is off."""
        assert self._qemu is not None
        with self._connect(_SHELL_PORT) as connection:
            connection.sendall(b"systemctl start --no-block poweroff.target\n")
            self._qemu.wait(WAIT_SECONDS)

    def _connect(self, port: int) -> socket.socket:
        assert self._qemu is not None
        with moved_into(f"/proc/{self._qemu.pid}/ns/net"):
            return socket.create_connection(("127.0.0.1", port), WAIT_SECONDS)

    def run(self, script: str) -> str:
        """Run shell commands as root, and return their output and errors. All commands must succeed."""
        with self._connect(_SHELL_PORT) as connection, connection.makefile(errors="replace") as answer:
            connection.sendall(f'(set -eo pipefail\n{script}\n) </dev/null 2>&1; printf "\\n$?"; exit\n'.encode())
            output, _, status = answer.read().rpartition("\n")
        assert status == "0", f"{script}\nended with {status}:\n{output[-5000:]}"
        return output.strip()

    def request(self, method: str, path: str, body: object = None) -> bytes:
        """Send a request to the agent, with `body` as JSON. Raises `OSError` unless the whole answer arrives with status 200."""
        with closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = self._connect(_HTTP_PORT)
            try:
                connection.request(method, path, None if body is None else json.dumps(body), {"X-Consul-Token": self.token})
                response = connection.getresponse()
                content = response.read()
            except http.client.HTTPException as error:
                raise OSError(f"{path}: {error!r}") from error
        if response.status != 200:
            raise OSError(f"{path}: {response.status} {content!r}")
        return content

    def read(self, path: str) -> Any:
        return json.loads(self.request("GET", path))


@contextmanager
def run_machine(root: Path, original: Path, disk: Path) -> Iterator[Machine]:
    """Boot a machine from `disk`, a new copy of the disk `original`. Cut its power after the block."""
    run("cp", "--sparse=always", original, disk)
    machine = Machine(root, disk)
    try:
        machine.boot()
        yield machine
    finally:
        machine.cut_power()
        disk.unlink(missing_ok=True)
