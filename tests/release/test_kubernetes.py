"""The Kubernetes manifests: their schemas, and a cluster of processes that are started as their pods would be."""

import base64
import os
import sys
from contextlib import ExitStack
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from tests.cluster.agents import Agent, until
from tests.cluster.network import Network, can_create_namespaces, network

from .debian_root import run

FOLDER = Path(__file__).parents[2] / "packaging/kubernetes"
FILES = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())["resources"]
RESOURCES = {
    f"{resource['kind']}/{resource['metadata']['name']}": resource
    for name in FILES
    for resource in yaml.safe_load_all((FOLDER / name).read_text())
}
SERVERS, CLIENTS = RESOURCES["StatefulSet/discovery-server"], RESOURCES["DaemonSet/discovery-client"]


@pytest.mark.parametrize("name", RESOURCES)
def test_resource_matches_its_schema(name: str) -> None:
    kubernetes_validate.validate(RESOURCES[name], kubernetes_validate.utils.latest_version(), strict=True)


class Pod(Agent):
    """Agent with the arguments of a workload. It resolves names with the file `hosts` in `folder`."""

    def __init__(self, folder: Path, name: str, workload: dict, hosts: Network, host: int) -> None:
        super().__init__(folder, name, address=hosts.addresses[host])
        self.container = workload["spec"]["template"]["spec"]["containers"][0]
        self.prefix = [*hosts.prefix(host), "unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"']
        self.prefix.append(str(folder / "hosts"))

    def command(self) -> list[str]:
        text = "\n".join(self.container["args"]).replace("$(NODE_NAME)", self.name).replace("$(POD_IP)", self.address)
        text = text.replace("/etc/discovery", str(self.data_dir.with_name("config")))
        text = text.replace("/var/lib/discovery", str(self.data_dir))
        return [*self.program, *text.splitlines(), "-hcl=performance { raft_multiplier = 1 }"]


def start_pods(folder: Path, hosts: Network, first_host: int, cleanup: ExitStack) -> Pod:
    """Start all servers and one client, and return the client when it knows a leader."""
    names = [f"{SERVERS['metadata']['name']}-{number}" for number in range(SERVERS["spec"]["replicas"])]
    servers = [Pod(folder, name, SERVERS, hosts, host) for host, name in enumerate(names, first_host + 1)]
    (folder / "hosts").write_text("".join(f"{pod.address} {pod.name}.{SERVERS['spec']['serviceName']}\n" for pod in servers))
    client = Pod(folder, "node", CLIENTS, hosts, first_host)
    for pod in (*servers, client):
        cleanup.callback(pod.start().kill)
    for pod in (*servers, client):
        until(pod.leader, f"{pod.name} to know a leader", 90)
    return client


def test_pods_join_by_name_and_survive_new_addresses(tmp_path: Path) -> None:
    if not can_create_namespaces():
        pytest.skip("network namespaces are not available")
    (tmp_path / "config").mkdir()
    secret = {"gossip.hcl": f'encrypt = "{base64.b64encode(os.urandom(32)).decode()}"'}
    for name, text in (RESOURCES["ConfigMap/discovery"]["data"] | secret).items():
        (tmp_path / "config" / name).write_text(text)
    with network(8) as hosts:
        with ExitStack() as cleanup:
            client = start_pods(tmp_path, hosts, 0, cleanup)
            until(lambda: client.put("greeting", b"hello"), "a write")
            run(*client.prefix, sys.executable, "-m", *client.container["readinessProbe"]["exec"]["command"])
        with ExitStack() as cleanup:
            client = start_pods(tmp_path, hosts, 4, cleanup)
            until(lambda: client.get("greeting") == b"hello", "the value from before the restart")
