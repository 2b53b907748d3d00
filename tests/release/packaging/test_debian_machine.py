"""The Debian package and its unit on a machine with systemd: the steps of docs/start/install.md, and power failures."""

import itertools
import json
import random
import re
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from discovery import __version__
from tests.compatibility.upgrade.releases import VERSION
from tests.framework.paths import ROOT
from tests.framework.plugins.tiers import split_cases

from .kubelets import wait_for
from .machines import ADDRESS, WAIT_SECONDS, Machine, create_disk, prepare_system, run_machine

INSTALL_PAGE = (ROOT / "docs/start/install.md").read_text()
UNIT = (ROOT / "packaging/discovery.service").read_text()
SETTINGS = {"addresses": {"http": "0.0.0.0"}, "enable_local_script_checks": True}
"""Additions to the configuration of `init`. The test sends its requests from outside the machine."""
FREQUENT_SNAPSHOTS = {
    "raft_snapshot_threshold": 10,
    "raft_snapshot_interval": "5s",
    "raft_trailing_logs": 10,
    "backup": {"interval": "5s"},
}
SCRIPTS = {
    "Write to another directory": "touch /mnt/backups/file",
    "Listen on a port below 1024": "perl -MIO::Socket::INET -e 'IO::Socket::INET->new(LocalPort => 54, Listen => 1) or die $!'",
    "Run ping": "ping -c 1 127.0.0.1",
    "Read /home": "cat /home/file",
    "Use the shared /tmp": "cat /tmp/file",
    "Use a device": "head -c 1 /dev/shared-disk",
    # 159 is the number of adjtimex.
    "Read the clock status": "perl -e '$state = chr(0) x 512; syscall(159, $state) >= 0 or die $!'",
    "Use the Docker socket": "cat /srv/docker-file",
    "Run `sudo`": "sudo -n true",
}
"""A command that the sandbox blocks, for each override that the comments of the unit list, and for sudo."""
SCRIPT_FILES = """
install -d -o discovery /mnt/backups
touch /home/file /tmp/file
mknod -m 444 /dev/shared-disk b $(stat -c '%Hr %Lr' /dev/nvme0n1)
groupadd docker
install -m 640 -g docker /dev/null /srv/docker-file
echo 'discovery ALL=NOPASSWD: /usr/bin/true' >/etc/sudoers.d/discovery
"""
EXPECTED_WARNINGS = re.compile(
    "event loop was blocked|slow request|BootstrapExpect is set to 1|bootstrap = true|gossip snapshot is incomplete"
)
"""Warnings that are true: the emulated machine is slow, it is the only server, and the list of gossip members is not synced."""

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a directory with the results of `prepare_system`, and the disk `blank.img`, on which no package is installed yet."""
    directory = tmp_path_factory.mktemp("system")
    prepare_system(directory)
    create_disk(directory, directory / "blank.img")
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="module")
def server_disk(system: Path) -> Path:
    """Return the disk of a single server with the package of this tree."""
    with run_machine(system / "root", system / "blank.img", system / "installing.img") as machine:
        install_server(machine, "current")
        machine.shut_down()
        return machine.disk.rename(system / "server.img")


@pytest.fixture
def server(system: Path, server_disk: Path, tmp_path: Path) -> Iterator[Machine]:
    with run_machine(system / "root", server_disk, tmp_path / "disk.img") as machine:
        wait_for_leader(machine)
        yield machine


def read_block(page: str, heading: str) -> str:
    """Return the first block of commands after a heading."""
    return page.partition(f"# {heading}\n")[2].split("```")[1].partition("\n")[2]


def install_package(machine: Machine, directory: str) -> None:
    machine.run(f"cd {directory}\n{read_block(INSTALL_PAGE, 'Debian package')}")


def install_server(machine: Machine, directory: str) -> None:
    install_package(machine, directory)
    assert read_unit(machine, "ActiveState") == "inactive"
    machine.run(f"discovery init {ADDRESS}")
    configure(machine, "test", SETTINGS)
    machine.run(read_block(INSTALL_PAGE, "Run as a systemd service").replace("10.0.0.1", ADDRESS))
    wait_for_leader(machine)


def write_file(machine: Machine, path: str, text: str) -> None:
    machine.run(f"install -D -m 644 /dev/stdin {path} <<'END'\n{text}\nEND")


def configure(machine: Machine, name: str, settings: object) -> None:
    """Write a configuration file that overrides those of `init`."""
    write_file(machine, f"/etc/discovery/with-{name}.json", json.dumps(settings))


def override_unit(machine: Machine, *lines: str) -> None:
    """Do what `systemctl edit` does, and restart the agent."""
    write_file(machine, "/etc/systemd/system/discovery.service.d/override.conf", "\n".join(["[Service]", *lines]))
    machine.run("systemctl daemon-reload; systemctl restart discovery")
    wait_for_leader(machine)


def read_unit(machine: Machine, name: str) -> str:
    return machine.run(f"systemctl show --value --property={name} discovery")


def wait_for_leader(machine: Machine) -> None:
    def has_leader() -> bool:
        try:
            return bool(machine.read("/v1/catalog/nodes?consistent"))
        except OSError as error:
            # A server that notices the loss waits for an operator.
            assert "this server has no log" not in str(error), "acknowledged writes are lost"  # noqa: PT017
            raise

    machine.token = machine.token or machine.run("cat operator/management.token")
    try:
        wait_for(has_leader, "a leader", WAIT_SECONDS)
    except AssertionError as error:
        error.add_note(machine.run("journalctl --unit=discovery --lines=40"))
        raise


def store_data(machine: Machine) -> None:
    machine.request("PUT", "/v1/kv/greeting", "hello")
    machine.request("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "192.0.2.7"})


def check_data(machine: Machine) -> None:
    """Wait for the agent, and check that it has the data of `store_data`."""
    wait_for_leader(machine)
    assert machine.read("/v1/kv/greeting?raw") == "hello"
    assert machine.read("/v1/agent/service/web")["Address"] == "192.0.2.7"


def check_no_leftovers(machine: Machine) -> None:
    """Check that the bundle has only the installed package's files, because Python would import those of another release."""
    found, packaged = (set(machine.run(command).splitlines()) for command in ("find /usr/lib/discovery", "dpkg -L discovery"))
    assert found - packaged == set()


def wait_for_name(machine: Machine, name: str, address: str) -> None:
    wait_for(lambda: address in machine.run(f"getent hosts {name} || true"), f"the address of {name}", WAIT_SECONDS)


def test_service_resolves_reloads_and_survives_crash_reboot_and_removal(server: Machine) -> None:
    store_data(server)
    server.run(read_block((ROOT / "docs/guides/dns.md").read_text(), "Forward DNS with systemd-resolved"))
    wait_for_name(server, "web.service.consul", "192.0.2.7")

    process = read_unit(server, "MainPID")
    configure(server, "db", {"no_such_key": 1})
    server.run("if systemctl reload discovery; then exit 1; fi")
    configure(server, "db", {"service": {"name": "db", "address": "192.0.2.8", "token": server.token}})
    server.run("systemctl reload discovery")
    wait_for_name(server, "db.service.consul", "192.0.2.8")
    assert read_unit(server, "MainPID") == process

    server.run(f"kill -KILL {process}")
    check_data(server)
    assert read_unit(server, "NRestarts") == "1"

    server.shut_down()
    server.boot()
    check_data(server)
    wait_for_name(server, "web.service.consul", "192.0.2.7")

    server.run("apt-get purge --yes discovery; test ! -e /usr/lib/discovery")
    assert (read_unit(server, "LoadState"), read_unit(server, "MainPID")) == ("not-found", "0")
    install_package(server, "current")
    server.run("systemctl enable --now discovery")
    check_data(server)


def test_script_checks_need_the_documented_lines(server: Machine) -> None:
    def list_failures() -> dict[str, str]:
        results = {need: json.loads(server.request("PUT", f"/v1/agent/check/run/{ids[need]}")) for need in SCRIPTS}
        return {need: result["Output"] for need, result in results.items() if result["Status"] != "passing"}

    overrides = dict(re.findall(r"(?m)^#   (.*): +(.*)$", UNIT))
    assert [*overrides, "Run `sudo`"] == list(SCRIPTS)
    assert overrides["Write to another directory"] in read_block(INSTALL_PAGE, "Sandbox permissions")
    ids = {need: f"script-{number}" for number, need in enumerate(SCRIPTS)}
    checks = [{"name": ids[need], "args": ["sh", "-c", script], "interval": "1h"} for need, script in SCRIPTS.items()]
    server.run(SCRIPT_FILES)
    configure(server, "scripts", {"checks": checks})
    override_unit(server)
    assert list_failures().keys() == SCRIPTS.keys()

    lines = [line for override in overrides.values() for line in override.split(" and ")]
    override_unit(server, *lines)
    failures = list_failures()
    assert failures.keys() == {"Run `sudo`"}, failures

    [(first, last)] = re.findall(r"delete the lines from (\w+) to (\w+)", UNIT)
    server.run(f"sed '/^{first}=/,/^{last}=/d' /lib/systemd/system/discovery.service >/etc/systemd/system/discovery.service")
    override_unit(server)
    failures = list_failures()
    assert "Run `sudo`" not in failures, failures


def test_upgrade_and_rollback_restart_the_agent_with_its_data(system: Path, tmp_path: Path) -> None:
    with run_machine(system / "root", system / "blank.img", tmp_path / "disk.img") as machine:
        install_server(machine, "previous")
        store_data(machine)
        assert f"discovery-{VERSION.read_text().strip()} " in machine.run(". operator/env.sh; discovery members")
        install_package(machine, "current")
        check_data(machine)
        assert f"discovery-{__version__} " in machine.run(". operator/env.sh; discovery members")
        check_no_leftovers(machine)
        machine.run("dpkg --install previous/*.deb")
        check_no_leftovers(machine)
        check_data(machine)
        assert f"discovery-{VERSION.read_text().strip()} " in machine.run(". operator/env.sh; discovery members")
        assert read_unit(machine, "UnitFileState") == "enabled"
        # Both agents had to stop after dpkg had replaced their files.
        log = machine.run("journalctl --unit=discovery --output=cat")
        assert not re.search("Traceback|Failed with result", log), log


class Load:
    """Clients of a server, and the changes that the server has acknowledged to them."""

    def __init__(self, server: Machine) -> None:
        self.server = server
        self.keys: set[str] = set()
        self.services: set[str] = set()
        self.deregistered: set[str] = set()
        self._numbers = itertools.count()
        self._is_cut = False

    def _write(self) -> None:
        key = f"key-{next(self._numbers)}"
        self.server.request("PUT", f"/v1/kv/load/{key}", key)
        self.keys.add(key)

    def _register(self) -> None:
        """Register two services with a passing check each, and deregister the second one."""
        for _ in range(2):
            name = f"service-{next(self._numbers)}"
            self.server.request("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"TTL": "1h"}})
            self.services.add(name)
            self.server.request("PUT", f"/v1/agent/check/pass/service:{name}")
        self.services.remove(name)
        self.server.request("PUT", f"/v1/agent/service/deregister/{name}")
        self.deregistered.add(name)

    def _repeat(self, step: Callable[[], object]) -> None:
        try:
            while True:
                step()
        except OSError:
            if not self._is_cut:
                raise

    def run_until_power_cut(self, writes: int) -> None:
        """Run the clients, and cut the power while they work, after at least `writes` more writes and two registrations."""
        keys, services = len(self.keys) + writes, len(self.services) + 2
        steps = [self._write, self._write, self._register, lambda: self.server.request("GET", "/v1/snapshot")]
        self._is_cut = False
        with ThreadPoolExecutor(len(steps)) as threads:
            clients = [threads.submit(self._repeat, step) for step in steps]
            try:
                wait_for(
                    lambda: (len(self.keys) >= keys and len(self.services) >= services) or any(one.done() for one in clients),
                    "writes and registrations",
                    WAIT_SECONDS,
                )
            finally:
                self._is_cut = True
                self.server.cut_power()
        for client in clients:
            client.result()

    def check(self) -> None:
        """Check that the server has all acknowledged changes."""
        keys = {key.removeprefix("load/") for key in self.server.read("/v1/kv/?keys&consistent")}
        assert not self.keys - keys, "acknowledged writes are lost"
        services = set(self.server.read("/v1/agent/services"))
        checked = {check["ServiceID"] for check in self.server.read("/v1/agent/checks").values() if check["Type"] == "ttl"}
        assert not self.services - (services & checked), "acknowledged registrations are lost"
        assert not self.deregistered & services, "acknowledged deregistrations are lost"
        wait_for(lambda: set(self.server.read("/v1/catalog/services")) == {"consul", *services}, "the catalog", WAIT_SECONDS)


def cut_power_repeatedly(server: Machine, cuts: int) -> None:
    """Cut the power under load. After each boot, the agent must start at the first attempt, with all data and no alarm."""
    load, rng = Load(server), random.Random(0)
    alarms: list[str] = []
    for _ in range(cuts):
        load.run_until_power_cut(rng.randint(15, 45))
        server.boot()
        wait_for_leader(server)
        load.check()
        assert read_unit(server, "NRestarts") == "0"
        log = server.run("journalctl --boot --unit=discovery --output=cat")
        print(log)
        assert "[INFO]" in log
        alarms += [line for line in re.findall(r".*\[(?:WARN|ERROR)\].*", log) if not EXPECTED_WARNINGS.search(line)]
    assert alarms == []


@pytest.mark.parametrize("cuts", split_cases(long=[3], exhaustive=[10]))
def test_power_cuts_lose_nothing_that_was_acknowledged(server: Machine, cuts: int) -> None:
    configure(server, "snapshots", FREQUENT_SNAPSHOTS)
    override_unit(server)
    server.run("sync")
    cut_power_repeatedly(server, cuts)
    files = server.run("find /var/lib/discovery -type f").split()
    assert {".snapshot", ".snap"} <= {Path(file).suffix for file in files}, "the server has saved no snapshot, or no backup"


@pytest.mark.exhaustive
@pytest.mark.parametrize(("call", "lost"), [("fdatasync", "writes"), ("fsync", "registrations")])
def test_power_cuts_reveal_a_missing_sync(server: Machine, call: str, lost: str) -> None:
    """SQLite syncs the Raft log with fdatasync, and the agent syncs its other files with fsync."""
    # The call now does nothing, and reports success.
    override_unit(server, "SystemCallFilter=", f"SystemCallFilter=~{call}:0")
    server.request("PUT", "/v1/kv/greeting", "hello")
    server.run("sync")
    with pytest.raises(AssertionError, match=f"acknowledged {lost} are lost"):
        cut_power_repeatedly(server, 3)
