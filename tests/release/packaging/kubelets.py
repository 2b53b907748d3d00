"""Kubernetes with three real kubelets in an enclosure. The fixtures `kubernetes` and `namespace` in conftest.py start it.

The nodes node1 to node3 are in the zones zone1 to zone3. The enclosure is not a node, but has routes to pods and services.
Containers have no cgroups, so limits of memory and CPU time have no effect. Neither have network policies.
"""

import json
import shutil
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.framework.waiting import until

from .builds import PACKAGING
from .enclosure import SCRIPTS, Enclosure, run_enclosure

PROGRAMS = (
    *("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "coredns", "kubectl", "helm", "openssl"),
    *("kubelet", "kube-proxy", "containerd", "crun", "iptables", "/usr/lib/cni/bridge", "dig"),
)
CHART = PACKAGING / "helm/discovery"
NODES = ("node1", "node2", "node3")
REPOSITORY, TAG = "your-registry.example/discovery", "your-version"
"""Name of the image on all nodes. It is the example of docs/kubernetes/helm.md, so that the commands there run unchanged."""
WAIT_SECONDS = 300
"""Limit for what must succeed. Many programs share the machine in these tests."""
_FREE_VOLUMES = 8
"""Number on each node at the start of a test."""


def wait_for[T](probe: Callable[[], T], what: str, timeout: float = WAIT_SECONDS) -> T:
    """Do the same as `until`, but with longer pauses, because most probes start a program."""

    def probe_slowly() -> T:
        result = probe()
        if not result:
            time.sleep(1)
        return result

    return until(probe_slowly, what, timeout)


class Kubernetes:
    def __init__(self, enclosure: Enclosure, tag: str = TAG) -> None:
        self.enclosure, self.tag = enclosure, tag
        enclosure.environment["KUBECONFIG"] = str(enclosure.directory / "kubeconfig")

    def kubectl(self, *words: str | Path, text: str = "", check: bool = True) -> str:
        return self.enclosure.run("kubectl", *words, text=text, check=check)

    def list_objects(self, *words: str) -> list[Any]:
        return list(json.loads(self.kubectl("get", *words, "--output=json"))["items"])

    def node_directory(self, node: str) -> Path:
        """Return the directory that the node has as /var/lib."""
        return self.enclosure.directory / node / "lib"

    def ctr(self, node: str, *words: str | Path) -> str:
        """Run containerd's client for a node."""
        process_id = (self.enclosure.directory / node / "pid").read_text().strip()
        return self.enclosure.run("nsenter", f"--target={process_id}", "--mount", "ctr", "--namespace=k8s.io", *words)

    def add_tag(self, tag: str) -> None:
        """Give the image a further tag on all nodes, for an upgrade."""
        for node in NODES:
            self.ctr(node, "images", "tag", "--force", f"{REPOSITORY}:{self.tag}", f"{REPOSITORY}:{tag}")

    def provide_volumes(self) -> None:
        """Replace the local volumes that were used. Each is used only once, so a new claim always gets an empty one."""
        free = [item["metadata"]["name"] for item in self.list_objects("pv") if "claimRef" not in item["spec"]]
        missing = [node for node in NODES for _ in range(_FREE_VOLUMES - sum(name.startswith(node) for name in free))]
        if volumes := [self._prepare_volume(node) for node in missing]:
            self.kubectl("create", "--filename=-", text="\n".join(map(json.dumps, volumes)))

    def _prepare_volume(self, node: str) -> dict[str, Any]:
        name = f"{node}-{uuid.uuid4().hex[:8]}"
        (self.node_directory(node) / "volumes" / name).mkdir(parents=True)
        on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/var/lib/volumes/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        }
        return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}

    @contextmanager
    def namespace(self, name: str, *, create: bool = True) -> Iterator[Namespace]:
        """Yield a namespace, and delete it afterwards. Before that, print its state, which pytest shows after a failure."""
        self.provide_volumes()
        # An earlier test may have used the same name.
        self.kubectl("wait", "--for=delete", f"namespace/{name}", f"--timeout={WAIT_SECONDS}s")
        if create:
            self.kubectl("create", "namespace", name)
        namespace = Namespace(self, name)
        try:
            yield namespace
        finally:
            print(namespace.describe())
            self.kubectl("delete", "namespace", name, "--wait=false", "--ignore-not-found")
            # Without this, the agents would use their whole grace period while the next test runs.
            namespace.kubectl("delete", "pods", "--all", "--grace-period=1", "--wait=false", check=False)


class Namespace:
    def __init__(self, kubernetes: Kubernetes, name: str) -> None:
        self.kubernetes, self.name = kubernetes, name

    def kubectl(self, *words: str | Path, text: str = "", check: bool = True) -> str:
        return self.kubernetes.kubectl(f"--namespace={self.name}", *words, text=text, check=check)

    def helm(self, *words: str | Path, text: str = "", check: bool = True) -> str:
        return self.kubernetes.enclosure.run("helm", f"--namespace={self.name}", *words, text=text, check=check)

    def install(self, values: dict[str, Any] | None = None, release: str = "discovery") -> None:
        """Install the chart, or upgrade it to these values. This does not wait for the pods."""
        image = {"repository": REPOSITORY, "tag": self.kubernetes.tag} | (values or {}).get("image", {})
        self.helm("upgrade", "--install", release, CHART, "--values=-", text=json.dumps((values or {}) | {"image": image}))

    def apply(self, *objects: dict[str, Any]) -> None:
        self.kubectl("apply", "--filename=-", text="\n".join(map(json.dumps, objects)))

    def pods(self, selector: str = "") -> dict[str, Any]:
        """Return the pods by their name."""
        items = self.kubernetes.list_objects("pods", f"--namespace={self.name}", f"--selector={selector}")
        return {item["metadata"]["name"]: item for item in items}

    def wait_until_ready(self, count: int, selector: str = "") -> dict[str, Any]:
        """Wait until exactly `count` pods are ready, and return them by their name."""

        def list_ready() -> dict[str, Any]:
            ready = {name: pod for name, pod in self.pods(selector).items() if is_ready(pod)}
            return ready if len(ready) == count else {}

        return wait_for(list_ready, f"{count} ready pods")

    def execute(self, pod: str, *command: str, check: bool = True) -> str:
        return self.kubectl("exec", pod, "--", *command, check=check)

    def describe(self) -> str:
        """Return the pods, the last events, and the ends of the logs."""
        parts = [self.kubectl("get", "pods,pvc", "--output=wide", check=False)]
        parts.append(self.kubectl("events", check=False)[-5000:])
        for pod in self.pods():
            parts.append(f"--- {pod}\n{self.kubectl('logs', pod, '--all-containers', '--tail=40', check=False)}")
        return "\n".join(parts)


def is_ready(item: Any) -> bool:
    """Tell whether a pod or a node is ready, and is not being deleted."""
    conditions = {condition["type"]: condition["status"] for condition in item["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in item["metadata"]


@contextmanager
def run_kubernetes(directory: Path, images: list[Path], node_count: int = len(NODES)) -> Iterator[Kubernetes]:
    """Start a cluster whose nodes have the images in these archives. The logs of its programs stay in `directory`."""
    (directory / "images").mkdir()
    for archive in images:
        (directory / "images" / archive.name).symlink_to(archive)
    storage = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    try:
        with run_enclosure(directory) as enclosure:
            kubernetes = Kubernetes(enclosure)
            try:
                start = f"sh {SCRIPTS}/control_plane.sh {node_count}"
                enclosure.run("sh", "-c", f"timeout --foreground {WAIT_SECONDS} {start} >start.log 2>&1")
                kubernetes.kubectl("create", "--filename=-", text=json.dumps(storage))
                wait_for(lambda: sum(map(is_ready, kubernetes.list_objects("nodes"))) == node_count, "the nodes to be ready")
            except AssertionError as error:
                for log in sorted([*directory.glob("*.log"), *directory.glob("node?/*.log")]):
                    error.add_note(f"{log}:\n{log.read_text(errors='replace')[-2000:]}")
                raise
            yield kubernetes
    finally:
        for node in NODES:
            shutil.rmtree(directory / node / "lib", ignore_errors=True)
