"""Permissions that reads of config entries require."""

from typing import Final

from discovery.model.mesh.config_entries import SERVICE_INTENTIONS

from .permissions import INTENTION, MESH, OPERATOR, SERVICE, Access

SERVICE_KINDS: Final = frozenset({"service-defaults", "service-router", "service-splitter", "service-resolver"})
GATEWAY_KINDS: Final = frozenset({"ingress-gateway", "terminating-gateway", "api-gateway"})
OPERATOR_KINDS: Final = frozenset({"control-plane-request-limit", "rate-limit"})
PUBLIC_KINDS: Final = frozenset({"proxy-defaults", "mesh"})


def find_read_permission(kind: str, name: str) -> tuple[str, Access, str]:
    if kind in SERVICE_KINDS or kind in GATEWAY_KINDS:
        return SERVICE, Access.READ, name
    if kind == SERVICE_INTENTIONS:
        return INTENTION, Access.READ, name
    return OPERATOR if kind in OPERATOR_KINDS else MESH, Access.READ, ""
