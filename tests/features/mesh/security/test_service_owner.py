"""What the owner of a service can do to others, with real Envoy. docs/operations/security-model.md summarizes the results.

The owner has the names that begin with `evil`. The gateway `exit` serves its service `evil`, and `db` of another owner. Its
service `evilapp` has a sidecar. The sidecar of `web` calls all three. The admin interface of `exit` is on loopback, and that of
`web` on a socket file.
"""

import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.agents.security.helpers import send
from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.features.mesh.envoy import ACL, REFUSED, Mesh, add_external, new_port
from tests.framework.installed_programs import find, needs
from tests.framework.waiting import until

pytestmark = [pytest.mark.processes("other programs"), needs("envoy")]

EVIL, APP, DB, EXPOSED, SIDECAR, SHARED = (new_port() for _ in range(6))
OWNER = """service_prefix "evil" { policy = "write" intentions = "write" }
    service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"""
GATEWAY = "".join(f'service "{name}" {{ policy = "write" }}\n' for name in ("exit", "evil", "db"))
LINKED = [{"Name": "evil"}, {"Name": "db"}]
READABLE = {"/ready", "/stats", "/stats/prometheus", "/clusters", "/listeners", "/certs", "/memory"}
DISGUISES = ("/config_dump?/ready", "/ready/../config_dump", "/stats/../config_dump?", "//config_dump", "/%63onfig_dump")


class OwnedMesh(Mesh):
    owner: str
    gateway_admin_port: int
    socket_file: str

    def create_policy_token(self, name: str, rules: str) -> str:
        self.api("PUT", "acl/policy", {"Name": name, "Rules": rules})
        return str(self.api("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"])

    def run_envoy(self, *flags: str) -> None:
        command = self.command(f"-envoy-binary={find('envoy')}", *flags, "--concurrency", "1")
        self.callback(self.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).kill)

    def put(self, path: str, body: object = None) -> None:
        """Send a request of the owner, which must succeed."""
        assert send(self.agent, path, self.owner, body) == 200

    def move_instance(self, host: str, port: int) -> None:
        """Give `evil` another address, after the gateway has dropped its current one."""
        self.api("PUT", "catalog/deregister", {"Node": "outside", "ServiceID": "evil"})
        self.expect(REFUSED, EVIL)
        service = {"Service": "evil", "Address": host, "Port": port}
        self.put("catalog/register", {"Node": "outside", "SkipNodeUpdate": True, "Service": service})

    def register_sidecar(self, **proxy: object) -> None:
        service = {"Kind": "connect-proxy", "Name": "evilapp-proxy", "Address": self.agent.address, "Port": SIDECAR}
        self.put("agent/service/register", service | {"Proxy": {"DestinationServiceName": "evilapp", **proxy}})

    def find_port(self, service: str) -> int:
        return int(self.api("GET", f"catalog/service/{service}")[0]["ServicePort"])


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OwnedMesh]:
    directory = tmp_path_factory.mktemp("owner")
    with OwnedMesh(Agent(directory, "dev", "-dev", ACL)) as mesh:
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready()
        mesh.owner = mesh.create_policy_token("owner", OWNER)
        # The directory of the test may be too long for the path of a socket.
        mesh.socket_file = f"{mesh.enter_context(tempfile.TemporaryDirectory())}/admin"
        mesh.write("service-intentions", "*", Sources=[{"Name": "web", "Action": "allow"}])
        mesh.write("terminating-gateway", "exit", Services=LINKED)
        for name in ("evil", "db"):
            add_external(mesh, name)
        upstreams = [mesh.upstream("evil", EVIL), mesh.upstream("evilapp", APP), mesh.upstream("db", DB)]
        mesh.add_service("web", Upstreams=[*upstreams, mesh.upstream("db", SHARED, Datacenter="dc1")])
        mesh.run_envoy("-sidecar-for=web", f"-token={mesh.create_token('web')}", f"-admin-bind=unix://{mesh.socket_file}", "--")
        mesh.register_sidecar()
        mesh.start_envoy("evilapp", "-proxy-id=evilapp-proxy", f"-token={mesh.owner}")
        token = mesh.create_policy_token("exit", GATEWAY + 'node "outside" { policy = "read" }')
        flags = ("-gateway=terminating", "-register", "-service=exit", f"-address={mesh.agent.address}:{new_port()}")
        address = directory / "admin-address"
        mesh.run_envoy(*flags, f"-token={token}", "-admin-bind=127.0.0.1:0", "--", "--admin-address-path", str(address))
        mesh.expect("db", DB)
        mesh.gateway_admin_port = int(address.read_text().rpartition(":")[2])
        yield mesh
        assert "Traceback" not in mesh.agent.log()


def assert_admin_is_read_only(mesh: Mesh, port: int) -> None:
    mesh.expect("LIVE\n", port, "/ready")
    assert {mesh.get(port, path)[:50] for path in ("/config_dump", "/server_info", *DISGUISES)} <= {"400", "403"}
    assert mesh.get(port, "/logging?level=info", "POST") == "403"


@pytest.mark.parametrize("host", ["127.0.0.1", pytest.param("localhost", marks=pytest.mark.long)])
def test_linked_instance_gets_no_secret_from_the_admin_interface(mesh: OwnedMesh, host: str) -> None:
    mesh.move_instance(host, mesh.gateway_admin_port)
    assert_admin_is_read_only(mesh, EVIL)


def test_sidecar_gets_no_secret_from_the_admin_interface_of_another(mesh: OwnedMesh) -> None:
    path = {"Path": "/config_dump", "LocalPathPort": mesh.gateway_admin_port, "ListenerPort": EXPOSED}
    mesh.register_sidecar(LocalServiceSocketPath=mesh.socket_file, Expose={"Paths": [path]})
    assert_admin_is_read_only(mesh, APP)
    mesh.expect("403", EXPOSED, "/config_dump")


def test_check_gets_no_secret_from_the_admin_interface(mesh: OwnedMesh) -> None:
    paths = {"ready": "ready", "dump": "config_dump?mask=bootstrap.dynamic_resources"}
    url = f"http://127.0.0.1:{mesh.gateway_admin_port}"
    checks = [{"CheckID": name, "HTTP": f"{url}/{path}", "Interval": "1s"} for name, path in paths.items()]
    mesh.put("agent/service/register", {"Name": "evilcheck", "Checks": checks})
    until(lambda: all(mesh.api("GET", "agent/checks")[name]["Output"] for name in paths), "the results of the checks")
    results = mesh.api("GET", "agent/checks")
    assert "LIVE" in results["ready"]["Output"]
    assert "x-consul-token" not in results["dump"]["Output"]


@pytest.mark.long
def test_admin_interface_refuses_all_other_paths_unless_the_operator_opens_them(mesh: OwnedMesh) -> None:
    port = new_port()
    mesh.add_service("open")
    flags = ("-sidecar-for=open", f"-token={mesh.create_token('open')}", f"-admin-bind={mesh.agent.address}:{port}")
    mesh.run_envoy(*flags, "--", "--config-yaml", "admin: {allow_paths: [{prefix: /}]}")
    mesh.expect("LIVE\n", port, "/ready")
    paths = set(re.findall(r"^  (/\S*?)(?: \(POST\))?:", mesh.get(port, "/help"), re.MULTILINE))
    assert paths > READABLE | {"/config_dump", "/quitquitquit"}
    usual = mesh.admin_ports["evilapp"]
    assert "403" not in {mesh.get(usual, path) for path in READABLE}
    for path in sorted(paths - READABLE):
        assert {mesh.get(usual, path, method) for method in ("GET", "POST")} == {"403"}, path


@pytest.mark.long
def test_gateway_connects_to_any_address_unless_the_link_verifies_it(mesh: OwnedMesh, tmp_path: Path) -> None:
    mesh.move_instance("127.0.0.1", mesh.find_port("db"))
    mesh.expect("db", EVIL)
    verified = {"Name": "evil", "CAFile": Ca(tmp_path).file, "SNI": "evil.example"}
    mesh.write("terminating-gateway", "exit", Services=[verified, {"Name": "db"}])
    try:
        mesh.expect(REFUSED, EVIL)
        assert mesh.get(DB) == "db"
    finally:
        mesh.write("terminating-gateway", "exit", Services=LINKED)


@pytest.mark.long
def test_sidecar_reaches_the_local_ports_of_its_machine(mesh: OwnedMesh) -> None:
    mesh.register_sidecar(LocalServiceAddress=mesh.agent.address, LocalServicePort=DB)
    mesh.expect("db", APP)


@pytest.mark.long
def test_sidecar_shares_the_port_of_another_on_its_machine(mesh: OwnedMesh) -> None:
    mesh.expect("db", SHARED)
    path = {"Path": "/ready", "LocalPathPort": mesh.gateway_admin_port, "ListenerPort": SHARED}
    mesh.register_sidecar(Expose={"Paths": [path]})
    mesh.expect("LIVE\n", SHARED, "/ready")


@pytest.mark.long
def test_sidecar_replaces_a_file_of_its_user_by_a_socket(mesh: OwnedMesh) -> None:
    file = Path(mesh.socket_file).with_name("other")
    file.touch()
    mesh.register_sidecar(Upstreams=[{"DestinationName": "evil", "LocalBindSocketPath": str(file)}])
    until(file.is_socket, "the socket")


@pytest.mark.long
def test_resolver_sends_callers_only_where_the_intentions_allow_them(mesh: OwnedMesh) -> None:
    mesh.move_instance("127.0.0.1", 1)
    mesh.put("config", {"Kind": "service-resolver", "Name": "evil", "Redirect": {"Service": "db"}})
    try:
        mesh.expect("db", EVIL)
        with mesh.entry("service-intentions", "db", Sources=[{"Name": "web", "Action": "deny"}]):
            mesh.expect(REFUSED, EVIL)
        mesh.expect("db", EVIL)
    finally:
        mesh.api("DELETE", "config/service-resolver/evil")


def test_own_intention_overrides_a_denial_for_all_destinations(mesh: OwnedMesh) -> None:
    def is_allowed(destination: str) -> bool:
        return bool(mesh.api("GET", f"connect/intentions/check?source=shop&destination={destination}")["Allowed"])

    mesh.api("PUT", "connect/intentions/exact?source=shop&destination=*", {"Action": "deny"})
    mesh.put("config", {"Kind": "service-intentions", "Name": "evilother", "Sources": [{"Name": "*", "Action": "allow"}]})
    assert is_allowed("evilother")
    assert not is_allowed("db")


def test_owner_gets_no_certificate_and_writes_no_entry_of_another_service(mesh: OwnedMesh) -> None:
    assert send(mesh.agent, "agent/connect/ca/leaf/web", mesh.owner, method="GET") == 403
    entries = [
        {"Kind": "service-defaults", "Name": "db"},
        {"Kind": "service-resolver", "Name": "db", "Redirect": {"Service": "evil"}},
        *({"Kind": "service-intentions", "Name": name, "Sources": [{"Name": "evil", "Action": "allow"}]} for name in ("db", "*")),
        *({"Kind": kind, "Name": "evil"} for kind in ("terminating-gateway", "ingress-gateway", "api-gateway", "http-route")),
        {"Kind": "proxy-defaults", "Name": "global"},
    ]
    assert {send(mesh.agent, "config", mesh.owner, entry) for entry in entries} == {403}
    gateway = {"Kind": "terminating-gateway", "Name": "exit", "ID": "evil-exit", "Port": 1}
    assert send(mesh.agent, "agent/service/register", mesh.owner, gateway) == 403
    assert send(mesh.agent, "internal/service-virtual-ip", mesh.owner, {"Service": "evil", "ManualVIPs": ["10.0.0.1"]}) == 403
