"""The Helm chart: installed into a real API server without kubelets, with the commands of its page."""

import base64
import json
import re
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.framework.agents import run_agent
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.features.etcd.servers import Server
from tests.framework.features.kubernetes.api_server import ApiServer
from tests.framework.installed_programs import find, needs
from tests.release.docs.pages import DOCS, needs_namespaces, read_commands, run_commands
from tests.release.packaging.builds import PACKAGING
from tests.release.packaging.debian_root import run

from .simulated_jobs import running_hooks

pytestmark = [needs("helm"), needs("kubectl"), needs("kube-apiserver"), needs("openssl"), needs_namespaces]
pytestmark += [needs("curl"), needs("jq")]

CHART = PACKAGING / "helm/discovery"
HELM, KUBECTL = str(find("helm")), str(find("kubectl"))
OTHER_VALUES = {
    "image": {"tag": "1.0", "pullSecrets": ["registry"]},
    "servers": {
        "replicas": 5,
        "secret": "own",
        "config": 'node_meta {\n  price = "$(NODE_NAME)"\n}\n',
        "zones": {"required": True},
        "storage": {"className": "fast"},
        "priorityClassName": "system-cluster-critical",
        "podAnnotations": {"team": "platform"},
    },
    "clients": {"enabled": False},
}


class Installation(NamedTuple):
    directory: Path
    """Working directory of the operator."""
    objects: dict[str, Any]
    """Content of the API server, by "KIND/NAME"."""
    other_objects: dict[str, Any]
    """The same for a release with `OTHER_VALUES`."""
    warnings: str
    """Output of an installation in a namespace that warns of pods which violate the security standard "restricted"."""


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    directory = tmp_path_factory.mktemp("kubernetes")
    api, work = ApiServer(directory), directory / "work"
    kubeconfig = work / ".kube/config"
    kubeconfig.parent.mkdir(parents=True)
    api.write_kubeconfig(kubeconfig)
    (work / "packaging").symlink_to(PACKAGING)
    (work / "other.json").write_text(json.dumps(OTHER_VALUES))
    # These blocks need an API server. The test of all pages has none, and runs only blocks with the language "sh".
    commands = read_commands((DOCS / "kubernetes/helm.md").read_text().replace("```bash", "```sh"))
    commands += f"""
        cd
        kubectl create namespace other
        kubectl label namespace other pod-security.kubernetes.io/warn=restricted
        helm install second {CHART} --namespace other --values other.json --no-hooks
        helm install third {CHART} --namespace other --no-hooks 2>warnings.txt
        for name in discovery other; do
            kubectl -n $name get secrets,configmaps,services,statefulsets,daemonsets,poddisruptionbudgets -o json >$name.json
        done
    """
    with run_agent(directory, "etcd", "-dev", etcd_flag()) as etcd:
        assert etcd.process is not None
        server = Server(etcd.address, etcd.process)
        server.wait_until_ready()
        with api.running([server]), running_hooks(api, directory):
            # CI installs a fixed version of kubectl next to Helm, and the machine may have another one.
            run_commands(f"PATH={Path(HELM).parent}:$PATH:{Path(KUBECTL).parent}\n{commands}", directory)
    objects, other_objects = (
        {f"{item['kind']}/{item['metadata']['name']}": item for item in json.loads((work / name).read_text())["items"]}
        for name in ("discovery.json", "other.json")
    )
    return Installation(work / "cluster", objects, other_objects, (work / "warnings.txt").read_text())


def test_chart_passes_lint() -> None:
    run(HELM, "lint", "--strict", CHART)


@pytest.mark.parametrize("value", ["servers.replicas=2", "servers.replica=5", "clients.hostPath=data", "image.repository="])
def test_chart_refuses_invalid_value(value: str) -> None:
    done = subprocess.run([HELM, "template", CHART, "--set", value], capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "schema" in done.stderr


def test_selectors_match_only_their_pods(installation: Installation) -> None:
    objects = installation.objects
    servers, clients = objects["StatefulSet/discovery-server"]["spec"], objects["DaemonSet/discovery-client"]["spec"]
    labels, pod = servers["template"]["metadata"]["labels"], servers["template"]["spec"]
    (spread,) = pod["topologySpreadConstraints"]
    (apart,) = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    budget = objects["PodDisruptionBudget/discovery-server"]["spec"]
    assert objects["Service/discovery-server"]["spec"]["selector"] == labels
    assert objects["Service/discovery"]["spec"]["selector"] == clients["template"]["metadata"]["labels"] != labels
    assert budget["selector"] == spread["labelSelector"] == apart["labelSelector"] == {"matchLabels": labels}
    assert (budget["maxUnavailable"], spread["topologyKey"]) == (1, "topology.kubernetes.io/zone")


def test_values_reach_the_server_pods(installation: Installation) -> None:
    assert "DaemonSet/third-client" in installation.other_objects
    assert "DaemonSet/second-client" not in installation.other_objects
    servers = installation.other_objects["StatefulSet/second-server"]["spec"]
    pod = servers["template"]["spec"]
    count = installation.other_objects["ConfigMap/second-server-count"]["data"]["count"]
    arguments = expand_arguments(pod["containers"][0], {"NODE_NAME": "a", "POD_IP": "b", "SERVER_COUNT": count})
    assert servers["replicas"] == 5
    assert {"-bootstrap-expect=5", '-hcl=node_meta {\n  price = "$(NODE_NAME)"\n}\n'} <= set(arguments)
    assert [source["secret"]["name"] for source in pod["volumes"][0]["projected"]["sources"]] == ["own", "own-tls"]
    assert pod["topologySpreadConstraints"][0]["whenUnsatisfiable"] == "DoNotSchedule"
    assert servers["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"


def test_servers_meet_the_restricted_security_standard(installation: Installation) -> None:
    (warning,) = [line for line in installation.warnings.splitlines() if "PodSecurity" in line]
    assert "hostPath" in warning, "only client agents need more"


def test_secrets_of_agents_are_missing_the_key_of_the_ca(installation: Installation) -> None:
    objects = installation.objects

    def find_secrets(file: str) -> set[str]:
        content = (installation.directory / file).read_bytes()
        secrets = {name.removeprefix("Secret/"): item for name, item in objects.items() if name.startswith("Secret/discovery-")}
        return {name for name, secret in secrets.items() if content in map(base64.b64decode, secret["data"].values())}

    assert {"discovery-server-tls", "discovery-client-tls"} <= find_secrets("consul-agent-ca.pem")
    assert find_secrets("consul-agent-ca-key.pem") == {"discovery-authority", "discovery-ca"}
    for workload in ("StatefulSet/discovery-server", "DaemonSet/discovery-client"):
        assert not re.search(r"discovery-(authority|ca)\b", json.dumps(objects[workload]["spec"]))


def expand_arguments(container: Any, variables: dict[str, str]) -> list[str]:
    """Replace `$(NAME)` and `$$` in the arguments, as the kubelet does."""
    return [
        re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables[match[1]] if match[1] else "$", word) for word in container["args"]
    ]


@pytest.mark.long
def test_upgrade_that_disables_the_sync_runs_its_job(tmp_path: Path) -> None:
    api = ApiServer(tmp_path)
    api.write_kubeconfig(kubeconfig := tmp_path / "kubeconfig")

    def list_nodes_of_jobs(*values: str) -> list[str]:
        run(HELM, f"--kubeconfig={kubeconfig}", "upgrade", "--install", "--no-hooks", "discovery", CHART, *values)
        pods = [job["spec"]["template"]["spec"] for job in api.call("GET", "/apis/batch/v1/jobs")["items"]]
        return [item.get("value", "") for pod in pods for item in pod["containers"][0]["env"] if item["name"] == "NODE"]

    with run_agent(tmp_path, "etcd", "-dev", etcd_flag()) as etcd:
        assert etcd.process is not None
        server = Server(etcd.address, etcd.process)
        server.wait_until_ready()
        with api.running([server]):
            assert list_nodes_of_jobs() == list_nodes_of_jobs() == []
            assert list_nodes_of_jobs("--set=sync.enabled=true") == ["k8s-sync"]
            # A hook creates it.
            api.call("POST", "/api/v1/namespaces/default/secrets", {"metadata": {"name": "discovery-sync-token"}})
            assert list_nodes_of_jobs("--set=sync.enabled=false") == [""]
