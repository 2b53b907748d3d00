"""Nodes without an agent, and who writes their health.

An agent runs the checks of its own node. Any other node was registered through the catalog, and each of its checks keeps its
status until an application writes a new one. Texts that give advice about a node or a check ask this module, because "start its
agent" or "repair what the check tests" is wrong for such a node. `core/instances.js` of the web UI has the same rule for pages.

Source of the metadata and of the check type: the endpoints controller and the catalog sync of consul-k8s.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final

from .records import (
    EXTERNAL_NODE_META,
    EXTERNAL_SOURCE,
    SERF_CHECK_ID,
    CheckDefinition,
    HealthCheck,
    Node,
    is_registered_by_agent,
)

SYNTHETIC_NODE_META: Final = {"synthetic-node": "true"}
"""Metadata of a node that a controller has created for instances whose proxies use consul-dataplane."""
ESM_SERVICE: Final = "consul-esm"
KUBERNETES_SOURCE: Final = "kubernetes"
_READINESS_TYPE: Final = "kubernetes-readiness"


class HealthWriter(Enum):
    """Who writes the status of a check."""

    AGENT = auto()
    """The agent of its node."""
    EXTERNAL_CHECKS = auto()
    """Another agent with `enable_external_checks`, or consul-esm."""
    KUBERNETES = auto()
    """consul-k8s, which copies the readiness of a pod."""
    CATALOG_CLIENT = auto()
    """Only the application that has registered it."""


def has_agent(node: Node, checks: Iterable[HealthCheck]) -> bool:
    """Return whether a node belongs to an agent, even a failed one. `checks` must include its `serfHealth` if it has one."""
    return is_registered_by_agent(node.meta) or any(check.check_id == SERF_CHECK_ID for check in checks)


def is_synthetic(node: Node) -> bool:
    """Return whether the proxies of a node get their configuration from the servers, through consul-dataplane."""
    return SYNTHETIC_NODE_META.items() <= (node.meta or {}).items()


def has_controller(node: Node) -> bool:
    """Return whether a controller keeps the instances of a node equal to its pods, and so undoes changes in the catalog."""
    return is_synthetic(node) or (node.meta or {}).get(EXTERNAL_SOURCE) == KUBERNETES_SOURCE


def find_health_writer(node: Node, checks: Iterable[HealthCheck], check: HealthCheck) -> HealthWriter:
    """Return who writes the status of `check`. `node` and `checks` are as for `has_agent`."""
    if has_agent(node, checks):
        return HealthWriter.AGENT
    if EXTERNAL_NODE_META.items() <= (node.meta or {}).items() and has_network_target(check.definition):
        return HealthWriter.EXTERNAL_CHECKS
    return HealthWriter.KUBERNETES if check.type == _READINESS_TYPE else HealthWriter.CATALOG_CLIENT


def has_network_target(definition: CheckDefinition) -> bool:
    """Return whether a check can be run from another machine."""
    return bool(definition.http or definition.tcp or definition.udp or definition.grpc or definition.h2ping)
