"""Consul's Helm chart on one kubelet, with the values of docs/kubernetes/consul-k8s.md and one of our servers as a process.

docs/contributing/testing.md describes the variables with the paths of the chart and the programs.
"""

import json
import os
import re
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.installed_programs import find
from tests.release.docs.pages import DOCS
from tests.release.packaging import enclosure, kubelets
from tests.release.packaging.images import build_pause_image, build_program_image
from tests.release.packaging.kubelets import WAIT_SECONDS, Kubernetes, Namespace, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

VARIABLES = ("CONSUL_K8S_CHART", "CONSUL_K8S_PROGRAM", "CONSUL_DATAPLANE_PROGRAM", "ENVOY_PROGRAM")
IMAGE = "localhost/consul-k8s:test"
"""One image for the control plane, the sidecars and the applications."""


def read_block(language: str, word: str) -> str:
    """Return the first block of the page that has this language and contains this word."""
    blocks: list[str] = re.findall(rf"(?s)```{language}\n(.*?)```", (DOCS / "kubernetes/consul-k8s.md").read_text())
    return next(block for block in blocks if word in block)


def list_image_files(control_plane: Path, dataplane: Path, envoy: Path) -> dict[str, Path]:
    extensions = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH"), "xtables").glob("libxt_*.so")
    programs = {"consul-k8s-control-plane": control_plane, "consul-dataplane": dataplane, "envoy": envoy}
    programs |= {name: Path(str(find(name))) for name in ("iptables", "curl")}
    files = {str(path): path for path in (*extensions, Path("/etc/protocols"))}
    return files | {f"/bin/{name}": path for name, path in programs.items()}


def describe_application(name: str) -> list[dict[str, Any]]:
    """Return the objects of an application with a sidecar, which answers HTTP requests with its name."""
    labels = {"app": name}
    script = f"echo {name} >/dev/shm/index.html && exec httpd -f -p 8080 -h /dev/shm"
    container = {"name": "application", "image": IMAGE, "command": ["sh", "-c", script], "ports": [{"containerPort": 8080}]}
    template = {
        "metadata": {"labels": labels, "annotations": {"consul.hashicorp.com/connect-inject": "true"}},
        "spec": {"serviceAccountName": name, "containers": [container], "terminationGracePeriodSeconds": 5},
    }
    named = {"apiVersion": "v1", "metadata": {"name": name}}
    return [
        named | {"kind": "ServiceAccount"},
        named | {"kind": "Service", "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}},
        named
        | {"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"selector": {"matchLabels": labels}, "template": template}},
    ]


def describe_intention(action: str) -> dict[str, Any]:
    spec = {"destination": {"name": "api"}, "sources": [{"name": "web", "action": action}]}
    return {"apiVersion": "consul.hashicorp.com/v1alpha1", "kind": "ServiceIntentions", "metadata": {"name": "api"}, "spec": spec}


def prepare_server(kubernetes: Kubernetes) -> Path:
    """Run `init` in the directory of the enclosure, add the settings of the page, and return the directory of the server."""
    directory = kubernetes.enclosure.directory / enclosure.ADDRESS
    kubernetes.enclosure.run("discovery", "init", "-config-dir", directory, enclosure.ADDRESS)
    (directory / "site.hcl").write_text(read_block("hcl", "grpc_tls"))
    return directory


def install_chart(namespace: Namespace, chart: Path) -> None:
    namespace.kubernetes.enclosure.run("bash", "-euc", read_block("bash", "discovery-token"))
    values = {
        "global": {"imageK8S": IMAGE, "imageConsulDataplane": IMAGE},
        "externalServers": {"hosts": [enclosure.ADDRESS], "k8sAuthMethodHost": f"https://{enclosure.ADDRESS}:6443"},
        "syncCatalog": {"enabled": True, "default": False, "toK8S": False},
        # The image has no capability for port 53.
        "dns": {"proxy": {"enabled": True, "port": 8053}},
    }
    (page_values := namespace.kubernetes.enclosure.directory / "values.yaml").write_text(read_block("yaml", "externalServers"))
    flags = (f"--values={page_values}", "--values=-", f"--timeout={WAIT_SECONDS}s")
    namespace.helm("install", "consul", chart, *flags, text=json.dumps(values))
    namespace.kubectl("rollout", "status", "deployments", f"--timeout={WAIT_SECONDS}s")


@pytest.fixture(scope="module")
def applications(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """Yield a namespace in which `web` and `api` are ready."""
    if not all(map(os.environ.get, VARIABLES)):
        # The project neither contains nor builds that chart and its images, so they must be supplied by hand.
        pytest.skip(f"Consul's chart is not part of CI; set {', '.join(VARIABLES)}")
    enclosure.require(*kubelets.PROGRAMS, "buildah", "busybox", "curl")
    chart, *programs = (Path(os.environ[name]).resolve(strict=True) for name in VARIABLES)
    build, directory = tmp_path_factory.mktemp("images"), tmp_path_factory.mktemp("kubernetes")
    images = [build_pause_image(build), build_program_image(build, IMAGE, list_image_files(*programs), "consul-dataplane")]
    with kubelets.run_kubernetes(directory, images, node_count=1) as kubernetes:
        server = ("discovery", "agent", "-config-dir", prepare_server(kubernetes))
        with kubernetes.enclosure.running(*server, log=directory / "server.log"), kubernetes.namespace("consul") as consul:
            install_chart(consul, chart)
            with kubernetes.namespace("shop") as shop:
                shop.apply(*describe_application("web"), *describe_application("api"))
                shop.wait_until_ready(2)
                yield shop


def read_api(namespace: Namespace, path: str) -> str:
    """Return the response of the server to a request with the management token."""
    token = (namespace.kubernetes.enclosure.directory / "operator/management.token").read_text().strip()
    return namespace.kubernetes.enclosure.run(
        "curl", "-fsS", "-H", f"X-Consul-Token: {token}", f"http://127.0.0.1:8500/v1/{path}"
    )


def call_api(applications: Namespace, host: str) -> str:
    """Return the response that `web` gets, or the error."""
    request = ("curl", "-sS", "--max-time", "10", f"http://{host}/")
    return applications.kubectl("exec", "deployment/web", "--container=application", "--", *request, check=False)


def test_intention_allows_and_then_denies_a_call(applications: Namespace) -> None:
    assert call_api(applications, "api") != "api\n", "the default policy denies"
    applications.apply(describe_intention("allow"))
    wait_for(lambda: call_api(applications, "api") == "api\n", "a response for the name of the Service")
    wait_for(lambda: call_api(applications, "api.virtual.consul") == "api\n", "a response for the virtual IP")
    applications.apply(describe_intention("deny"))
    wait_for(lambda: call_api(applications, "api") != "api\n", "the denial")
    applications.apply(describe_intention("allow"))
    wait_for(lambda: call_api(applications, "api") == "api\n", "a response after the denial")


def test_deleted_pod_loses_its_instance_and_token(applications: Namespace) -> None:
    def is_known() -> list[bool]:
        return [pod in read_api(applications, path) for path in ("catalog/service/api", "acl/tokens")]

    (pod,) = applications.pods("app=api")
    assert all(is_known())
    applications.kubectl("delete", "pod", pod)
    wait_for(lambda: not any(is_known()), "the removal")
    applications.wait_until_ready(2)


def test_catalog_follows_a_synced_service(applications: Namespace) -> None:
    metadata = {"name": "database", "annotations": {"consul.hashicorp.com/service-sync": "true"}}
    spec = {"externalIPs": ["192.0.2.1"], "type": "LoadBalancer", "ports": [{"port": 5432}]}
    applications.apply({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    wait_for(lambda: "database-shop" in read_api(applications, "catalog/services"), "the registration")
    applications.kubectl("delete", "service", "database")
    wait_for(lambda: "database-shop" not in read_api(applications, "catalog/services"), "the deregistration")


def test_dns_proxy_resolves_a_service(applications: Namespace) -> None:
    service = json.loads(applications.kubernetes.kubectl("-n", "consul", "get", "service/consul-dns-proxy", "--output=json"))[
        "spec"
    ]
    query = ("dig", "+short", f"@{service['clusterIP']}", "-p", str(service["ports"][0]["port"]), "web.service.consul")
    expected = [pod["status"]["podIP"] for pod in applications.pods("app=web").values()]
    wait_for(lambda: applications.kubernetes.enclosure.run(*query, check=False).split() == expected, "the address of the pod")
