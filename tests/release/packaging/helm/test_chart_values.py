"""The objects that the Helm chart renders for its values. `test_chart_options.py` runs them on kubelets."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from discovery import __version__
from discovery.cli.init.recommended_config import read_monitoring_files
from tests.features.pods.stateful_set import CLIENT_FLAGS, SERVER_FLAGS
from tests.framework.installed_programs import find, needs

from .charts import ALL_VALUES, CHART, MACHINES, METRICS, POD_VALUES, PROMETHEUS, render, run_template


@pytest.fixture(scope="module")
def defaults() -> dict[str, Any]:
    return render({})


@pytest.fixture(scope="module")
def objects() -> dict[str, Any]:
    return render(ALL_VALUES | {"metrics": METRICS})


def test_chart_has_the_version_of_the_program() -> None:
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == __version__


@needs("helm")
def test_defaults_use_this_version_and_open_nothing(defaults: dict[str, Any]) -> None:
    pod = defaults["StatefulSet/discovery-server"]["spec"]["template"]["spec"]
    assert pod["containers"][0]["image"] == f"discovery:{__version__}"
    assert "verify_incoming" not in json.dumps(pod)
    assert "grpc" not in json.dumps(pod)
    assert "Service/discovery-ui" not in defaults
    assert not [name for name in defaults if name.startswith(("ClusterRole", "PodMonitor", "PrometheusRule"))]


@needs("helm")
@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ("servers.replicas=6", "servers.zones.redundancy"),
        ("servers.backups.storage.enabled=true,servers.backups.existingClaim=a", "Set either"),
        ("servers.backups.storage.size=10GB", "/servers/backups/storage/size"),
        ("clients.extraEnv[0].name=POD_IP", "sets the variable POD_IP itself"),
        ("servers.extraVolumeMounts[0].name=a", "mountPath"),
        (r"servers.podLabels.app\.kubernetes\.io/component=a", "sets the label app.kubernetes.io/component itself"),
        ("ui.origins={ui.example.com}", "/ui/origins/0"),
        ("networkPolicy.enabled=true,metrics.podMonitor.enabled=true", "networkPolicy.httpsFrom"),
        ("networkPolicy.enabled=true,consulK8s.enabled=true", "networkPolicy.httpsFrom"),
        ("networkPolicy.httpsFrom[0].cidr=10.0.0.0/8", "cidr"),
    ],
)
def test_error_names_the_bad_value(values: str, advice: str) -> None:
    done = run_template("--set", values)
    assert done.returncode != 0
    assert advice in done.stderr


@needs("helm")
@pytest.mark.parametrize("release", ["1st", "my.release", "a" * 46])
def test_name_that_kubernetes_cannot_use_is_refused(release: str) -> None:
    assert "Choose another name for the release" in run_template(release=release).stderr


@needs("helm")
def test_longest_name_fits_all_objects() -> None:
    limits = {"StatefulSet": 52, "CronJob": 52, "Job": 63, "Service": 63}
    items = [item for item in yaml.safe_load_all(run_template("--set=sync.enabled=true", release="a" * 45).stdout) if item]
    assert {item["kind"] for item in items} >= set(limits)
    assert all(len(item["metadata"]["name"]) <= limits.get(item["kind"], 253) for item in items)


@needs("helm")
@pytest.mark.parametrize("workload", ["StatefulSet/discovery-server", "DaemonSet/discovery-client"])
def test_values_add_to_the_pods(defaults: dict[str, Any], objects: dict[str, Any], workload: str) -> None:
    before, after = (each[workload]["spec"] for each in (defaults, objects))
    pod, old_pod = after["template"]["spec"], before["template"]["spec"]
    agent = pod["containers"][0]
    assert after["selector"] == before["selector"], "an upgrade cannot change it"
    assert after["template"]["metadata"]["labels"].items() >= {"tier": "base", "team": "platform"}.items()
    assert agent["env"] == [*old_pod["containers"][0]["env"], {"name": "REGION", "value": "north"}]
    assert (agent["envFrom"], pod["tolerations"]) == (POD_VALUES["extraEnvFrom"], POD_VALUES["tolerations"])
    assert {"name": "scratch", "mountPath": "/scratch"} in agent["volumeMounts"]
    assert {"name": "scratch", "emptyDir": {}} in pod["volumes"]
    terms = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert [term["topologyKey"] for term in terms] == ["kubernetes.io/hostname"] * workload.endswith("server") + ["rack"]
    assert "nodeAffinity" in pod["affinity"]


@needs("helm")
def test_jobs_run_only_on_nodes_for_servers(objects: dict[str, Any]) -> None:
    """They handle the key of the CA, and other nodes may be unable to run the image."""
    server = objects["StatefulSet/discovery-server"]["spec"]["template"]["spec"]
    for job in (objects["Job/discovery-setup"], objects["CronJob/discovery-renew"]["spec"]["jobTemplate"]):
        pod = job["spec"]["template"]["spec"]
        assert (pod["nodeSelector"], pod["tolerations"]) == (server["nodeSelector"], server["tolerations"])
        assert pod["affinity"] == {"nodeAffinity": server["affinity"]["nodeAffinity"]}


@needs("helm")
def test_all_objects_have_the_common_labels(objects: dict[str, Any]) -> None:
    assert [name for name, item in objects.items() if item["metadata"]["labels"].get("team") != "platform"] == []


@needs("helm")
def test_single_server_has_no_budget_and_can_use_an_existing_claim() -> None:
    objects = render({"servers": {"replicas": 1, "backups": {"existingClaim": "shared"}}})
    pod = objects["StatefulSet/discovery-server"]["spec"]["template"]["spec"]
    assert "PodDisruptionBudget/discovery-server" not in objects
    assert {"name": "backups", "persistentVolumeClaim": {"claimName": "shared"}} in pod["volumes"]
    assert {"name": "backups", "mountPath": "/var/lib/discovery-backups"} in pod["containers"][0]["volumeMounts"]


@needs("helm")
def test_agent_gets_no_token_for_the_zones(objects: dict[str, Any]) -> None:
    pod = objects["StatefulSet/discovery-server"]["spec"]["template"]["spec"]
    (rule,) = objects["ClusterRole/discovery-zones:discovery:discovery"]["rules"]
    assert rule == {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}
    assert not pod["automountServiceAccountToken"]
    assert "--header @-" in pod["initContainers"][0]["command"][-1], "all users of a node can read the arguments of curl"
    assert "kubernetes-api" not in [mount["name"] for mount in pod["containers"][0]["volumeMounts"]]
    assert pod["topologySpreadConstraints"][0]["whenUnsatisfiable"] == "DoNotSchedule"


@needs("helm")
@needs("promtool")
def test_rule_has_the_alerts_of_the_program(objects: dict[str, Any], tmp_path: Path) -> None:
    rule = objects["PrometheusRule/discovery-server"]
    files = [yaml.safe_load(text) for name, text in read_monitoring_files().items() if name.endswith("-alerts.yml")]
    assert rule["spec"]["groups"] == [group for file in files for group in file["groups"]]
    assert rule["metadata"]["labels"]["release"] == objects["PodMonitor/discovery-server"]["metadata"]["labels"]["release"]
    (tmp_path / "rules.yml").write_text(json.dumps(rule["spec"]))
    subprocess.run([str(find("promtool")), "check", "rules", tmp_path / "rules.yml"], check=True)


def list_open_ports(objects: dict[str, Any], role: str, namespace: str, labels: dict[str, str]) -> set[str]:
    """Return the ports of an agent that the policies open to a pod, or to a machine of `MACHINES` if `namespace` is empty.

    This follows the API reference of NetworkPolicy. The network of the tests on kubelets does not enforce policies.
    """

    def matches(selector: Any, labels: dict[str, str]) -> bool:
        return bool(selector.get("matchLabels", {}).items() <= labels.items())

    def is_source(peer: Any) -> bool:
        if "ipBlock" in peer or not namespace:
            return peer == MACHINES and not namespace
        spaces = peer.get("namespaceSelector", {"matchLabels": {"kubernetes.io/metadata.name": "discovery"}})
        return matches(spaces, {"kubernetes.io/metadata.name": namespace}) and matches(peer.get("podSelector", {}), labels)

    policies = [item["spec"] for item in objects.values() if item["kind"] == "NetworkPolicy"]
    (policy,) = [each for each in policies if matches(each["podSelector"], read_pod_labels(objects)[role])]
    assert policy["policyTypes"] == ["Ingress"]
    return {
        f"{port['port']}/{port.get('protocol', 'TCP')}" if port else "all"
        for rule in policy["ingress"]
        if not rule.get("from") or any(map(is_source, rule["from"]))
        for port in rule.get("ports") or [None]
    }


def read_pod_labels(objects: dict[str, Any]) -> dict[str, dict[str, str]]:
    """Return the labels of all pods of a release, by their component."""
    found = [item["spec"]["template"]["metadata"]["labels"] for item in objects.values() if "template" in item.get("spec", ())]
    return {labels["app.kubernetes.io/component"]: labels for labels in found}


@needs("helm")
def test_policies_allow_only_the_needed_connections(objects: dict[str, Any]) -> None:
    def list_ports(namespace: str, labels: dict[str, str]) -> list[set[str]]:
        return [list_open_ports(objects, role, namespace, labels) for role in ("server", "client")]

    pods, api, gossip = read_pod_labels(objects), {"8500/TCP", "8600/TCP", "8600/UDP"}, {"8301/TCP", "8301/UDP"}
    for labels in pods.values():
        assert all("all" in ports for ports in list_ports("discovery", labels))
    assert list_ports("shop", pods["server"]) == [set(), api]
    assert list_ports("discovery", pods["server"] | {"app.kubernetes.io/instance": "other"}) == [set(), api]
    assert list_ports("monitoring", {}) == [{"8501/TCP"}, api]
    assert list_ports("", {}) == [gossip | {"8300/TCP", "8302/TCP", "8302/UDP"}, gossip]


@needs("helm")
def test_consul_k8s_reaches_https_and_grpc_without_a_certificate() -> None:
    objects = render({"consulK8s": {"enabled": True}, "networkPolicy": {"enabled": True, "httpsFrom": [PROMETHEUS]}})
    assert list_open_ports(objects, "server", "monitoring", {}) == {"8501/TCP", "8503/TCP"}
    assert list_open_ports(objects, "server", "shop", {}) == set()
    args = objects["StatefulSet/discovery-server"]["spec"]["template"]["spec"]["containers"][0]["args"]
    settings = (f"-hcl=tls {{ {port} {{ verify_incoming = false }} }}" for port in ("https", "grpc"))
    assert {"-grpc-tls-port=8503", *settings} <= set(args)


@needs("helm")
def test_empty_lists_of_sources_open_nothing() -> None:
    objects = render({"networkPolicy": {"enabled": True, "applicationsFrom": []}})
    assert not any(list_open_ports(objects, role, source, {}) for role in ("server", "client") for source in ("shop", ""))


@needs("helm")
def test_pods_have_the_flags_of_their_model() -> None:
    objects = render({})
    for kind, flags in (("StatefulSet", SERVER_FLAGS), ("DaemonSet", CLIENT_FLAGS)):
        (workload,) = [item for item in objects.values() if item["kind"] == kind]
        assert set(flags) <= set(workload["spec"]["template"]["spec"]["containers"][0]["args"])


@needs("helm")
def test_scaling_replaces_no_pod() -> None:
    small, large = (render({"servers": {"replicas": replicas}}) for replicas in (3, 5))
    name = next(name for name in small if name.startswith("StatefulSet/"))
    assert small[name]["spec"]["template"] == large[name]["spec"]["template"]
