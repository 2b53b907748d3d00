"""Manifests, and an API server in memory that can fail."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import Any

import msgspec

from discovery.base.errors import RequestFailed
from discovery.features.kubernetes_sync.mirror import WATCH_SECONDS, Expired, OnEvent
from discovery.features.kubernetes_sync.objects import EndpointSlice, Node, Object, Service
from discovery.tasks import runtime
from tests.framework.agents import Agent
from tests.framework.waiting import until

Manifest = dict[str, Any]
KINDS: dict[str, type[Object]] = {"Service": Service, "EndpointSlice": EndpointSlice, "Node": Node}


def service(
    name: str,
    annotations: Mapping[str, str] | None = None,
    *,
    namespace: str = "shop",
    labels: Mapping[str, str] | None = None,
    **spec: object,
) -> Manifest:
    """Return a Service. The names of `annotations` lack their prefix."""
    prefixed = {f"consul.hashicorp.com/{key}": value for key, value in (annotations or {}).items()}
    metadata = {"name": name, "namespace": namespace, "annotations": prefixed, "labels": dict(labels or {})}
    return {
        "kind": "Service",
        "apiVersion": "v1",
        "metadata": metadata,
        "spec": {"ports": [{"name": "http", "port": 80}], **spec},
    }


def endpoint(address: str, pod: str = "", node: str = "node1", **conditions: bool) -> Manifest:
    reference = {"kind": "Pod", "name": pod or f"pod-{address}"}
    return {"addresses": [address], "conditions": conditions, "targetRef": reference, "nodeName": node, "zone": "zone-a"}


def endpoints(
    name: str,
    items: Iterable[str | Manifest],
    *,
    namespace: str = "shop",
    part: str = "a",
    ports: Mapping[str, int] | None = None,
) -> Manifest:
    """Return an EndpointSlice of the Service `name`. An item is an endpoint, or the address of a ready one."""
    listed = [endpoint(item) if isinstance(item, str) else item for item in items]
    return {
        "kind": "EndpointSlice",
        "apiVersion": "discovery.k8s.io/v1",
        "metadata": {"name": f"{name}-{part}", "namespace": namespace, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv6" if listed and ":" in listed[0]["addresses"][0] else "IPv4",
        "endpoints": listed or None,
        "ports": [{"name": port, "port": number} for port, number in ({"http": 8080} if ports is None else ports).items()],
    }


def node(name: str, **addresses: str) -> Manifest:
    status = {"addresses": [{"type": kind, "address": address} for kind, address in addresses.items()]}
    return {"kind": "Node", "apiVersion": "v1", "metadata": {"name": name}, "status": status}


class Kubernetes:
    """Objects of a cluster, and the events since its last compaction."""

    def __init__(self, uid: str = "first") -> None:
        self.objects: dict[tuple[str, str, str], Manifest] = {}
        self.events: list[tuple[str, Manifest]] = []
        self.compacted = 0
        identity = service("kubernetes", namespace="default")
        identity["metadata"]["uid"] = uid
        self.apply(identity)

    def apply(self, *manifests: Manifest) -> None:
        for manifest in manifests:
            self.objects[_identify(manifest)] = manifest
            self.events.append(("MODIFIED", manifest))

    def delete(self, manifest: Manifest) -> None:
        if old := self.objects.pop(_identify(manifest), None):
            self.events.append(("DELETED", old))

    def compact(self) -> None:
        self.compacted = len(self.events)


def _identify(manifest: Manifest) -> tuple[str, str, str]:
    return manifest["kind"], manifest["metadata"].get("namespace", ""), manifest["metadata"]["name"]


class FakeApi:
    """Way of one agent to a cluster. It polls, so that it works on any event loop."""

    def __init__(self, cluster: Kubernetes) -> None:
        self.cluster = cluster
        self.forbidden: set[type[Object]] = set()
        self._silent_before = self._watches = 0

    def silence(self) -> None:
        """Let the running watches receive nothing more, not even their end."""
        self._silent_before = self._watches

    @contextlib.asynccontextmanager
    async def connect(self, _kubeconfig: str = "") -> AsyncIterator[FakeApi]:
        yield self

    def _check(self, kind: type[Object]) -> None:
        if kind in self.forbidden:
            raise RequestFailed("the API server returned status 403: forbidden")

    async def list_all(self, kind: type[Object]) -> tuple[list[Object], str]:
        self._check(kind)
        found = [msgspec.convert(each, kind) for each in self.cluster.objects.values() if KINDS[each["kind"]] is kind]
        version = str(len(self.cluster.events))
        await asyncio.sleep(0.1)
        return found, version

    async def watch(self, kind: type[Object], version: str, on_start: Callable[[], object], on_event: OnEvent) -> None:
        number, position, end = self._watches, int(version), runtime.monotonic() + WATCH_SECONDS
        self._watches += 1
        on_start()
        while runtime.monotonic() < end:
            if number < self._silent_before:
                await asyncio.Event().wait()
            self._check(kind)
            if position < self.cluster.compacted:
                raise Expired("the API server returned status 410: too old resource version")
            for event, manifest in self.cluster.events[position:]:
                position += 1
                is_ours = KINDS[manifest["kind"]] is kind
                changed = msgspec.convert(manifest if is_ours else {}, kind)
                changed.metadata.resource_version = str(position)
                await on_event(event if is_ours else "BOOKMARK", changed)
            await asyncio.sleep(0.5)


def wait_for_addresses(agent: Agent, name: str, *addresses: str, timeout: float = 45) -> None:
    def resolve() -> list[str]:
        return sorted(str(record.rdata) for record in agent.dns(f"{name}.service.consul").rr)

    until(lambda: resolve() == list(addresses), f"{name} to have the addresses {addresses}", timeout)
