"""Hostile config entries against real Envoy proxies. `web` and the gateway `edge` call the services `up`, `api` and `v1.up`.

The agent stores entries with `UNCHECKED` without a check of their values, as an older release or a snapshot does.
For the path `/rejected`, it builds a route that Envoy rejects.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.mesh.proxy_values import _VARIABLES
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import ACL, REFUSED, Mesh, new_port, request
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

pytestmark = [pytest.mark.processes("other programs"), needs("envoy")]

UP, API, DOTTED, EDGE = (new_port() for _ in range(4))
INTENTIONS = "service-intentions"
UNCHECKED = {"Meta": {"unchecked": "yes"}}
PROGRAM = """
import runpy
from discovery.features.mesh.entries import rules
from discovery.features.mesh.envoy import listeners, routes
listeners._MAX_HEADERS_KB = 10**6
check = rules.check_entry
rules.check_entry = lambda kind, entry: entry.get("Meta") or check(kind, entry)
build = routes.build_match
routes.build_match = lambda http: {} if http.path_prefix == "/rejected" else build(http)
runpy.run_module("discovery", run_name="__main__")
"""
LEAK = "%ENVIRONMENT(OTHER_SECRET)%"


def set_header(value: str, name: str = "Echo") -> dict:
    return {"RequestHeaders": {"Set": {name: value}}}


def route(match: dict | None = None, **destination: object) -> dict:
    return {"Routes": [{"Match": {"HTTP": match}, "Destination": destination}]}


def listen(**service: object) -> dict:
    return {"Listeners": [{"Port": EDGE, "Protocol": "http", "Services": [{"Name": "api"}, {"Name": "up", **service}]}]}


def permit(header: str) -> list[dict]:
    return [{"Name": "other", "Permissions": [{"Action": "allow", "HTTP": {"Header": [{"Name": header, "Exact": "1"}]}}]}]


@pytest.fixture(scope="module")
def shared_mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with Mesh(Agent(tmp_path_factory.mktemp("envoy"), "dev", "-dev", ACL)) as mesh:
        program, mesh.agent.program = mesh.agent.program, [sys.executable, "-c", PROGRAM]
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready().program = program
        mesh.write(INTENTIONS, "*", Sources=[{"Name": "*", "Action": "allow"}])
        mesh.write("proxy-defaults", "global", Config={"protocol": "http"})
        mesh.write("ingress-gateway", "edge", **listen())
        mesh.add_service("web", Upstreams=[mesh.upstream("v1.up", DOTTED), mesh.upstream("up", UP), mesh.upstream("api", API)])
        for service in ("up", "api"):
            mesh.add_service(service)
        for service in mesh.public_ports:
            mesh.start_envoy(service, f"-sidecar-for={service}", CONSUL_HTTP_TOKEN=mesh.create_token(service), OTHER_SECRET="x")
        flags = ("-gateway=ingress", "-register", "-service=edge", f"-address={mesh.agent.address}:{new_port()}")
        mesh.start_envoy("edge", *flags, f"-token={mesh.create_token('edge')}", OTHER_SECRET="x")
        yield mesh
        assert "Traceback" not in mesh.agent.log()


@pytest.fixture
def mesh(shared_mesh: Mesh) -> Iterator[Mesh]:
    """Require that all services are reachable, before the test and after its entries are removed."""
    expect_open(shared_mesh)
    yield shared_mesh
    expect_open(shared_mesh)


def expect_open(mesh: Mesh) -> None:
    for name, port in (("up", UP), ("api", API)):
        mesh.expect(name, port)
        mesh.expect(name, EDGE, Host=f"{name}.ingress.consul")


HEADER_CHANGES = [
    *map(set_header, (LEAK, f"%%{LEAK}", f"%PROTOCOL%{LEAK}", "%CEL(request.headers)%", "%REQ(cookie)%", "5%", "a\r\nb: c")),
    *(set_header("1", name) for name in (":path", "Host", "a\nb", "", "Content-Length", "X-Envoy-Retry-On")),
    {"ResponseHeaders": {"Add": {"a": "%FILE_CONTENT(/etc/passwd)%"}}},
    {"RequestHeaders": {"Remove": ["HOST"]}},
]
ROUTES = [
    route({"PathRegex": "("}),
    route({"Methods": ["("]}),
    route({"Header": [{"Name": "a\nb", "Present": True}]}),
    route({"QueryParam": [{"Name": "a" * 2000, "Present": True}]}),
    route({"PathPrefix": "/"}, PrefixRewrite="/ HTTP/1.1\r\n"),
    route(RetryOnStatusCodes=[2**40]),
]
BALANCERS = [
    {"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 2**32 - 1}},
    {"Policy": "ring_hash", "RingHashConfig": {"MinimumRingSize": 2**23}},
    {"Policy": "ring_hash", "RingHashConfig": {"MaximumRingSize": 2}},
    {"Policy": "maglev", "HashPolicies": [{"Field": "header", "FieldValue": "a\nb"}]},
    {"Policy": "maglev", "HashPolicies": [{"Field": "cookie", "FieldValue": "a", "CookieConfig": {"Path": "/;Domain=a"}}]},
]


def test_values_outside_the_lists_are_refused_on_write(mesh: Mesh) -> None:
    entries = [
        *(("service-router", fields) for fields in (*ROUTES, *(route(**changes) for changes in HEADER_CHANGES))),
        *(("service-splitter", {"Splits": [{"Weight": 100, **changes}]}) for changes in HEADER_CHANGES),
        *(("ingress-gateway", listen(**changes)) for changes in HEADER_CHANGES),
        *(("service-resolver", {"LoadBalancer": balancer}) for balancer in BALANCERS),
        ("service-router", {"routes": [{"destination": {"request_headers": {"add": {"a": LEAK}}}}]}),
        ("service-splitter", {"Splits": [{"Weight": 150}, {"Weight": -50, "Service": "api"}]}),
        ("service-defaults", {"ExternalSNI": "a\0b"}),
        ("mesh", {"TLS": {"Incoming": {"CipherSuites": ["ALL"]}}}),
        ("ingress-gateway", {"TLS": {"CipherSuites": ["ALL"]}}),
        (INTENTIONS, {"Sources": permit("a\nb")}),
    ]
    for kind, fields in entries:
        with pytest.raises(ValueError, match="config: 400"):
            mesh.write(kind, "up", **fields)
    body = {"SourceName": "other", "DestinationName": "up", "Permissions": permit("a\nb")[0]["Permissions"]}
    for method, path in (("PUT", "/exact?source=other&destination=up"), ("POST", "")):
        with pytest.raises(ValueError, match=": 400"):
            mesh.api(method, f"connect/intentions{path}", body)


def test_allowed_variables_are_expanded(mesh: Mesh) -> None:
    changes = set_header("5%% %PROTOCOL%%REQ(:METHOD)%")
    changes["ResponseHeaders"] = {"Add": {"all": "".join(f"%{name}%" for name in _VARIABLES)}}
    with mesh.entry("service-router", "up", **route(RequestTimeout="2562047h", **changes)):
        mesh.expect("up5% HTTP/1.1GET", UP)


def test_stored_variable_does_not_read_the_environment_of_callers(mesh: Mesh) -> None:
    for kind, fields in (
        ("service-router", route(**set_header(LEAK))),
        ("service-splitter", {"Splits": [{"Weight": 100, **set_header(LEAK)}]}),
    ):
        with mesh.entry(kind, "up", **fields, **UNCHECKED):
            mesh.expect(f"up{LEAK}", UP)
            mesh.expect(f"up{LEAK}", EDGE, Host="up.ingress.consul")
        expect_open(mesh)


def test_envoy_does_not_inherit_credentials(mesh: Mesh) -> None:
    mesh.add_service("job")
    token = mesh.create_token("job")
    process = mesh.start_envoy("job", "-sidecar-for=job", CONSUL_HTTP_TOKEN=token, COPY=token, CONSUL_HTTP_AUTH="a:b", KEPT="1")
    mesh.expect("LIVE\n", mesh.admin_ports["job"], "/ready")
    environment = Path(f"/proc/{process.pid}/environ").read_text()
    assert [text for text in (token, "CONSUL_HTTP_AUTH", "KEPT=1") if text in environment] == ["KEPT=1"]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [("service-router", ROUTES[0]), ("service-router", ROUTES[-1]), ("service-resolver", {"LoadBalancer": BALANCERS[0]})],
)
def test_stored_invalid_value_closes_only_its_service(mesh: Mesh, kind: str, fields: dict) -> None:
    with mesh.entry(kind, "up", **fields, **UNCHECKED):
        mesh.expect(REFUSED, UP)
        mesh.expect("404", EDGE, Host="up.ingress.consul")
        assert mesh.get(API) == mesh.get(EDGE, Host="api.ingress.consul") == "api"


def test_subset_does_not_receive_the_traffic_of_a_service_with_its_name(mesh: Mesh) -> None:
    with (
        mesh.entry("service-resolver", "up", DefaultSubset="v1", Subsets={"v1": {"OnlyPassing": True}}),
        mesh.entry("service-router", "up", **route(**set_header("!"))),
    ):
        mesh.expect("up!", UP)
        mesh.expect("503", DOTTED)


def test_rejected_intentions_close_the_sidecar_until_they_are_corrected(mesh: Mesh) -> None:
    sources = [{"Name": "web", "Action": "deny"}, *permit("a\nb")]
    with mesh.connect(API) as lasting:
        assert request(lasting) == "api"
        with mesh.entry(INTENTIONS, "api", Sources=sources, **UNCHECKED):
            mesh.expect("403", API)
            mesh.expect("403", EDGE, Host="api.ingress.consul")
            assert request(lasting) == "403"
            until(lambda: "proxy rejected its configuration" in mesh.agent.log(), "the log line")


def test_rejected_listener_closes_the_sidecar(mesh: Mesh) -> None:
    with mesh.entry("service-defaults", "api", Protocol="http", MaxRequestHeadersKB=10**6):
        until(lambda: mesh.read_stat("api", "listener_manager.total_listeners_active") == 0, "the removal of the listener")
        until(lambda: mesh.get(API) in ("403", "503"), "a rejection")


def test_rejected_routes_close_the_port_of_a_gateway(mesh: Mesh) -> None:
    with mesh.entry("service-router", "up", **route({"PathPrefix": "/rejected"})):
        mesh.expect("403", EDGE, Host="api.ingress.consul")
