"""Rules for the services that users register. The leader checks them before the log, and the store checks none.

Single and bulk registrations call `judge_registration`, and transactions call `judge_operation`, before they write anything.
docs/contributing/formats.md shows how to change a rule.

Each rule looks at one service alone, so two writes at the same moment cannot break it together. The limits that add up several
rows count the writes in progress (`server.execution.sizes.RepeatedData`).
"""

from collections.abc import Callable, Iterator

from discovery.base.errors import InvalidRequest
from discovery.model.records import NodeService
from discovery.model.rpc.requests import TxnServiceOp
from discovery.state.store import StateStore
from discovery.validation.problems import Problem, refuse_added
from discovery.validation.services import (
    find_default_port,
    find_service_problems,
    format_errors,
    validate_address,
    validate_mesh_service,
    validate_metadata,
    validate_ports,
)
from discovery.validation.unsupported_fields import find_service_gaps, list_protections


def judge_registration(store: StateStore, node: str, service: NodeService | None, *, is_synced: bool = False) -> str:
    """Return the reason to reject the service of a registration, or an empty text.

    `is_synced` means that an agent has validated the service. It must be able to sync those that it has from an earlier release.
    An unsupported security setting raises its error instead, because it fails the whole request.
    """
    if service is None:
        return ""
    added = "" if is_synced else _find_added_error(store, node, service)
    if error := _find_port_error(service):
        return error
    if service.kind and (texts := list(_validate_mesh(service))):
        return format_errors(texts)
    if error := _find_meta_error(node, service):
        return f"failed inserting service: {error}"
    return _find_identity_error(service) or added


def judge_operation(store: StateStore, op: TxnServiceOp | None) -> str:
    """Return the reason to reject a transaction's service operation, or an empty text. Raises like `judge_registration`."""
    if op is None or op.verb == "get":
        return ""
    if op.verb not in ("set", "cas"):
        # Consul also checks this for a deletion.
        return _find_identity_error(op.service)
    return (
        _find_added_error(store, op.node, op.service)
        or _find_identity_error(op.service)
        or _find_meta_error(op.node, op.service)
        or _find_port_error(op.service)
    )


# --- Rules for every write ---


def _find_identity_error(service: NodeService) -> str:
    if service.id and not service.service:
        return "Must provide service name (Service.Service) when service ID is provided"
    return validate_address(service.address)


def _find_port_error(service: NodeService) -> str:
    if not service.ports:
        return ""
    if texts := list(validate_ports(service.ports)):
        return format_errors(texts)
    if service.port not in (0, port := find_default_port(service.ports)):
        return f"Port {service.port} differs from the default port {port} in Ports. Set only one of the two fields."
    return ""


def _find_meta_error(node: str, service: NodeService) -> str:
    if service.meta:
        for text in validate_metadata(service.meta, service.kind):
            return f"Invalid Service Meta for node {node} and serviceID {service.id or service.service}: {text}"
    return ""


def _validate_mesh(service: NodeService) -> Iterator[str]:
    port = service.port or find_default_port(service.ports)
    return validate_mesh_service(service.kind, port, service.proxy, service.connect, service.socket_path)


# --- Rules that a stored instance may continue to break ---


def _find_added_error(store: StateStore, node: str, service: NodeService) -> str:
    """Return the first mistake that the stored instance does not have. Raise the error of a new unsupported security setting."""

    def find_stored(find: Callable[[NodeService], Iterator[Problem]]) -> Iterator[Problem]:
        if (stored := store.catalog.find_service(node, service.id or service.service)) is not None:
            yield from find(stored)

    refuse_added(_find_protections(service), find_stored(_find_protections))
    try:
        refuse_added(_find_problems(service), find_stored(_find_problems))
    except InvalidRequest as error:
        return error.text
    return ""


def _find_protections(service: NodeService) -> Iterator[Problem]:
    yield from list_protections(find_service_gaps(service))


def _find_problems(service: NodeService) -> Iterator[Problem]:
    return map(Problem, (*_validate_mesh(service), *find_service_problems(service)))
