"""Installations of the Helm chart that follow each other on real kubelets, with the same names."""

import base64
import json
from typing import Any

import pytest

from tests.release.packaging.kubelets import NODES, Namespace, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

CLIENTS = "app.kubernetes.io/component=client"
SECRETS = "--selector=app.kubernetes.io/part-of=discovery"


class Cluster:
    """Installation with one server. It starts when the object is created."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        namespace.install({"servers": {"replicas": 1}})
        secret = json.loads(namespace.kubectl("get", "secret", "discovery-operator", "--output=json"))
        self.token = base64.b64decode(secret["data"]["management.token"]).decode().strip()
        self.clients = [pod["status"]["podIP"] for pod in namespace.wait_until_ready(len(NODES), CLIENTS).values()]

    def call(self, client: str, path: str, *options: str, token: str = "") -> str:
        command = ["curl", "-sS", "-H", f"X-Consul-Token: {token or self.token}", *options, f"http://{client}:8500/v1/{path}"]
        return self._namespace.kubernetes.enclosure.run(*command)

    def write(self) -> None:
        wait_for(lambda: self.call(self.clients[0], "kv/greeting", "-XPUT", "-dhello").strip() == "true", "a write")
        for client in self.clients:
            assert self.call(client, "agent/service/register", "-XPUT", '-d{"Name": "web"}') == ""

    def read(self) -> tuple[str, list[Any]]:
        """Return the value and the services of all client agents."""
        wait_for(lambda: "SecretID" in self.call(self.clients[0], "acl/token/self"), "the management token")
        services = [name for client in self.clients for name in json.loads(self.call(client, "agent/services"))]
        return self.call(self.clients[0], "kv/greeting?raw"), services

    def uninstall(self) -> None:
        self._namespace.helm("uninstall", "discovery")
        wait_for(lambda: not self._namespace.pods(), "the pods to end")


def test_only_the_same_cluster_gets_its_data_again(namespace: Namespace) -> None:
    first = Cluster(namespace)
    first.write()
    namespace.kubectl("create", "job", "renew", "--from=cronjob/discovery-renew")
    namespace.kubectl("wait", "job/renew", "--for=condition=Complete", "--timeout=300s")
    namespace.kubectl("delete", "job/renew")
    first.uninstall()

    ca = json.loads(namespace.kubectl("get", "secret", "discovery-authority", "--output=json"))
    namespace.kubectl("delete", "secrets", SECRETS)
    with pytest.raises(AssertionError, match="The volumes of an earlier cluster exist"):
        Cluster(namespace)
    namespace.apply(ca | {"metadata": {key: ca["metadata"][key] for key in ("name", "labels")}})
    restored = Cluster(namespace)
    assert restored.read() == ("hello", ["web"] * len(NODES))
    restored.uninstall()

    namespace.kubectl("delete", "pvc", "--all")
    empty = Cluster(namespace)
    assert (empty.token, empty.read()) == (first.token, ("", []))
    empty.write()
    empty.uninstall()

    namespace.kubectl("delete", "pvc", "--all")
    namespace.kubectl("delete", "secrets", SECRETS)
    new = Cluster(namespace)
    assert new.read() == ("", [])
    assert "ACL not found" in new.call(new.clients[0], "acl/token/self", token=first.token)
