"""The instances that the catalog should have for Kubernetes' Services. These functions are pure.

Source of annotations, names and metadata: the catalog sync of consul-k8s. docs/kubernetes/service-sync.md describes our behavior.
"""

import hashlib
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from discovery.base.identifiers import fold
from discovery.base.limits import MAX_PORT
from discovery.config.options import KubernetesSync
from discovery.model.agentless import KUBERNETES_SOURCE
from discovery.model.records import (
    CONSUL_SERVICE,
    DEFAULT_WEIGHTS,
    EXTERNAL_SOURCE,
    NodeService,
    ServiceAddress,
    ServicePort,
    Weights,
)
from discovery.syntax.go_text import parse_bool
from discovery.validation.services import MAX_META_PAIRS, find_default_port, validate_metadata

from .objects import ANNOTATION_PREFIX, Endpoint, EndpointSlice, Key, Node, Service

NODE_ADDRESS_TYPES: Final = {
    "ExternalFirst": ("ExternalIP", "InternalIP"),
    "ExternalOnly": ("ExternalIP",),
    "InternalOnly": ("InternalIP",),
    "Pod": (),
}
"""Addresses of a node that a NodePort Service gets, in the order of preference, by the value of `node_port_address`."""

_OWN_PREFIX: Final = "external-k8s-"
_NAMESPACE: Final = f"{_OWN_PREFIX}ns"
_SERVICE: Final = f"{_OWN_PREFIX}service"
_DEFEAT_PREFIX: Final = f"{_OWN_PREFIX}rejected-"
_ENDPOINT_KEYS: Final = tuple(_OWN_PREFIX + name for name in ("ref-kind", "ref-name", "node-name", "topology-zone"))
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}")
_MAX_LABEL_LENGTH: Final = 63
_MAX_TAGS_LENGTH: Final = 4096
"""Each instance has a copy of the tags, and an annotation may have 256 KiB."""


class Wanted(NamedTuple):
    """What a Service asks for. It claims its `name` even while it has no instances. Without a name, it is not registered."""

    name: str = ""
    instances: Mapping[str, NodeService] = {}
    """By ID."""
    problems: Sequence[str] = ()
    rank: tuple[bool, str] = (False, "")
    """The lowest gets a free name: a name without an annotation comes first, then the oldest Service."""
    is_chosen: bool = False
    """Whether the author of the Service could choose any name, because it need not end with the namespace."""


class _Target(NamedTuple):
    """Where an instance is reached. `addresses` has one for each IP family, and `ports` the numbers by name."""

    addresses: list[str]
    ports: dict[str, int]
    endpoint: Endpoint


def find_owner(instance: NodeService) -> Key | None:
    """Return the Service for which an instance was registered. None: the synchronization has not registered it."""
    meta = instance.meta or {}
    return Key(meta[_NAMESPACE], meta[_SERVICE]) if _NAMESPACE in meta and _SERVICE in meta else None


def matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, fold(pattern)) for pattern in patterns)


def build_wanted(
    service: Service, slices: Iterable[EndpointSlice], nodes: Mapping[Key, Node], settings: KubernetesSync
) -> Wanted:
    """Return the instances of a Service. A bad name or port leaves it out, and any other bad value is left out itself."""
    key = service.key
    annotations = service.metadata.annotations
    if matches(key.namespace, settings.deny_namespaces) or not matches(key.namespace, settings.allow_namespaces):
        return Wanted()
    try:
        is_synced = parse_bool(annotations["service-sync"]) if "service-sync" in annotations else settings.default
    except ValueError:
        return _refuse("service-sync", '"true" or "false"')
    if not is_synced or (service.spec.type == "ExternalName" and not service.spec.external_ips):
        return Wanted()
    suffix = f"-{key.namespace}" if settings.add_namespace_suffix else ""
    name = annotations.get("service-name", settings.service_prefix + key.name + suffix).strip()
    if not _NAME.fullmatch(name) or fold(name) == CONSUL_SERVICE:
        return _refuse("service-name", f"a name of letters, digits, '-', '_' and '.', other than {CONSUL_SERVICE}")
    port_names = [port.name or "" for port in service.spec.ports]
    choice = annotations.get("service-port", "").strip()
    if choice and choice not in port_names and not _parse_number(choice):
        return _refuse("service-port", f"a number up to {MAX_PORT}, or the name of a port of the Service")

    problems: list[str] = []
    if "." in name or len(name) > _MAX_LABEL_LENGTH:
        expected = f"at most {_MAX_LABEL_LENGTH} characters without a dot"
        problems.append(f"DNS cannot find the name {name}: set the annotation {ANNOTATION_PREFIX}service-name to {expected}")
    tags = _read_tags(service, problems)
    weights = _read_weights(service, problems)
    meta = _build_meta(service, problems)
    instances: dict[str, NodeService] = {}
    for target in _list_targets(service, slices, nodes, settings, problems):
        ports = _list_ports(port_names, target.ports, choice)
        if ports is None:
            problems.append(f'endpoints left out: they do not have the port "{choice or port_names[0]}"')
            continue
        port = find_default_port(ports)
        address = target.addresses[0]
        tagged = {"lan_ipv6" if ":" in each else "lan_ipv4": ServiceAddress(each, port) for each in target.addresses}
        instance = NodeService(
            id=fold(f"{key.name}.{key.namespace}.{address}-{port}"),
            service=name,
            tags=tags,
            address=address,
            tagged_addresses=tagged if len(tagged) > 1 else None,
            meta=meta | _describe_endpoint(target.endpoint),
            port=port,
            # A single port without a name adds nothing to `port`.
            ports=ports if any(port_names) else None,
            weights=weights,
        )
        # An endpoint is in two slices while it moves from one to the other.
        instances.setdefault(instance.id, instance)
    rank = "service-name" in annotations, service.metadata.creation_timestamp or ""
    return Wanted(name, instances, tuple(dict.fromkeys(problems)), rank, is_chosen=rank[0] or not suffix)


def _refuse(annotation: str, expected: str) -> Wanted:
    return Wanted(problems=(f"not registered: set the annotation {ANNOTATION_PREFIX}{annotation} to {expected}",))


def _parse_number(text: str) -> int:
    """Return a port or a weight, or 0 if `text` is none."""
    return int(text) if re.fullmatch(r"[0-9]{1,5}", text) and int(text) <= MAX_PORT else 0


def _read_tags(service: Service, problems: list[str]) -> list[str]:
    text = service.metadata.annotations.get("service-tags", "")
    if len(text) > _MAX_TAGS_LENGTH:
        problems.append(f"annotation {ANNOTATION_PREFIX}service-tags left out: expected at most {_MAX_TAGS_LENGTH} characters")
        text = ""
    tags = (tag.replace("\\,", ",").strip() for tag in re.split(r"(?<!\\),", text))
    return list(dict.fromkeys(["k8s", *filter(None, tags)]))


def _read_weights(service: Service, problems: list[str]) -> Weights:
    text = service.metadata.annotations.get("service-weight", "").strip()
    if weight := _parse_number(text):
        return Weights(weight, 1)
    if text:
        problems.append(f"annotation {ANNOTATION_PREFIX}service-weight left out: expected a number from 1 to {MAX_PORT}")
    return DEFAULT_WEIGHTS


def _build_meta(service: Service, problems: list[str]) -> dict[str, str]:
    """Return the metadata of all instances. If there is too much, annotations come before ports, and those before labels."""
    metadata = service.metadata
    pairs = [
        (f"annotation {ANNOTATION_PREFIX}{name}", name.removeprefix("service-meta-"), value)
        for name, value in sorted(metadata.annotations.items())
        if name.startswith("service-meta-")
    ]
    pairs += [(f"port {port.port}", f"port-{port.name or ''}", str(port.port)) for port in service.spec.ports]
    pairs += [(f"label {name}", f"label-{re.sub('[./]', '_', name)}", value) for name, value in sorted(metadata.labels.items())]
    meta = {EXTERNAL_SOURCE: KUBERNETES_SOURCE, _NAMESPACE: metadata.namespace, _SERVICE: metadata.name}
    for origin, name, value in pairs:
        if name in meta or name.startswith(_OWN_PREFIX):
            problem = f"the key {name} is in use"
        elif len(meta) + len(_ENDPOINT_KEYS) >= MAX_META_PAIRS:
            problem = f"an instance can have only {MAX_META_PAIRS} keys"
        else:
            # The rest of the text quotes the value.
            problem = next(validate_metadata({name: value}), "").rpartition("'): ")[2]
        if problem:
            problems.append(f"{origin} left out of the metadata: {problem}")
        else:
            meta[name] = value
    return meta


def _describe_endpoint(endpoint: Endpoint) -> dict[str, str]:
    reference = endpoint.target_ref
    values = (reference.kind if reference else "", reference.name if reference else "", endpoint.node_name, endpoint.zone)
    # Kubernetes does not limit the length of these in a slice that is written by hand.
    return {name: value[:253] for name, value in zip(_ENDPOINT_KEYS, values, strict=True) if value}


def _list_ports(names: Sequence[str], numbers: Mapping[str, int], choice: str) -> list[ServicePort] | None:
    """Return the ports of an instance.

    None: it does not have the default port, as a pod does that has no container port of that name.
    """
    if not names and not choice:
        return []
    numbers = {name: numbers[name] for name in names if name in numbers}
    default = choice or names[0]
    if default not in names:
        number = _parse_number(choice)
        default = next((name for name in numbers if numbers[name] == number), "default")
        numbers[default] = number
    return [ServicePort(name, number, name == default) for name, number in numbers.items()] if default in numbers else None


def _list_pods(service: Service, slices: Iterable[EndpointSlice]) -> list[_Target]:
    """Return the ready endpoints. The addresses of a pod in both IP families form one, which begins with the primary family."""
    primary = (service.spec.ip_families or ["IPv4"])[0]
    targets: list[_Target] = []
    of_primary: dict[str, _Target] = {}
    for part in sorted(slices, key=lambda each: (each.address_type != primary, each.metadata.name)):
        ports = {port.name or "": port.port for port in part.ports or () if port.port and 0 < port.port <= MAX_PORT}
        for endpoint in (part.endpoints or ()) if part.address_type in ("IPv4", "IPv6") else ():
            # With publishNotReadyAddresses, a pod that terminates is still marked as ready.
            if not endpoint.addresses or endpoint.conditions.ready is False or endpoint.conditions.terminating:
                continue
            pod = endpoint.target_ref.name if endpoint.target_ref else ""
            if part.address_type != primary and pod in of_primary:
                of_primary[pod].addresses[1:] = endpoint.addresses[:1]
                continue
            targets.append(_Target(endpoint.addresses[:1], ports, endpoint))
            if pod and part.address_type == primary:
                of_primary.setdefault(pod, targets[-1])
    return targets


def _list_targets(
    service: Service, slices: Iterable[EndpointSlice], nodes: Mapping[Key, Node], settings: KubernetesSync, problems: list[str]
) -> Iterator[_Target]:
    """Yield the pods, or the addresses that lead to them. Without a ready pod there are none."""
    spec = service.spec
    pods = _list_pods(service, slices)
    address_types = NODE_ADDRESS_TYPES[settings.node_port_address]
    if spec.external_ips or (spec.type == "LoadBalancer" and not settings.load_balancer_endpoints):
        ports = {port.name or "": port.port for port in spec.ports if port.port}
        addresses = spec.external_ips or [each.ip or each.hostname for each in service.status.load_balancer.ingress]
        yield from (_Target([address], ports, Endpoint()) for address in addresses if pods and _is_usable(address))
    elif spec.type == "NodePort" and address_types:
        ports = {port.name or "": port.node_port for port in spec.ports if port.node_port}
        for endpoint in (pod.endpoint for pod in pods):
            known = node.status.addresses if (node := nodes.get(Key("", endpoint.node_name))) else ()
            # A node port is open only in the IP families of its Service.
            known = [each for each in known if not spec.ip_families or _find_family(each.address) in spec.ip_families]
            found = (each.address for kind in address_types for each in known if each.type == kind and _is_usable(each.address))
            if address := next(found, ""):
                yield _Target([address], ports, Endpoint(node_name=endpoint.node_name, zone=endpoint.zone))
            else:
                missing = f"{' or '.join(address_types)} in an IP family of the Service"
                problems.append(f"endpoints left out: their node has no {missing}, see node_port_address")
    else:
        yield from pods


def _find_family(address: str) -> str:
    return "IPv6" if ":" in address else "IPv4"


def _is_usable(address: str) -> bool:
    return address not in ("", "0.0.0.0", "::")


class Claim(NamedTuple):
    """Request of a Service for a folded name. A Service that is created again makes a new one."""

    key: Key
    name: str
    created_at: str

    @property
    def meta_key(self) -> str:
        return _DEFEAT_PREFIX + hashlib.sha256(f"{self.key} {self.name} {self.created_at}".encode()).hexdigest()[:24]


def _list_claims(wanted: Mapping[Key, Wanted]) -> Iterator[Claim]:
    return (Claim(key, fold(each.name), each.rank[1]) for key, each in wanted.items() if each.name)


def record_defeats(meta: Mapping[str, str], defeated: Iterable[Claim]) -> dict[str, str]:
    """Return the metadata of the node, with as many of the `defeated` claims as fit. Those that it has already come first.

    The Services alone cannot tell a restarted agent which of them asked first, because an annotation has no trustworthy time.
    """
    others = {name: value for name, value in meta.items() if not name.startswith(_DEFEAT_PREFIX)}
    claims = sorted(defeated, key=lambda claim: (claim.meta_key not in meta, claim))
    return others | {claim.meta_key: str(claim.key) for claim in claims[: max(0, MAX_META_PAIRS - len(others))]}


def find_defeats(meta: Mapping[str, str], wanted: Mapping[Key, Wanted]) -> set[Claim]:
    """Return the current claims that `record_defeats` has recorded."""
    services = set(meta.values())
    return {claim for claim in _list_claims(wanted) if str(claim.key) in services and claim.meta_key in meta}


class Admission(NamedTuple):
    holders: dict[str, str]
    """Namespace that has each folded name."""
    refused: set[Key]
    problems: dict[Key, str]
    lost: set[Claim]
    """Claims that were rejected because the name was in use."""
    defeated: set[Claim]
    """Those of `lost` whose name another namespace had."""


def admit(
    wanted: Mapping[Key, Wanted],
    registered: Container[Key],
    holders: Mapping[str, str],
    foreign: Container[str] | None,
    shared: Sequence[str],
    lost: Container[Claim] = (),
    defeated: Container[Claim] = (),
) -> Admission:
    """Decide which Services may use their names. A name belongs to one namespace, or to other nodes, unless it is `shared`.

    `registered` are the Services that have instances with their current name. `holders`, `lost` and `defeated` are from
    earlier decisions. `foreign` has the folded names of the instances on other nodes, or is None if some are hidden.

    A name looks free while its owner is deployed again. So a lost claim stays lost, and because a restart remembers only
    the defeats, a chosen name also yields to other nodes.
    """
    admission = Admission({}, set(), {}, set(), set())
    advice = "Choose another name, or add it to shared_names"

    def refuse(claim: Claim, reason: str) -> None:
        admission.refused.add(claim.key)
        admission.problems[claim.key] = f"not registered: {reason}"

    claims: dict[str, list[Claim]] = {}
    for claim in _list_claims(wanted):
        if shared and matches(claim.name, shared):
            continue
        if claim in defeated and claim.key not in registered:
            admission.defeated.add(claim)
        if claim in admission.defeated or (claim in lost and claim.key not in registered):
            admission.lost.add(claim)
        claims.setdefault(claim.name, []).append(claim)
    for name, rivals in claims.items():
        first = min(
            (claim.key for claim in rivals if claim not in admission.lost),
            key=lambda key: (key not in registered, key.namespace != holders.get(name), wanted[key].rank, key),
            default=None,
        )
        if first:
            admission.holders[name] = first.namespace
        for claim in rivals:
            if first and claim.key.namespace != first.namespace:
                admission.lost.add(claim)
                admission.defeated.add(claim)
                refuse(claim, f"the name {name} belongs to the Service {first}. {advice}")
            elif foreign is not None and name in foreign:
                if first in registered and not wanted[claim.key].is_chosen and claim not in admission.lost:
                    admission.problems[claim.key] = f"other nodes have also registered the name {name}. {advice}"
                else:
                    admission.lost.add(claim)
                    refuse(claim, f"other nodes have registered the name {name}. {advice}")
            elif claim in admission.lost:
                refuse(claim, f"the name {name} was in use. If its owner has given it up, create the Service again")
            elif foreign is None and first not in registered:
                refuse(claim, f"cannot tell whether the name {name} is free. Allow the token to read all nodes and services")
    return admission
