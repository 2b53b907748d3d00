"""A real API server with a service account that has the role of the chart."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import httpx

from tests.framework.agents import run_agent
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.features.etcd.servers import Server
from tests.framework.features.kubernetes.api_server import ApiServer

from .manifests import Manifest

RULES = [
    {"apiGroups": [""], "resources": ["services", "nodes"], "verbs": ["list", "watch"]},
    {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]},
]
_ROLES = "/apis/rbac.authorization.k8s.io/v1"


class Access(NamedTuple):
    admin: httpx.Client
    flag: str
    """Turns the synchronization on in an agent."""

    def apply(self, manifest: Manifest) -> None:
        group, metadata = "api" if manifest["apiVersion"] == "v1" else "apis", manifest["metadata"]
        path = (
            f"/{group}/{manifest['apiVersion']}/namespaces/{metadata['namespace']}/{manifest['kind'].lower()}s/{metadata['name']}"
        )
        headers = {"Content-Type": "application/apply-patch+yaml"}
        response = self.admin.patch(f"{path}?fieldManager=test", content=json.dumps(manifest), headers=headers)
        assert response.is_success, response.text

    def grant_role(self) -> None:
        self.admin.post(f"{_ROLES}/clusterroles", json={"metadata": {"name": "sync"}, "rules": RULES}).raise_for_status()
        subjects = [{"kind": "ServiceAccount", "name": "sync", "namespace": "shop"}]
        binding = {"metadata": {"name": "sync"}, "roleRef": {"kind": "ClusterRole", "name": "sync"}, "subjects": subjects}
        self.admin.post(f"{_ROLES}/clusterrolebindings", json=binding).raise_for_status()


@contextlib.contextmanager
def run_api_server(directory: Path) -> Iterator[Access]:
    """Run an API server that has the namespace `shop`. The service account has no role yet."""
    api, kubeconfig = ApiServer(directory), directory / "kubeconfig"
    with run_agent(directory, "etcd", "-dev", etcd_flag()) as etcd:
        assert etcd.process is not None
        server = Server(etcd.address, etcd.process)
        server.wait_until_ready()
        with api.running([server]), api.connect() as admin:
            api.create_namespace("shop")
            api.create("/api/v1/namespaces/shop/serviceaccounts", "sync")
            token = api.call("POST", "/api/v1/namespaces/shop/serviceaccounts/sync/token", {"spec": {}})["status"]["token"]
            api.write_kubeconfig(kubeconfig)
            kubeconfig.write_text(
                json.dumps(json.loads(kubeconfig.read_text()) | {"users": [{"name": "test", "user": {"token": token}}]})
            )
            yield Access(admin, f'-hcl=kubernetes_sync {{ enabled = true kubeconfig = "{kubeconfig}" }}')
