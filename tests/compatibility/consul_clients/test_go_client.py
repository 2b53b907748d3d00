"""The official Go client against our agent: one short case, and its own tests. `go_client/go.mod` selects the version."""

import subprocess
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.namespaces import package_registries

from .go_suite import MODULE, compile_suite, has_suitable_go

EXPECTED_FAILURES = {
    "github.com/hashicorp/consul/api": {
        "TestAPI_RawV2ExportedServices": "needs the experimental API for resources below /api/",
        "TestAPI_ConfigEntries_IngressGateway": "stores TLS.SDS, a protection that proxies lack, which is refused as intended",
        "TestAPI_ConnectCAConfig_get_set": "needs `test_state`, a setting that exists only for Consul's own tests",
        "TestAPI_OperatorUsage": "expects a count for the service kind `inference-gateway`, which does not exist here",
    },
    "github.com/hashicorp/consul/api/watch": {},
    "goclient": {},
}
"""Reason of each expected failure, by package and test. `goclient` has our own tests."""


# Only a Go compiler can run these tests. `scripts/test` must pass with Python alone.
pytestmark = [
    pytest.mark.timeout(1200),
    pytest.mark.skipif(
        not has_suitable_go(),
        reason="go is not in PATH, or older than tests/compatibility/consul_clients/go_client/go.mod requires",
    ),
]


@pytest.mark.long
def test_go_client_registers_discovers_and_locks(agent: Agent, tmp_path: Path) -> None:
    with package_registries():
        subprocess.run(["go", "build", "-o", tmp_path / "short", "./short"], cwd=MODULE, check=True)
    output = subprocess.check_output([tmp_path / "short", f"{agent.address}:{HTTP_PORT}"], text=True)
    assert output == "web on dev, port 8080\nlocked: true\nlocked: false\n"


@pytest.mark.long
@pytest.mark.parametrize("package", EXPECTED_FAILURES)
def test_go_tests_pass_except_the_listed_ones(package: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with capsys.disabled():
        compile_suite(package, tmp_path).check(package, EXPECTED_FAILURES[package])
