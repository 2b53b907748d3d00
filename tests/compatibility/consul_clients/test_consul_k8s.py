"""Catalog sync and test suite of consul-k8s 1.8.0. docs/contributing/testing.md describes the two variables."""

import json
import os
from pathlib import Path

import httpx
import pytest

from tests.framework.agents import HTTP_PORT, run_agent
from tests.framework.certificates import Ca
from tests.framework.features.etcd.programs import run_in_background
from tests.framework.features.kubernetes.manifests import endpoint, endpoints, service
from tests.framework.features.kubernetes.sync_api_server import run_api_server
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

from .go_suite import GoSuite

PROGRAM, TESTS = os.environ.get("CONSUL_K8S_PROGRAM", ""), os.environ.get("CONSUL_K8S_TESTS", "")
MANAGEMENT = "5b1f3c1e-7a52-4c0e-9d35-0c6f1f0a8e11"
HTTPS_PORT, GRPC_TLS_PORT = 8501, 8503
SYNC_RULES = 'node "k8s-sync" { policy = "write" } node_prefix "" { policy = "read" } service_prefix "" { policy = "write" }'

EXPECTED_FAILURES: dict[str, dict[str, str]] = {
    "api-gateway/controllers": {
        "TestControllerDoesNotInfinitelyReconcile": "fails unless an entry is written again, and we write no status afterwards",
    },
    "catalog/to-consul": {},
    "catalog/to-k8s": {},
    "connect-inject/controllers/endpoints": {},
    "connect-inject/controllers/peering": {},
    "controllers/configentries": {
        "TestConfigEntryControllers_updatesStatusWhenDeleteFails": "expects status 500 for a refused deletion; ours is 400",
    },
    "subcommand/acl-init": {},
    "subcommand/connect-init": {},
    "subcommand/consul-logout": {},
    "subcommand/create-federation-secret": {},
    "subcommand/get-consul-client-ca": {},
    "subcommand/server-acl-init": {},
    "subcommand/sync-catalog": {},
}
"""Reason of each expected failure, by package and test. These are the packages whose tests start `consul`."""

pytestmark = [pytest.mark.long, pytest.mark.processes("other programs"), pytest.mark.timeout(3600)]


@needs("kube-apiserver")
@needs("openssl")
# The project neither contains nor builds consul-k8s, so this runs only with a copy that was built by hand.
@pytest.mark.skipif(not PROGRAM, reason="consul-k8s is not part of CI; set CONSUL_K8S_PROGRAM")
def test_sync_catalog_registers_and_removes_a_service(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("server", "server.dc1.consul")
    config = {
        "ports": {"https": HTTPS_PORT, "grpc_tls": GRPC_TLS_PORT},
        "tls": {"defaults": {"ca_file": ca.file, "cert_file": certificate, "key_file": key}},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT, "agent": MANAGEMENT}},
    }
    (tmp_path / "server.json").write_text(json.dumps(config))
    with (
        run_api_server(tmp_path) as api,
        run_agent(tmp_path, "server", "-server", "-bootstrap", f"-config-file={tmp_path / 'server.json'}") as server,
        httpx.Client(
            base_url=f"http://{server.address}:{HTTP_PORT}/v1", headers={"X-Consul-Token": MANAGEMENT}, trust_env=False
        ) as admin,
    ):

        def list_instances() -> list[tuple[str, int]]:
            return sorted((each["ServiceAddress"], each["ServicePort"]) for each in admin.get("catalog/service/web").json())

        admin.put("acl/policy", json={"Name": "sync", "Rules": SYNC_RULES}).raise_for_status()
        token = admin.put("acl/token", json={"Policies": [{"Name": "sync"}]}).json()["SecretID"]
        api.grant_role()
        api.apply(service("web"))
        api.apply(endpoints("web", [endpoint("10.1.0.1", ready=True), endpoint("10.1.0.2", ready=True)]))
        with run_in_background(
            tmp_path / "sync.log",
            Path(PROGRAM).resolve(),
            *("sync-catalog", f"-kubeconfig={tmp_path / 'kubeconfig'}", f"-listen={server.address}:8080"),
            *("-to-k8s=false", "-allow-k8s-namespace=shop", "-consul-write-interval=1s", f"-token={token}"),
            *(f"-addresses={server.address}", f"-http-port={HTTPS_PORT}", f"-grpc-port={GRPC_TLS_PORT}"),
            *("-use-tls", f"-ca-cert-file={ca.file}", "-tls-server-name=server.dc1.consul"),
        ):
            until(lambda: list_instances() == [("10.1.0.1", 8080), ("10.1.0.2", 8080)], "both instances to appear", 90)
            api.apply(endpoints("web", [endpoint("10.1.0.1", ready=True)]))
            until(lambda: list_instances() == [("10.1.0.1", 8080)], "one instance to disappear", 90)
            api.admin.delete("/api/v1/namespaces/shop/services/web").raise_for_status()
            until(lambda: not list_instances(), "the service to disappear", 90)
        assert "internal error" not in server.log()


# The project neither contains nor builds consul-k8s, so this runs only with a copy that was built by hand.
@pytest.mark.skipif(not TESTS, reason="consul-k8s is not part of CI; set CONSUL_K8S_TESTS")
@pytest.mark.parametrize("package", EXPECTED_FAILURES)
def test_its_tests_pass_except_the_listed_ones(package: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = Path(TESTS).resolve() / f"{Path(package).name}.test"
    with capsys.disabled():
        GoSuite(program, tmp_path, tmp_path, seconds=900).check(package, EXPECTED_FAILURES[package])
