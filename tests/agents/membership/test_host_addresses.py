"""Addresses of the shared client from `init`, on hosts with several interfaces, only IPv6, or interfaces that appear late.

Host 0 of the network is the server, and host 1 is the client. Their `eth0` interfaces are connected.
"""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from discovery.cli.init.command import INIT
from discovery.features.migration.takeover.server_process import Overrides
from tests.framework.agents import START_SECONDS, Agent
from tests.framework.network import Network, can_create_namespaces, network
from tests.framework.waiting import until

SERVER, CLIENT, PUBLIC, BRIDGE = "10.77.0.1", "10.77.0.2", "11.0.0.6", "172.17.0.1"
RUNNING, WAITING = "Consul agent running!", "waiting for a route to the servers"
OLD_TEMPLATE = 'bind_addr = "{{ GetPrivateIP }}"'

pytestmark = [
    pytest.mark.processes("memory"),
    pytest.mark.skipif(not can_create_namespaces(), reason="needs permission to create network namespaces"),
]


class Host(Agent):
    """Agent with the files of `init`, on a host that has its own hosts file."""

    def __init__(self, directory: Path, hosts: Network, number: int) -> None:
        super().__init__(directory, f"host{number}")
        self.config_dir = directory / f"etc{number}"
        self.hosts_file = directory / f"hosts{number}"
        self.hosts_file.write_text("127.0.0.1 localhost\n")
        self.prefix = [*hosts.prefix(number), "sh", "-c", f'mount --bind {self.hosts_file} /etc/hosts && exec "$@"', "sh"]
        self._hosts, self._number = hosts, number

    def install(self, directory: str) -> None:
        self.config_dir.symlink_to(directory)
        for file in self.config_dir.glob("*.hcl"):
            file.write_text(file.read_text().replace("/etc/discovery", str(self.config_dir)).replace("/var/lib/discovery", "."))

    def command(self) -> list[str]:
        return [*self.program, "agent", f"-node={self.name}", f"-config-dir={self.config_dir}", f"-data-dir={self.data_dir}"]

    def configure(self, *commands: str) -> None:
        for command in commands:
            self._hosts.configure(self._number, command)

    def add_interface(self, name: str, address: str, kind: str = "veth") -> None:
        self.configure(f"link add {name} type {kind}" + (f" peer name {name}-peer" if kind == "veth" else ""))
        self.configure(*([f"link set {name}-peer up"] if kind == "veth" else []), f"link set {name} up")
        self.configure(f"addr add {address} dev {name}")

    def add_docker_and_internet(self) -> None:
        self.add_interface("docker0", f"{BRIDGE}/16", "bridge")
        self.add_interface("wan0", f"{PUBLIC}/24")
        self.configure("route add default via 11.0.0.1")

    def set_site(self, text: str) -> None:
        (self.config_dir / "site.hcl").write_text(text)

    def wait_for_log(self, text: str) -> str:
        until(lambda: text in self._read_new_log() or (self.process and self.process.poll()), text, START_SECONDS)
        assert text in self._read_new_log()
        return self._read_new_log()

    def wait_for_address(self) -> str:
        return self.wait_for_log(RUNNING).partition("Cluster Addr: ")[2].split()[0]

    def stop(self) -> None:
        self.signal(signal.SIGTERM)
        self.wait()

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [*self.prefix, sys.executable, "-m", "discovery", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    def examine_configuration(self) -> str:
        """Return the warnings and errors of `doctor` about the configuration."""
        report = json.loads(self.run("doctor", "-format=json", "-timeout=1s", *self.command()[-3:]).stdout)
        findings = [each for each in report if each["Topic"] == "configuration" and each["Level"] != "ok"]
        return "\n".join(f"{each['Text']} {each['Action']}" for each in findings)


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Host, Host]]:
    monkeypatch.chdir(tmp_path)
    with network(2) as created:
        pair = Host(tmp_path, created, 0), Host(tmp_path, created, 1)
        try:
            yield pair
        finally:
            for host in pair:
                host.kill()


@pytest.fixture
def client(hosts: tuple[Host, Host]) -> Host:
    return hosts[1]


def initialize(client: Host, *servers: str) -> None:
    assert INIT(list(servers)) == 0
    client.install("client")


def wait_until_in_catalog(server: Host, address: str) -> None:
    token = "-token-file=operator/management.token"
    until(lambda: f" {address} " in server.run("catalog", "nodes", token).stdout, f"{address} in the catalog", START_SECONDS)


def test_client_with_docker_and_public_default_route_advertises_its_address_toward_the_servers(hosts: tuple[Host, Host]) -> None:
    server, client = hosts
    client.add_docker_and_internet()
    initialize(client, SERVER)
    assert client.start().wait_for_address() == CLIENT
    listeners = subprocess.check_output([*client.prefix, "ss", "-Htuln", "sport = 8301"], text=True)
    assert {line.split()[4] for line in listeners.splitlines()} == {f"{CLIENT}:8301"}
    server.install(SERVER)
    server.start()
    wait_until_in_catalog(server, CLIENT)
    assert client.examine_configuration() == ""


@pytest.mark.parametrize("prefix", ["fd00::", "2600::"])
def test_cluster_with_only_ipv6(hosts: tuple[Host, Host], prefix: str) -> None:
    server, client = hosts
    for number, host in enumerate(hosts, 1):
        host.configure("-4 addr flush dev eth0", f"addr add {prefix}{number}/64 dev eth0 nodad")
    client.add_interface("docker0", "fd99::1/48", "bridge")
    initialize(client, f"{prefix}1")
    server.install(f"{prefix}1")
    server.start()
    assert client.start().wait_for_address() == f"{prefix}2"
    wait_until_in_catalog(server, f"{prefix}2")


def test_temporary_ipv6_address_is_not_advertised(client: Host) -> None:
    settings = "cd /proc/sys/net/ipv6/conf/eth0; echo 2 >use_tempaddr; echo 0 >accept_dad"
    subprocess.run([*client.prefix, "sh", "-ec", settings], check=True)
    client.configure("addr add 2600::2/64 dev eth0 nodad mngtmpaddr")
    route = [*client.prefix, "ip", "route", "get", "2600::1"]
    until(lambda: "src 2600::2 " not in subprocess.check_output(route, text=True), "the kernel to prefer a temporary address")
    initialize(client, "2600::1")
    assert client.start().wait_for_address() == "2600::2"


def test_ipv4_is_preferred_for_a_server_with_both_families(client: Host) -> None:
    client.configure("addr add fd00::2/64 dev eth0 nodad")
    client.hosts_file.write_text(f"fd00::1 server.example.com\n{SERVER} server.example.com\n")
    initialize(client, "server.example.com")
    assert client.start().wait_for_address() == CLIENT


def test_only_private_address_needs_neither_route_nor_names(client: Host) -> None:
    initialize(client, "server.example.com")
    assert client.start().wait_for_address() == CLIENT


def test_client_waits_for_a_late_interface_although_the_bridge_is_its_only_private_address(client: Host) -> None:
    client.add_docker_and_internet()
    client.configure("-4 addr flush dev eth0")
    initialize(client, SERVER)
    problem = f"{SERVER} would be reached from {PUBLIC}, expected a private address"
    assert problem in client.start().wait_for_log(WAITING)
    assert client.run("validate", f"-data-dir={client.data_dir}", str(client.config_dir)).returncode == 0
    assert problem in client.examine_configuration()
    client.configure(f"addr add {CLIENT}/24 dev eth0")
    assert client.wait_for_address() == CLIENT


def test_names_and_routes_are_needed_only_for_the_first_start(client: Host) -> None:
    client.add_interface("docker0", f"{BRIDGE}/16", "bridge")
    initialize(client, "server.example.com")
    assert "cannot resolve server.example.com" in client.start().wait_for_log(WAITING)
    client.stop()
    client.hosts_file.write_text("10.88.0.1 server.example.com\n")
    assert "10.88.0.1: Network is unreachable" in client.start().wait_for_log(WAITING)
    client.configure("route add 10.88.0.0/24 via 10.77.0.254")
    assert client.wait_for_address() == CLIENT
    client.hosts_file.write_text("")
    client.signal(signal.SIGHUP)
    assert "option changed" not in client.wait_for_log("configuration reloaded")
    client.stop()
    assert client.start().wait_for_address() == CLIENT


def test_ambiguous_routes_stop_the_client_with_the_candidates(client: Host) -> None:
    client.add_interface("eth1", "10.88.0.2/24")
    initialize(client, SERVER, "10.88.0.1", "10.88.0.3")
    assert client.start().wait(START_SECONDS) == 1
    assert f"{SERVER} is reached from {CLIENT}, 10.88.0.1 is reached from 10.88.0.2" in client.log()
    assert f"This machine has {CLIENT} (eth0), 10.88.0.2 (eth1). Set bind_addr" in client.log()


@pytest.mark.parametrize("leaves", ["false", "true"])
def test_new_files_keep_the_address_of_a_node_until_the_machine_loses_it(client: Host, leaves: str) -> None:
    client.add_docker_and_internet()
    initialize(client, SERVER)
    client.set_site(f"{OLD_TEMPLATE}\nleave_on_terminate = {leaves}")
    assert client.start().wait_for_address() == BRIDGE
    client.set_site(f"leave_on_terminate = {leaves}")
    client.signal(signal.SIGHUP)
    assert "option changed" not in client.wait_for_log("configuration reloaded")
    client.stop()

    assert client.start().wait_for_address() == BRIDGE
    warning = f"The agent uses {BRIDGE}, but this machine reaches the servers from {CLIENT}"
    assert warning in client.wait_for_log(RUNNING)
    assert warning in client.examine_configuration()
    client.stop()

    client.configure("link del docker0")
    assert client.start().wait_for_address() == CLIENT
    assert f"the address of this node has changed: old={BRIDGE} new={CLIENT}" in client.log()


def test_renamed_node_keeps_its_address(client: Host) -> None:
    client.add_interface("lan0", "192.168.1.5/24")
    initialize(client, SERVER)
    client.configure("-4 addr flush dev eth0")
    assert client.start().wait_for_address() == "192.168.1.5"
    client.stop()
    client.configure(f"addr add {CLIENT}/24 dev eth0")
    client.name = "renamed"
    assert client.start().wait_for_address() == "192.168.1.5"
    assert "Node name: 'renamed'" in client.log()


def test_restart_waits_for_the_late_interface_of_the_previous_address(client: Host) -> None:
    client.add_interface("lan0", "192.168.1.5/24")
    client.configure("route add default via 192.168.1.1")
    initialize(client, SERVER)
    assert client.start().wait_for_address() == CLIENT
    client.stop()
    client.configure("-4 addr flush dev eth0")
    assert f"The previous address {CLIENT} is missing" in client.start().wait_for_log(WAITING)
    client.signal(signal.SIGUSR2)
    assert client.wait() == 0
    client.start().wait_for_log(WAITING)
    client.configure(f"addr add {CLIENT}/24 dev eth0")
    assert client.wait_for_address() == CLIENT


@pytest.mark.parametrize("other", ["100.100.1.2/32", "fd00::6/64 nodad"])
def test_only_private_address_is_not_used_if_it_cannot_reach_the_servers(client: Host, other: str) -> None:
    client.add_interface("vpn0", other)
    client.configure("-4 addr flush dev eth0")
    client.hosts_file.write_text(f"{SERVER} server.example.com\n")
    initialize(client, "server.example.com")
    client.start().wait_for_log(WAITING)
    client.configure(f"addr add {CLIENT}/24 dev eth0")
    assert client.wait_for_address() == CLIENT


@pytest.mark.parametrize("names", [{"s1": "127.0.1.1"}, {"s1": PUBLIC, "s2": SERVER, "s3": "10.77.0.3"}])
def test_own_name_in_the_hosts_file_does_not_decide(client: Host, names: dict[str, str]) -> None:
    client.add_docker_and_internet()
    client.hosts_file.write_text("".join(f"{address} {name}.example.com\n" for name, address in names.items()))
    initialize(client, *(f"{name}.example.com" for name in names))
    assert client.start().wait_for_address() == CLIENT


@pytest.mark.parametrize(("advertised", "bound"), [("11.9.9.9", "192.168.1.5"), ("10.88.0.2", "10.88.0.2")])
def test_listener_follows_an_explicit_advertised_address(client: Host, advertised: str, bound: str) -> None:
    client.add_interface("lan0", "192.168.1.5/24")
    client.add_interface("eth1", "10.88.0.2/24")
    client.configure("route add default via 192.168.1.1")
    initialize(client, SERVER)
    client.set_site(f'advertise_addr = "{advertised}"')
    client.start().wait_for_log(RUNNING)
    assert f" {bound}:8301 " in subprocess.check_output([*client.prefix, "ss", "-Htln"], text=True)


def test_server_of_a_migration_keeps_its_temporary_ports(client: Host) -> None:
    assert INIT(["server.example.com"]) == 0
    client.install("server.example.com")
    overrides = Overrides(socket_path="http", joins=(), size=1, temporary_port=18300)
    message = Path("overrides.json")
    message.write_bytes(msgspec.json.encode(overrides))
    command = [*client.prefix, *client.program, "migrate", "run-server", *client.command()[-3:]]
    with message.open() as stdin, subprocess.Popen(command, stdin=stdin, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout
            assert f"{CLIENT} (LAN: 18301" in next(line for line in server.stdout if "Cluster Addr" in line)
        finally:
            server.kill()


def test_listen_address_on_a_late_bridge_is_reported_until_the_restart(client: Host) -> None:
    initialize(client, SERVER)
    client.set_site('client_addr = "127.0.0.1 {{ GetInterfaceIP `docker0` }}"')
    client.start().wait_for_log("finds no address")
    assert client.examine_configuration().count("finds no address") == 1
    client.add_interface("docker0", f"{BRIDGE}/16", "bridge")
    assert "When the agent started: client_addr: a template" in client.examine_configuration()
    client.stop()
    assert f"[127.0.0.1 {BRIDGE}]" in client.start().wait_for_log(RUNNING)
    assert "finds no address" not in client.examine_configuration()
