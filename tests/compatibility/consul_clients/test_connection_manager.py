"""The Go library with which `consul-dataplane` and `consul-k8s` find their server."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.features.dataplane.client import add_auth_method
from tests.features.login.sso import ACL
from tests.framework.agents import Cluster, running
from tests.framework.certificates import Ca
from tests.framework.namespaces import package_registries
from tests.framework.operations.tls import files
from tests.framework.waiting import until

from .go_suite import has_suitable_go

MODULE = Path(__file__).parent / "connection_manager"


@pytest.mark.long
@pytest.mark.timeout(1200)
# The library needs a Go compiler. CI has one, and fails if this test is skipped.
@pytest.mark.skipif(
    not has_suitable_go(MODULE),
    reason="go is not in PATH, or older than tests/compatibility/consul_clients/connection_manager/go.mod requires",
)
def test_library_logs_in_lists_the_servers_and_moves(tmp_path: Path) -> None:
    def read_events(message: str) -> list[str]:
        lines = log.read_text().split("\n")[:-1]
        return [line for line in lines if json.loads(line)["@message"].startswith(message)]

    def list_addresses(message: str) -> set[str]:
        """Return the addresses of the servers that the last such event names."""
        last = "".join(read_events(message)[-1:])
        return {server.address for server in cluster.servers if f'"{server.address}"' in last}

    program, log, ca = tmp_path / "program", tmp_path / "program.log", Ca(tmp_path)
    with package_registries():
        subprocess.run(["go", "build", "-o", program], cwd=MODULE, env=os.environ | {"CGO_ENABLED": "0"}, check=True)
    tls = f"-hcl=tls {{ grpc {{ {files(ca, ca.issue('server', 'server.dc1.consul'))} }} }}"
    with running(Cluster(tmp_path, 3, flags=(ACL, tls, "-grpc-tls-port=8503"))) as cluster, log.open("w") as output:
        first, addresses = cluster.followers()[0], {server.address for server in cluster.servers}
        with subprocess.Popen([program, first.address, ca.file, "pods", add_auth_method(first)], stdout=output) as process:
            try:
                until(lambda: list_addresses("updated known Consul servers") == addresses, "a list of three servers")
                assert list_addresses("connected to Consul server") == {first.address}
                first.kill()
                until(lambda: list_addresses("connected to Consul server") - {first.address}, "a connection to another server")
                assert len(read_events("ACL auth method login succeeded")) == 1
            finally:
                process.kill()
