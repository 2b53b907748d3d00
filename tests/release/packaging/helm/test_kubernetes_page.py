"""The commands of docs/kubernetes/helm.md on three kubelets, and the cluster that they install."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.release.docs.pages import DOCS, read_commands
from tests.release.packaging.builds import PACKAGING
from tests.release.packaging.checks import ClientAgent
from tests.release.packaging.kubelets import NODES, REPOSITORY, TAG, WAIT_SECONDS, Kubernetes, Namespace, wait_for

pytestmark = pytest.mark.long

PAGE = (DOCS / "kubernetes/helm.md").read_text()
SERVERS, CLIENTS = "app.kubernetes.io/component=server", "app.kubernetes.io/component=client"


class Installation(NamedTuple):
    namespace: Namespace
    servers: dict[str, Any]
    """Pods by their name."""
    clients: dict[str, Any]
    client: ClientAgent
    """The service `discovery`."""


def find_in_page(pattern: str) -> str:
    match = re.search(pattern, PAGE)
    assert match, f"the page lacks {pattern}"
    return match[0]


@pytest.fixture(scope="module")
def installation(kubernetes: Kubernetes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    home = tmp_path_factory.mktemp("operator")
    (home / "packaging").symlink_to(PACKAGING)
    commands = read_commands(PAGE.replace("```bash", "```sh")).replace(TAG, kubernetes.tag)
    commands += f"{find_in_page('kubectl .* rollout status .*')} --timeout={WAIT_SECONDS}s"
    with kubernetes.namespace("discovery", create=False) as namespace:
        kubernetes.enclosure.run("env", f"HOME={home}", "bash", "-euxo", "pipefail", "-c", commands, directory=home)
        servers, clients = (namespace.wait_until_ready(len(NODES), selector) for selector in (SERVERS, CLIENTS))
        address = namespace.kubectl("get", "service", "discovery", "--output=jsonpath={.spec.clusterIP}")
        yield Installation(namespace, servers, clients, ClientAgent(kubernetes.enclosure, address, home / "cluster"))


@pytest.fixture(scope="module")
def applications(kubernetes: Kubernetes) -> Iterator[Namespace]:
    """Yield a namespace with a pod on each node, which has the name of that node."""
    container = {"name": "application", "image": f"{REPOSITORY}:{kubernetes.tag}", "args": ["sleep", "infinity"]}
    with kubernetes.namespace("applications") as namespace:
        wait_for(lambda: namespace.kubectl("get", "serviceaccounts", "--output=name"), "the default service account")
        for node in NODES:
            spec = {"nodeName": node, "containers": [container]}
            namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node}, "spec": spec})
        namespace.wait_until_ready(len(NODES))
        yield namespace


def test_pods_form_a_protected_cluster(installation: Installation) -> None:
    assert {pod["spec"]["nodeName"] for pod in installation.servers.values()} == set(NODES)
    servers = {name: pod["status"]["podIP"] for name, pod in installation.servers.items()}
    clients = {pod["spec"]["nodeName"]: pod["status"]["podIP"] for pod in installation.clients.values()}
    installation.client.wait_for_cluster(servers, clients)
    installation.client.check_protection(servers)


def test_agents_have_no_privileges(installation: Installation) -> None:
    for pod in (min(installation.servers), min(installation.clients)):
        status = dict(re.findall(r"(\w+):\t(\S*)", installation.namespace.execute(pod, "cat", "/proc/1/status")))
        expected = {"Uid": "8500", "Gid": "8500", "CapBnd": "0" * 16, "NoNewPrivs": "1", "Seccomp": "2"}
        assert {name: status[name] for name in expected} == expected
        assert "Read-only file system" in installation.namespace.execute(pod, "touch", "/file", check=False)


@pytest.mark.parametrize("node", NODES)
def test_service_leads_to_the_node_of_the_caller(installation: Installation, applications: Namespace, node: str) -> None:
    url = f"http://{find_in_page('discovery.discovery:8500')}/v1/agent/self"
    request = ["curl", "-sS", "-H", f"X-Consul-Token: {installation.client.token}", "-H", "Connection: close"]
    # A name that has just appeared may still be missing in the cache of CoreDNS.
    wait_for(lambda: "NodeName" in applications.execute(node, *request, url, check=False), "the service")
    replies = applications.execute(node, *request, *[url] * 10)
    assert set(re.findall(r'"NodeName": ?"([^"]*)"', replies)) == {node}


@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_service_offers_dns(installation: Installation, transport: str) -> None:
    installation.client.register("web", "192.0.2.1")
    wait_for(lambda: installation.client.resolve("web.service.consul", transport) == ["192.0.2.1"], "the address")


def test_pods_resolve_services_through_coredns(installation: Installation, applications: Namespace) -> None:
    installation.client.register("web", "192.0.2.1")
    corefile = applications.kubernetes.enclosure.directory / "Corefile"
    original = corefile.read_text()
    corefile.write_text(original + find_in_page(r"consul:53 {[^`]*").replace("CLUSTER_IP", installation.client.address))
    try:
        lookup = ("getent", "hosts", "web.service.consul")
        wait_for(lambda: "192.0.2.1" in applications.execute(NODES[-1], *lookup, check=False), "the address")
    finally:
        corefile.write_text(original)


def test_forwarded_port_has_the_web_interface(installation: Installation, tmp_path: Path) -> None:
    enclosure = installation.client.enclosure
    with enclosure.running(*find_in_page("kubectl .* port-forward .*").split(), log=tmp_path / "forward.log"):
        url = find_in_page("http://localhost:8500/ui/")
        wait_for(lambda: "<title>" in enclosure.run("curl", "-sS", url, check=False), "the web UI")
        token = f"X-Consul-Token: {installation.client.token}"
        assert json.loads(enclosure.run("curl", "-fsS", "-H", token, "http://localhost:8500/v1/acl/token/self"))["Policies"]
