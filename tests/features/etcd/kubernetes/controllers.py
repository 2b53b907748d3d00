"""Kubernetes' controller manager and scheduler as processes, with leader election."""

import contextlib
import subprocess
import urllib.error
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

from tests.framework.features.etcd.helpers import require
from tests.framework.features.etcd.programs import run_in_background
from tests.framework.features.kubernetes.api_server import ApiServer
from tests.framework.waiting import until

from .hosts import TIMEOUT_SECONDS

PROGRAMS = ("kube-controller-manager", "kube-scheduler")
_PODS = "/api/v1/namespaces/default/pods"
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


class Controllers(contextlib.ExitStack):
    """Both programs, which run until the block ends. Only `start_missing` starts them."""

    def __init__(self, directory: Path, api: ApiServer, flags: Sequence[str]) -> None:
        super().__init__()
        self._directory, self._api = directory, api
        self._flags = [f"--kubeconfig={directory / 'kubeconfig'}", "--secure-port=0", "--leader-elect=true", *flags]
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        api.write_kubeconfig(directory / "kubeconfig")
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": "worker"}, "status": {"capacity": {"pods": "100"}}})

    def start_missing(self) -> None:
        for name in set(PROGRAMS) - self.list_running():
            self._processes[name] = self.enter_context(
                run_in_background(self._directory / f"{name}.log", require(name), *self._flags)
            )

    def list_running(self) -> set[str]:
        return {name for name, process in self._processes.items() if process.poll() is None}

    def read_holders(self) -> dict[str, tuple[str, str]]:
        """Wait until both leases are renewed, and return their holders with the time of their election."""
        before = until(self._read_leases, "the elections", TIMEOUT_SECONDS)

        def is_renewed() -> bool:
            assert self.list_running() == set(PROGRAMS), "a controller has ended"
            return all(lease["renewTime"] > before[name]["renewTime"] for name, lease in self._read_leases().items())

        until(is_renewed, "the renewal of the leases", TIMEOUT_SECONDS)
        after = until(self._read_leases, "the leases", TIMEOUT_SECONDS)
        return {name: (lease["holderIdentity"], lease["acquireTime"]) for name, lease in after.items()}

    def _read_leases(self) -> dict[str, Any]:
        return {name: self._api.call("GET", f"{_LEASES}/{name}")["spec"] for name in PROGRAMS}

    def deploy(self, name: str) -> set[str]:
        """Create a Deployment, wait until the scheduler has placed its three pods, and return their ids."""
        labels = {"app": name}
        # The node has no kubelet, so it has the taints of a node that is not ready.
        pod = {"containers": [{"name": "main", "image": "none"}], "tolerations": [{"operator": "Exists"}]}
        spec = {"replicas": 3, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}

        def is_created() -> bool:
            try:
                self._api.call("POST", "/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": name}, "spec": spec})
            except urllib.error.HTTPError as error:
                # An earlier attempt may have timed out while the API server reconnected, and still have taken effect.
                return error.code == HTTPStatus.CONFLICT
            return True

        def list_placed() -> set[str]:
            pods = self._api.call("GET", f"{_PODS}?labelSelector=app={name}&fieldSelector=spec.nodeName=worker")["items"]
            return {pod["metadata"]["uid"] for pod in pods} if len(pods) >= 3 else set()

        until(is_created, f"the Deployment {name}", TIMEOUT_SECONDS)
        return until(list_placed, f"the pods of {name}", TIMEOUT_SECONDS)
