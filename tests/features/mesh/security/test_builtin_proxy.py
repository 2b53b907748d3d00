"""The built-in proxy enforces what Envoy enforces, or refuses the connection. It uses a client agent with ACLs."""

import contextlib
import ssl
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from tests.framework.agents import Cluster, running
from tests.framework.features.mesh.builtin_proxy import Host, Proxy, create_context, echoes, fresh_port
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("child processes")

TO_API = fresh_port()
INTENTIONS = "service-intentions"
ALLOW_WEB = [{"Name": "web", "Action": "allow"}]
JWT = {"Providers": [{"Name": "login"}]}
AES_128, AES_256 = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"


class Setup(NamedTuple):
    cluster: Cluster
    host: Host
    mesh: Mesh
    api: Proxy
    api_port: int


@pytest.fixture(scope="module")
def shared_setup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setup]:
    cluster = Cluster(tmp_path_factory.mktemp("builtin"), 1, clients=1, flags=(ACL, "-hcl=connect { enabled = true }"))
    with storing_protections(), running(cluster), contextlib.ExitStack() as stack:
        host, mesh = Host(cluster.clients[0], stack, MANAGEMENT_TOKEN), Mesh(cluster.clients[0])
        mesh.api("PUT", "config", {"Kind": INTENTIONS, "Name": "api", "Sources": ALLOW_WEB})
        mesh.write("jwt-provider", "login", Issuer="a", JSONWebKeySet={"Local": {"Filename": "keys.json"}})
        mesh.write("proxy-defaults", "global", Config={"protocol": "http"})
        port = host.register("api")
        host.register("web", {"api": TO_API})
        api, _ = (host.start_proxy(f"-sidecar-for={name}", f"-token={mesh.create_token(name)}") for name in ("api", "web"))
        yield Setup(cluster, host, mesh, api, port)


@pytest.fixture
def setup(shared_setup: Setup) -> Iterator[Setup]:
    shared_setup.host.wait_until_allowed(TO_API)
    yield shared_setup
    shared_setup.host.wait_until_allowed(TO_API)


def test_jwt_requirement_refuses_connections(setup: Setup) -> None:
    setup.mesh.write(INTENTIONS, "api", Sources=ALLOW_WEB, JWT=JWT)
    setup.host.wait_until_denied(TO_API)
    setup.api.wait_for_log("JWT requirements")
    setup.mesh.write(INTENTIONS, "api", Sources=ALLOW_WEB)
    setup.host.wait_until_allowed(TO_API)
    with setup.mesh.entry(INTENTIONS, "*", Sources=ALLOW_WEB, JWT=JWT):
        setup.host.wait_until_denied(TO_API)


@pytest.mark.parametrize(
    ("kind", "fields", "reason"),
    [
        ("service-defaults", {"RateLimits": {"InstanceLevel": {"RequestsPerSecond": 1}}}, "RateLimits"),
        ("service-defaults", {"EnvoyExtensions": [{"Name": "builtin/ext-authz"}]}, "builtin/ext-authz"),
        ("service-defaults", {"EnvoyExtensions": [{"Name": "builtin/wasm"}]}, "builtin/wasm"),
        ("mesh", {"HTTP": {"SanitizeXForwardedClientCert": True}}, "SanitizeXForwardedClientCert"),
        ("mesh", {"HTTP": {"Incoming": {"RequestNormalization": {"MergeSlashes": True}}}}, "MergeSlashes"),
        ("mesh", {"TLS": {"Incoming": {"TLSMaxVersion": "TLSv1_1"}}}, "TLSMaxVersion"),
    ],
)
def test_missing_protection_refuses_connections(setup: Setup, kind: str, fields: dict, reason: str) -> None:
    with setup.mesh.entry(kind, "mesh" if kind == "mesh" else "api", **fields):
        setup.api.wait_for_log(reason)
        assert not setup.host.reaches(TO_API)


def test_protection_in_the_registration_refuses_connections(setup: Setup) -> None:
    host, to_vault = setup.host, fresh_port()
    host.set_intention("web", "vault", Action="allow")
    host.register("vault")
    proxy = host.start_proxy("-sidecar-for=vault", f"-token={MANAGEMENT_TOKEN}")
    host.start_proxy("-service=web", f"-upstream=vault:{host.agent.address}:{to_vault}", f"-token={MANAGEMENT_TOKEN}")
    host.wait_until_allowed(to_vault)
    host.register("vault", EnvoyExtensions=[{"Name": "builtin/lua", "Required": True}])
    proxy.wait_for_log("builtin/lua")
    assert not host.reaches(to_vault)


def test_tls_settings_of_the_mesh_apply_to_clients(setup: Setup) -> None:
    def negotiate(version: ssl.TLSVersion, ciphers: str = "DEFAULT") -> bool:
        context = create_context(setup.host, "web")
        context.minimum_version = context.maximum_version = version
        context.set_ciphers(ciphers)
        with contextlib.suppress(ssl.SSLError), setup.host.connect(setup.api_port) as plain, context.wrap_socket(plain) as tls:
            return echoes(tls)
        return False

    old, new = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
    until(lambda: negotiate(old), "TLS 1.2 to be accepted")
    with setup.mesh.entry("mesh", "mesh", TLS={"Incoming": {"TLSMinVersion": "TLSv1_3"}}):
        until(lambda: not negotiate(old), "TLS 1.2 to be rejected")
        assert negotiate(new)
        setup.mesh.write("mesh", "mesh", TLS={"Incoming": {"TLSMaxVersion": "TLSv1_2", "CipherSuites": [AES_256]}})
        until(lambda: not negotiate(new), "TLS 1.3 to be rejected")
        assert (negotiate(old, "ECDHE+AES256"), negotiate(old, "ECDHE+AES128")) == (True, False)


def test_tls_settings_of_the_mesh_apply_to_upstreams(setup: Setup) -> None:
    tls = {"Incoming": {"TLSMaxVersion": "TLSv1_2", "CipherSuites": [AES_256]}, "Outgoing": {"CipherSuites": [AES_128]}}
    with setup.mesh.entry("mesh", "mesh", TLS=tls):
        setup.host.wait_until_denied(TO_API)


@pytest.mark.parametrize(
    ("name", "fields"),
    [("api", {"MaxInboundConnections": 1}), ("web", {"UpstreamConfig": {"Defaults": {"Limits": {"MaxConnections": 1}}}})],
)
def test_connections_are_limited(setup: Setup, name: str, fields: dict) -> None:
    with setup.mesh.entry("service-defaults", name, **fields):
        with contextlib.ExitStack() as connections:
            until(lambda: echoes(connections.enter_context(setup.host.connect(TO_API))), "the first connection")
            setup.host.wait_until_denied(TO_API)
        setup.host.wait_until_allowed(TO_API)
