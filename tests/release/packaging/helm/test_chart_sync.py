"""The chart's synchronization of Services: its objects, and a virtual machine that finds pods."""

import base64
import json
import re
import shlex
import time
from pathlib import Path
from typing import Any

import pytest
from dnslib import DNSRecord

from tests.framework.features.kubernetes.sync_api_server import RULES
from tests.framework.installed_programs import needs
from tests.framework.waiting import until
from tests.release.docs.pages import DOCS
from tests.release.packaging.kubelets import REPOSITORY, Kubernetes, Namespace

from .charts import MACHINES, render

PAGE = (DOCS / "kubernetes/service-sync.md").read_text()
DNS_ADDRESS = "127.0.0.48"


@needs("helm")
def test_only_the_pod_of_the_synchronization_may_read_kubernetes() -> None:
    objects = render({"sync": {"enabled": True}, "networkPolicy": {"enabled": True, "agentsFrom": [MACHINES]}})
    assert objects["ClusterRole/discovery:discovery:discovery-sync"]["rules"] == RULES
    pod = objects["Deployment/discovery-sync"]["spec"]["template"]["spec"]
    assert (pod["serviceAccountName"], pod["automountServiceAccountToken"]) == ("discovery-sync", True)
    assert "-client=127.0.0.1" in pod["containers"][0]["args"]
    assert not objects["DaemonSet/discovery-client"]["spec"]["template"]["spec"]["automountServiceAccountToken"]
    _, machines = objects["NetworkPolicy/discovery-sync"]["spec"]["ingress"]
    assert {port["port"] for port in machines["ports"]} == {8301}
    role = render({"sync": {"enabled": True, "nodePortAddress": "Pod"}})["ClusterRole/discovery:discovery:discovery-sync"]
    assert "nodes" not in str(role["rules"])


def create_workload(image: str) -> list[dict[str, Any]]:
    """Return a Deployment whose pods are ready until they have the file /tmp/down, and its Service."""
    probe = {
        "exec": {"command": ["test", "!", "-e", "/tmp/down"]},
        "periodSeconds": 1,
        "timeoutSeconds": 10,
        "failureThreshold": 1,
    }
    container = {"name": "web", "image": image, "command": ["sleep", "3600"], "readinessProbe": probe}
    labels = {"app": "web"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [container], "terminationGracePeriodSeconds": 1}}
    deployment = {"replicas": 2, "selector": {"matchLabels": labels}, "template": pod}
    return [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": deployment},
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "web"},
            "spec": {"selector": labels, "ports": [{"port": 80}]},
        },
    ]


def prepare_machine(namespace: Namespace, directory: Path) -> list[str]:
    """Fill the directory that stands for /etc/discovery, and return the page's command for the agent."""
    for secret, target in {"discovery-client": directory, "discovery-client-tls": directory / "tls"}.items():
        target.mkdir(mode=0o700)
        for name, content in json.loads(namespace.kubectl("get", "secret", secret, "--output=json"))["data"].items():
            (target / name).write_text(base64.b64decode(content).decode().replace("/etc/discovery", str(directory)))
    (directory / "kubeconfig").write_text(namespace.kubectl("config", "view", "--raw", "--flatten"))
    command = re.findall(r"^discovery agent .*?[^\\]$", PAGE, re.MULTILINE | re.DOTALL)[0].replace("\\\n", "")
    return shlex.split(
        command.replace("/etc/discovery", str(directory)).replace("namespace=discovery", f"namespace={namespace.name}")
    )


@pytest.mark.long
@pytest.mark.timeout(900)
def test_machine_outside_resolves_ready_pods(kubernetes: Kubernetes, namespace: Namespace, tmp_path: Path) -> None:
    def wait_for_answer(*addresses: str, timeout: float) -> None:
        def resolve() -> set[str]:
            reply = DNSRecord.question(f"web-{namespace.name}.service.consul").send(DNS_ADDRESS, 8600, timeout=5)
            return {str(record.rdata) for record in DNSRecord.parse(reply).rr}

        with kubernetes.enclosure.network():
            until(lambda: resolve() == set(addresses), f"the answer {addresses}", timeout)

    try:
        namespace.install({"servers": {"replicas": 1}, "clients": {"enabled": False}, "sync": {"enabled": True}})
        namespace.apply(*create_workload(f"{REPOSITORY}:{kubernetes.tag}"))
        namespace.wait_until_ready(2, "app.kubernetes.io/component in (server,sync)")
        pods = {name: pod["status"]["podIP"] for name, pod in namespace.wait_until_ready(2, "app=web").items()}
        first, second = pods
        command = prepare_machine(namespace, tmp_path / "etc")
        flags = ("-node=machine", f"-data-dir={tmp_path}/data", f"-client={DNS_ADDRESS}", "-retry-interval=2s")
        with kubernetes.enclosure.running(*command, *flags, log=tmp_path / "machine.log"):
            wait_for_answer(*pods.values(), timeout=180)
            for _ in range(3):
                namespace.execute(first, "touch", "/tmp/down")
                started = time.monotonic()
                wait_for_answer(pods[second], timeout=20)
                print(f"the pod left the answer {time.monotonic() - started:.2f} s after its failure, with a probe each second")
                namespace.execute(first, "rm", "/tmp/down")
                wait_for_answer(*pods.values(), timeout=20)
    finally:
        # The role and its binding are outside of the namespace.
        kubernetes.kubectl("delete", "clusterrole,clusterrolebinding", f"discovery:{namespace.name}:discovery-sync", check=False)
