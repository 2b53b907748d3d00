"""Keys of the block `kubernetes_sync`, as the catalog of an agent shows them."""

from pathlib import Path

import pytest

from discovery.features.kubernetes_sync import agent as feature
from tests.framework.agents import run_agent
from tests.framework.features.kubernetes.manifests import FakeApi, Kubernetes, endpoints, node, service
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until
from tests.unit.config.helpers import BASE, load_fragments

SETTINGS = {
    "node_name": '"cluster-a"',
    "default": "false",
    "allow_namespaces": '["shop*"]',
    "deny_namespaces": '["shop-test"]',
    "service_prefix": '"k8s-"',
    "add_namespace_suffix": "false",
    "shared_names": '["k8s-billing"]',
    "node_port_address": '"InternalOnly"',
    "load_balancer_endpoints": "true",
}
SYNCED = {"service-sync": "true"}


@pytest.mark.effect_of(*(f"kubernetes_sync.{key}" for key in SETTINGS))
def test_each_key_changes_the_registered_instances(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_instances() -> dict[str, str]:
        found = (agent.http("GET", "/v1/catalog/node/cluster-a") or {}).get("Services", {})
        return {each["Service"]: each["Address"] for each in found.values()}

    kubernetes = Kubernetes()
    monkeypatch.setattr(feature, "connect", FakeApi(kubernetes).connect)
    block = " ".join(f"{key} = {value}" for key, value in SETTINGS.items())
    with run_virtual_agents(0), run_agent(tmp_path, "s1", "-dev", f"-hcl=kubernetes_sync {{ enabled = true {block} }}") as agent:
        agent.http("PUT", "/v1/catalog/register", {"Node": "vm", "Address": "10.0.0.1", "Service": {"Service": "k8s-billing"}})
        kubernetes.apply(node("node1", InternalIP="10.2.0.1", ExternalIP="198.51.100.1"))
        for manifest in (
            service("not-annotated"),
            service("not-allowed", SYNCED, namespace="office"),
            service("denied", SYNCED, namespace="shop-test"),
            service("billing", SYNCED),
            service("node-port", SYNCED, type="NodePort", ports=[{"name": "http", "port": 80, "nodePort": 30080}]),
            service("balanced", SYNCED, type="LoadBalancer"),
        ):
            metadata = manifest["metadata"]
            kubernetes.apply(manifest, endpoints(metadata["name"], ["10.1.0.1"], namespace=metadata["namespace"]))
        expected = {"k8s-billing": "10.1.0.1", "k8s-node-port": "10.2.0.1", "k8s-balanced": "10.1.0.1"}
        until(lambda: list_instances() == expected, "the instances")


@pytest.mark.parametrize(("block", "warns"), [('node_name = "a"', True), ('node_name = "a" enabled = false', False)])
def test_block_without_enabled_causes_a_warning(block: str, warns: bool) -> None:
    warnings = load_fragments(BASE, f"kubernetes_sync {{ {block} }}").warnings
    assert any("no effect without kubernetes_sync.enabled" in text for text in warnings) == warns
