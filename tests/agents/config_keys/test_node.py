"""Keys of the node, its addresses and its ports, as the catalog and the clients see them."""

import contextlib
import os
import socket
import ssl
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from dnslib import DNSRecord

from tests.framework.agents import Agent, fresh_address, run_agent
from tests.framework.certificates import Ca
from tests.framework.waiting import until

effect_of = pytest.mark.effect_of
NODE_ID = "0f3c7a52-9d41-4b6e-8a17-5c2e9b0d4f68"
SERVER = ("-server", "-bootstrap")


# --- Node ------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def described(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    settings = f"""-hcl=
        datacenter = "east" node_id = "{NODE_ID}" node_meta {{ rack = "r7" }} locality {{ region = "eu" zone = "eu-1" }}
        advertise_addr_ipv4 = "10.0.0.4" advertise_addr_ipv6 = "fd00::6" advertise_addr_wan = "127.0.0.99"
        advertise_addr_wan_ipv4 = "198.51.100.4" advertise_addr_wan_ipv6 = "2001:db8::6" tagged_addresses {{ vpn = "10.8.0.1" }}
        ports {{ sidecar_min_port = 31000 sidecar_max_port = 31001 }}
    """
    with run_agent(tmp_path_factory.mktemp("node"), "described", *SERVER, settings) as agent:
        yield agent


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        pytest.param(path, expected, marks=effect_of(key), id=key)
        for key, path, expected in (
            ("node_name", "Node", "described"),
            ("node_id", "ID", NODE_ID),
            ("datacenter", "Datacenter", "east"),
            ("node_meta", "Meta.rack", "r7"),
            ("locality.region", "Locality.Region", "eu"),
            ("locality.zone", "Locality.Zone", "eu-1"),
            ("advertise_addr_ipv4", "TaggedAddresses.lan_ipv4", "10.0.0.4"),
            ("advertise_addr_ipv6", "TaggedAddresses.lan_ipv6", "fd00::6"),
            ("advertise_addr_wan", "TaggedAddresses.wan", "127.0.0.99"),
            ("advertise_addr_wan_ipv4", "TaggedAddresses.wan_ipv4", "198.51.100.4"),
            ("advertise_addr_wan_ipv6", "TaggedAddresses.wan_ipv6", "2001:db8::6"),
            ("tagged_addresses", "TaggedAddresses.vpn", "10.8.0.1"),
        )
    ],
)
def test_catalog_shows_the_configured_node(described: Agent, path: str, expected: str) -> None:
    [value] = described.http("GET", "/v1/catalog/nodes")
    for name in path.split("."):
        value = value[name]
    assert value == expected


def test_dns_and_wan_pool_have_the_advertised_addresses(described: Agent) -> None:
    assert str(described.dns("described.node.east.consul").a.rdata) == "10.0.0.4"
    assert str(described.dns("described.node.consul", "AAAA").a.rdata) == "fd00::6"
    assert [member["Addr"] for member in described.http("GET", "/v1/agent/members?wan=1")] == ["127.0.0.99"]


@effect_of("ports.sidecar_min_port", "ports.sidecar_max_port")
def test_sidecars_get_only_ports_of_the_range(described: Agent) -> None:
    bodies = [{"Name": name, "Port": 80, "Connect": {"SidecarService": {}}} for name in "abc"]
    statuses = [described.status_of("PUT", "/v1/agent/service/register", body)[0] for body in bodies]
    assert [status == 200 for status in statuses] == [True, True, False]
    services = described.http("GET", "/v1/agent/services")
    assert {services[f"{name}-sidecar-proxy"]["Port"] for name in "ab"} == {31000, 31001}


@effect_of("data_dir", "pid_file")
def test_agent_writes_its_data_and_process_id(tmp_path: Path) -> None:
    with run_agent(tmp_path, "n1", *SERVER, f"-pid-file={tmp_path}/pid") as agent:
        assert (agent.data_dir / "node-id").read_text() == agent.http("GET", "/v1/catalog/nodes")[0]["ID"]
        assert int((tmp_path / "pid").read_text()) == getattr(agent.process, "pid", os.getpid())


def test_reload_keeps_the_name_and_address_of_the_node(tmp_path: Path) -> None:
    class Unnamed(Agent):
        def command(self) -> list[str]:
            return [word for word in super().command() if not word.startswith("-node=")]

    file = tmp_path / "node.hcl"
    file.write_text('node_name = "before"')
    agent = Unnamed(tmp_path, "n1", *SERVER, f"-config-file={file}").start()
    try:
        [before] = agent.ready().http("GET", "/v1/catalog/nodes")
        file.write_text('node_name = "after" advertise_addr = "127.0.0.99" locality { zone = "z" } node_meta { rack = "r8" }')
        agent.http("PUT", "/v1/agent/reload")
        [after] = until(lambda: agent.http("GET", "/v1/catalog/nodes?node-meta=rack:r8"), "the new metadata")
        for name in ("Node", "Address", "TaggedAddresses", "Locality"):
            assert after.get(name) == before.get(name)
        assert "restart the agent to apply it: option=node_name" in agent.log()
        assert "node_name" in agent.exchange("PUT", "/v1/agent/reload")[1]["X-Discovery-Warning"]
        file.write_text('node_name = "before"')
        assert "X-Discovery-Warning" not in agent.exchange("PUT", "/v1/agent/reload")[1]
    finally:
        agent.kill()


# --- Listeners -------------------------------------------------------------------------------------------------------

PORTS = {"dns": 18600, "http": 18500, "https": 18501, "grpc": 18502, "grpc_tls": 18503}
CLUSTER_PORTS = {"server": 18300, "serf_lan": 18301, "serf_wan": 18302}
HTTP_REQUEST = b"GET /v1/agent/services HTTP/1.0\r\n\r\n"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


def is_open(address: str, port: int) -> bool:
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection((address, port), timeout=10):
        return True
    return False


def speaks(protocol: str, address: str, port: int) -> bool:
    """Return whether the listener responds in the protocol of this key of `ports`."""
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection((address, port), timeout=15))
        if protocol in ("https", "grpc_tls"):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection = stack.enter_context(context.wrap_socket(connection))
        response = stack.enter_context(connection.makefile("rb"))
        if protocol == "dns":
            query = DNSRecord.question("n1.node.consul").pack()
            connection.sendall(len(query).to_bytes(2) + query)
            return bool(response.read(4)[2:] == query[:2])
        connection.sendall(HTTP_REQUEST if protocol.startswith("http") else HTTP2_PREFACE)
        # The first frame of HTTP/2 has the type 4, SETTINGS.
        return b" 200 " in response.readline() if protocol.startswith("http") else response.read(4)[3] == 4


def configure_ports(directory: Path) -> str:
    certificate, key = Ca(directory).issue("agent")
    ports = " ".join(f"{name} = {port}" for name, port in (PORTS | CLUSTER_PORTS).items())
    files = f'{{ cert_file = "{certificate}" key_file = "{key}" }}'
    return f"-hcl=ports {{ {ports} }} tls {{ https {files} grpc {files} }}"


@effect_of("bind_addr", "client_addr", *(f"ports.{name}" for name in PORTS | CLUSTER_PORTS))
def test_listeners_use_their_ports_and_the_common_addresses(tmp_path: Path) -> None:
    clients = [fresh_address(), fresh_address()]
    with run_agent(tmp_path, "n1", *SERVER, configure_ports(tmp_path), f'-hcl=client_addr = "{" ".join(clients)}"') as agent:
        for name, port in PORTS.items():
            assert all(speaks(name, address, port) for address in clients), name
            assert not is_open(agent.address, port), name
        for name, port in CLUSTER_PORTS.items():
            assert is_open(agent.address, port), name
            assert not is_open(clients[0], port), name


@effect_of("serf_lan", "serf_wan", *(f"addresses.{name}" for name in PORTS))
def test_listeners_use_their_own_addresses(tmp_path: Path) -> None:
    own = {name: fresh_address() for name in (*PORTS, "serf_lan", "serf_wan")}
    addresses = " ".join(f'{name} = "{own[name]}"' for name in PORTS)
    settings = f'-hcl=addresses {{ {addresses} }} serf_lan = "{own["serf_lan"]}" serf_wan = "{own["serf_wan"]}"'
    with run_agent(tmp_path, "n1", *SERVER, configure_ports(tmp_path), settings) as agent:
        for name, address in own.items():
            port = (PORTS | CLUSTER_PORTS)[name]
            assert speaks(name, address, port) if name in PORTS else is_open(address, port), name
            assert not is_open(agent.address, port), name


@effect_of("advertise_addr")
def test_other_agents_use_the_advertised_address_and_ports(tmp_path: Path) -> None:
    address = fresh_address()
    with run_agent(tmp_path, "s1", *SERVER, "-server-port=18300", "-serf-lan-port=18301") as server:
        flags = (f"-advertise={address}", f"-serf-lan-bind={address}", f"-retry-join={server.address}:18301")
        with run_agent(tmp_path, "c1", *flags) as client:
            assert client.http("GET", "/v1/catalog/node/c1")["Node"]["Address"] == address
            assert {member["Addr"] for member in server.http("GET", "/v1/agent/members")} == {server.address, address}


@pytest.fixture
def socket_file() -> Iterator[Path]:
    """Return a path that is short enough for a socket."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory, "http")


def create_socket_agent(directory: Path, file: Path, setting: str) -> Agent:
    return Agent(directory, "n1", "-dev", f'-hcl=ports {{ http = 18500 }} addresses {{ http = "unix://{file}" }} {setting}')


@effect_of("unix_sockets.mode")
def test_socket_file_has_the_configured_mode(tmp_path: Path, socket_file: Path) -> None:
    agent = create_socket_agent(tmp_path, socket_file, 'unix_sockets { mode = "741" }').start()
    try:
        agent.ready()
        assert stat.S_IMODE(socket_file.stat().st_mode) == 0o741
    finally:
        agent.kill()


@pytest.mark.parametrize(
    ("key", "owner"),
    [
        pytest.param("user", (4321, -1), marks=effect_of("unix_sockets.user")),
        pytest.param("group", (-1, 4321), marks=effect_of("unix_sockets.group")),
    ],
)
def test_socket_file_gets_its_owner_or_the_start_fails(
    tmp_path: Path, socket_file: Path, key: str, owner: tuple[int, int]
) -> None:
    agent = create_socket_agent(tmp_path, socket_file, f'unix_sockets {{ {key} = "4321" }}').start()
    (tmp_path / "probe").touch()
    try:
        os.chown(tmp_path / "probe", *owner)
    except OSError:
        # Only root may give a file to another user.
        assert agent.wait() == 1
        assert str(socket_file) in agent.log()
    else:
        agent.ready()
        assert getattr(socket_file.stat(), "st_uid" if key == "user" else "st_gid") == 4321
    finally:
        agent.kill()
