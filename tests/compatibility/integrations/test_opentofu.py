"""OpenTofu with Terraform's provider for Consul, through a client agent with ACLs."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.installed_programs import find, needs
from tests.framework.operations.acl_api import JWT, SETTINGS, call
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

pytestmark = [needs("tofu"), pytest.mark.timeout(900)]

LEFT_OUT = {
    "consul_admin_partition": "Enterprise",
    "consul_license": "Enterprise",
    "consul_namespace": "Enterprise",
    "consul_namespace_policy_attachment": "Enterprise",
    "consul_namespace_role_attachment": "Enterprise",
    "consul_network_area": "Enterprise",
    "consul_network_area_members": "Enterprise",
    "consul_network_segments": "Enterprise",
    "consul_config_entry_v2_exported_services": "needs the resources below /api/",
}
"""Reason by type of resource or data source. The block `jwt` of intentions is left out too: the servers refuse to add it."""
KINDS = (
    *("proxy-defaults", "service-defaults", "service-resolver", "service-splitter", "service-router", "service-intentions"),
    *("ingress-gateway", "terminating-gateway", "jwt-provider", "mesh"),
)
LISTS = (
    *("acl/policies", "acl/roles", "acl/tokens", "acl/auth-methods", "acl/binding-rules", "agent/services"),
    *("catalog/nodes", "catalog/services", "health/state/any", "query", "kv/?keys", "connect/intentions", "peerings"),
    *(f"config/{kind}" for kind in KINDS),
)
"""Endpoints that list what the resources create. The settings of autopilot and of the CA cannot be deleted."""


class Tofu:
    """Working directory with `opentofu.tf`."""

    def __init__(self, directory: Path, agent: Agent, peer: Agent) -> None:
        directory.mkdir()
        shutil.copy(Path(__file__).with_name("opentofu.tf"), directory)
        self._directory, self._program = directory, Path(str(find("tofu")))
        self._variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "CHECKPOINT_DISABLE": "1",
            "CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP_PORT}",
            "CONSUL_HTTP_TOKEN": MANAGEMENT,
            "TF_INPUT": "0",
            "TF_VAR_peer": f"{peer.address}:{HTTP_PORT}",
            "TF_VAR_public_key": "".join(JWT["JWTValidationPubKeys"]),
        }
        plugins = self._program.resolve().parent.parent / "plugins"
        if not any(plugins.glob("*/hashicorp/consul")):
            pytest.skip(f"terraform-provider-consul is not in {plugins}")
        self.run("init", f"-plugin-dir={plugins}")

    def run(self, *arguments: str) -> str:
        command = [str(self._program), *arguments, "-no-color"]
        done = subprocess.run(command, cwd=self._directory, env=self._variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr or done.stdout
        return done.stdout

    def read_state(self) -> list[dict[str, Any]]:
        return json.loads(self.run("show", "-json"))["values"]["root_module"]["resources"]


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    cluster = Cluster(tmp_path, 1, clients=1, flags=[f"-hcl={SETTINGS}"])
    cluster.servers[0].flags += ("-grpc-tls-port=8503",)
    with running(cluster):
        client = cluster.clients[0]
        until(lambda: call(client, "GET", "connect/ca/configuration")[0] == 200, "the CA")
        until(lambda: call(client, "GET", "operator/autopilot/health")[0] == 200, "a healthy server")
        until(lambda: len(call(client, "GET", "health/state/passing")[1]) == 2, "both nodes in the catalog")
        yield client


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[Agent]:
    """Return the server of another cluster."""
    with run_agent(tmp_path, "peer", "-dev", "-grpc-tls-port=8503") as server:
        yield server


def list_objects(agent: Agent) -> dict[str, int]:
    """Return the number of objects by endpoint."""
    replies = {path: call(agent, "GET", path) for path in LISTS}
    assert all(status == 200 or path == "kv/?keys" for path, (status, _) in replies.items()), replies
    return {path: len(body) for path, (_, body) in replies.items()}


def check_all_types_are_used(tofu: Tofu, state: list[dict[str, Any]]) -> None:
    (schema,) = json.loads(tofu.run("providers", "schema", "-json"))["provider_schemas"].values()
    for mode, types in (("managed", schema["resource_schemas"]), ("data", schema["data_source_schemas"])):
        assert {each["type"] for each in state if each["mode"] == mode} == types.keys() - LEFT_OUT.keys()
    assert LEFT_OUT.keys() <= {*schema["resource_schemas"], *schema["data_source_schemas"]}


def check_data_sources(state: list[dict[str, Any]], agent: Agent, release: int) -> None:
    data = {each["type"].removeprefix("consul_"): each["values"] for each in state if each["mode"] == "data"}
    text = f"release {release}"
    for name in ("acl_auth_method", "acl_policy", "acl_role", "acl_token"):
        assert data[name]["description"] == text
    assert call(agent, "GET", "acl/token/self", token=data["acl_token_secret_id"]["secret_id"])[1]["Description"] == text
    assert data["agent_config"]["node_name"] == data["agent_self"]["name"] == agent.name
    assert [server["name"] for server in data["autopilot_health"]["servers"]] == ["s1"]
    assert data["datacenters"]["datacenters"] == ["dc1"]
    for prefix in ("", "catalog_"):
        assert "database" in data[f"{prefix}nodes"]["node_names"]
        assert "database" in data[f"{prefix}services"]["names"]
        assert [each["tags"] for each in data[f"{prefix}service"]["service"]] == [[f"v{release}"]]
    assert [len(each["checks"]) for each in data["service_health"]["results"]] == [2]
    assert json.loads(data["config_entry"]["config_json"])["MaxInboundConnections"] == 100 * release
    assert data["key_prefix"]["subkeys"] == {f"v{release}": "on", "größe/a b": text, "flagged": text}
    assert data["keys"]["var"] == {"release": text}
    assert [each["name"] for each in data["peerings"]["peers"]] == [data["peering"]["peer_name"]] == ["other"]
    assert data["peering"]["meta"] == {"release": str(release)}


def test_opentofu_creates_updates_and_destroys_every_type_of_resource(agent: Agent, peer: Agent, tmp_path: Path) -> None:
    before = list_objects(agent)
    tofu = Tofu(tmp_path / "tofu", agent, peer)
    for release in (1, 2):
        tofu.run("apply", "-auto-approve", f"-var=release={release}")
        # With this flag, a plan that is not empty has the exit status 2.
        tofu.run("plan", "-detailed-exitcode", f"-var=release={release}")
        state = tofu.read_state()
        check_data_sources(state, agent, release)
    check_all_types_are_used(tofu, state)
    assert [path for path, count in list_objects(agent).items() if count <= before[path]] == []

    tofu.run("destroy", "-auto-approve", "-var=release=2")
    until(lambda: "local" not in call(agent, "GET", "catalog/services")[1], "the agent to deregister its service")
    assert list_objects(agent) == before
