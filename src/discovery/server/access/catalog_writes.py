"""Permissions to change the catalog. `acl/registrations.py` has the rules that agents share."""

from collections.abc import Mapping
from typing import Any

from discovery.acl.identity import PermissionDenied
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.acl.registrations import RegistrationRules
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.records import CONSUL_SERVICE, SERF_CHECK_ID, HealthCheck, Node
from discovery.model.rpc import requests as r
from discovery.model.server_members import ALIVE, id_of
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore

from .call import WRITE, Call


class _Catalog:
    """Adapter that gives `RegistrationRules` the lookups in the catalog that it needs."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    def spell_node(self, name: str) -> str:
        stored = self._store.catalog.find_node(name)
        return stored.node if stored is not None else name

    def spell_service(self, name: str) -> str:
        stored = self._store.catalog.services.any_instance(fold(name))
        return stored.service if stored is not None else name

    def find_service_name(self, node: str, service_id: str) -> str | None:
        stored = self._store.catalog.find_service(node, service_id)
        return stored.service if stored is not None else None

    def find_check(self, node: str, check_id: str) -> HealthCheck | None:
        return self._store.catalog.find_check(node, check_id)

    def list_defaults(self, service: str) -> list[Mapping[str, Any]]:
        names = (("proxy-defaults", "global"), ("service-defaults", service))
        return [entry for kind, name in names if (entry := self._store.config_entries.get(kind, name).value) is not None]


def create_rules(store: StateStore, call: Call[object]) -> RegistrationRules:
    return RegistrationRules(call.identity, _Catalog(store))


def require_on_node(store: StateStore, call: Call[object], resource: str, access: Access, name: str) -> None:
    """Require a permission for a node, or for the sessions on it."""
    call.require(resource, access, name)
    stored = store.catalog.find_node(name)
    if stored is not None and stored.node != name:
        call.require_stored(resource, access, stored.node)


# --- Registration -----------------------------------------------------------------------------------------------------


def check_registration(store: StateStore, call: Call[r.RegisterRequest]) -> Steps[None]:
    """Require the permissions for a registration, which may have thousands of checks."""
    return _require_registration(store, call, create_rules(store, call), call.request)


def find_refused_registrations(store: StateStore, call: Call[r.RegisterManyRequest]) -> Steps[r.RegisterManyResponse | None]:
    """Return an error for each registration of a bulk request that the token may not make, or None."""
    rules = create_rules(store, call)
    errors: list[r.TxnError] = []
    for number, registration in enumerate(call.request.registrations):
        try:
            yield from _require_registration(store, call, rules, registration)
        except PermissionDenied as error:
            errors.append(r.TxnError(op_index=number, what=error.text))
            yield
    return r.RegisterManyResponse(errors=errors) if errors else None


def _require_registration(
    store: StateStore, call: Call[object], rules: RegistrationRules, request: r.RegisterRequest
) -> Steps[None]:
    """Raise `PermissionDenied` unless the token may make this registration. Yields between checks, so that the caller can pause.

    Write access to the node is needed only if the registration changes the node.
    """
    if store.catalog.changes_node(request):
        require_node_change(store, call, request.node, request.id)
    if request.service is not None:
        rules.require_service(request.node, request.service)
    yield
    for check in (*(request.checks or ()), *((request.check,) if request.check is not None else ())):
        rules.require_check(request.node, check.check_id or check.name, check.service_id)
        yield


def require_node_change(store: StateStore, call: Call[object], name: str, node_id: str) -> None:
    """Require write access to the node `name`, and to the node that currently has `node_id`, which the write would remove."""
    present = store.catalog.nodes.find_by_id(node_id) if node_id else None
    if present is not None and present.node != name and _is_renamed(store, call, present, name):
        call.require(NODE, WRITE, name)
        return
    require_on_node(store, call, NODE, WRITE, name)
    if present is not None:
        call.require_stored(NODE, WRITE, present.node)


def _is_renamed(store: StateStore, call: Call[object], node: Node, name: str) -> bool:
    """Return whether gossip shows that the agent of `node` has restarted under the unused name `name`.

    Such a rename needs no permission for the old name, because the agent's token may cover only the new name.

    Forged gossip could thus make a node lose its services. But a forger can already achieve that with a false report that the
    agent has left. Only servers are protected against such reports, so the result is always False for a server.
    """
    catalog = store.catalog
    if not isinstance(call.request, r.RegisterRequest) or catalog.find_service(node.node, CONSUL_SERVICE) is not None:
        return False
    if catalog.find_node(name) not in (None, node) or catalog.find_check(node.node, SERF_CHECK_ID) is None:
        return False
    names = {member.name for member in call.members() if member.status == ALIVE and id_of(member) == node.id.lower()}
    return names == {name}


# --- Deregistration ---------------------------------------------------------------------------------------------------


def check_deregistration(store: StateStore, call: Call[r.DeregisterRequest]) -> None:
    """Require the permissions for a deregistration. Raises `PermissionDenied` and `InvalidRequest`.

    If the token may not write the node, an unknown service or check raises `InvalidRequest`. Agents expect that error for a
    service or check that is already removed.
    """
    request = call.request
    if not call.allows(NODE, WRITE, request.node):
        if request.service_id:
            if store.catalog.find_service(request.node, request.service_id) is None:
                raise InvalidRequest(f"Unknown service '{request.service_id}'", kind=ErrorKind.NOT_REGISTERED)
        elif request.check_id and store.catalog.find_check(request.node, request.check_id) is None:
            raise InvalidRequest(f"Unknown check '{request.check_id}'", kind=ErrorKind.NOT_REGISTERED)
    require_deregistration(store, call, request.node, request.service_id, request.check_id)


def require_deregistration(store: StateStore, call: Call[object], node: str, service_id: str, check_id: str = "") -> None:
    """Require the permission to remove a node, a service or a check.

    Write access to the node is always enough. For a service or one of its checks, write access to the service is enough too.
    """
    check = store.catalog.find_check(node, check_id) if check_id and not service_id else None
    service = store.catalog.find_service(node, check.service_id if check is not None else service_id)
    if service is None or not call.allows(SERVICE, WRITE, service.service):
        require_on_node(store, call, NODE, WRITE, node)
