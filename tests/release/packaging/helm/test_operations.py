"""Operations from docs/kubernetes/helm.md on three kubelets, under writes. Each test prints its longest pauses."""

import base64
import itertools
import json
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from http.client import HTTPException
from threading import Event
from typing import Any

import pytest
from dnslib import DNSRecord

from tests.framework.namespaces import moved_into
from tests.release.packaging.kubelets import NODES, WAIT_SECONDS, Kubernetes, Namespace, is_ready, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

RELEASE = "operated"
SERVERS = "app.kubernetes.io/component=server"
MAX_PAUSE_SECONDS = 15
"""Limit for a busy machine. In these tests, a loss of the quorum by a drain would not end."""


class Release:
    """Installed chart. Requests come from the nodes, and go through the service to their client agents."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self._values: dict[str, dict[str, Any]] = {"image": {}, "servers": {"resources": {"requests": {"cpu": "100m"}}}}
        # Waiting for the chart's three minutes would make the tests much longer.
        self.upgrade(clients={"config": 'advertise_reconnect_timeout = "45s"'})
        secret = json.loads(namespace.kubectl("get", "secret", f"{RELEASE}-operator", "--output=json"))
        self._token = base64.b64decode(secret["data"]["management.token"]).decode().strip()
        self._address = namespace.kubectl("get", "service", RELEASE, "--output=jsonpath={.spec.clusterIP}")
        self.settle()

    def upgrade(self, **values: dict[str, Any]) -> None:
        for key, changes in values.items():
            self._values[key] = self._values.get(key, {}) | changes
        self.namespace.install(self._values, RELEASE)

    @contextmanager
    def _on_node(self, node: str) -> Iterator[None]:
        # The kernel shows the files of the enclosure under its first process, on any Linux.
        with moved_into(f"/proc/{self.namespace.kubernetes.enclosure.process_id}/root/run/netns/{node}"):
            yield

    def call(self, method: str, path: str, body: object = None, node: str = NODES[0], timeout: float = 10) -> Any:
        data, headers = json.dumps(body).encode() if body else None, {"X-Consul-Token": self._token}
        request = urllib.request.Request(f"http://{self._address}:8500{path}", data, headers, method=method)
        with self._on_node(node), urllib.request.urlopen(request, timeout=timeout) as response:
            return json.loads(response.read() or "null")

    def resolves(self, service: str, node: str) -> bool:
        with self._on_node(node):
            return bool(DNSRecord.parse(DNSRecord.question(f"{service}.service.consul").send(self._address, timeout=1)).rr)

    def list_voters(self) -> list[str]:
        return sorted(each["Node"] for each in self.call("GET", "/v1/operator/raft/configuration")["Servers"] if each["Voter"])

    def list_nodes(self) -> set[str]:
        return {node["Node"] for node in self.call("GET", "/v1/catalog/nodes")}

    def settle(self) -> None:
        """Wait until all pods are current and ready, and exactly their servers vote."""
        for workload in (f"statefulset/{RELEASE}-server", f"daemonset/{RELEASE}-client"):
            self.namespace.kubectl("rollout", "status", workload, f"--timeout={WAIT_SECONDS}s")
        names = [f"{RELEASE}-server-{number}" for number in range(self._values["servers"].get("replicas", 3))]
        wait_for(lambda: self.list_voters() == names, f"the voters {names}")
        self.namespace.wait_until_ready(len(names), SERVERS)

    def drain(self, node: str) -> None:
        options = ["--ignore-daemonsets", "--delete-emptydir-data", f"--pod-selector=app.kubernetes.io/instance={RELEASE}"]
        self.namespace.kubectl("drain", node, *options, f"--timeout={WAIT_SECONDS}s")

    def wait_for_replacement(self, pods: dict[str, Any]) -> None:
        old = {pod["metadata"]["uid"] for pod in pods.values()}
        wait_for(lambda: old.isdisjoint(pod["metadata"]["uid"] for pod in self.namespace.pods().values()), "the pods to end")

    @contextmanager
    def under_load(self, operation: str, max_pause: float = MAX_PAUSE_SECONDS) -> Iterator[None]:
        """Write and resolve on all nodes during the block and until the release has settled. Then check the writes."""
        prefix, has_ended = uuid.uuid4().hex, Event()

        def write(node: str, number: int) -> bool:
            return self.call("PUT", f"/v1/kv/{prefix}/{node}/{number}", node=node, timeout=2) is True

        with ThreadPoolExecutor(2 * len(NODES)) as pool:
            started = time.monotonic()
            writers = [pool.submit(repeat, partial(write, node), has_ended) for node in NODES]
            readers = [
                pool.submit(repeat, partial(lambda node, _: self.resolves("consul", node), node), has_ended) for node in NODES
            ]
            try:
                yield
                self.settle()
            finally:
                has_ended.set()
        writes, lookups = ([each.result() for each in futures] for futures in (writers, readers))
        acknowledged = {f"{prefix}/{node}/{number}" for node, times in zip(NODES, writes, strict=True) for number in times}
        assert acknowledged <= set(wait_for(lambda: self.call("GET", f"/v1/kv/{prefix}?keys&consistent"), "the keys"))
        pause = find_longest_pause(started, *writes)
        of_node, of_dns = (max(find_longest_pause(started, times) for times in each) for each in (writes, lookups))
        print(
            f"\n{operation}: {time.monotonic() - started:.0f} s, {len(acknowledged)} writes; longest pause of all writes "
            f"{pause:.1f} s, of writes on one node {of_node:.1f} s, of DNS on one node {of_dns:.1f} s"
        )
        assert pause <= max_pause


def repeat(attempt: Callable[[int], bool], has_ended: Event) -> dict[int, float]:
    """Make numbered attempts until one succeeds after the end. Return the times of those that have succeeded."""
    times, deadline = {}, float("inf")
    for number in itertools.count():
        if is_last := has_ended.is_set():
            deadline = min(deadline, time.monotonic() + 60)
        with suppress(OSError, HTTPException):
            if attempt(number):
                times[number] = time.monotonic()
                if is_last:
                    break
        assert time.monotonic() < deadline, "requests still fail a minute after the operation"
        time.sleep(0.1)
    return times


def find_longest_pause(started: float, *successes: dict[int, float]) -> float:
    times = sorted([started, *(moment for each in successes for moment in each.values())])
    return max(later - earlier for earlier, later in itertools.pairwise(times))


@pytest.fixture(scope="module")
def installed(kubernetes: Kubernetes) -> Iterator[Release]:
    with kubernetes.namespace(f"operations-{uuid.uuid4().hex[:8]}") as namespace:
        yield Release(namespace)


@pytest.fixture
def release(installed: Release, kubernetes: Kubernetes) -> Iterator[Release]:
    kubernetes.provide_volumes()
    yield installed
    kubernetes.kubectl("uncordon", *NODES)


def test_drains_of_all_nodes_at_once_take_turns(release: Release) -> None:
    def drain(node: str) -> None:
        release.drain(node)
        release.namespace.kubectl("uncordon", node)

    with release.under_load("drains of all nodes at once"), ThreadPoolExecutor() as pool:
        list(pool.map(drain, NODES))


def test_drain_waits_for_the_server_with_a_lost_volume(release: Release) -> None:
    node = release.namespace.pods()[f"{RELEASE}-server-1"]["spec"]["nodeName"]
    with release.under_load("lost volume, and a drain at once"):
        release.namespace.kubectl("delete", "--wait=false", f"pvc/data-{RELEASE}-server-2", f"pod/{RELEASE}-server-2")
        release.drain(node)
        assert not is_ready(wait_for(lambda: release.namespace.pods().get(f"{RELEASE}-server-1"), "the next pod"))
        wait_for(lambda: release.call("PUT", "/v1/kv/drained"), "a write while the node is drained", MAX_PAUSE_SECONDS)
        release.namespace.kubectl("uncordon", node)


@pytest.mark.parametrize("options", [(), ("--force", "--grace-period=0")], ids=["graceful", "forced"])
def test_deletion_of_all_pods_loses_nothing(release: Release, options: tuple[str, ...]) -> None:
    release.call("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "192.0.2.1"})
    pods = release.namespace.pods("app.kubernetes.io/component in (server,client)")
    # No node has a client agent for a while.
    with release.under_load(" ".join(["deletion of all pods", *options]), max_pause=WAIT_SECONDS):
        release.namespace.kubectl("delete", "pods", *pods, "--wait=false", *options)
        release.wait_for_replacement(pods)
    wait_for(lambda: release.resolves("web", NODES[1]), "the service to be in DNS")


def test_upgrade_keeps_the_quorum(release: Release, kubernetes: Kubernetes) -> None:
    kubernetes.add_tag(tag := f"{kubernetes.tag}-next")
    sessions = {release.call("PUT", "/v1/session/create", node=node)["ID"] for node in NODES}
    with release.under_load("upgrade"):
        release.upgrade(image={"tag": tag}, servers={"onePerNode": False})
    assert sessions == {session["ID"] for session in release.call("GET", "/v1/session/list")}, "no node has counted as failed"
    assert all(pod["spec"]["containers"][0]["image"].endswith(tag) for pod in release.namespace.pods(SERVERS).values())


def test_scaling_keeps_the_quorum_and_the_other_pods(release: Release) -> None:
    release.upgrade(servers={"onePerNode": False})
    release.settle()
    pods = {pod["metadata"]["uid"] for pod in release.namespace.pods(SERVERS).values()}
    for replicas, operation in ((5, "3 to 5"), (3, "5 to 3"), (5, "3 to 5 with old volumes"), (3, "5 to 3 again")):
        with release.under_load(f"scaling from {operation}"):
            release.upgrade(servers={"replicas": replicas})
    assert pods <= {pod["metadata"]["uid"] for pod in release.namespace.pods(SERVERS).values()}
    with pytest.raises(AssertionError, match="One server is not a majority"):
        release.namespace.install({"servers": {"replicas": 1}}, RELEASE)


def test_removed_node_leaves_the_catalog_and_returns(release: Release) -> None:
    release.call("PUT", "/v1/agent/service/register", {"Name": "last", "Address": "192.0.2.2"}, node=NODES[2])
    elsewhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [NODES[2]]}]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [elsewhere]}}}
    started = time.monotonic()
    release.upgrade(clients={"affinity": affinity})
    remaining = {*NODES[:2], *release.namespace.wait_until_ready(3, SERVERS)}
    wait_for(
        lambda: release.list_nodes() == remaining, "the node, and the servers that scaling has removed, to leave the catalog"
    )
    print(f"\nremoved node: left the catalog after {time.monotonic() - started:.0f} s")
    release.upgrade(clients={"affinity": {"nodeAffinity": {}}})
    wait_for(lambda: release.resolves("last", NODES[0]), "the service to return")
