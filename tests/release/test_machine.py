"""The Debian package and its unit on a machine with systemd: the steps of docs/install.md."""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery import __version__

from .builds import PROJECT
from .kubelets import wait_for
from .machines import ADDRESS, WAIT_SECONDS, Machine, create_disk, prepare_system, run_machine

INSTALL_PAGE = (PROJECT / "docs/install.md").read_text()
SETTINGS = {"addresses": {"http": "0.0.0.0"}, "enable_local_script_checks": True}
"""Additions to the configuration of `init`. The test sends its requests from outside the machine."""
SCRIPTS = {
    "Write to another folder": "touch /mnt/backups/file",
    "Listen on a port below 1024": "perl -MIO::Socket::INET -e 'IO::Socket::INET->new(LocalPort => 54, Listen => 1) or die $!'",
    "Run `ping`": "ping -c 1 127.0.0.1",
    "Read files or check the free space": "cat /home/file",
    "Use files or sockets of other programs": "cat /tmp/file",
    "Use a device": "head -c 1 /dev/shared-disk",
    # 159 is the number of adjtimex.
    "Read the state of the clock": "perl -e '$state = chr(0) x 512; syscall(159, $state) >= 0 or die $!'",
    "Use the socket of Docker": "cat /srv/docker-file",
    "Run `sudo`": "sudo -n true",
}
"""A command that the unit forbids, for each row of the table "Allow more". The key is the beginning of the row."""
SCRIPT_FILES = """
install -d -o discovery /mnt/backups
touch /home/file /tmp/file
mknod -m 444 /dev/shared-disk b $(stat -c '%Hr %Lr' /dev/nvme0n1)
groupadd docker
install -m 640 -g docker /dev/null /srv/docker-file
echo 'discovery ALL=NOPASSWD: /usr/bin/true' >/etc/sudoers.d/discovery
"""

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a folder with the results of `prepare_system`, and the disk `blank.img`, on which no package is installed yet."""
    folder = tmp_path_factory.mktemp("system")
    prepare_system(folder)
    create_disk(folder, folder / "blank.img")
    yield folder
    shutil.rmtree(folder)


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


def install_package(machine: Machine, folder: str) -> None:
    machine.run(f"cd {folder}\n{read_block(INSTALL_PAGE, 'Debian package')}")


def install_server(machine: Machine, folder: str) -> None:
    install_package(machine, folder)
    assert read_unit(machine, "ActiveState") == "inactive"
    machine.run(f"discovery init {ADDRESS}")
    configure(machine, "test", SETTINGS)
    machine.run(read_block(INSTALL_PAGE, "Start the agent as a service").replace("10.0.0.11", ADDRESS))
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
    machine.token = machine.token or machine.run("cat operator/management.token")
    try:
        wait_for(lambda: machine.read("/v1/catalog/nodes?consistent"), "a leader", WAIT_SECONDS)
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


def wait_for_name(machine: Machine, name: str, address: str) -> None:
    wait_for(lambda: address in machine.run(f"getent hosts {name} || true"), f"the address of {name}", WAIT_SECONDS)


def test_service_resolves_reloads_and_survives_crash_reboot_and_removal(server: Machine) -> None:
    store_data(server)
    server.run(read_block((PROJECT / "docs/dns.md").read_text(), "Forward DNS with systemd-resolved"))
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

    table = INSTALL_PAGE.partition("| need | lines |\n|---|---|\n")[2].partition("\n\n")[0]
    rows = re.findall(r"(?m)^\| (.*) \| (.*) \|$", table)
    assert all(row.startswith(need) for need, (row, _) in zip(SCRIPTS, rows, strict=True))
    ids = {need: f"script-{number}" for number, need in enumerate(SCRIPTS)}
    checks = [{"name": ids[need], "args": ["sh", "-c", script], "interval": "1h"} for need, script in SCRIPTS.items()]
    server.run(SCRIPT_FILES)
    configure(server, "scripts", {"checks": checks})
    override_unit(server)
    assert list_failures().keys() == SCRIPTS.keys()

    lines = [line for _, cell in rows for line in re.findall(r"`(.*?)`", cell)]
    override_unit(server, *lines)
    failures = list_failures()
    assert failures.keys() == {"Run `sudo`"}, failures

    [(first, last)] = re.findall(r"delete the lines from `(\w+)` to `(\w+)`", INSTALL_PAGE)
    server.run(f"sed '/^{first}=/,/^{last}=/d' /lib/systemd/system/discovery.service >/etc/systemd/system/discovery.service")
    override_unit(server)
    failures = list_failures()
    assert "Run `sudo`" not in failures, failures


def test_upgrade_restarts_the_agent_with_its_data(system: Path, tmp_path: Path) -> None:
    with run_machine(system / "root", system / "blank.img", tmp_path / "disk.img") as machine:
        install_server(machine, "previous")
        store_data(machine)
        assert "discovery-0.3.0 " in machine.run(". operator/env.sh; discovery members")
        install_package(machine, "current")
        check_data(machine)
        assert f"discovery-{__version__} " in machine.run(". operator/env.sh; discovery members")
        assert read_unit(machine, "UnitFileState") == "enabled"
