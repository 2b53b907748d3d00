"""`connect redirect-traffic` with the kernel's firewall. Plain sockets stand for the sidecar and the application."""

import select
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ipaddress import ip_network
from pathlib import Path

import pytest

from discovery.features.mesh.commands.connect_redirect import REDIRECT_TRAFFIC
from discovery.features.mesh.commands.redirect_rules import Redirection, build_script
from tests.framework.agents import HTTP_PORT, run_agent
from tests.framework.features.mesh.envoy import ACL, Mesh
from tests.framework.installed_programs import needs
from tests.framework.namespaces import as_user, moved_into
from tests.framework.network import Network, can_create_namespaces, network
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = [needs("nft"), pytest.mark.processes("other programs")]

POD, OUTSIDE = 0, 1
POD_V4, OUTSIDE_V4, POD_V6, OUTSIDE_V6 = "10.77.0.1", "10.77.0.2", "fd77::1", "fd77::2"
PROXY, APPLICATION, EXCLUDED = 1001, 1002, 1003
PORTS = ("-proxy-inbound-port=20000",)
SO_ORIGINAL_DST = 80


class Hosts(ExitStack):
    """A pod and another host. Each listens on a few ports, for IPv4 and IPv6."""

    def __init__(self, hosts: Network) -> None:
        super().__init__()
        self.network = hosts
        self._listeners: dict[socket.socket, str] = {}
        for host, name, address in ((POD, "pod", POD_V6), (OUTSIDE, "outside", OUTSIDE_V6)):
            hosts.configure(host, f"address add {address}/64 dev eth0 nodad")
            hosts.configure(host, "route add default dev eth0")
            for port in (22, 53, 8080, 8600, 9102, 15001, 15002, 20000, 21000, 21500, 21501):
                with moved_into(hosts.path(host)), as_user(PROXY if port >= 15001 else APPLICATION):
                    listener = socket.socket(socket.AF_INET6)
                self.enter_context(listener).bind(("::", port))
                listener.listen()
                self._listeners[listener] = f"{name}:{port}"

    def redirect(self, *flags: str) -> None:
        assert REDIRECT_TRAFFIC([f"-proxy-uid={PROXY}", f"-netns={self.network.path(POD)}", *flags]) == 0

    def nft(self, command: str) -> str:
        return subprocess.check_output([*self.network.prefix(POD), "nft", command], text=True)

    def open_socket(self, host: int, address: str, user: int = APPLICATION, kind: int = socket.SOCK_STREAM) -> socket.socket:
        with moved_into(self.network.path(host)), as_user(user):
            created = self.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind))
        created.settimeout(TIMEOUT_SECONDS)
        return created

    def connect(self, host: int, address: str, port: int, user: int = APPLICATION) -> tuple[str, socket.socket, socket.socket]:
        """Return the listener that a connection arrives at, and the sockets of its client and its server."""
        client = self.open_socket(host, address, user)
        client.connect((address, port))
        (listener,), _, _ = select.select(self._listeners, [], [], TIMEOUT_SECONDS)
        with as_user(PROXY if listener.getsockname()[1] >= 15001 else APPLICATION):
            server = self.enter_context(listener.accept()[0])
        server.settimeout(TIMEOUT_SECONDS)
        return self._listeners[listener], client, server

    def reach(self, host: int, address: str, port: int, user: int = APPLICATION) -> str:
        """Return the listener with which a client can exchange data, or `refused`."""
        try:
            name, client, server = self.connect(host, address, port, user)
        except ConnectionRefusedError:
            return "refused"
        assert can_send(client, server)
        assert can_send(server, client)
        return name


def can_send(sender: socket.socket, receiver: socket.socket) -> bool:
    """Return whether data arrives. Otherwise the sender gets a reset."""
    sender.send(b"x")
    readable, _, _ = select.select([sender, receiver], [], [], TIMEOUT_SECONDS)
    assert readable
    with suppress(ConnectionResetError):
        return receiver in readable and receiver.recv(1) == b"x"
    return False


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    if not can_create_namespaces():
        pytest.skip("needs the permission to create network namespaces")
    with network(2) as created, Hosts(created) as hosts:
        yield hosts


def test_connections_pass_the_sidecar_in_both_directions(hosts: Hosts, capsys: pytest.CaptureFixture[str]) -> None:
    hosts.redirect(*PORTS)
    assert capsys.readouterr().out == "Successfully applied traffic redirection rules\n"
    name, _, server = hosts.connect(POD, "240.0.0.1", 1234)
    original = struct.unpack("!2xH4s8x", server.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16))
    assert (name, original) == ("pod:15001", (1234, bytes([240, 0, 0, 1])))
    assert {hosts.reach(POD, address, 8080) for address in (OUTSIDE_V4, f"::ffff:{OUTSIDE_V4}", POD_V4)} == {"pod:15001"}
    assert {hosts.reach(POD, OUTSIDE_V4, port, user=0) for port in (53, 15001, 20000)} == {"pod:15001"}
    assert {hosts.reach(POD, address, 8080) for address in ("127.0.0.1", "127.0.0.2", "::1")} == {"pod:8080"}
    assert {hosts.reach(POD, address, 8080, PROXY) for address in (OUTSIDE_V4, OUTSIDE_V6)} == {"outside:8080"}
    assert {hosts.reach(OUTSIDE, POD_V4, port, PROXY) for port in (8080, 15001, 20000)} == {"pod:20000"}


def test_ipv6_cannot_avoid_the_sidecar(hosts: Hosts) -> None:
    assert (hosts.reach(POD, OUTSIDE_V6, 8080), hosts.reach(OUTSIDE, POD_V6, 8080)) == ("outside:8080", "pod:8080")
    hosts.redirect(*PORTS)
    assert {hosts.reach(POD, OUTSIDE_V6, port) for port in (8080, 20000)} == {"refused"}
    assert {hosts.reach(OUTSIDE, POD_V6, port) for port in (8080, 15001)} == {"refused"}
    assert hosts.reach(OUTSIDE, POD_V6, 20000) == "pod:20000"


def test_exclusions_apply_until_a_second_run_replaces_them(hosts: Hosts) -> None:
    hosts.redirect(*PORTS)
    rules = hosts.nft("list ruleset")
    hosts.redirect(*PORTS, "-exclude-inbound-port=22", "-exclude-outbound-port=8000:8080", f"-exclude-uid={EXCLUDED}")
    for pod, outside, otherwise in ((POD_V4, OUTSIDE_V4, "pod:15001"), (POD_V6, OUTSIDE_V6, "refused")):
        assert hosts.reach(OUTSIDE, pod, 22) == "pod:22"
        assert [hosts.reach(POD, outside, port) for port in (8080, 22)] == ["outside:8080", otherwise]
        assert hosts.reach(POD, outside, 22, EXCLUDED) == "outside:22"
    hosts.redirect(*PORTS, f"-exclude-outbound-cidr={OUTSIDE_V4}", "-exclude-outbound-cidr=fd77::/64")
    assert {hosts.reach(POD, address, 22) for address in (OUTSIDE_V4, OUTSIDE_V6)} == {"outside:22"}
    assert (hosts.reach(POD, "10.77.0.3", 8080), hosts.reach(OUTSIDE, POD_V4, 22)) == ("pod:15001", "pod:20000")
    hosts.redirect(*PORTS)
    assert hosts.nft("list ruleset") == rules


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize("sender", [0, 1], ids=["client", "server"])
def test_earlier_connections_end_unless_they_are_excluded(hosts: Hosts, is_tracked: bool, sender: int) -> None:
    if is_tracked:
        hosts.nft("add table inet other { chain input { type filter hook input priority 0; ct state new accept; }; }")
    direct = [hosts.connect(POD, OUTSIDE_V4, 8080)[1:], hosts.connect(OUTSIDE, POD_V4, 8080)[1:]]
    excluded = [hosts.connect(POD, OUTSIDE_V4, 8080, PROXY)[1:], hosts.connect(OUTSIDE, POD_V4, 22)[1:]]
    hosts.redirect(*PORTS, "-exclude-inbound-port=22")
    if is_tracked and sender == 1:
        # The application receives the response to its earlier request, but cannot send another one.
        client, server = direct.pop(0)
        assert can_send(server, client)
        with suppress(ConnectionError):
            assert not can_send(client, server)
    assert not any(can_send(each[sender], each[1 - sender]) for each in direct)
    assert all(can_send(each[sender], each[1 - sender]) for each in excluded)


def test_translation_by_another_table_cannot_avoid_the_sidecar(hosts: Hosts) -> None:
    hosts.redirect(*PORTS)
    for hook, address in (("prerouting", POD_V4), ("output", OUTSIDE_V4)):
        rules = f"type nat hook {hook} priority -150; tcp dport 80 dnat to {address}:8080;"
        hosts.nft(f"add table ip other {{ chain {hook} {{ {rules} }}; }}")
    assert (hosts.reach(OUTSIDE, POD_V4, 80), hosts.reach(POD, OUTSIDE_V4, 80)) == ("refused", "refused")


def test_closed_socket_of_the_sidecar_delivers_its_data(hosts: Hosts) -> None:
    hosts.redirect(*PORTS)
    _, client, server = hosts.connect(POD, OUTSIDE_V4, 8080, PROXY)
    client.setblocking(False)
    count = client.send(bytes(10_000_000))
    client.close()
    with server.makefile("rb") as stream:
        assert len(stream.read()) == count


@pytest.mark.parametrize(
    ("flags", "host", "expected"),
    [
        ([f"-consul-dns-ip={OUTSIDE_V4}"], OUTSIDE, "outside:53"),
        ([f"-consul-dns-ip={OUTSIDE_V4}", "-consul-dns-port=8600"], OUTSIDE, "outside:8600"),
        (["-consul-dns-port=8600"], POD, "pod:8600"),
    ],
)
def test_dns_queries_go_to_the_given_server(hosts: Hosts, flags: list[str], host: int, expected: str) -> None:
    hosts.redirect(*PORTS, *flags)
    assert hosts.reach(POD, "10.77.0.53", 53) == expected
    assert hosts.reach(POD, "127.0.0.53", 53) == ("pod:8600" if host == POD else "pod:53")
    assert hosts.reach(POD, OUTSIDE_V4, 53, PROXY) == "outside:53"
    server, client = (hosts.open_socket(each, "0.0.0.0", kind=socket.SOCK_DGRAM) for each in (host, POD))
    server.bind((OUTSIDE_V4 if host == OUTSIDE else "127.0.0.1", int(expected.partition(":")[2])))
    client.sendto(b"query", ("10.77.0.53", 53))
    server.sendto(b"response", server.recvfrom(100)[1])
    assert client.recvfrom(100) == (b"response", ("10.77.0.53", 53))


def test_proxy_id_selects_the_ports_with_central_defaults(
    hosts: Hosts, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with run_agent(tmp_path, "node", "-dev", ACL) as agent, Mesh(agent) as mesh:
        metrics = {"envoy_prometheus_bind_addr": "0.0.0.0:9102", "envoy_stats_bind_addr": "127.0.0.1:8080"}
        mesh.write("proxy-defaults", "global", Mode="transparent", Config=metrics)
        mesh.write("service-defaults", "web", TransparentProxy={"OutboundListenerPort": 15002})
        exposed = {"Paths": [{"Path": "/health", "LocalPathPort": 8080, "ListenerPort": 21500}], "Checks": True}
        mesh.add_service("web", Config={"bind_port": "21000"}, Expose=exposed)
        mesh.api("PUT", "agent/check/register", {"Name": "up", "ServiceID": "web", "HTTP": "http://[::1]:80", "Interval": "1h"})
        until(lambda: mesh.api("GET", "catalog/service/web-sidecar-proxy"), "the sidecar to be in the catalog")
        until(lambda: mesh.api("GET", "health/checks/web"), "the check to be in the catalog")
        flags = [f"-http-addr={agent.address}:{HTTP_PORT}", f"-token={mesh.create_token('web')}"]
        for source in ([], ["-node-name=node"]):
            hosts.nft("flush ruleset")
            hosts.redirect(*flags, "-proxy-id=web-sidecar-proxy", *source)
            assert hosts.reach(POD, OUTSIDE_V4, 80) == "pod:15002"
            assert [hosts.reach(OUTSIDE, POD_V4, port) for port in (8080, 9102, 21500)] == ["pod:21000", "pod:9102", "pod:21500"]
            assert hosts.reach(OUTSIDE, POD_V4, 21501) == "pod:21501"

        rules = hosts.nft("list ruleset")
        for config, arguments, error in (
            ({"bind_port": "1; flush ruleset"}, ["-proxy-id=web-sidecar-proxy"], "expected a whole number"),
            ({"bind_port": 65536}, ["-proxy-id=web-sidecar-proxy"], "is not a port"),
            ({"envoy_stats_bind_addr": ":1 accept"}, ["-proxy-id=web-sidecar-proxy"], "is not a valid address"),
            ({}, ["-proxy-id=web"], "is not a sidecar"),
            ({}, ["-proxy-id=unknown"], "404"),
            ({}, ["-proxy-id=web-sidecar-proxy", "-node-name=unknown"], "has no such service"),
        ):
            mesh.add_service("web", Config=config)
            assert REDIRECT_TRAFFIC([*flags, "-proxy-uid=1", f"-netns={hosts.network.path(POD)}", *arguments]) == 1
            assert error in capsys.readouterr().err
        assert hosts.nft("list ruleset") == rules


@pytest.mark.parametrize(
    ("flag", "error"),
    [
        ("-exclude-uid=0 accept; flush ruleset", "Invalid -exclude-uid"),
        ("-exclude-uid=4294967296", "Invalid -exclude-uid"),
        ("-exclude-inbound-port=22\nflush ruleset", "Invalid -exclude-inbound-port"),
        ("-exclude-inbound-port=", "Invalid -exclude-inbound-port"),
        ("-exclude-outbound-port=90:80", "expected the lower port first"),
        ("-exclude-outbound-cidr=fe80::1%a;flush ruleset", "has a zone"),
        ("-exclude-outbound-cidr=example.com", "Invalid -exclude-outbound-cidr"),
        ("-consul-dns-ip=::1", "Invalid -consul-dns-ip"),
        ("-proxy-outbound-port=65536", "is not a port"),
        ("-proxy-id=web", "Cannot specify both"),
        ("-netns=", "-netns is empty"),
        ("-netns=/missing", "The rules are unchanged"),
    ],
)
def test_invalid_flag_changes_no_rule(hosts: Hosts, flag: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    with moved_into(hosts.network.path(POD)):
        assert REDIRECT_TRAFFIC(["-proxy-uid=root", *PORTS, flag]) == 1
    assert error in capsys.readouterr().err
    assert hosts.nft("list ruleset") == ""


def test_zone_of_an_address_is_not_copied_into_the_rules() -> None:
    assert "flush" not in build_script(Redirection(1, 2, [3], networks=[ip_network("fe80::1%a;flush ruleset")]))
