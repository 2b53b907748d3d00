"""Registrations as consul-k8s writes them for pods, on nodes without an agent."""

from typing import Any

VIRTUAL_NODE = "worker-1-virtual"
SIDECAR_PORT = 20000


def build_pod(name: str, address: str = "10.244.0.5", *, is_ready: bool = True, **proxy: object) -> list[dict[str, Any]]:
    """Return the bodies of `catalog/register` for a service on port 8080 and for its sidecar, which is `NAME-0-sidecar-proxy`."""
    pod = f"{name}-0"
    meta = {"pod-name": pod, "k8s-namespace": "shop", "managed-by": "consul-k8s-endpoints-controller", "synthetic-node": "true"}
    target = {"DestinationServiceName": name, "DestinationServiceID": pod, "LocalServiceAddress": "127.0.0.1"}
    sidecar = {"Kind": "connect-proxy", "Port": SIDECAR_PORT, "Proxy": {**target, "LocalServicePort": 8080, **proxy}}
    check = {
        "Name": "Kubernetes Readiness Check",
        "Type": "kubernetes-readiness",
        "Status": "passing" if is_ready else "critical",
        "Output": "Kubernetes health checks passing" if is_ready else f'Pod "shop/{pod}" is not ready',
    }
    return [
        {
            "Node": VIRTUAL_NODE,
            "Address": "192.0.2.1",
            "NodeMeta": {"synthetic-node": "true"},
            "SkipNodeUpdate": True,
            "Service": {"ID": pod + suffix, "Service": name + suffix, "Address": address, "Meta": meta, **fields},
            "Check": {"CheckID": f"shop/{pod}{suffix}", "ServiceID": pod + suffix, **check},
        }
        for suffix, fields in (("", {"Port": 8080}), ("-sidecar-proxy", sidecar))
    ]
