"""The fields of Kubernetes' objects that the synchronization reads.

Source: Kubernetes API reference (Service v1, EndpointSlice v1, Node v1).
"""

from typing import Final, NamedTuple

import msgspec

ANNOTATION_PREFIX: Final = "consul.hashicorp.com/"


class Key(NamedTuple):
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class _Part(msgspec.Struct, rename="camel", gc=False):
    pass


class Metadata(_Part):
    name: str = ""
    namespace: str = ""
    uid: str = ""
    creation_timestamp: str | None = None
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}
    """Only ours, without their prefix. Others can be large, and change often."""
    resource_version: str = ""

    def __post_init__(self) -> None:
        ours = (name for name in self.annotations if name.startswith(ANNOTATION_PREFIX))
        self.annotations = {name.removeprefix(ANNOTATION_PREFIX): self.annotations[name] for name in ours}


class Object(_Part):
    metadata: Metadata = msgspec.field(default_factory=Metadata)

    @property
    def key(self) -> Key:
        return Key(self.metadata.namespace, self.metadata.name)


class Port(_Part):
    name: str | None = None
    port: int | None = None
    node_port: int = 0


class ServiceSpec(_Part):
    type: str = "ClusterIP"
    ports: list[Port] = []
    external_ips: list[str] = msgspec.field(default_factory=list, name="externalIPs")
    ip_families: list[str] = []


class Ingress(_Part):
    ip: str = ""
    hostname: str = ""


class LoadBalancer(_Part):
    ingress: list[Ingress] = []


class ServiceStatus(_Part):
    load_balancer: LoadBalancer = msgspec.field(default_factory=LoadBalancer)


class Service(Object):
    spec: ServiceSpec = msgspec.field(default_factory=ServiceSpec)
    status: ServiceStatus = msgspec.field(default_factory=ServiceStatus)


class Conditions(_Part):
    ready: bool | None = None
    """None counts as ready."""
    terminating: bool | None = None


class Reference(_Part):
    kind: str = ""
    name: str = ""


class Endpoint(_Part):
    addresses: list[str] | None = None
    """Only the first has a meaning."""
    conditions: Conditions = msgspec.field(default_factory=Conditions)
    target_ref: Reference | None = None
    node_name: str = ""
    zone: str = ""


class EndpointSlice(Object):
    address_type: str = ""
    endpoints: list[Endpoint] | None = None
    ports: list[Port] | None = None

    @property
    def service(self) -> Key:
        return Key(self.metadata.namespace, self.metadata.labels.get("kubernetes.io/service-name", ""))


class NodeAddress(_Part):
    type: str = ""
    address: str = ""


class NodeStatus(_Part):
    addresses: list[NodeAddress] = []


class Node(Object):
    status: NodeStatus = msgspec.field(default_factory=NodeStatus)
