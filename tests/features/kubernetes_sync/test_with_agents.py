"""The synchronization in a client agent, with ACLs and changes of the leader."""

import re
from pathlib import Path

import pytest

from discovery.features.kubernetes_sync import agent as feature
from tests.features.pods.stateful_set import PROBE_PORT, passes_probe
from tests.framework.agents import Agent, Cluster, running
from tests.framework.features.kubernetes.manifests import FakeApi, Kubernetes, endpoints, service, wait_for_addresses
from tests.framework.operations.metrics import METRICS, read_sync_metric
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until
from tests.release.docs.pages import DOCS

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" default = "root" } }'
RULES = re.findall(r"```hcl\n(node .*?)```", (DOCS / "kubernetes/service-sync.md").read_text(), re.DOTALL)[0]


def create_token(agent: Agent, path: Path, name: str, rules: str) -> str:
    """Write a new token into `path`, and return its accessor."""
    agent.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    token = agent.http("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})
    path.write_text(f"{token['SecretID']}\n")
    return str(token["AccessorID"])


@pytest.mark.effect_of("kubernetes_sync.enabled", "kubernetes_sync.token_file", "pod.probe_port")
def test_catalog_follows_through_revocation_election_and_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kubernetes, token = Kubernetes(), tmp_path / "token"
    monkeypatch.setattr(feature, "connect", FakeApi(kubernetes).connect)
    kubernetes.apply(service("web"), endpoints("web", ["10.1.0.1"]))
    cluster = Cluster(tmp_path, 3, clients=1, flags=[ACL, METRICS])
    (client,) = cluster.clients
    client.flags += (
        f'-hcl=kubernetes_sync {{ enabled = true token_file = "{token}" }}',
        f"-hcl=pod {{ probe_port = {PROBE_PORT} }}",
    )
    with run_virtual_agents(1), running(cluster):
        until(lambda: "cannot read kubernetes_sync.token_file" in client.log(), "the warning about the token")
        assert not passes_probe(client)
        accessor = create_token(client, token, "first", RULES)
        wait_for_addresses(client, "web-shop", "10.1.0.1")
        until(lambda: passes_probe(client), "the pod to be ready")
        snapshot = client.http("GET", "/v1/snapshot")

        cluster.leader().kill()
        kubernetes.apply(endpoints("web", ["10.1.0.2"]))
        wait_for_addresses(client, "web-shop", "10.1.0.2")
        client.http("PUT", "/v1/snapshot", snapshot)
        wait_for_addresses(client, "web-shop", "10.1.0.1")
        wait_for_addresses(client, "web-shop", "10.1.0.2")

        client.http("DELETE", f"/v1/acl/token/{accessor}")
        kubernetes.apply(endpoints("web", ["10.1.0.3"]))
        until(lambda: re.search("cannot update the services.*ACL not found", client.log()), "the warning about the revocation")
        until(lambda: read_sync_metric(client, "failing_seconds") > 1, "the metric of the failure")
        until(lambda: not passes_probe(client), "the pod to show the failure", 20)
        create_token(client, token, "second", RULES + 'service "db-shop" { policy = "read" }')
        kubernetes.apply(service("db"), endpoints("db", ["10.1.0.4"]), service("cache"), endpoints("cache", ["10.1.0.5"]))
        wait_for_addresses(client, "web-shop", "10.1.0.3")
        wait_for_addresses(client, "cache-shop", "10.1.0.5")
        until(lambda: passes_probe(client), "the pod to be ready again")
        until(lambda: re.search("shop/db.*Permission denied", client.log()), "the warning about the refused service")
        assert [read_sync_metric(client, name) for name in ("instances", "problems", "failing_seconds")] == [2, 1, 0]

        create_token(client, token, "third", RULES + 'service "web-shop" { policy = "deny" }')
        writes = read_sync_metric(client, "writes")
        until(lambda: re.search("shop/web.*Allow the token to read all", client.log()), "the warning about hidden services", 45)
        assert read_sync_metric(client, "writes") == writes
        wait_for_addresses(client, "web-shop", "10.1.0.3")
        assert "internal error" not in client.log()
