"""Attempts to reach the machine of an agent through the checks of external nodes."""

import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from discovery.config.load import Sources, load
from discovery.features import FEATURES
from discovery.features.external_checks.agent import LocalAddresses
from tests.features.external_checks.helpers import read_checks, register
from tests.framework.agents import Agent, fresh_address
from tests.framework.network import can_create_namespaces, network
from tests.framework.waiting import until

REFUSAL = "is not in its external_checks_allow_local"
ENABLED = "-hcl=enable_external_checks = true"


class Redirect(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(307 if self.path != "/" else 200)
        self.send_header("Location", self.path[1:])
        self.end_headers()


@pytest.fixture
def redirector() -> Iterator[tuple[str, int]]:
    """Run a web server that redirects to the URL in its path."""
    address = fresh_address()
    with ThreadingHTTPServer((address, 0), Redirect) as server:
        threading.Thread(target=server.serve_forever).start()
        yield address, server.server_port
        server.shutdown()


@pytest.mark.parametrize("dev", [False, True])
def test_servers_run_no_external_checks_by_default(dev: bool, tmp_path: Path) -> None:
    fragment = f'server = true bind_addr = "127.0.0.1" data_dir = "{tmp_path}"'
    assert not load(FEATURES, Sources(dev=dev, fragments=(fragment,))).options.enable_external_checks


@pytest.mark.processes("real clock")
def test_checks_do_not_reach_local_addresses(
    redirector: tuple[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allowed = f"http://{redirector[0]}:{redirector[1]}/"
    server = Agent(tmp_path, "server", "-dev", ENABLED, f'-hcl=external_checks_allow_local = ["{redirector[0]}/32"]')
    with closing(socket.create_server(("127.0.0.1", 0))) as victim:
        port = victim.getsockname()[1]
        hosts = ["127.0.0.1", "localhost", "", "0.0.0.0", "0", "127.1", "2130706433", "0x7f.1", "0177.0.0.1", "１２７.0.0.1"]
        hosts += ["[::1]", "[::]", "[::ffff:127.0.0.1]", "[::ffff:7f00:1]", "169.254.169.254", "[fe80::1]"]
        checks: list[dict[str, Any]] = [{kind: f"{host}:{port}"} for kind in ("TCP", "UDP", "GRPC", "H2PING") for host in hosts]
        checks += [{"HTTP": f"{start}://{host}:{port}/"} for start in ("http", "https") for host in hosts]
        checks += [{"HTTP": f"{allowed}http://{host}:{port}/"} for host in ("127.0.0.1", "localhost", "2130706433")]
        with monkeypatch.context() as patch:
            patch.setenv("HTTP_PROXY", f"127.0.0.1:{port}")
            server.start()
        try:
            server.ready()
            definitions = {str(check): check for check in checks} | {"allowed": {"HTTP": allowed}}
            definitions["unix"] = {"GRPC": f"unix://{tmp_path}/socket"}
            register(server, definitions)
            until(lambda: "warning" not in read_checks(server).values(), "all results")
            outputs = read_checks(server, "Output")
            assert "200 OK" in outputs.pop("allowed")
            assert "invalid port" in outputs.pop("unix")
            assert {name: output for name, output in outputs.items() if REFUSAL not in output} == {}
            victim.setblocking(False)
            with pytest.raises(BlockingIOError):
                victim.accept()
            own = {"Name": "own", "HTTP": f"http://{server.address}:8500/v1/status/leader", "Interval": "1s"}
            server.http("PUT", "/v1/agent/check/register", own)
            assert server.http("PUT", "/v1/agent/check/run/own")["Status"] == "passing"
        finally:
            server.kill()


@pytest.mark.skipif(not can_create_namespaces(), reason="needs network namespaces")
@pytest.mark.processes("other programs")
def test_checks_reach_other_hosts_but_no_address_of_their_own(tmp_path: Path) -> None:
    with network(2, "10.0.1.10") as hosts:
        server = Agent(tmp_path, "server", "-dev", ENABLED, address=hosts.addresses[0])
        server.prefix = hosts.prefix(0)
        subprocess.run([*server.prefix, "ip", "address", "add", "10.9.9.9/32", "dev", "lo"], check=True)
        try:
            server.start().ready()
            targets = {"own": server.address, "second": "10.9.9.9", "other": hosts.addresses[1]}
            register(server, {name: {"TCP": f"{address}:8500"} for name, address in targets.items()})
            until(lambda: "warning" not in read_checks(server).values(), "all results")
            outputs = read_checks(server, "Output")
        finally:
            server.kill()
    assert REFUSAL in outputs["own"]
    assert REFUSAL in outputs["second"]
    assert "connection refused" in outputs["other"]


def test_advertised_addresses_and_metadata_services_are_local() -> None:
    find_refusal = LocalAddresses(["198.51.100.7"], ()).find_refusal
    assert all(find_refusal(ip) for ip in ("198.51.100.7", "::ffff:198.51.100.7", "fd00:ec2::254", "fe80::1%2"))
    assert find_refusal("198.51.100.8") is None
