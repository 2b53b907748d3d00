"""xDS streams of proxies that are only in the catalog, in virtual time: kinds, rights, limits and failures of servers."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.cluster.agents import SEEDS, BackEnd, run_agent, until
from tests.cluster.virtual_agents import run_virtual_agents

from .dataplanes import NODE, Dataplane, register_sidecar
from .proxies import ACL, Mesh

Connect = Callable[..., Dataplane]


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because the client of the streams needs virtual time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def connect() -> Iterator[Connect]:
    with ExitStack() as stack:
        yield lambda *arguments, **keywords: stack.enter_context(closing(Dataplane(*arguments, **keywords)))


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[Mesh]:
    """One server, whose catalog has the sidecar `web-1`."""
    (tmp_path / "reloaded.hcl").touch()
    with run_agent(tmp_path, "dev", "-dev", ACL, f"-config-file={tmp_path / 'reloaded.hcl'}") as agent:
        register_sidecar(mesh := Mesh(agent), "web-1", "web", Upstreams=[{"DestinationName": "db", "LocalBindPort": 1234}])
        yield mesh
        assert "Traceback" not in agent.log()


def allow(mesh: Mesh, source: str, destination: str = "web") -> None:
    mesh.write("service-intentions", destination, Sources=[{"Name": source, "Action": "allow"}])


def test_sidecar_follows_its_registration_the_defaults_and_the_intentions(mesh: Mesh, connect: Connect) -> None:
    proxy = connect(mesh.agent, "WEB-1", mesh.create_token("web"), NODE.upper()).expect("address=10.0.0.1")
    proxy.expect("port_value=1234").expect("leaf.tls_certificate.private_key")
    allow(mesh, "shop")
    proxy.expect("/svc/shop")
    mesh.write("service-defaults", "web", Protocol="http")
    proxy.expect("http_connection_manager")
    register_sidecar(mesh, "web-1", "web", Expose={"Paths": [{"Path": "/ready", "ListenerPort": 20300, "LocalPathPort": 80}]})
    proxy.expect("path=/ready")
    until(lambda: not proxy.has("port_value=1234"), "the removal of the upstream")
