"""Values for the Helm chart, and the manifests that it renders."""

import json
import subprocess
from typing import Any

import yaml

from tests.framework.installed_programs import find
from tests.release.packaging.builds import PACKAGING

CHART = PACKAGING / "helm/discovery"
PROMETHEUS = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
MACHINES = {"ipBlock": {"cidr": "192.0.2.0/24"}}
POD_VALUES = {
    "podLabels": {"tier": "base"},
    "affinity": {
        "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{"matchExpressions": [{"key": "small", "operator": "DoesNotExist"}]}]
            }
        },
        "podAntiAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": [
                {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "busy"}}}
            ]
        },
    },
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "extraEnv": [{"name": "REGION", "value": "north"}],
    "extraEnvFrom": [{"secretRef": {"name": "bucket"}}],
    "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
}
ALL_VALUES: dict[str, Any] = {
    "commonLabels": {"team": "platform"},
    "servers": POD_VALUES | {"replicas": 6, "zones": {"redundancy": True}, "backups": {"storage": {"enabled": True}}},
    "clients": POD_VALUES,
    "ui": {"service": {"enabled": True, "type": "LoadBalancer"}, "origins": ["https://ui.example.com"]},
    "networkPolicy": {"enabled": True, "httpsFrom": [PROMETHEUS], "agentsFrom": [MACHINES]},
}
"""Values whose objects need no extension of Kubernetes."""
METRICS = {"labels": {"release": "stack"}, "podMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}


def run_template(*flags: str, text: str = "", release: str = "discovery") -> subprocess.CompletedProcess[str]:
    command = [str(find("helm")), "template", release, str(CHART), "--namespace=discovery", *flags]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=False)


def render(values: dict[str, Any]) -> dict[str, Any]:
    """Return the objects of a release by "KIND/NAME"."""
    done = run_template("--values=-", text=json.dumps(values))
    assert done.returncode == 0, done.stderr
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(done.stdout) if item}
